//! The file format of a replica's snapshot.
//!
//! ```text
//! off size field
//!   0    8 magic "cnvyreps"
//!   8    4 format version
//!  12    4 bytes of the head, sections included: a multiple of 8
//!  16   16 cluster id
//!  32   16 genesis: the founder's incarnation
//!  48    8 index of the entry applied last
//!  56    8 its term
//!  64    8 its log time, microseconds
//!  72   16 digest of the state
//!  88    8 index of the configuration in force there
//!  96    4 sections
//! 100    4 crc-32 of the head without this field
//! 104      sections: kind u32, bytes u32, the bytes, zeros up to a multiple of 8
//!          the state, in chunks: bytes u32 (1 to 64 KiB), crc-32 of them u32, the bytes
//!          end: 0 u32, crc-32 of all chunks' bytes u32
//! ```
//! Integers are little-endian. Section 1 is the configuration, as in its log entry. Section 2 is a u64, the length of
//! the client sessions at the beginning of the state; it is missing if there are none. Peers name a snapshot by the
//! first half of the SHA-256 of its file, so the same state written twice is the same snapshot.

use std::io::{self, Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use aws_lc_rs::digest::{Context, SHA256};
use zerocopy::byteorder::little_endian::{U32, U64, U128};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::os::steps::SyncSteps;
use crate::state_machine::Frozen;
use crate::types::{ClusterId, Incarnation, LogId, LogIndex, Micros};
use crate::wal::Files;

/// The version of the file format that is written; others are refused.
pub(crate) const REPLICA_FORMAT: u32 = 1;
const MAGIC: [u8; 8] = *b"cnvyreps";
const FIXED: usize = 104;
const CRC_AT: usize = 100;
pub(super) const CHUNK: usize = 64 << 10;
const CHUNK_HEAD: usize = 8;
/// Enough for a configuration of a thousand members with the longest addresses.
const MAX_HEAD: usize = 4 << 20;
const CONFIGURATION: u32 = 1;
const SESSIONS: u32 = 2;
/// Bytes read at once to hash a file.
const STRIDE: usize = 256 << 10;

/// The head of a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SnapshotHead {
    pub(crate) cluster: ClusterId,
    pub(crate) genesis: Incarnation,
    /// The entry applied last.
    pub(crate) last: LogId,
    pub(crate) time_us: Micros,
    pub(crate) digest: u128,
    /// Bytes of the sessions, which precede the state machine's.
    pub(crate) session_bytes: u64,
    /// The configuration in force at `last`: index and payload of its entry.
    pub(crate) configuration: (LogIndex, Vec<u8>),
}

#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct Fixed {
    magic: [u8; 8],
    version: U32,
    head_len: U32,
    cluster: [u8; 16],
    genesis: [u8; 16],
    index: U64,
    term: U64,
    time_us: U64,
    digest: U128,
    configuration_index: U64,
    sections: U32,
    crc: U32,
}

const _: () = assert!(size_of::<Fixed>() == FIXED && FIXED.is_multiple_of(8));

impl SnapshotHead {
    pub(super) fn encode(&self) -> Vec<u8> {
        let (configuration_index, payload) = &self.configuration;
        let mut head = vec![0; FIXED];
        put_section(&mut head, CONFIGURATION, payload);
        let has_sessions = self.session_bytes > 0;
        if has_sessions {
            put_section(&mut head, SESSIONS, &self.session_bytes.to_le_bytes());
        }

        let fixed = Fixed {
            magic: MAGIC,
            version: U32::new(REPLICA_FORMAT),
            head_len: U32::new(head.len() as u32),
            cluster: self.cluster.0,
            genesis: self.genesis.0,
            index: U64::new(self.last.index),
            term: U64::new(self.last.term),
            time_us: U64::new(self.time_us),
            digest: U128::new(self.digest),
            configuration_index: U64::new(*configuration_index),
            sections: U32::new(1 + u32::from(has_sessions)),
            crc: U32::ZERO,
        };

        head[..FIXED].copy_from_slice(fixed.as_bytes());
        let crc = crc_of(&head);
        head[CRC_AT..FIXED].copy_from_slice(&crc.to_le_bytes());
        head
    }

