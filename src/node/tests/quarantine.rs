//! A command that no state machine can apply, and how the cluster gets past it.

use std::assert_matches;

use super::drivers::{Answer, Drivers, led, with_leader};
use super::members::change;
use crate::core::Change;
use crate::error::{ChangeError, ProposeError};
use crate::types::{LogIndex, NodeId};
use crate::wal::Crash;

const SECOND: u64 = 1_000_000;
const ALL: [NodeId; 3] = [1, 2, 3];

type Outcome = Result<usize, ProposeError>;

fn outcome(drivers: &mut Drivers, answer: &mut Answer) -> Option<Outcome> {
    let mut outcome = None;
    drivers.run(5 * SECOND, |_| {
        outcome = outcome.take().or_else(|| answer.try_recv().ok());
        outcome.is_some()
    });
    outcome
}

pub(super) fn commit(drivers: &mut Drivers, leader: NodeId, command: &str) {
    let mut answer = drivers.propose(leader, command);
    let outcome = outcome(drivers, &mut answer);
    assert_matches!(outcome, Some(Ok(_)));
}

pub(super) fn failure(drivers: &Drivers, node: NodeId) -> Option<String> {
    drivers.node(node).context.published().failure.clone()
}

/// Proposes `command`, which makes state machines panic, until those of `nodes` have stopped. Its index.
pub(super) fn poison(drivers: &mut Drivers, leader: NodeId, command: &str, nodes: &[NodeId]) -> LogIndex {
    let mut answer = drivers.propose(leader, command);
    let outcome = outcome(drivers, &mut answer);
    let stopped = |drivers: &Drivers| nodes.iter().all(|node| failure(drivers, *node).is_some());
    let all = drivers.run(5 * SECOND, stopped);
    assert!(all, "all have stopped");
    match outcome {
        Some(Err(ProposeError::Unknown { index, .. })) => index,
        other => panic!("its outcome is unknown: {other:?}"),
    }
}

/// An operator tries until it is through.
pub(super) fn skip(drivers: &mut Drivers, index: LogIndex) {
    for _ in 0..20 {
        let leader = drivers.leader();
        let done = leader.and_then(|leader| change(drivers, leader, Change::Skip(index)));
        match done {
            Some(Ok(_)) => return,
            _ => drivers.run(SECOND / 2, |_| false),
        };
    }
    panic!("the entry is not skipped");
}

pub(super) fn equal(drivers: &Drivers, nodes: &[NodeId], commands: &[&str]) -> bool {
    let first = drivers.node(nodes[0]).applied();
    nodes.iter().all(|node| {
        let shown = drivers.node(*node).applied();
        *shown.view == commands && (shown.id, shown.digest) == (first.id, first.digest)
    })
}

pub(super) fn restart(drivers: &mut Drivers, nodes: &[NodeId]) {
    nodes.iter().for_each(|node| drivers.crash(*node, Crash::PowerCut));
    nodes.iter().for_each(|node| drivers.start(*node));
}

#[test]
fn a_poisoned_command_is_skipped_by_consensus_and_all_go_on() {
    let (mut drivers, leader) = led();
    commit(&mut drivers, leader, "a");
    let index = poison(&mut drivers, leader, "panic", &ALL);

    // Restarted without more, they come to the same entry and stop again.
    restart(&mut drivers, &ALL);
    let stopped = |drivers: &Drivers| ALL.iter().all(|node| failure(drivers, *node).is_some());
    let again = drivers.run(20 * SECOND, stopped);
    assert!(again);

    for node in ALL {
        assert_eq!(drivers.node(node).context.published().stopped_at, Some(index));
    }

    // The stopped nodes keep a leader, which serves nothing.
    let (mut drivers, leader) = with_leader(drivers);
    let mut refused = drivers.propose(leader, "b");
    let refused = outcome(&mut drivers, &mut refused);
    assert_matches!(refused, Some(Err(ProposeError::Failed(_))));
    let other = change(&mut drivers, leader, Change::Skip(index - 1));
    assert_matches!(other, Some(Err(ChangeError::Invalid(_))));
    let member = change(&mut drivers, leader, Change::Demote(leader));
    assert_eq!(member, Some(Err(ChangeError::Stopped)));

    skip(&mut drivers, index);
    drivers.run(SECOND, |_| false);
    for node in ALL {
        let why = failure(&drivers, node).expect("until it is restarted");
        assert!(why.contains("skips now: restart"), "{why}");
    }

    restart(&mut drivers, &ALL);
    let (mut drivers, leader) = with_leader(drivers);
    commit(&mut drivers, leader, "b");
    assert!(drivers.run(SECOND, |drivers| equal(drivers, &ALL, &["a", "b"])));
    assert!(ALL.iter().all(|node| failure(&drivers, *node).is_none()));
    assert_eq!(drivers.node(leader).context.published().stopped_at, None);

    restart(&mut drivers, &[leader]);
    assert!(drivers.run(10 * SECOND, |drivers| equal(drivers, &ALL, &["a", "b"])));
}

#[test]
fn a_node_that_was_down_skips_the_entry_too() {
    let (mut drivers, leader) = led();
    commit(&mut drivers, leader, "a");
    let away = leader % 3 + 1;
    drivers.hub.isolate(away, true);
    let here: Vec<NodeId> = ALL.into_iter().filter(|node| *node != away).collect();

    let index = poison(&mut drivers, leader, "panic", &here);
    skip(&mut drivers, index);
    restart(&mut drivers, &here);

    drivers.run(5 * SECOND, |_| false);
    let leads = here.iter().copied().find(|node| {
        let published = drivers.node(*node).context.published();
        published.role == crate::core::RaftRole::Leader
    });
    commit(&mut drivers, leads.expect("one of two leads"), "b");

    drivers.hub.isolate(away, false);
    assert!(drivers.run(10 * SECOND, |drivers| equal(drivers, &ALL, &["a", "b"])));
    assert!(failure(&drivers, away).is_none());
}

#[test]
fn an_entry_that_a_majority_can_apply_is_not_skipped() {
    let (mut drivers, leader) = led();
    commit(&mut drivers, leader, "a");
    let index = drivers.node(leader).applied().id.index;
    let refused = change(&mut drivers, leader, Change::Skip(index));
    assert_matches!(refused, Some(Err(ChangeError::Invalid(_))));
    commit(&mut drivers, leader, "b");
    assert!(drivers.run(SECOND, |drivers| equal(drivers, &ALL, &["a", "b"])));
}
