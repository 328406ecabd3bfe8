//! The bytes of META, HINT, segment headers and batch headers. Little-endian throughout.

use zerocopy::byteorder::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::types::{ClusterId, HardState, Incarnation, LogId, LogIndex, ReplicaId, Term};

/// Format version of all files of a log.
pub(crate) const VERSION: u16 = 1;
/// META's version once the log may have runs. A release that does not know their frame would drop it as a torn tail.
pub(crate) const META_WITH_RUNS: u16 = 2;
pub(crate) const META_FILE: &str = "META";
pub(crate) const HINT_FILE: &str = "HINT";
/// The folder of the history, within the directory of the log. A node deletes the segments and snapshots in it, so its
/// name is none that a user would give to an archive of those.
pub(crate) const HISTORY_DIR: &str = "recovery-history";
pub(crate) const LOCK_FILE: &str = "LOCK";

const META_MAGIC: [u8; 8] = *b"cnvrMETA";
const SEGMENT_MAGIC: [u8; 8] = *b"cnvrSEGM";
const HINT_MAGIC: [u8; 8] = *b"cnvrHINT";
/// First bytes of a closed batch.
pub(crate) const BATCH_MAGIC: u32 = u32::from_le_bytes(*b"cnvB");

/// Distance of META's two slots. No unit of writing is larger, so that no write affects both.
pub(crate) const META_STRIDE: u64 = 64 << 10;
/// Bytes of META written at once for a slot.
pub(crate) const META_SLOT: usize = 4096;
/// Bytes of a batch header.
pub(crate) const BATCH_HEADER: usize = 64;
/// Smallest unit of writing.
pub(crate) const MIN_UNIT: u32 = 4096;
/// Largest unit of writing.
pub(crate) const MAX_UNIT: u32 = 64 << 10;

/// Largest segment file. Recovery may copy a full one of the largest size to a slightly larger one.
pub(crate) const MAX_SEGMENT: u64 = (2 << 30) + (1 << 20);

/// A position in the log: segment number and offset. The end of the log never moves back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Lsn(pub(crate) u64);

impl Lsn {
    pub(crate) const fn new(segment: u64, offset: u32) -> Self {
        Self(segment << 32 | offset as u64)
    }

    pub(crate) const fn segment(self) -> u64 {
        self.0 >> 32
    }

    pub(crate) const fn offset(self) -> u32 {
        self.0 as u32
    }
}

impl std::fmt::Display for Lsn {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:x}:{}", self.segment(), self.offset())
    }
}

pub(crate) fn segment_name(seq: u64) -> String {
    format!("seg-{seq:016x}.wal")
}

pub(crate) fn pool_name(seq: u64) -> String {
    format!("pool-{seq:016x}.wal")
}

/// The number in a segment's or pool file's name.
pub(crate) fn parse_name(name: &str, prefix: &str) -> Option<u64> {
    let digits = name.strip_prefix(prefix)?.strip_suffix(".wal")?;
    let canonical = digits.len() == 16 && digits.bytes().all(|b| b.is_ascii_hexdigit());
    let seq = u64::from_str_radix(digits, 16).ok()?;
    (canonical && seq >> 32 == 0).then_some(seq)
}

/// META, HINT and segment headers begin with 8 bytes of magic, a checksum over all that follows it, and the version.
const MAGIC: usize = 8;
const CHECKED: usize = 12;

/// A parsed record.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Record<T> {
    Valid(T),
    /// Valid, but of a newer version.
    Newer(u16),
    Damaged,
}

fn seal<T: FromBytes + IntoBytes>(mut record: T, magic: [u8; MAGIC], version: u16) -> T {
    let bytes = record.as_mut_bytes();
    bytes[..MAGIC].copy_from_slice(&magic);
    bytes[CHECKED..CHECKED + 2].copy_from_slice(&version.to_le_bytes());
    let crc = crc32fast::hash(&bytes[CHECKED..]);
    bytes[MAGIC..CHECKED].copy_from_slice(&crc.to_le_bytes());
    record
}