    fn decode(head: &[u8]) -> Result<Self, FileError> {
        use FileError::HeadCutOff;
        let (fixed, mut sections) = Fixed::read_from_prefix(head).map_err(|_| HeadCutOff)?;
        if fixed.crc.get() != crc_of(head) {
            return Err(FileError::HeadChecksum);
        }

        let mut configuration = None;
        let mut session_bytes = 0;
        for _ in 0..fixed.sections.get() {
            let (kind, rest) = sections.split_first_chunk().ok_or(HeadCutOff)?;
            let (len, rest) = rest.split_first_chunk().ok_or(HeadCutOff)?;
            let len = u32::from_le_bytes(*len) as usize;
            let (body, rest) = rest.split_at_checked(len).ok_or(HeadCutOff)?;
            let pad = len.next_multiple_of(8) - len;
            sections = rest.get(pad..).ok_or(HeadCutOff)?;

            match u32::from_le_bytes(*kind) {
                CONFIGURATION => configuration = Some(body.to_vec()),
                SESSIONS => {
                    let bytes = body.try_into().map_err(|_| HeadCutOff)?;
                    session_bytes = u64::from_le_bytes(bytes);
                }
                other => return Err(FileError::Section(other)),
            }
        }

        let configuration = configuration.ok_or(FileError::NoConfiguration)?;
        Ok(Self {
            cluster: ClusterId(fixed.cluster),
            genesis: Incarnation(fixed.genesis),
            last: LogId::new(fixed.term.get(), fixed.index.get()),
            time_us: fixed.time_us.get(),
            digest: fixed.digest.get(),
            session_bytes,
            configuration: (fixed.configuration_index.get(), configuration),
        })
    }
}

fn put_section(head: &mut Vec<u8>, kind: u32, body: &[u8]) {
    head.extend_from_slice(&kind.to_le_bytes());
    head.extend_from_slice(&(body.len() as u32).to_le_bytes());
    head.extend_from_slice(body);
    head.resize(head.len().next_multiple_of(8), 0);
}

/// Why a file cannot be opened as a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FileError {
    #[error("{0}")]
    Io(String),
    #[error("it is cut short")]
    CutShort,
    #[error("it is not a snapshot")]
    Magic,
    #[error("its format version is {0}, this program reads {REPLICA_FORMAT}")]
    Version(u32),
    #[error("the length of its head is wrong")]
    HeadLength,
    #[error("its head is cut off")]
    HeadCutOff,
    #[error("the checksum of its head does not match")]
    HeadChecksum,
    #[error("it has a section of kind {0}, which this release cannot read")]
    Section(u32),
    #[error("it holds no configuration")]
    NoConfiguration,
    /// The head names another entry than the file name does.
    #[error("its head names entry {0}")]
    OtherEntry(LogId),
}

impl From<io::Error> for FileError {
    fn from(error: io::Error) -> Self {
        Self::Io(error.to_string())
    }
}

/// Checksum of the head without its own field.
fn crc_of(head: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(head.get(..CRC_AT).unwrap_or_default());
    crc.update(head.get(FIXED..).unwrap_or_default());
    crc.finalize()
}

/// Length and SHA-256 of a file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SnapshotSum {
    pub(crate) len: u64,
    pub(crate) hash: [u8; 32],
}

impl SnapshotSum {
    /// The id of the snapshot between peers.
    pub(crate) fn id(&self) -> u128 {
        let (half, _) = self.hash.split_first_chunk().unwrap_or((&[0; 16], &[]));
        u128::from_le_bytes(*half)
    }
}

/// Called with the length of each piece written. It may block to limit the rate, or stop the writer by an error.
pub(crate) type Pace = BorrowingPace<'static>;
pub(super) type BorrowingPace<'a> = dyn FnMut(usize) -> io::Result<()> + Send + 'a;

/// Writes head and state to the new file `name`. A large file is synced in steps, but its end is not synced.
///
/// # Errors
/// Those of the files, of the state and of `pace`.
pub(crate) fn write<F: Files>(
    files: &F,
    name: &str,
    head: &SnapshotHead,
    state: Box<dyn Frozen>,
    pace: &mut BorrowingPace<'_>,
) -> io::Result<SnapshotSum> {
    let mut out = ChunkWriter {
        files,
        name,
        pace,
        // A simulation must not depend on the time that a sync takes.
        steps: if F::TELLS_ROOM { SyncSteps::timed() } else { SyncSteps::fixed() },
        at: 0,
        whole: Context::new(&SHA256),
        chunk: vec![0; CHUNK_HEAD],
        all: crc32fast::Hasher::new(),
        failed: false,
    };

    out.write_bytes(&head.encode())?;
    state.write(&mut out)?;
    out.finish()
}

