//! Entries that are not in memory: which pages are released, and how readers get them back.

use std::assert_matches;
use std::sync::Arc;

use super::harness::{Events, IDENTITY, Rig, is_direct, open_stepped, payload, small};
use crate::types::random::Random;
use crate::wal::{Lane, LogOptions, LogStorage, MappedDir, Memory, MemoryDisk, ReadError, Stepper, WriteMode};

const LAST: u64 = 300;

/// A log of which only the newest segment is mapped.
fn cold(disk: &MemoryDisk) -> (Rig<Memory>, Stepper) {
    let options = LogOptions { hot_bytes: 0, ..small() };
    let (mut rig, stepper) = open_stepped(disk, options).expect("opens");
    for _ in 0..LAST / 3 {
        rig.drain(&stepper);
        rig.append(1, &[10, 700, 90]);
    }
    rig.drain(&stepper);
    (rig, stepper)
}

#[test]
fn fetched_entries_are_those_of_the_log_within_the_readers_limits() {
    let (mut rig, stepper) = cold(&MemoryDisk::new());
    let (mut random, mut next, mut fetches) = (Random::new(1), 1, 0);

    while next <= LAST {
        let (last, most) = (LAST.min(next + random.below(9)), random.index(2000));
        let Some(found) = rig.log.try_read(7, next, last, most).expect("readable") else {
            (0..2).for_each(|_| rig.log.fetch(7, next, || ()));
            assert_eq!(stepper.pending(Lane::Prepare), 1);
            rig.drain(&stepper);
            fetches += 1;
            continue;
        };

        assert!(found.last == next || (found.last <= last && found.bytes <= most));
        let expected = rig.log.read(next, found.last, usize::MAX);
        assert_eq!(found.runs.concat(), expected.expect("there").runs.concat());
        next = found.last + 1;
    }

    assert!((2..rig.log.segments()).contains(&fetches), "{fetches}");
    assert!(rig.log.fetches.is_empty());
}

#[test]
fn only_the_fetch_reads_the_disk_and_its_error_reaches_the_reader() {
    let disk = MemoryDisk::new();
    let (mut rig, stepper) = cold(&disk);
    disk.fail_reads();
    rig.log.fetch(7, 1, || ());
    assert_matches!(rig.log.try_read(7, 1, LAST, 1), Ok(None));
    rig.drain(&stepper);
    let failed = rig.log.try_read(7, 1, LAST, 1);
    assert_matches!(failed, Err(ReadError::Io { .. }));
}

#[test]
fn a_fetch_is_void_after_a_truncation_and_is_dropped_if_unused() {
    let (mut rig, stepper) = cold(&MemoryDisk::new());
    rig.log.fetch(7, 1, || ());
    rig.replace(5, 2, &[1, 1]);
    rig.drain(&stepper);
    assert_matches!(rig.log.try_read(7, 1, 6, 1 << 20), Ok(None));
    rig.log.fetch(7, 1, || ());
    rig.log.fetch(8, 1, || ());
    rig.drain(&stepper);
    let found = rig.log.try_read(7, 1, 6, 1 << 20).expect("readable");
    assert_eq!(found.expect("fetched").last, 4);
    for (now, kept) in [(0, 1), (5_000_000, 0)] {
        rig.log.tick(now);
        assert_eq!(rig.log.fetches.len(), kept);
    }
}

/// Such pages are the only copy of their entries, whether they are in the durable end's segment or in a later one.
#[test]
fn pages_that_are_not_durable_are_not_released() {
    const LEN: usize = 1 << 20;
    let options = LogOptions {
        segment_bytes: 8 << 20,
        ready_window_bytes: 8 << 20,
        write_mode: WriteMode::Through,
        allow_unsupported_fs: true,
        ..LogOptions::default()
    };

    let dir = tempfile::tempdir().expect("directory");
    let (sender, events) = std::sync::mpsc::channel();
    let sink = Arc::new(move |event| _ = sender.send(event));
    let medium = MappedDir::open(dir.path(), sink, &options).expect("opens").with_direct_writes(is_direct());
    let log = LogStorage::open_checked(medium, IDENTITY, options).expect("opens");
    let mut rig = Rig::over(log, Events::default());

    rig.append(1, &[1]);
    while rig.log.durable() < 1 || !rig.log.can_install() {
        rig.log.pump();
        let event = events.recv().expect("an event");
        rig.log.handle(event).expect("no failure");
    }

    // Without a pump, none of these reaches its file.
    for index in 2..12 {
        rig.append(1, &[LEN]);
        rig.log.tick(index * 1_000_000);
        assert!(rig.log.segments.iter().all(|segment| segment.released == 0));
    }
    assert_eq!((rig.log.durable(), rig.log.segments()), (1, 2));
    assert_eq!(rig.read_all()[1].payload, payload(2, LEN));
}
