//! The free files of a log.

use super::harness::{Rig, segments, tiny, try_open};
use crate::types::Micros;
use crate::wal::{Crash, DiskRoom, Files, LogOptions, Memory, MemoryDisk};

const SECOND: Micros = 1_000_000;
const SEGMENT: u64 = 64 << 10;
const SNAPSHOT: u64 = 3 * SEGMENT;
/// The entries that fill twelve segments, and begin another.
const ENTRIES: u64 = 160;

fn options(pool_segments: usize) -> LogOptions {
    LogOptions { pool_segments, ..tiny() }
}

/// A log whose entries may fill `budget` segments.
fn with_budget(disk: &MemoryDisk, pool_segments: usize, budget: u64) -> Rig<Memory> {
    let mut rig = try_open(disk, options(pool_segments)).expect("opens");
    rig.log.set_space_budget(budget * SEGMENT, SNAPSHOT);
    rig
}

fn fill_and_compact(rig: &mut Rig<Memory>) {
    for _ in 0..ENTRIES {
        rig.append_durably(1, &[100]);
    }
    rig.compact(1, rig.log.last().index - 1);
    rig.settle();
}

fn free_files(disk: &MemoryDisk) -> Vec<String> {
    let mut names = disk.list().expect("names");
    names.retain(|name| name.starts_with("pool-"));
    names
}

#[test]
fn a_log_keeps_files_within_its_budget_unless_the_user_has_set_a_number() {
    for (pool_segments, budget, kept) in [(2, 100, 12), (2, 6, 9), (2, 1, 4), (2, 0, 2), (3, 100, 3), (0, 100, 0)] {
        let disk = MemoryDisk::new();
        let mut rig = with_budget(&disk, pool_segments, budget);
        fill_and_compact(&mut rig);
        assert_eq!(free_files(&disk).len(), kept, "{pool_segments}, {budget}");
    }
}

#[test]
fn the_kept_files_are_used_again_and_take_no_more_memory() {
    let disk = MemoryDisk::new();
    let options = LogOptions { hot_bytes: 3 * SEGMENT, ..options(2) };
    let mut rig = with_budget(&disk, 2, 100);
    rig.log.options = options;
    fill_and_compact(&mut rig);

    // The newest free files were hot, together with the segment that is left.
    let mapped = |rig: &Rig<Memory>| {
        let newest_first = rig.log.pool.iter().rev();
        Vec::from_iter(newest_first.map(|free| free.map.is_some()))
    };
    let expected = Vec::from_iter((0..12).map(|age| age < 3));
    assert_eq!(mapped(&rig), expected);

    // No new file can be made.
    disk.set_quota(Some(0));
    fill_and_compact(&mut rig);
    let counters = rig.log.counters();
    assert_eq!((counters.segments_recycled, counters.disk_full), (12, 0));
    assert_eq!(mapped(&rig), expected);
}

#[test]
fn a_full_disk_or_a_smaller_budget_gives_the_files_back_and_a_rest_does_not() {
    let needed = 2 * (SNAPSHOT + SEGMENT);
    for (budget, free, kept) in [(100, needed, 12), (1, needed, 4), (100, needed - 1, 2)] {
        let disk = MemoryDisk::new();
        let mut rig = with_budget(&disk, 2, 100);
        fill_and_compact(&mut rig);
        rig.log.disk.room = Some(DiskRoom { free, size: 1 << 30 });
        rig.log.set_space_budget(budget * SEGMENT, SNAPSHOT);
        rig.log.tick(3600 * SECOND);
        rig.settle();
        assert_eq!(free_files(&disk).len(), kept, "{budget}, {free} free");
    }
}

#[test]
fn free_files_that_an_operator_has_deleted_do_not_fail_the_log() {
    let disk = MemoryDisk::new();
    let mut rig = with_budget(&disk, 2, 100);
    fill_and_compact(&mut rig);
    for name in free_files(&disk) {
        disk.remove(&name).expect("removed");
    }
    rig.log.set_space_budget(0, SNAPSHOT);
    rig.log.tick(SECOND);
    fill_and_compact(&mut rig);
    assert_eq!(rig.log.last().index, 2 * ENTRIES);
}

#[test]
fn a_crash_while_files_are_kept_or_given_back_loses_no_entry_and_no_space() {
    for operations in (0..36).step_by(3) {
        let disk = MemoryDisk::seeded(operations);
        let mut rig = with_budget(&disk, 2, 100);
        for _ in 0..ENTRIES {
            rig.append_durably(1, &[100]);
        }
        let last = rig.read_all().pop();

        disk.fail_after(operations);
        rig.compact(1, ENTRIES - 1);
        if rig.try_settle().is_ok() {
            rig.log.set_space_budget(0, SNAPSHOT);
            rig.log.tick(SECOND);
            let _ = rig.try_settle();
        }
        drop(rig);
        disk.crash(Crash::Subset(operations));

        let mut rig = try_open(&disk, options(2)).expect("opens");
        assert_eq!(rig.read_all().pop(), last, "after {operations}");
        rig.compact(1, ENTRIES - 1);
        rig.settle();
        drop(rig);
        assert!(free_files(&disk).len() <= 2, "after {operations}");
        assert!(segments(&disk.image()).len() <= 3, "after {operations}");
    }
}