struct ChunkWriter<'a, F> {
    files: &'a F,
    name: &'a str,
    pace: &'a mut BorrowingPace<'a>,
    steps: SyncSteps,
    at: u64,
    whole: Context,
    /// The next chunk, with room for its head.
    chunk: Vec<u8>,
    all: crc32fast::Hasher,
    /// A write or a sync failed, which the state may have ignored.
    failed: bool,
}

impl<F: Files> ChunkWriter<'_, F> {
    fn write_bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        if std::mem::replace(&mut self.failed, true) {
            return Err(io::Error::other("an earlier write failed"));
        }
        self.files.write(self.name, self.at, bytes)?;
        let sync = || self.files.sync(self.name);
        self.steps.wrote(bytes.len(), sync)?;
        self.whole.update(bytes);
        self.at += bytes.len() as u64;
        (self.pace)(bytes.len())?;
        self.failed = false;
        Ok(())
    }

    fn put_chunk(&mut self) -> io::Result<()> {
        let mut chunk = std::mem::take(&mut self.chunk);
        let (head, body) = chunk.split_at_mut(CHUNK_HEAD);
        self.all.update(body);
        head.copy_from_slice(&chunk_head(body));
        let result = self.write_bytes(&chunk);
        chunk.truncate(CHUNK_HEAD);
        self.chunk = chunk;
        result
    }

    fn finish(mut self) -> io::Result<SnapshotSum> {
        if self.chunk.len() > CHUNK_HEAD {
            self.put_chunk()?;
        }
        let all = std::mem::take(&mut self.all).finalize();
        self.write_bytes(&end_mark(all))?;
        Ok(SnapshotSum { len: self.at, hash: finished(self.whole) })
    }
}

impl<F: Files> Write for ChunkWriter<'_, F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let fits = bytes.len().min(CHUNK_HEAD + CHUNK - self.chunk.len());
        self.chunk.extend_from_slice(bytes.get(..fits).unwrap_or_default());
        if self.chunk.len() == CHUNK_HEAD + CHUNK {
            self.put_chunk()?;
        }
        Ok(fits)
    }

    /// Lets a writer that has nothing to write yet learn that it is cancelled.
    fn flush(&mut self) -> io::Result<()> {
        (self.pace)(0)
    }
}

pub(super) fn chunk_head(body: &[u8]) -> [u8; CHUNK_HEAD] {
    zerocopy::transmute!([body.len() as u32, crc32fast::hash(body)].map(U32::new))
}

/// Builds the mark that ends the chunks. `all` is the checksum of all their bytes.
pub(super) fn end_mark(all: u32) -> [u8; CHUNK_HEAD] {
    zerocopy::transmute!([0, all].map(U32::new))
}

pub(super) fn finished(whole: Context) -> [u8; 32] {
    let mut hash = [0; 32];
    hash.copy_from_slice(whole.finish().as_ref());
    hash
}

/// Length and hash of a file.
///
/// # Errors
/// Those of the files.
pub(crate) fn sum<F: Files>(files: &F, name: &str) -> io::Result<SnapshotSum> {
    paced_sum(files, name, &mut |_| Ok(()))
}

/// Computes the same as [`sum`], unless `pace` cancels it.
pub(super) fn paced_sum<F: Files>(files: &F, name: &str, pace: &mut Pace) -> io::Result<SnapshotSum> {
    let len = files.size(name)?;
    let mut whole = Context::new(&SHA256);
    let mut buffer = vec![0; STRIDE];
    let mut at = 0;
    while at < len {
        let piece = (len - at).min(STRIDE as u64) as usize;
        let buffer = buffer.get_mut(..piece).unwrap_or_default();
        files.read(name, at, buffer)?;
        whole.update(buffer);
        at += piece as u64;
        pace(piece)?;
    }
    let hash = finished(whole);
    Ok(SnapshotSum { len, hash })
}

/// A snapshot that is open for reading. [`Read`] returns the state, each chunk after its checksum was verified.
pub(crate) struct SnapshotFile<F> {
    files: Arc<F>,
    name: String,
    pub(crate) head: SnapshotHead,
    len: u64,
    at: u64,
    body: Vec<u8>,
    given: usize,
    all: crc32fast::Hasher,
    ended: bool,
    failed: bool,
    cancelled: Box<dyn Fn() -> bool + Send>,
    /// Shows `at` to another thread.
    progress: Arc<AtomicU64>,
}

