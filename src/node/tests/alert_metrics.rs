//! Metrics for alerts: failures and wrong clocks.

use std::assert_matches;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, mpsc};

use super::drivers::{Drivers, Recording, led, with_leader};
use super::failures::Alone;
use super::members::change;
use super::quarantine::commit;
use super::watching::drain;
use crate::core::Change;
use crate::error::ChangeError;
use crate::labels::NodeLabels;
use crate::node::event_loop;
use crate::node::events::NodeEvent;
use crate::node::inbox::Request;
use crate::node::metrics::leases::LeaseMetrics;
use crate::node::start::threads::Snapshotters;
use crate::test_recorder::Figures;
use crate::types::NodeId;
use crate::wal::{Memory, SyncPolicy};

const SECOND: u64 = 1_000_000;
const HOUR: u64 = 3600 * SECOND;

/// `conveyor_raft_failed` is 1 after a panic of the state machine, at an entry or while its view is taken.
#[test]
fn every_kind_of_failure_sets_the_metric() {
    for poison in ["panic", "blind"] {
        let figures = Figures::default();
        metrics::with_local_recorder(&figures, || {
            let (mut drivers, leader) = led();
            assert_eq!(figures.gauge("failed", leader), 0.0);
            drop(drivers.propose(leader, poison));
            drivers.run(SECOND, |_| false);
            drivers.applied(leader);
            drivers.run(SECOND, |_| false);
            assert!(drivers.node(leader).context.published().failure.is_some());
            assert_eq!(figures.gauge("failed", leader), 1.0, "{poison}");
        });
    }
}

/// `conveyor_raft_failed` is 1 after a panic of the driver.
#[test]
fn a_panic_of_the_driver_sets_the_metric() {
    let figures = Figures::default();
    let alone = metrics::with_local_recorder(&figures, Alone::new);
    let snapshotters = Snapshotters { threads: Vec::new(), stop: Arc::new(AtomicBool::new(false)) };
    let (jobs, _applier) = mpsc::channel();
    metrics::with_local_recorder(&figures, || {
        event_loop::stop::<Memory, Recording>(None, Arc::clone(&alone.context), snapshotters, &jobs);
    });
    assert!(alone.context.published().failure.is_some());
    assert_eq!(figures.gauge("failed", 1), 1.0);
}

/// With its last values, a former member would look like one that is far behind.
#[test]
fn the_metrics_of_a_removed_member_end_on_all_others() {
    let figures = Figures::default();
    metrics::with_local_recorder(&figures, || {
        let (mut drivers, leader) = led();
        drivers.run(SECOND, |_| false);
        let (gone, stays) = (leader % 3 + 1, (leader + 1) % 3 + 1);
        let shown = |node, peer| figures.gauge("peer_match_index", format!("{node}/{peer}"));
        assert!(shown(leader, gone) > 0.0 && shown(stays, gone) == 0.0);
        let removed = change(&mut drivers, leader, Change::Remove(gone));
        assert_matches!(removed, Some(Ok(_)));
        drivers.run(SECOND, |_| false);
        assert!(shown(leader, gone).is_nan() && shown(stays, gone).is_nan());
        assert!(shown(leader, stays) > 0.0 && shown(stays, leader) == 0.0);
    });
}

/// Transfers leadership. Returns how far the new leader's clock is from log time, if it reports that.
fn next_leader(drivers: &mut Drivers, leader: NodeId) -> (NodeId, Option<i64>) {
    let next = leader % 3 + 1;
    let mut events = drivers.node(next).context.events.listen();
    drivers.transfer(leader, Some(next));
    assert!(drivers.run(SECOND, |drivers| drivers.leader() == Some(next)));
    drivers.run(SECOND, |_| false);
    let jump = drain(&mut events).into_iter().find_map(|event| match event {
        NodeEvent::LogTimeJumps { seconds } => Some(seconds),
        _ => None,
    });
    (next, jump)
}

#[test]
fn a_new_leader_reports_a_clock_far_from_log_time() {
    let figures = Figures::default();
    metrics::with_local_recorder(&figures, || {
        let (mut drivers, leader) = led();
        let jumps = |node| figures.of("log_time_jumps_total", node);
        drivers.wall += HOUR / 2;
        let (leader, jump) = next_leader(&mut drivers, leader);
        assert_eq!((jump, jumps(leader)), (None, 0));

        drivers.wall += 2 * HOUR;
        let (leader, jump) = next_leader(&mut drivers, leader);
        assert_eq!((jump, jumps(leader)), (Some(7200), 1));
        assert_eq!(figures.gauge("log_time_skew_seconds", leader), 0.0);

        // Log time goes on from where it was: ahead of all clocks that are right.
        drivers.wall -= 2 * HOUR;
        let (leader, jump) = next_leader(&mut drivers, leader);
        assert_eq!((jump, jumps(leader)), (Some(-7200), 1));
        for node in 1..=3 {
            let skew = figures.gauge("log_time_skew_seconds", node);
            let ahead = (7_100.0..7_300.0).contains(&skew);
            assert!(if node == leader { ahead } else { skew == 0.0 }, "{node}: {skew}");
        }
    });
}

