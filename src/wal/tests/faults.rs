//! Syncs that fail, disks that fill up, and recoveries that are cut off.

use std::assert_matches;

use rustix::io::Errno;

use super::harness::*;
use crate::types::{Entry, Incarnation, LogId};
use crate::wal::memory::{Stepper, SyncFault};
use crate::wal::{Append, Crash, Lane, LogOptions, Memory, MemoryDisk, OpenError, Write, WriteError};

const FAULTS: [SyncFault; 3] = [SyncFault::Keep, SyncFault::Revert, SyncFault::Late];

/// Entries that are durable, then entries whose sync fails.
fn after_failed_sync(fault: SyncFault, nth: u64) -> (MemoryDisk, Vec<Entry>, Vec<Entry>) {
    let disk = MemoryDisk::new();
    let mut rig = open(&disk);
    rig.append_durably(1, &[10, 20, 30]);
    rig.vote(2, 1);
    rig.settle();
    let durable = rig.read_all();

    disk.fail_sync(nth, fault);
    let mut failed = None;
    for _ in 0..4 {
        rig.vote(3 + nth, 2);
        rig.append(3 + nth, &[40, 50]);
        if let Err(failure) = rig.try_settle() {
            failed = Some(failure);
            break;
        }
    }
    let failure = failed.expect("the sync fails");
    assert!(failure.to_string().contains("restart the node"), "{failure}");

    // Final: nothing is taken or tried any more, and every later event says so.
    assert!(rig.log.poisoned().is_some());
    let syncs = disk.syncs();
    let refused = rig.try_write(None, None, Append::None);
    assert_matches!(refused, Err(WriteError::Poisoned(_)));
    rig.log.pump();
    assert_eq!(disk.syncs(), syncs, "a failed sync is never tried again");

    let all = rig.read_all();
    drop(rig);
    (disk, durable, all)
}

#[test]
fn a_failed_sync_poisons_and_what_it_covered_is_written_anew() {
    for fault in FAULTS {
        for nth in 0..3 {
            let (disk, durable, written) = after_failed_sync(fault, nth);
            disk.crash(Crash::Kill);
            let rig = open(&disk);
            let (found, hard) = (rig.read_all(), rig.log.hard_state());
            assert!(found.starts_with(&durable), "{fault:?} {nth}");
            assert!(written.starts_with(&found), "{fault:?} {nth}");
            drop(rig);

            // What the restarted log reported now counts: it must survive a power cut.
            disk.crash(Crash::PowerCut);
            let rig = open(&disk);
            assert_eq!(rig.read_all(), found, "{fault:?} {nth}");
            assert_eq!(rig.log.hard_state(), hard, "{fault:?} {nth}");
        }
    }
}

#[test]
fn a_failed_sync_then_a_power_cut_loses_nothing_acknowledged() {
    for fault in FAULTS {
        for nth in 0..3 {
            let (disk, durable, _) = after_failed_sync(fault, nth);
            disk.crash(Crash::PowerCut);
            match try_open(&disk, small()) {
                Ok(rig) => {
                    assert!(rig.read_all().starts_with(&durable), "{fault:?} {nth}");
                    assert!(rig.log.hard_state().term >= 2);
                }
                Err(OpenError::Corrupt(_)) if fault == SyncFault::Late => {}
                Err(error) => panic!("{fault:?} {nth}: {error}"),
            }
        }
    }
}

/// A kernel may report lost pages only at the next sync. What was acknowledged in between must survive a power cut.
#[test]
fn what_a_late_error_lost_is_written_anew_after_the_restart() {
    for nth in 0..6 {
        let disk = MemoryDisk::new();
        let mut rig = open(&disk);
        rig.append_durably(1, &[10, 20, 30]);
        rig.append_durably(1, &[40]);

        disk.fail_sync(nth, SyncFault::Late);
        let (mut acknowledged, mut vote) = (rig.read_all(), rig.log.hard_state());
        for term in 2.. {
            rig.vote(term, 2);
            let id = rig.append(term, &[40, 50]);
            match rig.try_settle() {
                Ok(durable) => {
                    assert_eq!(durable, id);
                    (acknowledged, vote) = (rig.read_all(), rig.log.hard_state());
                }
                Err(_) => break,
            }
        }

        drop(rig);
        disk.crash(Crash::Kill);
        assert!(disk.deceives(), "sync {nth}");
        let rig = open(&disk);
        let (found, hard) = (rig.read_all(), rig.log.hard_state());
        assert!(found.starts_with(&acknowledged), "sync {nth}");
        assert!(hard.term >= vote.term);
        drop(rig);
        assert!(!disk.deceives(), "sync {nth}: all of it was written anew");

        disk.crash(Crash::PowerCut);
        let rig = open(&disk);
        assert_eq!((rig.read_all(), rig.log.hard_state()), (found, hard));
    }
}

