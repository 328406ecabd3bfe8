//! The log that nodes with a store keep for an absent member.

use std::time::Duration;

use tokio::sync::oneshot;

use super::drivers::Drivers;
use crate::node::apply::apply_time::Work;
use crate::node::proposal::envelope::encode;
use crate::node::proposal::pending::PendingProposal;
use crate::sim::{DiskLedger, DiskLedgerWorkload, Workload};
use crate::snapshot::SnapshotOptions;
use crate::state_machine::OnDisk;
use crate::types::{EntryKind, Micros, NodeId};
use crate::wal::LogOptions;

const SECOND: Micros = 1_000_000;

type Store = OnDisk<DiskLedger>;

/// Three nodes, of which the returned one has missed more entries than the default tail holds.
fn after_an_absence(edit: fn(&mut SnapshotOptions)) -> (Drivers<Store>, NodeId) {
    let log = LogOptions { segment_bytes: 8 << 20, ..LogOptions::default() };
    let mut drivers = Drivers::of(
        || DiskLedgerWorkload.machine(),
        3,
        log,
        |options| {
            *options = SnapshotOptions::default();
            options.every_entries = 1_000;
            edit(options);
        },
    );
    drivers.run(2 * SECOND, |_| false);
    let leader = drivers.leader().expect("a leader");

    let absent = leader % 3 + 1;
    drivers.hub.isolate(absent, true);
    for _ in 0..13 {
        for _ in 0..1_000 {
            let payload = encode::<Store>(None, &0).expect("a command");
            let reply: oneshot::Sender<Result<u64, _>> = oneshot::channel().0;
            let deadline = drivers.now + SECOND;
            drivers.submit(leader, PendingProposal::new(EntryKind::Command, payload, reply, deadline));
        }
        drivers.run(SECOND / 2, |_| false);
    }

    (drivers, absent)
}

/// Lets the node catch up, and returns the number of exports that it needed.
fn exports_at_return(drivers: &mut Drivers<Store>, absent: NodeId) -> u64 {
    drivers.hub.isolate(absent, false);
    drivers.run(3 * SECOND, |_| false);
    assert!(drivers.node(absent).context.applied_index() > 13_000);
    drivers.node(absent).driver.snapshot_counters().installed
}

#[test]
fn an_absent_member_catches_up_from_the_log_even_under_a_new_leader() {
    let (mut drivers, absent) = after_an_absence(|_| ());
    let starts = |drivers: &Drivers<Store>| [1, 2, 3].map(|node| drivers.node(node).context.status().log_start.index);
    assert_eq!(starts(&drivers), [0; 3]);
    let successor = Some(absent % 3 + 1);
    drivers.transfer(drivers.leader().expect("a leader"), successor);
    drivers.run(5 * SECOND, |_| false);
    assert_eq!(drivers.leader(), successor);
    assert_eq!(exports_at_return(&mut drivers, absent), 0);
    assert!(!starts(&drivers).contains(&0), "the space is given back");
}

#[test]
fn a_tail_that_is_set_holds_during_an_absence() {
    let edits: [fn(&mut SnapshotOptions); 3] = [
        |options| options.keep_tail_entries = 5_000,
        |options| options.keep_tail_bytes = 100_000,
        |options| options.keep_for_peers_entries = 5_000,
    ];
    for edit in edits {
        let (mut drivers, absent) = after_an_absence(edit);
        assert_eq!(exports_at_return(&mut drivers, absent), 1);
    }
}

#[test]
fn a_store_of_unknown_size_is_copied_if_its_log_takes_long_to_apply() {
    for (seconds, exports) in [(4, 0), (6, 1)] {
        let (mut drivers, absent) = after_an_absence(|_| ());
        let leader = drivers.node(drivers.leader().expect("a leader"));
        leader.context.apply_time.add(Work { entries: 13_000, took: Duration::from_secs(seconds) });
        drivers.run(SECOND, |_| false);
        assert_eq!(exports_at_return(&mut drivers, absent), exports);
    }
}
