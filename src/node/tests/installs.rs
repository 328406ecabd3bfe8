//! A node that was away comes back by a snapshot: nothing of the state and log that it replaces may come through
//! afterwards.

use std::assert_matches;

use tokio::sync::oneshot;

use super::drivers::{Drivers, led, with_leader};
use super::members::change;
use super::quarantine::{commit, equal, failure, poison, restart, skip};
use crate::core::{Change, MemberInfo};
use crate::node::inbox::Request;
use crate::types::NodeId;

const SECOND: u64 = 1_000_000;
const ALL: [NodeId; 3] = [1, 2, 3];

fn others_than(away: NodeId) -> Vec<NodeId> {
    ALL.into_iter().filter(|node| *node != away).collect()
}

impl Drivers {
    /// Whether its log begins behind everything that it has applied.
    fn is_compacted(&self, node: NodeId) -> bool {
        let node = self.node(node);
        node.driver.core().log_start().index == node.context.applied_index()
    }

    /// Has `nodes` take a snapshot and drop what it covers.
    pub(super) fn compact(&mut self, nodes: &[NodeId]) {
        for node in nodes {
            let context = &self.node(*node).context;
            let request = Request::Snapshot(context.applied_index());
            context.inbox.request(request);
        }
        let done = |drivers: &Self| nodes.iter().all(|node| drivers.is_compacted(*node));
        assert!(self.run(5 * SECOND, done), "no snapshot");
    }

    /// A node that was cut off is back, and has everything by a snapshot.
    fn come_back(&mut self, away: NodeId, commands: &[&str]) {
        self.hub.isolate(away, false);
        assert!(self.run(20 * SECOND, |drivers| equal(drivers, &ALL, commands)));
        let installed = self.node(away).driver.snapshot_counters().installed;
        assert_eq!(installed, 1);
    }
}

#[test]
fn the_log_is_kept_for_a_member_that_lags_until_it_is_too_far_behind() {
    const KEPT: u64 = 5;
    let (mut drivers, _) = led();
    drivers.snapshots.keep_for_peers_entries = KEPT;
    restart(&mut drivers, &ALL);
    let (mut drivers, leader) = with_leader(drivers);

    let learner = drivers.start_another();
    let member = MemberInfo {
        replica: drivers.node(learner).context.me,
        peer_address: "learner".into(),
        ..MemberInfo::default()
    };
    let added = change(&mut drivers, leader, Change::AddLearner(member));
    assert_matches!(added, Some(Ok(_)));

    for lagging in [leader % 3 + 1, learner] {
        for behind in [KEPT, KEPT + 1] {
            drivers.run(SECOND, |_| false);
            drivers.node_mut(lagging).disk_stalls = true;
            (0..behind).for_each(|_| commit(&mut drivers, leader, "a"));
            let context = &drivers.node(leader).context;
            let last = context.applied_index();
            context.inbox.request(Request::Snapshot(last));
            drivers.run(SECOND, |_| false);

            let start = drivers.node(leader).driver.core().log_start().index;
            let kept = start <= last - behind;
            assert_eq!(kept, behind <= KEPT, "node {lagging} is {behind} behind");
            drivers.node_mut(lagging).disk_stalls = false;
            assert!(drivers.run(5 * SECOND, |drivers| drivers.is_compacted(leader)));
        }
    }
}

/// The node's log cannot be opened without the installed snapshot, which is the newer one.
#[test]
fn an_own_snapshot_that_ends_after_an_install_is_dropped() {
    let (mut drivers, leader) = led();
    let away = leader % 3 + 1;
    commit(&mut drivers, leader, "a");
    assert!(drivers.run(SECOND, |drivers| equal(drivers, &ALL, &["a"])));

    drivers.hub.isolate(away, true);
    commit(&mut drivers, leader, "b");
    drivers.compact(&others_than(away));
    drivers.node_mut(away).writing_stalls = true;
    let context = &drivers.node(away).context;
    let request = Request::Snapshot(context.applied_index());
    context.inbox.request(request);
    drivers.run(SECOND, |_| false);

    drivers.come_back(away, &["a", "b"]);
    drivers.node_mut(away).writing_stalls = false;
    drivers.run(SECOND, |_| false);

    let in_use = drivers.node(away).driver.in_use();
    let busy = |(what, used): &(&str, usize)| what.contains("snapshot") && *used > 0;
    assert!(!in_use.iter().any(busy), "{in_use:?}");

    restart(&mut drivers, &[away]);
    assert!(drivers.run(5 * SECOND, |drivers| equal(drivers, &ALL, &["a", "b"])));
}

#[test]
fn a_panic_after_a_snapshot_was_installed_leaves_the_acknowledged_state() {
    let (mut drivers, leader) = led();
    commit(&mut drivers, leader, "a");
    let away = leader % 3 + 1;
    drivers.hub.isolate(away, true);
    commit(&mut drivers, leader, "b");
    drivers.compact(&others_than(away));
    drivers.come_back(away, &["a", "b"]);
    let leader = drivers.leader().expect("a leader");
    commit(&mut drivers, leader, "c");
    // Without a look at the state, so that there is no view of it yet.
    let last = drivers.node(leader).context.applied_index();
    let applied = |drivers: &Drivers, node: &NodeId| drivers.node(*node).context.applied_index() >= last;
    assert!(drivers.run(SECOND, |drivers| { ALL.iter().all(|node| applied(drivers, node)) }));
    poison(&mut drivers, leader, "half", &ALL);
    assert!(equal(&drivers, &ALL, &["a", "b", "c"]));
}

/// An applier that is told to skip an entry after it has the state behind it fails the replica.
#[test]
fn a_skip_comes_with_the_snapshot() {
    let (mut drivers, leader) = led();
    commit(&mut drivers, leader, "a");
    let away = leader % 3 + 1;
    let here = others_than(away);
    drivers.hub.isolate(away, true);
    let index = poison(&mut drivers, leader, "panic", &here);
    skip(&mut drivers, index);
    restart(&mut drivers, &here);
    let (mut drivers, leader) = with_leader(drivers);
    commit(&mut drivers, leader, "b");
    drivers.compact(&here);
    drivers.come_back(away, &["a", "b"]);
    commit(&mut drivers, leader, "c");
    assert!(drivers.run(SECOND, |drivers| equal(drivers, &ALL, &["a", "b", "c"])));
    assert_eq!(failure(&drivers, away), None);
}

/// The node stops while its state machine is far behind.
#[test]
fn a_stopped_node_has_answered_committed_commands_too() {
    let (mut drivers, leader) = led();
    drivers.node_mut(leader).next_work = u64::MAX;
    let large = "x".repeat(1 << 20);
    let mut answers = Vec::new();

    for _ in 0..36 {
        let (reply, answer) = oneshot::channel::<Result<usize, _>>();
        drivers.propose_with(leader, &large, reply, 60 * SECOND);
        answers.push(answer);
        let committed = |drivers: &Drivers| {
            let core = drivers.node(leader).driver.core();
            core.commit() == core.last().index && core.last().index > answers.len() as u64
        };
        assert!(drivers.run(5 * SECOND, committed));
    }

    drivers.stop(leader);
    let told = answers.iter_mut().map(|answer| answer.try_recv());
    let told: Vec<_> = told.map(|answer| answer.expect("answered")).collect();
    assert!(told.first().is_some_and(Result::is_ok), "{told:?}");
    assert!(told.last().is_some_and(Result::is_err), "{told:?}");
}
