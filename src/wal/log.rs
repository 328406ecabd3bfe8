//! [`LogStorage`]: the state of an open log, and queries on it.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;

use super::error::{FlushError, ReadError};
use super::index::SegmentIndex;
use super::io::{DiskRoom, FreeSegment, Medium, PreparedSegment};
use super::layout::{Lsn, MetaSlot, SegmentHeader, segment_name};
use super::mapping::{Mapping, Pages, Writer};
use super::{LogCounters, LogOptions};
use crate::entry::{Sealer, frame_len};
use crate::types::{Entry, HardState, Incarnation, LogId, LogIndex, Micros, TermRuns, WriteId};

/// One live segment.
#[derive(Debug)]
pub(super) struct Segment {
    pub(super) seq: u64,
    pub(super) name: String,
    pub(super) size: u32,
    /// The last entry before this segment.
    pub(super) base: LogId,
    /// The segment's mapping, unless the log has given that up to stay within `hot_bytes`.
    pub(super) map: Option<Arc<Mapping>>,
    /// Tells whether readers hold bytes of a segment that was unmapped.
    pub(super) pinned: Weak<Mapping>,
    /// The memory below this offset was released, so entries there are read from the file.
    pub(super) released: u32,
    pub(super) index: SegmentIndex,
}

impl Segment {
    pub(super) fn new(seq: u64, size: u32, base: LogId) -> Self {
        Self {
            seq,
            name: segment_name(seq),
            size,
            base,
            map: None,
            pinned: Weak::new(),
            released: 0,
            index: SegmentIndex::default(),
        }
    }

    /// The mapping, if the bytes from `at` on are in memory.
    pub(super) fn map_at(&self, at: u32) -> Option<&Arc<Mapping>> {
        self.map.as_ref().filter(|_| at >= self.released)
    }

    pub(super) fn set_map(&mut self, map: &Arc<Mapping>) {
        self.size = map.len() as u32;
        self.map = Some(Arc::clone(map));
        self.pinned = Arc::downgrade(map);
    }
}

/// A segment that is written to, or whose end is not yet durable.
pub(super) struct Tail {
    pub(super) seq: u64,
    pub(super) name: String,
    pub(super) writer: Writer,
    pub(super) unit: u32,
    /// End of the pages that can be stored to: the segment's size, unless memory or disk are damaged.
    pub(super) end: u32,
    /// The append position.
    pub(super) at: u32,
    /// End of the last closed batch.
    pub(super) closed: u32,
    /// Durable up to here.
    pub(super) synced: u32,
    /// Writable without a fault up to here.
    pub(super) warm: u32,
    pub(super) warming: bool,
    /// The segment header, until the segment before it is durable.
    pub(super) head: Option<SegmentHeader>,
    pub(super) open: Option<OpenBatch>,
    pub(super) sealed: bool,
    /// The last write that ends in this segment.
    pub(super) id: WriteId,
    /// The last index that does, as of the last closed batch.
    pub(super) last: LogIndex,
    /// The closed batches that no job has taken yet, oldest first.
    pub(super) batch_ends: VecDeque<BatchEnd>,
}

/// A place at which a sync job may end, and what is durable then.
#[derive(Clone, Copy, Debug)]
pub(super) struct BatchEnd {
    pub(super) at: u32,
    /// The last write that lies wholly before it.
    pub(super) id: WriteId,
    /// The last index that does, and that was not dropped since.
    pub(super) last: LogIndex,
}

impl Tail {
    /// Continues a segment at `at`. With a `head`, its header is still to be written.
    pub(super) fn new(segment: PreparedSegment, unit: u32, at: u32, head: Option<SegmentHeader>) -> io::Result<Self> {
        let writer = segment.map.writer(2 * unit as usize, at as usize);
        let mut writer = writer.ok_or_else(|| io::Error::other("the mapping has a writer"))?;
        if head.is_none() {
            writer.set_head_final();
            writer.set_durable(at as usize);
        }

        Ok(Self {
            seq: segment.seq,
            name: segment_name(segment.seq),
            unit,
            end: segment.map.len() as u32,
            at,
            closed: at,
            synced: at,
            warm: segment.warm,
            warming: false,
            head,
            open: None,
            sealed: false,
            id: 0,
            last: 0,
            batch_ends: VecDeque::new(),
            writer,
        })
    }

