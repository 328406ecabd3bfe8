//! Units of writing: the space that they take, and logs that move to a machine with another one.

use std::assert_matches;
use std::ops::ControlFlow;

use super::harness::*;
use crate::types::Entry;
use crate::wal::layout::{MAX_UNIT, MIN_UNIT};
use crate::wal::{
    Crash, Files, Item, LogOptions, Memory, MemoryDisk, OpenError, SyncFault, inspect, plan_repair, verify,
};

fn options() -> LogOptions {
    small_for(MAX_UNIT)
}

fn reopen(disk: &MemoryDisk) -> Rig<Memory> {
    try_open(disk, options()).expect("opens")
}

/// A log with this many syncs of one small entry each.
fn written_in(unit: u32, syncs: usize) -> (MemoryDisk, Rig<Memory>) {
    let disk = MemoryDisk::new();
    disk.set_unit(unit);
    let mut rig = reopen(&disk);
    (0..syncs).for_each(|_| rig.append_durably(1, &[10]));
    (disk, rig)
}

#[test]
fn entries_count_with_their_padding_and_marks_also_after_a_restart() {
    for unit in [MIN_UNIT, MAX_UNIT] {
        let (disk, mut rig) = written_in(unit, 10);
        rig.log.tick(5_000_000);
        rig.append_durably(1, &[10; 4]);
        rig.append_durably(1, &[10]);
        rig.log.close().expect("closes");
        let (log, unit) = (reopen(&disk).log, u64::from(unit));
        assert_eq!(log.stored_bytes(2, 9), 7 * unit);
        assert_eq!(log.stored_bytes(9, 10), 2 * unit, "a mark follows it");
        assert_eq!(log.stored_bytes(10, 11), unit / 4, "four share a batch");
        assert_eq!(log.stored_bytes(15, 99), 0);
        let starts = [0, 3 * unit - 1, 3 * unit, u64::MAX].map(|bytes| log.start_within(9, bytes));
        assert_eq!(starts, [9, 7, 6, 0]);
    }
}

#[test]
fn truncated_entries_and_the_ends_of_segments_count() {
    let (_, mut rig) = written_in(MAX_UNIT, 40);
    let unit = u64::from(MAX_UNIT);
    // A seal and the two headers of the next segment lie between them.
    assert_eq!(rig.log.stored_bytes(0, 39), (39 + 3) * unit);
    rig.replace(21, 2, &[10]);
    rig.settle();
    assert_eq!(rig.log.stored_bytes(0, 20), (40 + 3) * unit);
    rig.compact(1, 5);
    assert_eq!(rig.log.start_within(21, u64::MAX), 5);
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum End {
    Closed,
    Killed,
    /// The segment holds nothing but the copies of a recovery.
    KilledThenClosed,
    FailedSync,
}

/// A log on a machine with the largest unit. It has filled a third of a segment, which would take five in that unit.
fn moved(end: End) -> (MemoryDisk, Vec<Entry>) {
    let (disk, mut rig) = written_in(MIN_UNIT, 160);
    if end == End::FailedSync {
        disk.fail_sync(0, SyncFault::Keep);
        rig.append(1, &[10]);
        rig.try_settle().expect_err("the sync fails");
    }

    let all = rig.read_all();
    match end {
        End::Closed => rig.log.close().expect("closes"),
        _ => drop(rig),
    }
    disk.crash(Crash::Kill);
    if end == End::KilledThenClosed {
        reopen(&disk).log.close().expect("closes");
        disk.crash(Crash::Kill);
    }

    disk.set_unit(MAX_UNIT);
    (disk, all)
}

#[test]
fn a_log_that_moves_to_a_larger_unit_keeps_its_size() {
    use End::{Closed, FailedSync, Killed, KilledThenClosed};
    for end in [Closed, Killed, KilledThenClosed, FailedSync] {
        let (disk, all) = moved(end);
        let first = || verify(&disk, false).expect("whole").segments.remove(0);
        let before = first().file;

        for _ in 0..2 {
            let mut rig = reopen(&disk);
            rig.append_durably(2, &[10]);
            assert!(rig.read_all().starts_with(&all), "{end:?}");
            drop(rig);
            disk.crash(Crash::PowerCut);

            let names = disk.list().expect("names");
            let bytes: u64 = names.iter().map(|name| disk.size(name).expect("there")).sum();
            assert!(bytes < 5 * options().segment_bytes, "{end:?}: {names:?}");
            // After a failed sync, the page cache may hold the only copy.
            assert_eq!(first().file != before, end == FailedSync, "{end:?}");
        }
    }
}

#[test]
fn a_crash_during_the_move_of_a_failed_log_loses_nothing() {
    let (moved, all) = moved(End::FailedSync);
    let whole = moved.fork();
    drop(reopen(&whole));
    // Each of the steps before these copies one batch, or precedes the copying.
    for step in (0..whole.operations()).rev().take(40) {
        let disk = moved.fork();
        disk.fail_after(step);
        drop(try_open(&disk, options()));
        disk.crash(Crash::Subset(step));
        // The last entry was never acknowledged.
        let found = reopen(&disk).read_all();
        assert!(found.starts_with(&all[..160]), "step {step}");
    }
}

/// The files of a log with one live segment, without the evidence of HINT and a clean close.
fn image_in(unit: u32) -> (Image, String) {
    let (disk, rig) = written_in(unit, 7);
    drop(rig);
    disk.crash(Crash::PowerCut);
    let mut image = disk.image();
    image.remove("HINT");
    let first = segments(&image).remove(0);
    (image, first)
}

#[test]
fn batches_of_any_unit_are_found_in_a_segment_without_a_header() {
    for (written, read) in [(MIN_UNIT, MAX_UNIT), (MAX_UNIT, MIN_UNIT)] {
        let (mut image, name) = image_in(written);
        image.get_mut(&name).expect("there")[..2 * written as usize].fill(0);
        let disk = MemoryDisk::from_image(&image);
        disk.set_unit(read);

        let refused = try_open(&disk, options()).err().expect("refused");
        assert_matches!(refused, OpenError::Corrupt(_));
        let plan = plan_repair(&disk).expect("a plan");
        assert_eq!((plan.lost(), plan.readable.0), (Some((1, 7)), 7));
        assert_eq!(plan.set_aside, [name]);

        let mut shown = Vec::new();
        let inspected = inspect(&disk, 0..=u64::MAX, &mut |item| {
            match item {
                Item::Entry(entry) => shown.push(entry.index),
                Item::Stop(stop) => assert_eq!(stop.next, None, "padding is no damage"),
                _ => {}
            }
            ControlFlow::Continue(())
        });
        inspected.expect("readable");
        assert_eq!(shown, Vec::from_iter(1..=7));
    }
}

/// A reused file may still hold the second header of its use with a smaller unit.
#[test]
fn the_second_header_is_found_behind_one_of_an_earlier_use() {
    let (disk, rig) = written_in(MIN_UNIT, 7);
    rig.log.close().expect("closes");
    disk.crash(Crash::PowerCut);
    let earlier = disk.image().remove(&segments(&disk.image())[0]);
    disk.set_unit(MAX_UNIT);
    let mut rig = reopen(&disk);
    rig.append_durably(1, &[10]);
    drop(rig);
    disk.crash(Crash::PowerCut);
    let newest = verify(&disk, false).expect("whole").segments.remove(1).file;
    let header = &earlier.expect("a segment")[..128];
    (disk.write(&newest, MIN_UNIT.into(), header)).expect("written");
    assert!(disk.rot(&newest, 0, 1));
    assert_eq!(reopen(&disk).log.last().index, 8);
}