/// A log with a durable part, an unsynced part, a truncation, and several segments.
fn unclean_ground() -> (MemoryDisk, Vec<Entry>) {
    let disk = MemoryDisk::new();
    let (mut rig, stepper) = open_stepped(&disk, small()).expect("opens");
    stepper.run_all();
    rig.settle();
    for _ in 0..30 {
        rig.append(1, &[3000, 2000]);
        rig.drain(&stepper);
    }
    rig.replace(55, 2, &[100, 200]);
    rig.drain(&stepper);
    rig.append(2, &[7, 8, 9]);
    rig.log.pump();
    let all = rig.read_all();
    drop(rig);
    (disk, all)
}

#[test]
fn recovery_cut_off_at_every_step_comes_to_the_same() {
    for first_crash in [Crash::Kill, Crash::Subset(5)] {
        let (ground, all) = unclean_ground();
        ground.crash(first_crash);

        let whole = ground.fork();
        let before = whole.operations();
        let expected = open(&whole).read_all();
        assert!(all.starts_with(&expected) && expected.len() >= 56);
        let steps = whole.operations() - before;
        assert!(steps > 10, "recovery does something");

        for step in 0..steps {
            for crash in [Crash::Kill, Crash::PowerCut, Crash::Subset(step), Crash::Subset(step + 99)] {
                let disk = ground.fork();
                disk.fail_after(step);
                drop(try_open(&disk, small()));
                disk.crash(crash);
                let rig = try_open(&disk, small()).unwrap_or_else(|error| panic!("step {step}, {crash:?}: {error}"));
                let found = rig.read_all();
                // Entries that only the page cache held are still unacknowledged until an open
                // has returned; a power cut may take them.
                assert!(all.starts_with(&found) && found.len() >= 56, "step {step}, {crash:?}");
                if crash == Crash::Kill {
                    assert_eq!(found, expected, "step {step}");
                }
            }
        }
    }
}

#[test]
fn a_crash_loop_does_not_eat_the_disk() {
    let disk = MemoryDisk::new();
    let mut rig = open(&disk);
    rig.append_durably(1, &[100; 10]);
    drop(rig);
    for _ in 0..10 {
        disk.crash(Crash::Kill);
        drop(open(&disk));
    }
    let files = disk.image();
    assert!(files.len() <= 7, "{:?}", files.keys());
}

/// Appends until there is no room, with a new segment that cannot be made.
fn fill(rig: &mut Rig<Memory>, stepper: &Stepper) {
    for _ in 0..300 {
        let first = rig.log.last().index + 1;
        let written = rig.try_write(None, None, own(first, 1, &entries(first, &[4000])));
        rig.log.pump();
        for lane in [Lane::Sync, Lane::Prepare, Lane::Warm] {
            stepper.run(lane);
        }
        rig.settle();
        match written {
            Ok(_) => {}
            Err(WriteError::NoRoom { .. }) => return,
            Err(error) => panic!("{error}"),
        }
    }
    panic!("there was always room");
}

/// The log tries its next segment again, since clients may use up all descriptors for a while.
#[test]
fn a_shortage_of_descriptors_or_memory_is_waited_out() {
    for number in [Errno::MFILE, Errno::NFILE, Errno::NOMEM, Errno::AGAIN] {
        let disk = MemoryDisk::new();
        let (mut rig, stepper) = open_stepped(&disk, small()).expect("opens");
        disk.set_shortage(Some(number.raw_os_error()), 0);
        fill(&mut rig, &stepper);
        assert!(rig.log.poisoned().is_none() && !rig.log.disk_full());
        disk.set_shortage(None, 0);
        rig.drain(&stepper);
        let before = rig.read_all().len();
        rig.append(1, &[8000; 3]);
        rig.drain(&stepper);
        drop(rig);
        disk.crash(Crash::PowerCut);
        assert_eq!(open(&disk).read_all().len(), before + 3);
    }
}

#[test]
fn any_other_error_of_a_new_segment_is_final() {
    let disk = MemoryDisk::new();
    let (mut rig, stepper) = open_stepped(&disk, small()).expect("opens");
    disk.set_shortage(Some(Errno::ROFS.raw_os_error()), 0);
    stepper.run(Lane::Prepare);
    assert!(rig.try_settle().is_err() && rig.log.poisoned().is_some());
}