    /// Where the log ends if this is the newest segment. One whose header is not written has no batch and is not part
    /// of the log yet.
    pub(super) fn end_of_log(&self) -> Lsn {
        match self.head {
            Some(_) => Lsn::default(),
            None => Lsn::new(self.seq, self.closed),
        }
    }
}

/// A batch that entries are appended to.
pub(super) struct OpenBatch {
    pub(super) at: u32,
    pub(super) first: LogIndex,
    pub(super) truncates: bool,
    /// Its entries, of which a frame may have many.
    pub(super) count: u32,
    /// The frames' checksums. One hash over all of them is several times faster than four bytes at a
    /// time.
    pub(super) crcs: Vec<u8>,
}

/// What the sync job in flight covers.
#[derive(Debug)]
pub(super) struct SyncInFlight {
    pub(super) id: WriteId,
    /// Highest index that is durable when it returns.
    pub(super) last: LogIndex,
    /// The end of the range that it writes.
    pub(super) upto: Option<Lsn>,
    pub(super) bytes: u64,
    pub(super) meta: bool,
    pub(super) outcome: Arc<OnceLock<Result<(), FlushError>>>,
}

/// A request for the next segment.
#[derive(Clone, Debug)]
pub(super) struct PrepareRequest {
    pub(super) seq: u64,
    pub(super) size: u64,
    /// A free file of that size.
    pub(super) reuse: Option<FreeSegment>,
    /// Bytes to make writable at once.
    pub(super) window: usize,
}

/// Segments that are no longer needed.
#[derive(Debug, Default)]
pub(super) struct Trim {
    /// Not part of the log any more, but META does not say so durably.
    pub(super) waiting: Vec<Segment>,
    /// The update of META that says so is in flight or durable.
    pub(super) in_meta: bool,
    /// The segment with RESET whose header is not durable: until then the old segments are the log.
    pub(super) reset: Option<u64>,
    /// Segments that were still read when they left the log. The history must not give them back for reuse meanwhile.
    pub(super) still_read: Vec<(u64, Weak<Mapping>)>,
}

/// What is known of the disk.
#[derive(Debug, Default)]
pub(super) struct Disk {
    /// How long the last sync of log data took; taken by the first query.
    pub(super) sync_took: Option<Duration>,
    pub(super) room: Option<DiskRoom>,
    pub(super) usable: Option<DiskRoom>,
    /// When to look at it again.
    pub(super) next_look: Micros,
    pub(super) looking: bool,
}

/// Entries that are read from their file for one reader.
#[derive(Debug)]
pub(super) struct Fetch {
    pub(super) segment: u64,
    /// The first entry that the reader has not taken.
    pub(super) first: LogIndex,
    /// No entry after this one is read.
    pub(super) last: LogIndex,
    pub(super) last_term: Option<u64>,
    /// The verified frames from `first` on.
    pub(super) result: Arc<OnceLock<Result<Bytes, ReadError>>>,
    pub(super) unused_since: Option<Micros>,
}

/// How fast the log grows.
#[derive(Debug, Default)]
pub(super) struct Activity {
    pub(super) measured_at: Micros,
    /// The bytes that were written until then, with their padding.
    pub(super) written: u64,
    pub(super) busy_until: Micros,
}

impl Activity {
    /// Whether the log was busy when its rate was last measured.
    pub(super) fn is_busy(&self) -> bool {
        self.measured_at < self.busy_until
    }
}

/// Memory of earlier segments that waits for later ones.
#[derive(Debug, Default)]
pub(super) struct Spare {
    /// The memory of segments that a snapshot has freed. It counts within `hot_bytes`.
    pub(super) freed: Vec<Pages>,
    /// What the current segment had before it took over other pages. Only its first window is present.
    pub(super) for_next: Option<Pages>,
}

/// The disk space within which the log keeps more free files than `pool_segments`.
#[derive(Debug, Default)]
pub(super) struct SpaceBudget {
    /// The size that the log may reach between two snapshots.
    pub(super) log_bytes: u64,
    /// The space that must stay free on the disk.
    pub(super) free_bytes: u64,
}

