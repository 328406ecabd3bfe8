//! Three drivers, cores and logs found a cluster, replicate, lose a leader and agree again.

use std::assert_matches;

use super::drivers::{Answer, Drivers};
use crate::config::limits;
use crate::error::ProposeError;
use crate::types::NodeId;
use crate::wal::{Crash, SyncPolicy};

const SECOND: u64 = 1_000_000;

fn answered(answer: &mut Answer) -> Option<Result<usize, ProposeError>> {
    answer.try_recv().ok()
}

fn commit(drivers: &mut Drivers, command: &str) {
    assert!(drivers.run(5 * SECOND, |drivers| drivers.leader().is_some()), "a leader within 5 s");
    let leader = drivers.leader().expect("a leader");
    let mut answer = drivers.propose(leader, command);
    let mut outcome = None;
    drivers.run(5 * SECOND, |_| {
        outcome = outcome.take().or_else(|| answered(&mut answer));
        outcome.is_some()
    });
    outcome.expect("answered").expect("applied");
}

fn all_have(drivers: &Drivers, nodes: &[NodeId], commands: &[&str]) -> bool {
    nodes.iter().all(|node| drivers.applied(*node) == commands)
}

#[test]
fn three_drivers_in_one_thread_and_virtual_time() {
    let mut drivers = Drivers::new(3, SyncPolicy::Sync);
    commit(&mut drivers, "a");
    commit(&mut drivers, "b");
    assert!(drivers.run(SECOND, |drivers| all_have(drivers, &[1, 2, 3], &["a", "b"])));

    let old = drivers.leader().expect("a leader");
    drivers.hub.isolate(old, true);
    let others: Vec<NodeId> = (1..=3).filter(|node| *node != old).collect();
    let elsewhere = |drivers: &Drivers| drivers.leader().is_some_and(|leader| leader != old);
    assert!(drivers.run(2 * SECOND, elsewhere), "the others elect a leader");
    commit(&mut drivers, "c");
    assert!(drivers.run(SECOND, |drivers| all_have(drivers, &others, &["a", "b", "c"])));
    drivers.hub.isolate(old, false);
    assert!(drivers.run(2 * SECOND, |drivers| all_have(drivers, &[1, 2, 3], &["a", "b", "c"])));
}

/// A log that was closed cleanly proves its commit index.
#[test]
fn after_a_clean_restart_everything_acknowledged_is_applied_without_a_leader() {
    let mut drivers = Drivers::new(3, SyncPolicy::Sync);
    for command in ["a", "b", "c"] {
        commit(&mut drivers, command);
    }
    assert!(drivers.run(SECOND, |drivers| all_have(drivers, &[1, 2, 3], &["a", "b", "c"])));
    (1..=3).for_each(|node| drivers.stop(node));
    drivers.start(2);
    drivers.run(1_000, |_| false);
    assert_eq!(drivers.node(2).context.published().leader, None);
    assert_eq!(drivers.applied(2), ["a", "b", "c"]);
    drivers.start(1);
    drivers.start(3);
    commit(&mut drivers, "d");
}

/// Three acknowledged commands, a power cut of all disks, a fourth command: does anyone miss one?
fn keeps_what_it_acknowledged(sync: SyncPolicy) -> bool {
    let mut drivers = Drivers::new(3, sync);
    for command in ["a", "b", "c"] {
        commit(&mut drivers, command);
    }
    (1..=3).for_each(|node| drivers.crash(node, Crash::PowerCut));
    (1..=3).for_each(|node| drivers.start(node));
    commit(&mut drivers, "d");
    drivers.run(SECOND, |drivers| all_have(drivers, &[1, 2, 3], &["a", "b", "c", "d"]))
}

#[test]
fn all_killed_at_once_and_restarted_have_everything_acknowledged() {
    assert!(keeps_what_it_acknowledged(SyncPolicy::Sync));
    assert!(!keeps_what_it_acknowledged(SyncPolicy::UnsafeNoSync), "the check must bite");
}

#[test]
fn a_cluster_of_one_serves() {
    let mut drivers = Drivers::new(1, SyncPolicy::Sync);
    commit(&mut drivers, "a");
    drivers.crash(1, Crash::PowerCut);
    drivers.start(1);
    commit(&mut drivers, "b");
    assert_eq!(drivers.applied(1), ["a", "b"]);
}

#[test]
fn a_wiped_directory_neither_votes_nor_counts() {
    let mut drivers = Drivers::new(3, SyncPolicy::Sync);
    commit(&mut drivers, "a");
    assert!(drivers.run(SECOND, |drivers| all_have(drivers, &[1, 2, 3], &["a"])));

    let leader = drivers.leader().expect("a leader");
    let wiped = leader % 3 + 1;
    let third = wiped % 3 + 1;
    drivers.crash(wiped, Crash::PowerCut);
    drivers.disks[wiped as usize - 1] = crate::wal::MemoryDisk::new();
    drivers.start(wiped);

    // With the wiped one as its only companion, the leader has no quorum.
    drivers.nodes[third as usize - 1] = None;
    let mut answer = drivers.propose(leader, "b");
    drivers.run(3 * SECOND, |_| false);
    assert_matches!(answered(&mut answer), Some(Err(ProposeError::Unknown { .. })));
    assert_eq!(drivers.leader(), None, "no candidate wins with a vote that does not count");
    assert!(drivers.applied(wiped).is_empty());

    drivers.start(third);
    commit(&mut drivers, "c");
}

#[test]
fn a_panic_in_apply_quarantines_the_replica_and_says_where() {
    let mut drivers = Drivers::new(1, SyncPolicy::Sync);
    commit(&mut drivers, "a");
    let mut answer = drivers.propose(1, "panic");
    let mut outcome = None;
    drivers.run(SECOND, |_| {
        outcome = outcome.take().or_else(|| answered(&mut answer));
        outcome.is_some()
    });
    assert_matches!(outcome, Some(Err(ProposeError::Unknown { index: 4, .. })));
    drivers.run(SECOND, |_| false);
    let failure = drivers.node(1).context.published().failure.clone().expect("a failure");
    assert!(failure.contains("entry 4") && failure.contains("told to"), "{failure}");
    assert_eq!(drivers.applied(1), ["a"]);
}

/// A receiver closes the connection if an append has more entries than a frame may carry.
#[test]
fn more_small_entries_than_fit_a_frame_go_in_several() {
    let mut drivers = Drivers::new(3, SyncPolicy::Sync);
    commit(&mut drivers, "a");
    let leader = drivers.leader().expect("a leader");
    let count = limits::MAX_FRAME_ENTRIES as usize + 1000;
    let answers: Vec<Answer> = (0..count).map(|_| drivers.propose(leader, "x")).collect();
    let applied = |drivers: &Drivers| (1..=3).all(|node| drivers.applied(node).len() == count + 1);
    assert!(drivers.run(5 * SECOND, applied), "every node has them");
    for mut answer in answers {
        assert_matches!(answered(&mut answer), Some(Ok(_)));
    }
}
