//! Frames of many commands: any index may lie within one.

use std::ops::ControlFlow;

use super::harness::{Rig, open, open_stepped, own, segments, small};
use crate::entry::{entries, frames_in, unpack};
use crate::types::envelope::{InSession, seal};
use crate::types::random::Random;
use crate::types::{EntryKind, LogId, LogIndex};
use crate::wal::{
    Crash, Item, LogOptions, META_FILE, Memory, MemoryDisk, NewEntry, Runs, inspect, plan_repair, repair, verify,
};

fn payload(id: LogId) -> Vec<u8> {
    let mut payload = Vec::new();
    seal(Some(InSession { session: 2, seq: id.index, floor: 1 }), &mut payload);
    payload.resize(payload.len() + id.index as usize % 50, id.term as u8);
    payload
}

/// Writes `count` commands from `first` on, in place of any that are there.
fn write(rig: &mut Rig<Memory>, term: u64, first: LogIndex, count: u64) {
    let entry = |index| NewEntry::new(EntryKind::Command, term, payload(LogId::new(term, index)).into());
    let list = Vec::from_iter((first..first + count).map(entry));
    // Every second write packs, if its run is long enough.
    rig.log.allow_runs((first / 40).is_multiple_of(2));
    rig.try_write(None, Some(first), own(first, term, &list)).expect("written");
}

/// Checks that a read has exactly the entries from `first` to its end.
#[track_caller]
fn assert_read(rig: &Rig<Memory>, first: LogIndex, read: &Runs) {
    let found = read.runs.iter().cloned().flat_map(entries).map(|entry| entry.expect("whole"));
    let ids = (first..=read.last).map(|index| LogId::new(rig.log.term(index).expect("there"), index));
    let expected = Vec::from_iter(ids.map(|id| (id, payload(id))));
    assert_eq!(Vec::from_iter(found.map(|entry| (entry.id, entry.payload.to_vec()))), expected);
    assert_eq!(read.bytes, unpack(read.runs.concat().into()).len());
}

#[track_caller]
fn assert_holds(rig: &Rig<Memory>, first: LogIndex, last: LogIndex) {
    let mut next = first;
    while next <= last {
        let read = rig.log.read(next, last, usize::MAX).expect("readable");
        assert!((next..=last).contains(&read.last));
        assert_read(rig, next, &read);
        next = read.last + 1;
    }
}

fn meta_version(disk: &MemoryDisk) -> u8 {
    disk.image()[META_FILE][12]
}

#[test]
fn a_read_begins_and_ends_at_any_index() {
    let mut rig = open(&MemoryDisk::new());
    for (first, count) in [(1, 40), (41, 1), (42, 30)] {
        write(&mut rig, 1, first, count);
    }
    let all = rig.log.read(1, 71, usize::MAX).expect("readable").runs.concat();
    assert_eq!(Vec::from_iter(frames_in(&all).map(|frame| frame.expect("whole").0.count())), [40, 1, 30]);

    for first in [1, 2, 31, 32, 33, 40, 41, 42, 63, 64, 71] {
        (first..=71).for_each(|last| assert_holds(&rig, first, last));
    }
}

#[test]
fn a_read_ends_with_a_frame_if_it_can_and_counts_unpacked_bytes() {
    let mut rig = open(&MemoryDisk::new());
    for first in [1, 81, 161] {
        write(&mut rig, 1, first, 80);
    }
    let read = |last, max_bytes| rig.log.read(1, last, max_bytes).expect("readable");
    assert_eq!([79, 80, 159, 160, 239].map(|last| read(last, usize::MAX).last), [79, 80, 80, 160, 160]);

    let all = read(240, usize::MAX);
    assert!(all.runs.concat().len() < all.bytes / 2);
    assert_eq!([1, all.bytes - 1, all.bytes].map(|max_bytes| read(240, max_bytes).last), [80, 160, 240]);
}

#[test]
fn a_truncation_and_the_log_start_may_lie_within_a_run() {
    for from in [22, 32, 33, 64, 70] {
        let disk = MemoryDisk::new();
        let mut rig = open(&disk);
        write(&mut rig, 1, 1, 70);
        rig.settle();
        rig.compact(1, 20);
        write(&mut rig, 2, from, 50);
        rig.settle();
        assert_holds(&rig, 21, from + 49);

        drop(rig);
        disk.crash(Crash::PowerCut);
        let rig = open(&disk);
        assert_eq!((rig.log.first_index(), rig.log.last()), (21, LogId::new(2, from + 49)));
        assert_eq!([from - 1, from].map(|index| rig.log.term(index)), [Some(1), Some(2)]);
        assert_holds(&rig, 21, from + 49);
    }
}