/// The log of one replica, which most applications do not need, since a [`RaftNode`](crate::RaftNode) opens its own.
///
/// The log stores the entries, the term, the vote and its own start.
///
/// The log is synchronous and has one owner. Only [`open`](Self::open), [`close`](Self::close) and reads of
/// old segments wait for the disk: [`write`](Self::write) copies into memory that is already mapped,
/// [`pump`](Self::pump) submits blocking work to the medium's lanes, and [`handle`](Self::handle) takes
/// the results. Dropping a log without `close` is like killing the process.
pub struct LogStorage<M: Medium> {
    pub(super) medium: M,
    pub(super) files: Arc<M::Files>,
    pub(super) options: LogOptions,
    pub(super) meta: MetaSlot,
    /// `meta` differs from what is on disk or in flight.
    pub(super) meta_dirty: bool,
    /// The genesis was set and is not durable: the entries of that write wait for it.
    pub(super) new_genesis: bool,
    /// All live segments, oldest first; never empty.
    pub(super) segments: VecDeque<Segment>,
    /// Segments with bytes that are not yet durable, and the current one; never empty.
    pub(super) tails: VecDeque<Tail>,
    pub(super) next: Option<PreparedSegment>,
    pub(super) preparing: Option<PrepareRequest>,
    /// Free segment files of the right size.
    pub(super) pool: Vec<FreeSegment>,
    pub(super) spare: Spare,
    pub(super) budget: SpaceBudget,
    /// Whether the pool may grow within `budget`. Otherwise `pool_segments` is a fixed limit.
    pub(super) pool_grows: bool,
    pub(super) trim: Trim,
    /// Number of the last closed batch.
    pub(super) batch_seq: u64,
    /// Everything below this is durable.
    pub(super) durable_upto: Lsn,
    /// The commit index, as last told by the node.
    pub(super) commit: LogIndex,
    /// Buffer for the checksums of the open batch.
    pub(super) crcs: Vec<u8>,
    pub(super) sealer: Sealer,
    pub(super) terms: TermRuns,
    pub(super) last_time_us: Micros,
    pub(super) recovered_configurations: Vec<Entry>,
    pub(super) flight: Option<SyncInFlight>,
    /// A job ends with the batch that brings it to this size. Only tests change it.
    pub(super) job_bytes: u32,
    pub(super) newest_write: WriteId,
    pub(super) durable_write: WriteId,
    /// Highest index known durable.
    pub(super) durable: LogIndex,
    /// Writes that are not yet durable, and when they were made.
    pub(super) ages: VecDeque<(WriteId, Micros)>,
    pub(super) since_hint: u64,
    pub(super) last_write_at: Micros,
    /// A mark was written since the last write.
    pub(super) idle_marked: bool,
    pub(super) told_timeout_ms: u32,
    pub(super) closed_cleanly: bool,
    pub(super) is_new: bool,
    /// The last attempt to make a segment met a shortage, and the next one is due.
    pub(super) shortage: bool,
    pub(super) disk_full: bool,
    pub(super) disk: Disk,
    /// The newest fetch of each reader.
    pub(super) fetches: BTreeMap<u64, Fetch>,
    pub(super) activity: Activity,
    pub(super) poison: Option<String>,
    pub(super) counters: LogCounters,
}

impl<M: Medium> LogStorage<M> {
    /// The files of its directory, which snapshots share.
    pub(crate) fn files(&self) -> &Arc<M::Files> {
        &self.files
    }

    /// Whether [`install_snapshot`](Self::install_snapshot) has a segment to begin with.
    pub(crate) fn can_install(&self) -> bool {
        self.next.is_some()
    }

    /// This replica's incarnation: random, chosen when the directory was created.
    pub fn incarnation(&self) -> Incarnation {
        Incarnation(self.meta.log_id)
    }

    /// The founder's incarnation; none while the replica is blank.
    pub fn genesis(&self) -> Incarnation {
        Incarnation(self.meta.genesis)
    }

    /// How often META was updated. Peers remember it, and so notice a directory that was replaced by an
    /// older copy.
    pub fn meta_seq(&self) -> u64 {
        self.meta.seq.get()
    }

