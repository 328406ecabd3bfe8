//! The memory of a log: its private pages on real files, and mappings that it cannot afford.

use std::collections::HashSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};

use bytes::Bytes;
use rustix::io::Errno;

use super::harness::{Events, IDENTITY, Rig, is_direct, open_stepped, own, small};
use crate::entry::FRAME_HEADER;
use crate::types::{EntryKind, LogIndex};
use crate::wal::{Lane, LogOptions, LogStorage, MappedDir, MediumEvent, MemoryDisk, NewEntry, WriteMode};

const MIB: u64 = 1 << 20;
/// Fifteen such entries fill a segment.
const LEN: usize = 512 << 10;

struct OnFiles {
    rig: Rig<MappedDir>,
    events: Receiver<MediumEvent>,
}

impl OnFiles {
    fn open(dir: &Path, hot_bytes: u64) -> Self {
        let options = LogOptions {
            segment_bytes: 8 * MIB,
            max_entry_bytes: 1 << 20,
            ready_window_bytes: 4 << 20,
            hot_bytes,
            write_mode: WriteMode::Through,
            allow_unsupported_fs: true,
            ..LogOptions::default()
        };
        let (sender, events) = channel();
        let sink = Arc::new(move |event| _ = sender.send(event));
        let medium = MappedDir::open(dir, sink, &options).expect("opens").with_direct_writes(is_direct());
        let log = LogStorage::open(medium, IDENTITY, options).expect("opens");
        let rig = Rig::over(log, Events::default());
        Self { rig, events }
    }

    fn run_until(&mut self, done: impl Fn(&LogStorage<MappedDir>) -> bool) {
        self.rig.log.pump();
        while !done(&self.rig.log) {
            let event = self.events.recv().expect("an event");
            self.rig.log.handle(event).expect("no failure");
            self.rig.log.pump();
        }
    }

    /// Appends an entry that is filled with its index, and returns its frame once it is durable.
    fn append(&mut self) -> Bytes {
        self.run_until(|log| log.ready_bytes() > 2 * LEN);
        let index = self.rig.log.last().index + 1;
        let entry = [NewEntry::new(EntryKind::Command, 0, vec![index as u8; LEN].into())];
        (self.rig.try_write(None, None, own(index, 1, &entry))).expect("written");
        self.run_until(|log| log.durable() == index);
        self.read(index)
    }

    fn read(&self, index: LogIndex) -> Bytes {
        self.rig.log.read(index, index, 1).expect("readable").runs.remove(0)
    }

    /// The durable bytes that are read from memory, and the pages that wait for reuse.
    fn hot_bytes(&self) -> u64 {
        let log = &self.rig.log;
        let tail = log.tails.back().expect("a tail");
        let mapped = log.segments.iter().filter(|segment| segment.map.is_some());
        let live: u32 = mapped.map(|segment| segment.size - segment.released).sum();
        let ahead = tail.writer.map().populated_above(tail.warm as usize) as u64;
        u64::from(live - (tail.end - tail.synced)) + ahead + 8 * MIB * log.spare.freed.len() as u64
    }
}

fn is_entry(frame: &[u8], index: LogIndex) -> bool {
    frame[FRAME_HEADER..] == vec![index as u8; LEN]
}

#[test]
fn held_entries_do_not_change_while_their_pages_are_released_and_files_are_reused() {
    let dir = tempfile::tempdir().expect("directory");
    let mut log = OnFiles::open(dir.path(), 16 * MIB);
    // Entries of the first two segments are held, and the others take turns with their files and pages.
    let held = Vec::from_iter((1..=20).map(|index| (index, log.append())));
    let unchanged = || held.iter().all(|(index, frame)| is_entry(frame, *index));

    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for index in 21..=140 {
                assert!(is_entry(&log.append(), index));
                if index == 60 {
                    assert_ne!(log.read(1).as_ptr(), held[0].1.as_ptr(), "released");
                }
                if index >= 60 {
                    log.rig.compact(1, index - 5);
                }
            }
        });
        while !writer.is_finished() {
            assert!(unchanged());
            std::thread::yield_now();
        }
    });

    assert!(unchanged());
    assert!(log.rig.log.counters().segments_recycled >= 2);

    drop(log);
    let log = OnFiles::open(dir.path(), 16 * MIB);
    assert!(unchanged() && (136..=140).all(|index| is_entry(&log.read(index), index)));
}

#[test]
fn a_busy_log_stays_within_hot_bytes_and_reuses_its_pages() {
    for (hot, compacts) in [(16, false), (16, true), (6, true)] {
        let dir = tempfile::tempdir().expect("directory");
        let mut log = OnFiles::open(dir.path(), hot * MIB);

        let mut taken_over = HashSet::new();
        for index in 1..=70 {
            log.append();
            if compacts && index > 3 {
                log.rig.compact(1, index - 3);
            }
            assert!(log.hot_bytes() < (hot + 2) * MIB, "{hot} MiB at {index}");
            let tail = log.rig.log.tails.back().expect("a tail");
            if tail.at < 1 << 20 && tail.writer.map().was_populated(7 << 20) {
                taken_over.insert(tail.seq);
            }
        }
        assert_eq!(taken_over.len(), if hot == 16 { 3 } else { 0 });

        log.rig.log.close().expect("closes");
        let mut log = OnFiles::open(dir.path(), hot * MIB);
        log.append();
        let mut all = log.rig.log.first_index()..=71;
        assert!(all.all(|index| is_entry(&log.read(index), index)));
    }
}

#[test]
fn a_reused_file_is_not_read() {
    let dir = tempfile::tempdir().expect("directory");
    let mut log = OnFiles::open(dir.path(), 0);
    (1..=20).for_each(|_| drop(log.append()));
    log.rig.compact(1, 20);
    log.run_until(|log| !log.pool.is_empty());
    (21..=31).for_each(|_| drop(log.append()));
    log.run_until(|log| log.next.is_some());
    let next = log.rig.log.next.take().expect("prepared");
    assert!(next.recycled);
    drop(next.map.writer(0, 0));
    assert!(next.map.final_bytes(0..8 << 20) == Some(&vec![0; 8 << 20]));
}

#[test]
fn finished_segments_are_unmapped_when_the_next_one_cannot_be_mapped() {
    let disk = MemoryDisk::new();
    let (mut rig, stepper) = open_stepped(&disk, small()).expect("opens");
    rig.drain(&stepper);

    disk.set_shortage(Some(Errno::NOMEM.raw_os_error()), 0);
    while rig.log.segments() < 2 {
        rig.drain(&stepper);
        rig.append(1, &[4000]);
    }
    let written = rig.read_all();

    for (lane, is_mapped) in [(Lane::Prepare, true), (Lane::Sync, true), (Lane::Prepare, false)] {
        rig.settle();
        stepper.run(lane);
        rig.settle();
        assert_eq!(rig.log.segments[0].map.is_some(), is_mapped, "{lane:?}");
        assert!(!rig.log.has_shortage());
    }

    disk.set_shortage(None, 0);
    rig.drain(&stepper);
    assert!(rig.log.can_install());
    assert_eq!(rig.read_all(), written);
}