fn parse<T: FromBytes + IntoBytes + Immutable>(bytes: &[u8], magic: [u8; MAGIC], newest: u16) -> Record<T> {
    let Ok((record, _)) = T::read_from_prefix(bytes) else {
        return Record::Damaged;
    };
    let (head, checked) = record.as_bytes().split_at(CHECKED);
    if head[..MAGIC] != magic || head[MAGIC..] != crc32fast::hash(checked).to_le_bytes() {
        return Record::Damaged;
    }
    match u16::from_le_bytes([checked[0], checked[1]]) {
        version if (VERSION..=newest).contains(&version) => Record::Valid(record),
        version => Record::Newer(version),
    }
}

/// A record at the start of a whole slot.
fn slot(record: &(impl IntoBytes + Immutable)) -> [u8; META_SLOT] {
    let mut bytes = [0; META_SLOT];
    let record = record.as_bytes();
    bytes[..record.len()].copy_from_slice(record);
    bytes
}

/// Flag of META: the log lost entries that may have been acknowledged.
const META_REPAIRING: u32 = 1;

#[derive(Clone, Copy, Debug, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub(crate) struct MetaSlot {
    magic: [u8; 8],
    crc: U32,
    version: U16,
    reserved: U16,
    pub(crate) log_id: [u8; 16],
    pub(crate) cluster: [u8; 16],
    pub(crate) node: U64,
    pub(crate) seq: U64,
    pub(crate) term: U64,
    pub(crate) voted_node: U64,
    pub(crate) voted_incarnation: [u8; 16],
    pub(crate) start_index: U64,
    pub(crate) start_term: U64,
    pub(crate) next_segment: U64,
    pub(crate) repair_index: U64,
    pub(crate) repair_term: U64,
    pub(crate) boot_id: [u8; 16],
    pub(crate) clean_end: U64,
    pub(crate) secret: [u8; 16],
    pub(crate) genesis: [u8; 16],
    pub(crate) election_timeout_ms: U32,
    pub(crate) flags: U32,
    disk_sequence: U64,
    pub(crate) reset_key: [u8; 32],
    /// The boot in which the device had that number. Releases before 0.1.10 keep both fields while they renew
    /// `boot_id`.
    disk_sequence_boot: [u8; 16],
}

const _: () = assert!(size_of::<MetaSlot>() == 256);

impl MetaSlot {
    pub(crate) fn fresh(log_id: Incarnation, cluster: ClusterId, node: u64) -> Self {
        let mut slot = Self::new_zeroed();
        slot.log_id = log_id.0;
        slot.cluster = cluster.0;
        slot.node = U64::new(node);
        slot.next_segment = U64::new(1);
        slot
    }

    /// The bytes of a whole slot, checksum included.
    pub(crate) fn to_bytes(self) -> [u8; META_SLOT] {
        slot(&seal(self, META_MAGIC, self.version.get().max(VERSION)))
    }

    pub(crate) fn parse(bytes: &[u8]) -> Record<Self> {
        parse(bytes, META_MAGIC, META_WITH_RUNS)
    }

    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn has_runs(&self) -> bool {
        self.version.get() == META_WITH_RUNS
    }

    /// Records that the log has runs. Returns whether that is new.
    pub(crate) fn note_runs(&mut self) -> bool {
        std::mem::replace(&mut self.version, U16::new(META_WITH_RUNS)).get() != META_WITH_RUNS
    }

    pub(crate) fn hard_state(&self) -> HardState {
        HardState {
            term: self.term.get(),
            voted_for: ReplicaId::new(self.voted_node.get(), Incarnation(self.voted_incarnation)),
        }
    }

    pub(crate) fn set_hard_state(&mut self, state: HardState) {
        self.term = U64::new(state.term);
        self.voted_node = U64::new(state.voted_for.node);
        self.voted_incarnation = state.voted_for.incarnation.0;
    }

    /// An entry proves its term. Its vote was not durable if META has an older term, so no peer knows of it. Returns
    /// whether the term is new.
    pub(crate) fn raise_term(&mut self, term: Term) -> bool {
        let is_newer = term > self.term.get();
        if is_newer {
            self.set_hard_state(HardState { term, ..HardState::default() });
        }
        is_newer
    }

    /// The repair floor, 0.0 while it is unknown, if the log is under repair.
    pub(crate) fn repairing(&self) -> Option<LogId> {
        let floor = LogId::new(self.repair_term.get(), self.repair_index.get());
        (self.flags.get() & META_REPAIRING != 0).then_some(floor)
    }

