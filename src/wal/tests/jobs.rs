//! Sync jobs that end before the last closed batch, and what they report as durable.

use super::harness::{Rig, open_stepped, small, try_open};
use crate::types::{LogId, LogIndex, WriteId};
use crate::wal::{Lane, LogOptions, Memory, MemoryDisk, Stepper};

/// Two such entries fill a batch of three units, and a job ends with two batches.
const LEN: usize = 5000;

fn options() -> LogOptions {
    LogOptions { early_close_bytes: 8 << 10, ready_window_bytes: 128 << 10, ..small() }
}

/// A log with one durable entry, and nine that wait in writes 2 to 4. Its batches end with entries 3, 5, 7 and 9.
fn backlog(disk: &MemoryDisk) -> (Rig<Memory>, Stepper) {
    let (mut rig, stepper) = open_stepped(disk, options()).expect("opens");
    rig.log.job_bytes = 20 << 10;
    rig.append(1, &[1]);
    rig.drain(&stepper);
    for _ in 0..3 {
        rig.append(1, &[LEN; 3]);
    }
    (rig, stepper)
}

/// Runs the jobs one by one. Returns the write and the index that each reports, and where the log then ends after a
/// power cut.
fn jobs(disk: &MemoryDisk, mut rig: Rig<Memory>, stepper: &Stepper) -> Vec<(WriteId, LogIndex, LogId)> {
    let mut reported = Vec::new();
    rig.settle();
    while stepper.run(Lane::Sync) {
        let id = rig.settle();
        let left = try_open(&disk.after_power_cut(), options()).expect("opens");
        reported.push((id, rig.log.durable(), left.log.last()));
    }
    reported
}

#[test]
fn a_shortened_job_reports_only_the_writes_and_entries_that_lie_wholly_inside_it() {
    for seed in 0..2 {
        let disk = MemoryDisk::seeded(seed);
        let (rig, stepper) = backlog(&disk);
        let expected = [(2, 5), (3, 9), (4, 10)].map(|(id, last)| (id, last, LogId::new(1, last)));
        assert_eq!(jobs(&disk, rig, &stepper), expected);
    }
}

#[test]
fn a_shortened_job_does_not_vouch_for_entries_that_have_replaced_its_own() {
    let disk = MemoryDisk::seeded(1);
    let (mut rig, stepper) = backlog(&disk);
    rig.replace(4, 2, &[1; 8]);
    let expected = [(2, 3, LogId::new(1, 5)), (3, 3, LogId::new(1, 9)), (5, 11, LogId::new(2, 11))];
    assert_eq!(jobs(&disk, rig, &stepper), expected);
}

#[test]
fn a_shortened_job_does_not_vouch_for_entries_behind_a_later_snapshot() {
    let disk = MemoryDisk::seeded(1);
    let (mut rig, stepper) = backlog(&disk);
    let start = LogId::new(2, 3);
    rig.next += 1;
    (rig.log.install_snapshot(rig.next, 0, start)).expect("installed");
    rig.append(2, &[1; 8]);
    let expected = [(2, 3, start), (3, 3, start), (4, 3, start), (6, 11, LogId::new(2, 11))];
    assert_eq!(jobs(&disk, rig, &stepper), expected);
}