impl<F: Files> SnapshotFile<F> {
    /// Opens `name` and reads its head.
    ///
    /// # Errors
    /// What is wrong with it.
    pub(crate) fn open(files: &Arc<F>, name: &str) -> Result<Self, FileError> {
        let len = files.size(name)?;
        if len < (FIXED + CHUNK_HEAD) as u64 {
            return Err(FileError::CutShort);
        }

        let mut fixed = [0; FIXED];
        files.read(name, 0, &mut fixed)?;
        let fixed: Fixed = zerocopy::transmute!(fixed);
        if fixed.magic != MAGIC {
            return Err(FileError::Magic);
        }
        if fixed.version.get() != REPLICA_FORMAT {
            return Err(FileError::Version(fixed.version.get()));
        }

        let head_len = fixed.head_len.get() as usize;
        if !(FIXED..=MAX_HEAD).contains(&head_len) || head_len as u64 > len {
            return Err(FileError::HeadLength);
        }
        let mut head = vec![0; head_len];
        files.read(name, 0, &mut head)?;

        Ok(Self {
            files: Arc::clone(files),
            name: name.to_owned(),
            head: SnapshotHead::decode(&head)?,
            len,
            at: head_len as u64,
            body: Vec::new(),
            given: 0,
            all: crc32fast::Hasher::new(),
            ended: false,
            failed: false,
            cancelled: Box::new(|| false),
            progress: Arc::default(),
        })
    }

    /// Makes reads fail once `cancelled` returns true.
    pub(crate) fn until(mut self, cancelled: impl Fn() -> bool + Send + 'static) -> Self {
        self.cancelled = Box::new(cancelled);
        self
    }

    /// Keeps the number of bytes that have been read in `progress`.
    pub(crate) fn reporting_to(mut self, progress: Arc<AtomicU64>) -> Self {
        self.progress = progress;
        self
    }

    /// The length of the whole file, in bytes.
    pub(crate) fn size(&self) -> u64 {
        self.len
    }

    /// Continues at the first byte of the state machine's state, which follows the sessions.
    pub(crate) fn seek_to_state(&mut self) -> io::Result<()> {
        let reopened = Self::open(&self.files, &self.name).map_err(io::Error::other)?;
        let before = std::mem::replace(self, reopened);
        self.cancelled = before.cancelled;
        self.progress = before.progress;
        let session_bytes = self.head.session_bytes;
        io::copy(&mut self.take(session_bytes), &mut io::sink()).map(drop)
    }

    /// Whether all of it was read, and no bytes follow.
    pub(crate) fn is_read(&self) -> bool {
        self.ended && !self.failed && self.at == self.len && self.given == self.body.len()
    }

    fn fill(&mut self) -> io::Result<()> {
        let mut head = [0; CHUNK_HEAD];
        self.files.read(&self.name, self.at, &mut head)?;
        self.at += CHUNK_HEAD as u64;
        let [a, b, c, d, e, f, g, h] = head;
        let len = u32::from_le_bytes([a, b, c, d]) as usize;
        let crc = u32::from_le_bytes([e, f, g, h]);

        self.given = 0;
        self.body.clear();
        if len == 0 {
            self.ended = true;
            let all = std::mem::take(&mut self.all).finalize();
            return if all == crc { Ok(()) } else { Err(damaged()) };
        }

        if len > CHUNK {
            return Err(damaged());
        }

        self.body.resize(len, 0);
        self.files.read(&self.name, self.at, &mut self.body)?;
        self.at += len as u64;
        if crc32fast::hash(&self.body) != crc {
            return Err(damaged());
        }

        self.all.update(&self.body);
        Ok(())
    }
}

fn damaged() -> io::Error {
    let why = "the checksum of a snapshot's chunk does not match";
    io::Error::new(io::ErrorKind::InvalidData, why)
}

impl<F: Files> Read for SnapshotFile<F> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.failed {
            // A reader that ignores an error must not get the damaged chunk, or skip it.
            return Err(damaged());
        }
        if (self.cancelled)() {
            return Err(io::Error::other("the node stops"));
        }

        if self.given == self.body.len() && !self.ended {
            self.fill().inspect_err(|_| self.failed = true)?;
            self.progress.store(self.at, Ordering::Relaxed);
        }

        let rest = self.body.get(self.given..).unwrap_or_default();
        let now = rest.len().min(out.len());
        if let (Some(to), Some(from)) = (out.get_mut(..now), rest.get(..now)) {
            to.copy_from_slice(from);
        }
        self.given += now;
        Ok(now)
    }
}

#[cfg(test)]
mod tests;