    /// Sets the flag and the floor at which the repair ends, or clears both.
    pub(crate) fn set_repairing(&mut self, floor: Option<LogId>) {
        let others = self.flags.get() & !META_REPAIRING;
        let flag = if floor.is_some() { META_REPAIRING } else { 0 };
        self.flags = U32::new(others | flag);
        let floor = floor.unwrap_or_default();
        self.repair_index = U64::new(floor.index);
        self.repair_term = U64::new(floor.term);
    }

    /// The number that the device had at an open in the boot `boot_id`, if it is known.
    pub(crate) fn disk_sequence(&self) -> Option<u64> {
        let sequence = self.disk_sequence.get();
        (sequence != 0 && self.disk_sequence_boot == self.boot_id).then_some(sequence)
    }

    /// Records the number that the device has in the boot `boot_id`.
    pub(crate) fn set_disk_sequence(&mut self, sequence: Option<u64>) {
        self.disk_sequence = sequence.unwrap_or(0).into();
        self.disk_sequence_boot = sequence.map_or([0; 16], |_| self.boot_id);
    }

    /// The number of the next segment file, which no other file ever gets.
    pub(crate) fn take_segment_seq(&mut self) -> u64 {
        let seq = self.next_segment.get();
        self.next_segment = (seq + 1).into();
        seq
    }

    pub(crate) fn start(&self) -> LogId {
        LogId::new(self.start_term.get(), self.start_index.get())
    }

    pub(crate) fn set_start(&mut self, start: LogId) {
        self.start_index = U64::new(start.index);
        self.start_term = U64::new(start.term);
    }
}

/// HINT: lower bounds of what is durable and committed, and whether the log failed.
#[derive(Clone, Copy, Debug, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub(crate) struct HintRecord {
    magic: [u8; 8],
    crc: U32,
    version: U16,
    pub(crate) poisoned: U16,
    pub(crate) log_id: [u8; 16],
    pub(crate) durable: U64,
    pub(crate) commit: U64,
    spare: [u8; 16],
}

const _: () = assert!(size_of::<HintRecord>() == 64);

impl HintRecord {
    pub(crate) fn new(log_id: [u8; 16], durable: Lsn, commit: LogIndex, poisoned: bool) -> Self {
        Self {
            poisoned: U16::new(u16::from(poisoned)),
            log_id,
            durable: U64::new(durable.0),
            commit: U64::new(commit),
            ..Self::new_zeroed()
        }
    }

    pub(crate) fn to_bytes(self) -> [u8; META_SLOT] {
        slot(&seal(self, HINT_MAGIC, VERSION))
    }

    /// `None` if the record is damaged, of another version or of another log.
    pub(crate) fn parse(bytes: &[u8], log_id: &[u8; 16]) -> Option<Self> {
        match parse::<Self>(bytes, HINT_MAGIC, VERSION) {
            Record::Valid(hint) if hint.log_id == *log_id => Some(hint),
            _ => None,
        }
    }
}

/// Flag of a segment: everything before it is void.
pub(crate) const SEGMENT_RESET: u16 = 1;

#[derive(Clone, Copy, Debug, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub(crate) struct SegmentHeader {
    pub(crate) magic: [u8; 8],
    pub(crate) crc: U32,
    pub(crate) version: U16,
    pub(crate) flags: U16,
    pub(crate) unit: U32,
    pub(crate) reserved: U32,
    pub(crate) log_id: [u8; 16],
    pub(crate) segment_seq: U64,
    pub(crate) segment_size: U64,
    pub(crate) base_index: U64,
    pub(crate) first_batch_seq: U64,
    pub(crate) prev_segment_seq: U64,
    pub(crate) prev_end_lsn: U64,
    pub(crate) prev_last_index: U64,
    pub(crate) prev_last_term: U64,
    pub(crate) prev_batch_crc: U32,
    pub(crate) reserved_too: U32,
    pub(crate) synced_upto: U64,
    pub(crate) spare: U64,
}

const _: () = assert!(size_of::<SegmentHeader>() == 128);

impl SegmentHeader {
    /// This header for a segment that begins behind entry `last`.
    pub(crate) fn behind(self, last: LogId) -> Self {
        Self {
            base_index: (last.index + 1).into(),
            prev_last_index: last.index.into(),
            prev_last_term: last.term.into(),
            ..self
        }
    }

