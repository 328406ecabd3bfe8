//! A log on real files, which the test drives as a node would.

use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use conveyor_raft::entry::entries;
use conveyor_raft::types::{ClusterId, Entry, Term, WriteId};
use conveyor_raft::wal::{
    Append, EventSink, LogIdentity, LogOptions, LogStorage, MappedDir, MediumEvent, NewEntry, OpenError, Write,
    WriteError,
};

pub(crate) const IDENTITY: LogIdentity = LogIdentity { cluster: ClusterId([1; 16]), node: 1 };

/// Whether the log's tests and the torture are to use direct writes.
pub(crate) fn is_direct() -> bool {
    std::env::var_os("CONVEYOR_TEST_DIRECT").is_some()
}

pub(crate) struct Node {
    pub(crate) log: LogStorage<MappedDir>,
    pub(crate) events: Receiver<MediumEvent>,
    pub(crate) next: WriteId,
}

impl Node {
    pub(crate) fn open(
        dir: &Path,
        identity: LogIdentity,
        options: LogOptions,
        direct: bool,
    ) -> Result<Self, OpenError> {
        let (sender, events) = channel();
        let sink: EventSink = Arc::new(move |event| _ = sender.send(event));
        let medium = MappedDir::open(dir, sink, &options)?.with_direct_writes(direct);
        let log = LogStorage::open(medium, identity, options)?;
        Ok(Self { log, events, next: 0 })
    }

    /// Writes, waiting for room where there is none.
    pub(crate) fn append(&mut self, term: Term, batch: &[NewEntry]) -> WriteId {
        let deadline = Instant::now() + Duration::from_secs(30);
        loop {
            let write = Write {
                id: self.next + 1,
                now: 0,
                hard_state: None,
                genesis: None,
                truncate_from: None,
                append: Append::Entries { first: self.log.last().index + 1, term, entries: batch },
            };
            match self.log.write(write) {
                Ok(()) => {
                    self.next += 1;
                    return self.next;
                }
                Err(WriteError::NoRoom { .. }) => {
                    assert!(Instant::now() < deadline, "room in time");
                    self.step();
                }
                Err(error) => panic!("{error}"),
            }
        }
    }

    pub(crate) fn step(&mut self) -> Option<WriteId> {
        self.log.pump();
        let event = self.events.recv_timeout(Duration::from_secs(20));
        self.log.handle(event.expect("an event")).expect("no failure")
    }

    pub(crate) fn wait(&mut self, id: WriteId) {
        while self.step() != Some(id) {}
    }

    pub(crate) fn all(&self) -> Vec<Entry> {
        let mut found = Vec::new();
        let mut next = self.log.first_index();
        while next <= self.log.last().index {
            let read = self.log.read(next, self.log.last().index, 1 << 20);
            let read = read.expect("readable");
            for run in read.runs {
                found.extend(entries(run).map(|entry| entry.expect("whole")));
            }
            next = read.last + 1;
        }
        found
    }
}
