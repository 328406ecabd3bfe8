//! The snapshot format of the router's state.
//!
//! ```text
//! magic "CNVRTST" and the format version, 2
//! chunks:  len u32, crc-32 u32 of the body, body (at most 256 KiB, the last one empty)
//! end:     crc-32 u32 over all bodies
//! ```
//! The bodies together are length-prefixed protobuf: a `SnapshotHeader`; then each section as its
//! number (u8), its count of records (u64), and its records, in key order, as `StateRecord`s. From feature
//! level 2 on, a ninth section of `Level2Record`s follows.
//! Integers are little-endian. No byte is used before its checksum is verified.

mod coordination;

use std::io::{self, Read, Write};
use std::sync::Arc;

use prost::Message;

use super::command::limits::{FEATURE_LEVEL, MAX_CHECKPOINT, MAX_COMMAND};
use super::messages::FromProto;
use super::state::{Clock, RouterState};
use super::{GroupState, GrowOnlyMap, Id, OrderedMap, PipelineState, ServiceCheckpoint, ServiceState, SidecarState};
use crate::proto;
use crate::proto::state_record::Record as Proto;
use crate::state_machine::{Frozen, RestoreError};

const MAGIC: [u8; 8] = *b"CNVRTST\x02";
const LEVEL2_SECTION: u8 = 9;
const CHUNK: usize = 256 << 10;
/// The largest record is a sidecar with all its assignments.
const MAX_RECORD: usize = 1 << 30;

const _: () = assert!(MAX_CHECKPOINT < MAX_COMMAND && MAX_COMMAND < MAX_RECORD);

/// A state to be written as a snapshot.
pub(super) struct FrozenState(pub(super) Arc<RouterState>);

impl Frozen for FrozenState {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        let state = &*self.0;
        let mut chunks = ChunkWriter::new(out)?;
        chunks.message(&header(state))?;
        for (number, (_, count, records)) in (1_u8..).zip(state.stored_sections()) {
            chunks.section(number, count, records)?;
        }
        if state.coordination.uses_level2 {
            let records = coordination::records(&state.coordination);
            chunks.section(LEVEL2_SECTION, records.len(), records)?;
        }
        chunks.finish()
    }
}

fn header(state: &RouterState) -> proto::SnapshotHeader {
    let clock = &state.clock;
    proto::SnapshotHeader {
        feature_level: state.coordination.level_in_use(),
        index: clock.index,
        term: clock.term,
        time_us: clock.time_us,
        leaderless_us: clock.leaderless_us,
        rejections: clock.rejections,
        rejection_digest: clock.rejection_digest.to_le_bytes().into(),
        digest: state.digest().to_le_bytes().into(),
    }
}

struct ChunkWriter<'a> {
    out: &'a mut dyn Write,
    body: Vec<u8>,
    all: crc32fast::Hasher,
}

impl<'a> ChunkWriter<'a> {
    fn new(out: &'a mut dyn Write) -> io::Result<Self> {
        out.write_all(&MAGIC)?;
        Ok(Self { out, body: Vec::with_capacity(CHUNK), all: crc32fast::Hasher::new() })
    }

    fn write(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let (now, later) = bytes.split_at(bytes.len().min(CHUNK - self.body.len()));
            self.body.extend_from_slice(now);
            bytes = later;
            if self.body.len() == CHUNK {
                self.flush()?;
            }
        }
        Ok(())
    }

    fn message(&mut self, message: &impl Message) -> io::Result<()> {
        self.write(&message.encode_length_delimited_to_vec())
    }

    fn section(&mut self, number: u8, count: usize, records: impl IntoIterator<Item = impl Message>) -> io::Result<()> {
        self.write(&[number])?;
        self.write(&(count as u64).to_le_bytes())?;
        records.into_iter().try_for_each(|record| self.message(&record))
    }

    fn flush(&mut self) -> io::Result<()> {
        let len = self.body.len() as u32;
        self.out.write_all(&len.to_le_bytes())?;
        let crc = crc32fast::hash(&self.body);
        self.out.write_all(&crc.to_le_bytes())?;
        self.out.write_all(&self.body)?;
        self.all.update(&self.body);
        self.body.clear();
        Ok(())
    }

    fn finish(mut self) -> io::Result<()> {
        if !self.body.is_empty() {
            self.flush()?;
        }
        self.flush()?;
        self.out.write_all(&self.all.finalize().to_le_bytes())
    }
}

fn invalid(why: impl Into<String>) -> RestoreError {
    RestoreError::Invalid(why.into())
}