/// A store into such a page would kill the process.
#[test]
fn pages_that_cannot_be_written_are_not_stored_to() {
    for first in 0..7 {
        let disk = MemoryDisk::new();
        let mut rig = open(&disk);
        let mut ended_early = 0;
        for round in 0..70 {
            if round % 7 == first {
                disk.set_shortage(None, 1 + round / 7 % 2);
            }
            rig.append(1, &[4000, 4000]);
            let tails = &rig.log.tails;
            assert!(tails.iter().all(|tail| tail.at <= tail.warm), "{first} {round}");
            ended_early += u32::from(tails.iter().any(|tail| tail.end < 128 << 10));
            rig.settle();
        }

        assert!(ended_early > 0);
        let all = rig.read_all();
        assert_eq!(all.len(), 140);

        drop(rig);
        disk.set_shortage(None, 0);
        disk.crash(Crash::PowerCut);
        assert_eq!(open(&disk).read_all(), all);
    }
}

#[test]
fn a_closed_log_continues_elsewhere_if_its_pages_cannot_be_written() {
    let disk = MemoryDisk::new();
    let mut rig = open(&disk);
    rig.append_durably(1, &[10, 20, 30]);
    let before = rig.read_all();
    rig.log.close().expect("closes");
    disk.set_shortage(None, 1);
    let mut rig = open(&disk);
    assert_eq!(rig.read_all(), before);
    rig.append_durably(2, &[40]);
    drop(rig);
    disk.crash(Crash::PowerCut);
    assert_eq!(open(&disk).read_all().len(), 4);
}

#[test]
fn a_full_disk_is_an_error_and_goes_away_with_room() {
    let disk = MemoryDisk::new();
    disk.set_quota(Some(400 << 10));
    let (mut rig, stepper) = open_stepped(&disk, small()).expect("opens");
    fill(&mut rig, &stepper);
    assert!(rig.log.disk_full() && rig.log.poisoned().is_none());

    // Votes go on: META has its room.
    rig.vote(5, 2);
    assert_eq!(drain_syncs(&mut rig, &stepper), rig.next);
    let before = rig.read_all();

    disk.set_quota(None);
    rig.drain(&stepper);
    assert!(!rig.log.disk_full());
    rig.append(5, &[8000, 8000, 8000]);
    rig.drain(&stepper);
    assert_eq!(rig.read_all().len(), before.len() + 3);
    assert!(rig.log.counters().disk_full > 0);

    drop(rig);
    disk.crash(Crash::PowerCut);
    assert_eq!(open(&disk).read_all().len(), before.len() + 3);
}

fn drain_syncs(rig: &mut Rig<Memory>, stepper: &Stepper) -> u64 {
    while {
        rig.settle();
        stepper.run(Lane::Sync)
    } {}
    rig.durable
}

#[test]
fn a_disk_too_full_to_open_is_refused_and_nothing_is_damaged() {
    let disk = MemoryDisk::new();
    let mut rig = open(&disk);
    rig.append_durably(1, &[100; 10]);
    let before = rig.read_all();
    drop(rig);
    disk.crash(Crash::PowerCut);

    // With the segment that was prepared it opens all the same; without it there is no room.
    let full = disk.fork();
    full.set_quota(Some(1));
    assert_eq!(open(&full).read_all(), before);

    let mut image = disk.image();
    image.remove("seg-0000000000000002.wal").expect("prepared");
    let disk = MemoryDisk::from_image(&image);
    disk.set_quota(Some(1));
    let refused = try_open(&disk, small()).err().expect("refused");
    assert_matches!(refused, OpenError::Io { .. });

    disk.set_quota(None);
    assert_eq!(open(&disk).read_all(), before);
}

/// Recovery must not leave a nearly empty segment behind at each start.
#[test]
fn a_log_that_crashes_again_and_again_does_not_fill_its_disk() {
    let disk = MemoryDisk::new();
    let mut written = Vec::new();
    for term in 1..=40 {
        let mut rig = open(&disk);
        assert_eq!(rig.read_all(), written);
        for _ in 0..2 {
            rig.append_durably(term, &[100]);
        }
        written = rig.read_all();

        let filled = written.len() as u64 * 4096;
        let most = 2 * filled / small().segment_bytes + 3;
        let count = segments(&disk.image()).len() as u64;
        assert!(count <= most, "{count} segments after {term} starts");

        drop(rig);
        disk.crash([Crash::Kill, Crash::PowerCut][term as usize % 2]);
    }
}

#[test]
fn an_entry_of_a_newer_term_holds_that_term() {
    let disk = MemoryDisk::new();
    let mut rig = open(&disk);
    rig.vote(4, 2);
    rig.append_durably(6, &[1]);
    drop(rig);
    disk.crash(Crash::PowerCut);
    let rig = open(&disk);
    let hard = rig.log.hard_state();
    assert_eq!((hard.term, hard.voted_for.node), (6, 0));
    assert_eq!(rig.log.last(), LogId::new(6, 1));
}

