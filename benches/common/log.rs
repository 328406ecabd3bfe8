//! A log that appends groups of entries and drops its front, as under a node.

#![allow(dead_code, reason = "each bench uses a part of it")]

use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use bytes::Bytes;
use conveyor_raft::types::{ClusterId, EntryKind, LogId, LogIndex, WriteId};
use conveyor_raft::wal::{
    Append, EventSink, Lane, LogIdentity, LogOptions, LogStorage, MappedDir, Medium, MediumEvent, NewEntry, SyncPolicy,
    Task, Write, WriteError,
};
use tempfile::TempDir;

/// Payload sizes.
pub(crate) const SIZES: [usize; 4] = [16, 128, 1024, 16384];
/// A log drops its front when this much was appended since it last did, so that files are used
/// again as under a node that takes snapshots.
pub(crate) const KEEP: usize = 48 << 20;
const TERM: u64 = 1;
const TIMEOUT: Duration = Duration::from_secs(60);

/// What is appended, and synced, at once: 64 entries, as 64 clients with one proposal outstanding
/// each make it; 8 of the largest size (128 KiB).
pub(crate) struct Group {
    pub(crate) size: usize,
    pub(crate) entries: Vec<NewEntry>,
}

impl Group {
    pub(crate) fn new(size: usize) -> Self {
        let len = if size > 4096 { 8 } else { 64 };
        // Nothing a compressor could use (splitmix64).
        let mut state = size as u64;
        let mut word = || {
            state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
            let mixed = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb)
        };
        let mut payload = || {
            let words = (0..size.div_ceil(8)).map(|_| word());
            let bytes: Vec<u8> = words.flat_map(u64::to_le_bytes).collect();
            Bytes::from(bytes).slice(..size)
        };
        let entries: Vec<_> = (0..len).map(|_| NewEntry::new(EntryKind::Command, 1, payload())).collect();
        Self { size, entries }
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }
}

/// [`MappedDir`] with everything on the caller's thread.
pub(crate) struct Inline {
    dir: MappedDir,
    sink: EventSink,
}

impl Inline {
    /// A directory whose events go to `sink`.
    pub(crate) fn open(dir: &Path, sink: EventSink, options: &LogOptions) -> Self {
        let dir = MappedDir::open(dir, Arc::clone(&sink), options);
        Self { dir: dir.expect("the directory opens"), sink }
    }
}

impl Medium for Inline {
    type Files = <MappedDir as Medium>::Files;

    fn files(&self) -> &Arc<Self::Files> {
        self.dir.files()
    }

    fn submit(&mut self, _: Lane, _: Duration, task: Task) {
        (self.sink)(task());
    }

    fn stop(&mut self) {
        self.dir.stop();
    }
}

const IDENTITY: LogIdentity = LogIdentity { cluster: ClusterId([7; 16]), node: 1 };

/// A log and its owner's loop.
pub(crate) struct OwnLog<M: Medium = MappedDir> {
    pub(crate) log: LogStorage<M>,
    events: Receiver<MediumEvent>,
    next: WriteId,
    durable: WriteId,
    /// Bytes of log, padding included, that were written when it was last compacted.
    compacted_at: u64,
    compacts: bool,
    synced: bool,
    dir: Option<TempDir>,
}

impl OwnLog {
    /// A new log in a folder of its own, which goes with it.
    pub(crate) fn new(folder: &Path, options: LogOptions) -> Self {
        let dir = tempfile::tempdir_in(folder).expect("a folder");
        let mut own = Self::open(dir.path(), options);
        own.dir = Some(dir);
        own
    }

    pub(crate) fn open(dir: &Path, options: LogOptions) -> Self {
        let (sink, events) = sink();
        let medium = MappedDir::open(dir, sink, &options).expect("the directory opens");
        Self::over(medium, events, options)
    }
}

/// Unsynced, and each segment ready to its end when it is made, so that nothing but appends is left
/// to do.
pub(crate) fn single_threaded_options(segment_bytes: u64) -> LogOptions {
    LogOptions {
        ready_window_bytes: segment_bytes as usize,
        segment_bytes,
        sync: SyncPolicy::UnsafeNoSync,
        ..LogOptions::default()
    }
}

impl OwnLog<Inline> {
    /// Everything on the caller's thread, see [`single_threaded_options`].
    pub(crate) fn single_threaded(folder: &Path, segment_bytes: u64) -> Self {
        let options = single_threaded_options(segment_bytes);
        let dir = tempfile::tempdir_in(folder).expect("a folder");
        let (sink, events) = sink();
        let medium = Inline::open(dir.path(), sink, &options);
        let mut own = Self::over(medium, events, options);
        own.dir = Some(dir);
        own
    }
}

fn sink() -> (EventSink, Receiver<MediumEvent>) {
    let (sender, events) = channel();
    (Arc::new(move |event| _ = sender.send(event)), events)
}

impl<M: Medium> OwnLog<M> {
    fn over(medium: M, events: Receiver<MediumEvent>, options: LogOptions) -> Self {
        let synced = options.sync == SyncPolicy::Sync;
        Self {
            log: LogStorage::open(medium, IDENTITY, options).expect("the log opens"),
            events,
            next: 0,
            durable: 0,
            compacted_at: 0,
            compacts: true,
            synced,
            dir: None,
        }
    }

    /// Keeps everything.
    pub(crate) fn without_compaction(mut self) -> Self {
        self.compacts = false;
        self
    }

    fn take(&mut self, event: MediumEvent) {
        if let Some(id) = self.log.handle(event).expect("the log does not fail") {
            self.durable = id;
        }
    }

    fn wait_event(&mut self) {
        let event = self.events.recv_timeout(TIMEOUT);
        self.take(event.expect("an event in time"));
    }

    fn write(&mut self, entries: &[NewEntry]) {
        loop {
            let write = Write {
                id: self.next + 1,
                now: 0,
                hard_state: None,
                genesis: None,
                truncate_from: None,
                append: Append::Entries { first: self.log.last().index + 1, term: TERM, entries },
            };
            match self.log.write(write) {
                Ok(()) => break,
                Err(WriteError::NoRoom { .. }) => {
                    self.log.pump();
                    self.wait_event();
                }
                Err(error) => panic!("{error}"),
            }
        }
        self.next += 1;
    }

    fn wait_durable(&mut self, id: WriteId) {
        while self.durable < id {
            self.wait_event();
            if self.durable < id {
                self.log.pump();
            }
        }
    }

    fn compact(&mut self) {
        let counters = self.log.counters();
        let written = counters.entry_bytes + counters.padding_bytes;
        let durable: LogIndex = self.log.durable();
        if self.compacts && written - self.compacted_at >= KEEP as u64 && durable > 0 {
            self.compacted_at = written;
            let start = LogId::new(TERM, durable);
            self.log.compact(start).expect("an entry of this log");
        }
    }

    /// Everything written is durable, and the directory is marked as closed cleanly.
    pub(crate) fn close(self) {
        self.log.close().expect("closes");
    }

    /// Appends one group, and waits until it is durable if the log syncs.
    pub(crate) fn append(&mut self, group: &Group) {
        self.write(&group.entries);
        self.compact();
        self.log.pump();
        if self.synced {
            self.wait_durable(self.next);
        }
        while let Ok(event) = self.events.try_recv() {
            self.take(event);
        }
    }
}