    /// The header with its checksum.
    pub(crate) fn sealed(self) -> Self {
        seal(self, SEGMENT_MAGIC, VERSION)
    }

    pub(crate) fn parse(bytes: &[u8]) -> Record<Self> {
        let is_unit = |unit: u32| unit.is_power_of_two() && (MIN_UNIT..=MAX_UNIT).contains(&unit);
        match parse::<Self>(bytes, SEGMENT_MAGIC, VERSION) {
            Record::Valid(header) if !is_unit(header.unit.get()) => Record::Damaged,
            record => record,
        }
    }

    pub(crate) fn reset(&self) -> bool {
        self.flags.get() & SEGMENT_RESET != 0
    }

    pub(crate) fn prev_last(&self) -> LogId {
        LogId::new(self.prev_last_term.get(), self.prev_last_index.get())
    }

    /// Where batches begin: behind both copies of this header.
    pub(crate) fn data_start(&self) -> u32 {
        2 * self.unit.get()
    }
}

/// The purpose of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum BatchKind {
    /// Entries, or only a truncation.
    Entries = 0,
    /// Records what is durable.
    Mark = 1,
    /// Ends a segment.
    Seal = 2,
}

impl BatchKind {
    pub(crate) fn from_u8(number: u8) -> Option<Self> {
        [Self::Entries, Self::Mark, Self::Seal].into_iter().find(|kind| *kind as u8 == number)
    }
}

/// Flag of a batch: it truncates the log at its first index.
pub(crate) const BATCH_TRUNCATES: u8 = 1;

#[derive(Clone, Copy, Debug, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub(crate) struct BatchHeader {
    pub(crate) magic: U32,
    pub(crate) crc: U32,
    pub(crate) segment_seq: U64,
    pub(crate) batch_seq: U64,
    pub(crate) synced_upto: U64,
    pub(crate) first_index: U64,
    pub(crate) commit_hint: U64,
    pub(crate) body_len: U32,
    pub(crate) entry_count: U32,
    pub(crate) body_crc: U32,
    pub(crate) kind: u8,
    pub(crate) flags: u8,
    pub(crate) reserved: U16,
}

const _: () = assert!(size_of::<BatchHeader>() == BATCH_HEADER);

impl BatchHeader {
    /// The header for position `at`. Its checksum covers the position and the log's secret, so that neither an earlier
    /// use of the file, nor a misplaced write, nor a payload can pass for it.
    pub(crate) fn sealed(self, at: Lsn, secret: &[u8; 16]) -> Self {
        let mut header = Self { magic: U32::new(BATCH_MAGIC), segment_seq: U64::new(at.segment()), ..self };
        header.crc = U32::new(header.seeded_crc(at, secret));
        header
    }

    /// The header at `at`, if it was written by this log for this position.
    pub(crate) fn parse(bytes: &[u8], at: Lsn, secret: &[u8; 16]) -> Option<Self> {
        let (header, _) = Self::read_from_prefix(bytes).ok()?;
        let valid = header.magic.get() == BATCH_MAGIC
            && header.segment_seq.get() == at.segment()
            && header.crc.get() == header.seeded_crc(at, secret);
        valid.then_some(header)
    }

    fn seeded_crc(&self, at: Lsn, secret: &[u8; 16]) -> u32 {
        let mut crc = crc32fast::Hasher::new();
        crc.update(secret);
        crc.update(&at.0.to_le_bytes());
        crc.update(&self.as_bytes()[8..]);
        crc.finalize()
    }

    pub(crate) fn kind(&self) -> Option<BatchKind> {
        BatchKind::from_u8(self.kind)
    }

    pub(crate) fn truncates(&self) -> bool {
        self.flags & BATCH_TRUNCATES != 0
    }

    pub(crate) fn synced_upto(&self) -> Lsn {
        Lsn(self.synced_upto.get())
    }
}

/// Whether bytes begin like a batch that was closed in segment `seq`, even if the checksum is wrong.
pub(crate) fn looks_closed(bytes: &[u8], seq: u64) -> bool {
    bytes.get(..4) == Some(&BATCH_MAGIC.to_le_bytes()) && bytes.get(8..16) == Some(&seq.to_le_bytes())
}
