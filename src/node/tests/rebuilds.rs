//! After a panic of the state machine, readers get a state that is rebuilt from the newest snapshot and the log.

use std::sync::Arc;

use super::drivers::{Drivers, Journal, with_leader};
use super::quarantine::{commit, failure, poison};
use crate::node::inbox::Request;
use crate::snapshot::SnapshotFolder;
use crate::wal::LogOptions;

const SECOND: u64 = 1_000_000;

/// One node, whose log keeps little in memory.
fn alone() -> Drivers {
    let options = LogOptions { segment_bytes: 8 << 20, hot_bytes: 0, ..LogOptions::default() };
    with_leader(Drivers::with_options(1, options)).0
}

/// What a read returns.
fn read(drivers: &Drivers) -> Option<Vec<String>> {
    let applied = drivers.node(1).context.try_applied::<Journal>().ok()?;
    Some(applied.view.to_vec())
}

/// With a snapshot after "a", and "b" in the log.
fn after_a_snapshot() -> Drivers {
    let mut drivers = alone();
    commit(&mut drivers, 1, "a");
    drivers.compact(&[1]);
    commit(&mut drivers, 1, "b");
    assert!(drivers.run(SECOND, |drivers| { drivers.node(1).context.published().snapshot.is_some() }));
    drivers
}

#[test]
fn a_large_state_is_rebuilt_before_the_first_snapshot_and_after_it() {
    for snapshot_after in [None, Some(2)] {
        let mut drivers = alone();
        let commands = Vec::from_iter((0..20).map(|nth| format!("{nth:02}").repeat(1 << 19)));
        for (nth, command) in commands.iter().enumerate() {
            commit(&mut drivers, 1, command);
            if snapshot_after == Some(nth) {
                drivers.compact(&[1]);
            }
        }
        poison(&mut drivers, 1, "half", &[1]);
        drivers.run(SECOND / 10, |_| false);
        assert!(read(&drivers) == Some(commands), "{snapshot_after:?}");
    }
}

#[test]
fn a_snapshot_that_ends_during_the_rebuild_does_not_remove_its_base() {
    let mut drivers = after_a_snapshot();
    let context = Arc::clone(&drivers.node(1).context);
    drivers.node_mut(1).writing_stalls = true;
    context.inbox.request(Request::Snapshot(context.applied_index()));
    drivers.run(SECOND, |_| false);
    let base = context.published().snapshot;
    drivers.node_mut(1).apply_pace = 10 * SECOND;
    let _unknown = drivers.propose(1, "half");
    assert!(drivers.run(60 * SECOND, |drivers| failure(drivers, 1).is_some()));
    drivers.node_mut(1).writing_stalls = false;
    assert!(drivers.run(SECOND, |_| context.published().snapshot != base));
    assert!(context.view.is_rebuilding());
    drivers.node_mut(1).apply_pace = 0;
    assert!(drivers.run(60 * SECOND, |_| !context.view.is_rebuilding()));
    assert_eq!(read(&drivers).expect("rebuilt"), ["a", "b"]);
}

#[test]
fn a_panic_after_the_last_turn_of_the_driver_leaves_the_acknowledged_state() {
    let mut drivers = after_a_snapshot();
    drivers.node_mut(1).next_work = u64::MAX;
    let _unknown = drivers.propose(1, "half");
    drivers.run(SECOND / 10, |_| false);
    let context = Arc::clone(&drivers.node(1).context);
    drivers.stop(1);
    assert!(context.stopped_at().is_some());
    let applied = context.try_applied::<Journal>().expect("rebuilt");
    assert_eq!(*applied.view, ["a", "b"]);
}

#[test]
fn without_its_snapshot_reads_fail_and_the_state_is_the_last_that_was_seen() {
    let mut drivers = after_a_snapshot();
    assert_eq!(drivers.applied(1), ["a", "b"]);
    commit(&mut drivers, 1, "c");
    let snapshot = drivers.node(1).context.published().snapshot;
    let folder = SnapshotFolder::new(drivers.node(1).driver.log().files());
    folder.remove(snapshot.expect("taken")).expect("removed");
    poison(&mut drivers, 1, "half", &[1]);
    assert_eq!(read(&drivers), None);
    assert_eq!(drivers.applied(1), ["a", "b"]);
}

#[test]
fn if_no_view_can_be_made_reads_fail_and_the_state_is_that_of_the_snapshot() {
    let mut drivers = after_a_snapshot();
    commit(&mut drivers, 1, "blind");
    assert_eq!(read(&drivers), None);
    assert!(drivers.run(SECOND, |drivers| failure(drivers, 1).is_some()));
    drivers.run(SECOND, |_| false);
    assert_eq!(read(&drivers), None);
    assert_eq!(drivers.applied(1), ["a"]);
}