/// Reads the bodies of the chunks as one stream, each verified before it is used.
struct ChunkReader<'a> {
    input: &'a mut dyn Read,
    body: Vec<u8>,
    at: usize,
    all: crc32fast::Hasher,
}

impl ChunkReader<'_> {
    fn u32(&mut self) -> Result<u32, RestoreError> {
        let mut bytes = [0; 4];
        self.input.read_exact(&mut bytes)?;
        Ok(u32::from_le_bytes(bytes))
    }

    /// The next chunk; an empty one is the last.
    fn fill(&mut self) -> Result<(), RestoreError> {
        let len = self.u32()? as usize;
        let crc = self.u32()?;
        if len > CHUNK {
            return Err(invalid(format!("a chunk of {len} bytes is over {CHUNK}")));
        }
        self.body.resize(len, 0);
        self.at = 0;
        self.input.read_exact(&mut self.body)?;
        if crc32fast::hash(&self.body) != crc {
            return Err(invalid("the checksum of a chunk does not match"));
        }
        self.all.update(&self.body);
        Ok(())
    }

    fn read(&mut self, mut out: &mut [u8]) -> Result<(), RestoreError> {
        while !out.is_empty() {
            if self.at == self.body.len() {
                self.fill()?;
                if self.body.is_empty() {
                    return Err(invalid("it ends inside a section"));
                }
            }
            let len = out.len().min(self.body.len() - self.at);
            let (now, later) = out.split_at_mut(len);
            now.copy_from_slice(&self.body[self.at..self.at + len]);
            self.at += len;
            out = later;
        }
        Ok(())
    }

    fn byte(&mut self) -> Result<u8, RestoreError> {
        let mut byte = [0];
        self.read(&mut byte)?;
        Ok(byte[0])
    }

    /// The head of section `number`; returns its count of records.
    fn section(&mut self, number: u8) -> Result<u64, RestoreError> {
        if self.byte()? != number {
            return Err(invalid("its sections are not in order"));
        }
        let mut count = [0; 8];
        self.read(&mut count)?;
        Ok(u64::from_le_bytes(count))
    }

    /// A length-prefixed message. Memory is allocated as its bytes arrive, so a wrong length costs none.
    fn message<M: Message + Default>(&mut self) -> Result<M, RestoreError> {
        let mut len = 0_usize;
        for shift in (0..35).step_by(7) {
            let byte = self.byte()?;
            len |= usize::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                break;
            }
        }
        if len > MAX_RECORD {
            return Err(invalid(format!("a record of {len} bytes is over {MAX_RECORD}")));
        }

        let mut bytes = Vec::new();
        while bytes.len() < len {
            let from = bytes.len();
            bytes.resize(len.min(from + CHUNK), 0);
            self.read(&mut bytes[from..])?;
        }
        M::decode(&*bytes).map_err(|cause| invalid(format!("a record is malformed: {cause}")))
    }

    /// Nothing but the empty chunk and the checksum over all follow.
    fn finish(mut self) -> Result<(), RestoreError> {
        let more = self.at < self.body.len();
        if more || {
            self.fill()?;
            !self.body.is_empty()
        } {
            return Err(invalid("there are bytes after its last section"));
        }
        let crc = self.u32()?;
        if self.all.finalize() != crc {
            return Err(invalid("its checksum does not match"));
        }
        Ok(())
    }
}

/// The records of a snapshot, and the digest in its header. Derived data is not computed yet.
pub(super) fn read(input: &mut dyn Read) -> Result<(RouterState, u128), RestoreError> {
    let mut magic = [0; MAGIC.len()];
    input.read_exact(&mut magic)?;
    if magic[..7] != MAGIC[..7] {
        return Err(invalid("not a snapshot of a router's state"));
    }
    if magic != MAGIC {
        let version = magic[7];
        let own = MAGIC[7];
        let what = if version > own { "upgrade this node" } else { "only the release that wrote it does" };
        return Err(invalid(format!("it has format version {version}, and this release reads {own}: {what}")));
    }

    let mut chunks = ChunkReader { input, body: Vec::new(), at: 0, all: crc32fast::Hasher::new() };
    let mut state = RouterState::default();
    let digest = read_header(&mut state, chunks.message()?)?;

    let sections = state.sections().len();
    let mut reader = RecordReader::default();
    for section in 0..sections {
        let count = chunks.section(section as u8 + 1)?;
        for _ in 0..count {
            let message: proto::StateRecord = chunks.message()?;
            reader.add(&mut state, message).map_err(invalid)?;
        }
        if state.sections()[section].1 as u64 != count {
            return Err(invalid("a record is in the wrong section"));
        }
    }

    if state.coordination.uses_level2 {
        let records = Arc::make_mut(&mut state.coordination);
        for _ in 0..chunks.section(LEVEL2_SECTION)? {
            coordination::add(records, chunks.message()?).map_err(invalid)?;
        }
    }

    chunks.finish()?;
    Ok((state, digest))
}