#[test]
fn leases_that_ran_out_are_counted_by_kind() {
    let figures = Figures::default();
    metrics::with_local_recorder(&figures, || {
        let leases = LeaseMetrics::new(NodeLabels::new(Default::default(), 4), &["sidecar", "service"]);
        leases.count(&[2, 0]);
        leases.count(&[1, 5]);
        leases.count(&[]);
    });
    assert_eq!(figures.of("leases_expired_total", "4/sidecar"), 3);
    assert_eq!(figures.of("leases_expired_total", "4/service"), 5);
}

#[test]
fn gauges_of_waiting_proposals_rise_and_fall_each_time() {
    let figures = Figures::default();
    let (mut drivers, leader) = metrics::with_local_recorder(&figures, led);
    let gauges = || ["proposals_queued", "uncommitted_bytes"].map(|name| figures.gauge(name, leader));
    for count in [3, 2] {
        (1..=3).for_each(|node| drivers.node_mut(node).disk_stalls = true);
        (0..count).for_each(|_| drop(drivers.propose(leader, "a")));
        assert!(drivers.run(SECOND / 5, |_| gauges() != [0.0; 2]));
        // The budget counts a frame of 40 bytes for each command, also if they share one.
        assert_eq!(gauges(), [count, 40 * count].map(f64::from));
        (1..=3).for_each(|node| drivers.node_mut(node).disk_stalls = false);
        drivers.run(SECOND, |_| false);
        assert_eq!(gauges(), [0.0; 2]);
    }
}

#[test]
fn elections_and_refusals_are_counted_where_they_happen() {
    let figures = Figures::default();
    let (mut drivers, leader) = metrics::with_local_recorder(&figures, led);
    let (next, voter) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let names = ["elections_started_total", "hand_overs_total", "hand_overs_failed_total", "changes_refused_total"];
    let counted = |node| names.map(|name| figures.of(name, node));
    let before = [leader, next, voter].map(counted);
    next_leader(&mut drivers, leader);
    drivers.transfer(voter, None);
    let refused = change(&mut drivers, voter, Change::Remove(next));
    assert_eq!(refused, Some(Err(ChangeError::NotLeader)));
    let after = [leader, next, voter].map(counted);
    let rise = [0, 1, 2].map(|node| [0, 1, 2, 3].map(|nth| after[node][nth] - before[node][nth]));
    assert_eq!(rise, [[0, 1, 0, 0], [1, 0, 0, 0], [0, 0, 1, 1]]);
}

#[test]
fn states_without_a_majority_are_reported_by_the_leader_and_stop_no_node() {
    let figures = Figures::default();
    let (mut drivers, leader) = metrics::with_local_recorder(&figures, led);
    let index = drivers.node(leader).context.commit_index();
    (1..=3).for_each(|node| drivers.node(node).context.digests.note(index, node.into()));
    drivers.run(2 * SECOND, |_| false);
    for node in 1..=3 {
        let (shown, leads) = (drivers.node(node).context.published(), node == leader);
        let mismatches = figures.of("digest_mismatches_total", node);
        assert_eq!(mismatches, u64::from(leads));
        assert_eq!((shown.all_advice().is_some(), &shown.failure), (leads, &None));
    }
}

#[test]
fn a_leader_that_has_stopped_no_longer_exports_that_it_leads() {
    let figures = Figures::default();
    let _recorder = metrics::set_default_local_recorder(&figures);
    let (mut drivers, leader) = led();
    let silent = leader % 3 + 1;
    let gauges = || {
        let stalled = figures.gauge("peer_stalled_seconds", format!("{leader}/{silent}"));
        [figures.gauge("is_leader", leader), figures.gauge("leader", leader), stalled]
    };
    drivers.hub.isolate(silent, true);
    assert!(drivers.run(10 * SECOND, |_| gauges().iter().all(|value| *value > 0.0)));

    drivers.stop(leader);
    assert_eq!(gauges(), [0.0; 3]);
}

/// A restart within the process, as after a skipped entry, meets the series of the former node.
#[test]
fn a_successor_in_the_process_adds_to_the_counters_and_keeps_its_gauges() {
    let figures = Figures::default();
    let _recorder = metrics::set_default_local_recorder(&figures);
    let (mut drivers, _) = with_leader(Drivers::new(1, SyncPolicy::Sync));
    let counted = || ["log_entries_total", "log_syncs_total", "snapshots_taken_total"].map(|name| figures.of(name, 1));
    let work = |drivers: &mut Drivers, commands| {
        (0..commands).for_each(|_| commit(drivers, 1, "a"));
        let context = &drivers.node(1).context;
        context.inbox.request(Request::Snapshot(context.applied_index()));
        drivers.run(2 * SECOND, |_| false);
    };

    work(&mut drivers, 20);
    let first = counted();
    let old_handle = Arc::clone(&drivers.node(1).context);

    drivers.stop(1);
    drivers.start(1);
    let (mut drivers, _) = with_leader(drivers);
    work(&mut drivers, 1);
    let own = drivers.node(1).driver.log().counters();
    assert_eq!(counted(), [first[0] + own.entries, first[1] + own.syncs, first[2] + 1]);

    drop(old_handle);
    assert_eq!(figures.gauge("is_leader", 1), 1.0);
}