/// A durable term never falls, even if only an entry has recorded it.
#[test]
fn a_term_that_an_entry_held_stays_when_the_entry_is_truncated() {
    for crash in (0..40).map(Crash::Subset).chain([Crash::PowerCut]) {
        for steps in 0..4 {
            let disk = MemoryDisk::new();
            let (mut rig, stepper) = open_stepped(&disk, small()).expect("opens");
            rig.append(4, &[1]);
            rig.append(6, &[2]);
            rig.drain(&stepper);

            rig.replace(2, 4, &[3]);
            rig.settle();
            for _ in 0..steps {
                stepper.run(Lane::Sync);
                rig.settle();
            }

            drop(rig);
            disk.crash(crash);
            let rig = open(&disk);
            assert_eq!(rig.log.hard_state().term, 6, "{crash:?} {steps}");
            assert!(steps < 3 || rig.log.last() == LogId::new(4, 2));
        }
    }
}

#[test]
fn a_vote_is_durable_in_both_slots_before_it_is_reported() {
    let disk = MemoryDisk::new();
    let (mut rig, stepper) = open_stepped(&disk, small()).expect("opens");
    stepper.run_all();
    rig.settle();

    rig.vote(4, 2);
    rig.log.pump();
    assert_eq!(rig.settle(), 0);
    stepper.run(Lane::Sync);
    assert_eq!(rig.settle(), 1);

    drop(rig);
    disk.crash(Crash::PowerCut);
    let image = disk.image();

    for slot in [0, 64 << 10] {
        let mut damaged = image.clone();
        let meta = damaged.get_mut("META").expect("there");
        meta[slot + 70] ^= 1;
        let rig = open(&MemoryDisk::from_image(&damaged));
        assert_eq!(rig.log.hard_state(), state(4, 2));
    }
}

/// A node that is killed during a founding needs the founder's name to accept that founding again.
#[test]
fn the_first_entry_is_never_there_without_its_founder() {
    let founder = Incarnation([9; 16]);
    for crash in (0..40).map(Crash::Subset).chain([Crash::Kill, Crash::PowerCut]) {
        let mut seen = Vec::new();
        for steps in 0..4 {
            let disk = MemoryDisk::new();
            let (mut rig, stepper) = open_stepped(&disk, small()).expect("opens");
            rig.drain(&stepper);

            let entries = entries(1, &[100]);
            rig.log
                .write(Write {
                    id: 1,
                    now: 1,
                    hard_state: Some(state(1, 0)),
                    genesis: Some(founder),
                    append: own(1, 1, &entries),
                    ..Write::default()
                })
                .expect("written");
            rig.settle();

            for _ in 0..steps {
                stepper.run(Lane::Sync);
                rig.settle();
            }
            let durable = rig.durable == 1;

            drop(rig);
            disk.crash(crash);
            let rig = open(&disk);
            let (last, genesis) = (rig.log.last().index, rig.log.genesis());
            assert!(last == 0 || genesis == founder, "{crash:?} after {steps} steps");
            assert!(last == 1 || !durable, "{crash:?} after {steps} steps");
            seen.push((last, genesis == founder));
        }
        assert_eq!(seen.last(), Some(&(1, true)), "in the end it is there");
    }
}

/// Truncated entries must leave the index, or a follower could apply entries that were never committed.
#[test]
fn a_truncation_whose_place_cannot_be_read_still_truncates() {
    let cold = LogOptions { hot_bytes: 0, ..small() };
    for from in [2, 3, 40, 63, 64] {
        let disk = MemoryDisk::new();
        let mut rig = try_open(&disk, cold.clone()).expect("opens");
        rig.append_durably(1, &[100; 64]);
        for _ in 0..60 {
            rig.append_durably(1, &[4000]);
        }

        disk.fail_read(0);
        rig.replace(from, 2, &[50; 3]);
        rig.settle();
        let terms = rig.ids().into_iter().map(|id| id.term);
        let expected = (1..from).map(|_| 1).chain([2, 2, 2]);
        assert!(terms.eq(expected), "after {from}: {:?}", rig.ids());
        assert!(rig.log.extent().1 < 1 << 20, "bytes of what is there");

        drop(rig);
        disk.crash(Crash::Kill);
        let rig = try_open(&disk, cold.clone()).expect("opens");
        assert_eq!(rig.log.last(), LogId::new(2, from + 2));
    }
}

#[test]
fn a_failed_read_names_its_segment() {
    let cold = LogOptions { hot_bytes: 0, ..small() };
    let disk = MemoryDisk::new();
    let mut rig = try_open(&disk, cold).expect("opens");
    for _ in 0..60 {
        rig.append_durably(1, &[4000]);
    }
    let first = segments(&disk.image()).remove(0);
    disk.fail_reads();
    let said = rig.log.read(1, 1, 1).expect_err("unreadable").to_string();
    assert!(said.contains(&first), "{said}");
}