fn read_header(state: &mut RouterState, header: proto::SnapshotHeader) -> Result<u128, RestoreError> {
    if !(1..=FEATURE_LEVEL).contains(&header.feature_level) {
        return Err(invalid(format!(
            "it has feature level {}, and this release reads up to {FEATURE_LEVEL}: upgrade this node",
            header.feature_level
        )));
    }

    let wide = |bytes: Vec<u8>| -> Result<u128, RestoreError> {
        let bytes = <[u8; 16]>::try_from(bytes).map_err(|_| invalid("its header has a digest of another length"))?;
        Ok(u128::from_le_bytes(bytes))
    };
    let records = Arc::make_mut(&mut state.coordination);
    records.uses_level2 = header.feature_level >= 2;
    records.uses_level3 = header.feature_level >= 3;
    state.clock = Clock {
        index: header.index,
        term: header.term,
        time_us: header.time_us,
        leaderless_us: header.leaderless_us,
        rejections: header.rejections,
        rejection_digest: wide(header.rejection_digest)?,
    };
    wide(header.digest)
}

/// Adds records to a state in key order.
#[derive(Default)]
struct RecordReader {
    source: Option<Id>,
    group: Option<Id>,
}

impl RecordReader {
    fn add(&mut self, state: &mut RouterState, message: proto::StateRecord) -> Result<(), String> {
        let checkpoints = &mut state.checkpoints;
        match message.record {
            None => Err("a record of a kind that this release does not know".into()),
            Some(Proto::Service(record)) => {
                let service = ServiceState::from_proto(record)?;
                add(&mut state.services, service.service_id.clone(), service)
            }
            Some(Proto::Pipeline(record)) => {
                let pipeline = PipelineState::from_proto(record)?;
                add(&mut state.pipelines, pipeline.pipeline_id.clone(), pipeline)
            }
            Some(Proto::Group(record)) => {
                let group = GroupState::from_proto(record)?;
                add(&mut state.groups, group.group_id.clone(), group)
            }
            Some(Proto::Sidecar(record)) => {
                let sidecar = SidecarState::from_proto(record)?;
                add(&mut state.sidecars, sidecar.sidecar_id.clone(), sidecar)
            }
            Some(Proto::Checkpoint(record)) => {
                let newest = &mut checkpoints.service_checkpoints;
                let checkpoint = ServiceCheckpoint::from_proto(record)?;
                add(newest, checkpoint.service_id.clone(), checkpoint)
            }
            Some(Proto::SourceOffset(record)) => {
                let (mut key, offset) = FromProto::from_proto(record)?;
                share(&mut self.source, &mut key.source_id);
                add_value(&mut checkpoints.source_offsets, key, offset)
            }
            Some(Proto::Watermark(record)) => {
                let (mut key, watermark) = FromProto::from_proto(record)?;
                share(&mut self.source, &mut key.source_id);
                add_value(&mut checkpoints.watermarks, key, watermark)
            }
            Some(Proto::GroupOffset(record)) => {
                let (mut key, offset) = FromProto::from_proto(record)?;
                share(&mut self.source, &mut key.source_id);
                share(&mut self.group, &mut key.group_id);
                add_value(&mut checkpoints.group_offsets, key, offset)
            }
        }
    }
}

fn add<T>(map: &mut OrderedMap<Id, Arc<T>>, id: Id, record: T) -> Result<(), String> {
    ordered(map.iter(), &id)?;
    map.insert(id, Arc::new(record));
    Ok(())
}

fn add_value<K: Ord + Clone, V: Copy + Default>(map: &mut GrowOnlyMap<K, V>, key: K, value: V) -> Result<(), String> {
    ordered(map.iter(), &key)?;
    map.insert(key, value);
    Ok(())
}

/// Lets consecutive records with the same id share its text.
fn share(last: &mut Option<Id>, id: &mut Id) {
    match last {
        Some(last) if last == id => *id = last.clone(),
        _ => *last = Some(id.clone()),
    }
}

/// Refuses a `key` that does not come after all others.
fn ordered<'a, K: Ord + 'a, V: 'a>(
    mut there: impl DoubleEndedIterator<Item = (&'a K, &'a V)>,
    key: &K,
) -> Result<(), String> {
    if there.next_back().is_none_or(|(last, _)| last < key) {
        return Ok(());
    }
    Err("its records are not in key order".into())
}