    /// Whether the log has ever held a frame of many commands.
    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn has_runs(&self) -> bool {
        self.meta.has_runs()
    }

    /// Whether the log is open for the first time.
    pub(crate) fn is_new(&self) -> bool {
        self.is_new
    }

    /// Term and vote as last written, durable or not.
    pub fn hard_state(&self) -> HardState {
        self.meta.hard_state()
    }

    /// The log start: the last entry that a snapshot covers, or 0.0.
    pub fn snapshot(&self) -> LogId {
        self.meta.start()
    }

    /// The first index that can be read.
    pub fn first_index(&self) -> LogIndex {
        self.meta.start_index.get() + 1
    }

    /// The last entry, or the log start when there is none.
    pub fn last(&self) -> LogId {
        self.terms.last()
    }

    /// Log time of the last entry.
    pub fn last_time_us(&self) -> Micros {
        self.last_time_us
    }

    /// For each run of equal terms, its term and first index.
    pub fn term_runs(&self) -> Vec<LogId> {
        self.terms.runs().to_vec()
    }

    /// The term of an entry, or of the log start; `None` outside of the log.
    pub fn term(&self, index: LogIndex) -> Option<u64> {
        self.terms.term_at(index)
    }

    /// The configuration entries that were in the log when it was opened, in order.
    pub fn configurations(&self) -> Vec<Entry> {
        self.recovered_configurations.clone()
    }

    /// A random key of this directory, to derive secrets from. It never leaves the directory.
    pub fn reset_key(&self) -> [u8; 32] {
        self.meta.reset_key
    }

    /// The largest election timeout, milliseconds, that this replica announced before this start: until
    /// it has passed, a leader may hold a lease that counts on this replica.
    pub(crate) fn told_election_timeout_ms(&self) -> u32 {
        self.told_timeout_ms
    }

    /// Whether the process that last used the log closed it.
    pub(crate) fn closed_cleanly(&self) -> bool {
        self.closed_cleanly
    }

    /// The highest index that is durable here.
    pub fn durable(&self) -> LogIndex {
        self.durable
    }

    /// When the oldest write that is not yet durable was made, by its own `now`.
    pub(crate) fn oldest_unsynced(&self) -> Option<Micros> {
        self.ages.front().map(|age| age.1)
    }

    /// Whether a sync job is in flight.
    pub fn syncing(&self) -> bool {
        self.flight.is_some()
    }

    /// Why the log failed, if it did. It accepts no more writes then.
    pub fn poisoned(&self) -> Option<&str> {
        self.poison.as_deref()
    }

    /// Whether the disk was too full for the next segment. The log retries by itself.
    pub fn disk_full(&self) -> bool {
        self.disk_full
    }

    /// Whether the next segment waits for the end of a shortage: of space, descriptors or memory.
    pub(crate) fn has_shortage(&self) -> bool {
        self.shortage
    }

    /// How long the last sync of log data took, if [`handle`](Self::handle) has received one since the
    /// last call.
    pub(crate) fn take_sync_time(&mut self) -> Option<Duration> {
        self.disk.sync_took.take()
    }

    /// Whether the disk is full and the largest entry no longer fits into the space that the log has
    /// prepared.
    pub(crate) fn refuses_entries(&self) -> bool {
        self.disk_full && !self.fits_largest_entry()
    }

    /// Whether the largest entry can be appended without waiting.
    pub(crate) fn fits_largest_entry(&self) -> bool {
        self.ready_bytes() >= frame_len(self.options.max_entry_bytes)
    }

    /// Counters since the log was opened.
    pub fn counters(&self) -> LogCounters {
        self.counters
    }

    /// The highest index known to be committed, also from an earlier process. More may be.
    pub fn commit(&self) -> LogIndex {
        self.commit.min(self.last().index)
    }

    /// Records the commit index, as evidence for a later recovery. It may lag behind.
    pub(crate) fn note_commit(&mut self, commit: LogIndex) {
        self.commit = self.commit.max(commit);
    }

    /// How many segments there are.
    pub fn segments(&self) -> usize {
        self.segments.len()
    }
}