#[test]
fn runs_are_fetched_from_the_disk_within_the_readers_limits() {
    const LAST: LogIndex = 4000;
    let options = LogOptions { hot_bytes: 0, ..small() };
    let (mut rig, stepper) = open_stepped(&MemoryDisk::new(), options).expect("opens");
    for first in (1..LAST).step_by(40) {
        rig.drain(&stepper);
        write(&mut rig, 1, first, 40);
    }
    rig.drain(&stepper);

    let (mut random, mut next, mut fetches) = (Random::new(1), 7, 0);
    while next <= LAST {
        let last = LAST.min(next + random.below(150));
        match rig.log.try_read(7, next, last, random.index(4000)).expect("readable") {
            Some(read) => {
                assert!((next..=last).contains(&read.last));
                assert_read(&rig, next, &read);
                next = read.last + 1;
            }
            None => {
                rig.log.fetch(7, next, || ());
                rig.drain(&stepper);
                fetches += 1;
            }
        }
    }
    assert!(fetches > 2, "{fetches}");
}

/// An earlier release would take a run for a torn tail, and drop acknowledged entries with it.
#[test]
fn meta_has_its_new_version_before_a_run_is_durable_and_only_then() {
    let disk = MemoryDisk::new();
    let mut rig = open(&disk);
    write(&mut rig, 1, 1, 1);
    rig.settle();
    assert_eq!(meta_version(&disk), 1);

    write(&mut rig, 1, 2, 2);
    rig.settle();
    drop(rig);
    disk.crash(Crash::PowerCut);
    assert_eq!(meta_version(&disk), 2);
    open(&disk).log.close().expect("closed");
    assert_eq!(meta_version(&disk), 2);
}

#[test]
fn a_run_that_outlasts_a_kill_before_its_sync_raises_the_version_at_the_next_open() {
    let disk = MemoryDisk::new();
    let (mut rig, stepper) = open_stepped(&disk, small()).expect("opens");
    write(&mut rig, 1, 1, 1);
    rig.drain(&stepper);
    write(&mut rig, 1, 2, 2);
    rig.log.pump();
    drop((rig, stepper));
    disk.crash(Crash::Kill);
    assert_eq!(meta_version(&disk), 1);

    assert_eq!(open(&disk).log.last().index, 3);
    assert_eq!(meta_version(&disk), 2);
}

#[test]
fn a_dump_shows_the_commands_of_a_run_as_entries() {
    let mut rig = open(&MemoryDisk::new());
    write(&mut rig, 1, 1, 70);
    rig.settle();

    let mut shown = Vec::new();
    let mut each = |item: Item<'_>| {
        if let Item::Entry(entry) = item {
            shown.push((entry.index, entry.payload.to_vec()));
        }
        ControlFlow::Continue(())
    };
    inspect(&**rig.log.files(), 4..=6, &mut each).expect("readable");
    assert_eq!(shown, [4, 5, 6].map(|index| (index, payload(LogId::new(1, index)))));
}

#[test]
fn damage_to_one_command_is_found_and_a_repair_counts_the_entries_of_runs() {
    let disk = MemoryDisk::new();
    let mut rig = open(&disk);
    for first in [1, 11, 21] {
        write(&mut rig, 1, first, 10);
        rig.settle();
    }
    let second = rig.log.read(11, 20, usize::MAX).expect("readable").runs.concat();
    rig.log.close().expect("closed");
    assert_eq!(verify(&disk, false).expect("whole").last.index, 30);

    let mut image = disk.image();
    let name = segments(&image).remove(0);
    let bytes = image.get_mut(&name).expect("there");
    let at = bytes.windows(second.len()).position(|window| window == second).expect("stored");
    bytes[at + second.len() / 2] ^= 1;
    let disk = MemoryDisk::from_image(&image);
    disk.crash(Crash::PowerCut);
    assert!(verify(&disk, false).is_err());

    let plan = plan_repair(&disk).expect("damaged");
    assert_eq!((plan.kept.index, plan.lost(), plan.readable.0), (10, Some((11, 30)), 10));
    repair(&disk, &plan, "now").expect("repaired");
    assert_holds(&open(&disk), 1, 10);
}
