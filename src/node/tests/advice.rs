//! Each kind of advice has its own text, which only the end of its cause removes.

use std::assert_matches;

use super::drivers::{Drivers, led};
use super::fault_isolation::others;
use super::members::change;
use super::quarantine::commit;
use super::watching::drain;
use crate::core::{Change, MemberInfo};
use crate::node::events::{NodeEvent, NodeEvents};
use crate::types::{AdviceKind, LogIndex, Micros, NodeId, ReplicaId};
use crate::wal::{Crash, MemoryDisk};

const SECOND: Micros = 1_000_000;
const DIFFER: &str = "no majority agrees";

fn advice(drivers: &Drivers, node: NodeId) -> String {
    drivers.node(node).context.status().advice.unwrap_or_default()
}

pub(super) fn kinds(drivers: &Drivers, node: NodeId) -> Vec<AdviceKind> {
    drivers.node(node).context.published().advice.keys().copied().collect()
}

/// The changes since the last call, and whether each has left a text.
fn changes(events: &mut NodeEvents) -> Vec<(AdviceKind, bool)> {
    let changes = drain(events).into_iter().filter_map(|event| match event {
        NodeEvent::AdviceChanged { kind, text } => Some((kind, text.is_some())),
        _ => None,
    });
    changes.collect()
}

/// Three nodes whose digests differ at the returned index, and their leader, which has reported that.
fn differing() -> (Drivers, NodeId, LogIndex) {
    let (mut drivers, leader) = led();
    commit(&mut drivers, leader, "a");
    drivers.run(SECOND / 5, |_| false);
    let index = drivers.node(leader).context.commit_index();

    (1..=3).for_each(|node| drivers.node(node).context.digests.note(index, node.into()));
    assert!(drivers.run(2 * SECOND, |drivers| advice(drivers, leader).contains(DIFFER)));
    (drivers, leader, index)
}

/// Commits a change of members, and returns before the pause after which the nodes compare their real digests.
fn add_learner(drivers: &mut Drivers, leader: NodeId) {
    let replica = ReplicaId::new(4, drivers.node(leader).context.me.incarnation);
    let learner = MemberInfo { replica, peer_address: "node-4:1".to_owned(), ..MemberInfo::default() };
    assert_matches!(change(drivers, leader, Change::AddLearner(learner)), Some(Ok(_)));
    drivers.run(SECOND / 4, |_| false);
}

#[test]
fn states_that_differ_are_reported_across_a_change_of_members_until_a_majority_agrees() {
    let (mut drivers, leader, index) = differing();
    let mut events = drivers.node(leader).context.events.listen();

    add_learner(&mut drivers, leader);
    let text = advice(&drivers, leader);
    assert!(text.starts_with(&format!("the states of the members differ at index {index} ")), "{text}");

    // The real states are equal, which the next pause shows.
    assert!(drivers.run(3 * SECOND, |drivers| !advice(drivers, leader).contains(DIFFER)));
    assert_eq!(changes(&mut events), [(AdviceKind::StatesDiffer, false)]);
}

#[test]
fn a_former_leader_reports_states_that_differ_until_a_majority_agrees() {
    let (mut drivers, old, _) = differing();
    let new = old % 3 + 1;

    drivers.transfer(old, Some(new));
    assert!(drivers.run(SECOND, |drivers| drivers.leader() == Some(new)));
    drivers.run(SECOND / 4, |_| false);
    assert!(advice(&drivers, old).contains(DIFFER));

    assert!(drivers.run(3 * SECOND, |drivers| advice(drivers, old).is_empty()));
    assert_eq!(drivers.leader(), Some(new));
}

#[test]
fn states_that_differ_are_reported_until_one_member_is_left_and_again_with_the_next() {
    let (mut drivers, leader, _) = differing();
    for (other, is_last) in others(leader).into_iter().zip([false, true]) {
        assert_matches!(change(&mut drivers, leader, Change::Remove(other)), Some(Ok(_)));
        drivers.run(SECOND / 4, |_| false);
        assert_eq!(advice(&drivers, leader).contains(DIFFER), !is_last);
        drivers.stop(other);
    }

    let new = drivers.start_another();
    let replica = drivers.node(new).context.me;
    let voter = MemberInfo { replica, peer_address: "node-4:1".to_owned(), ..MemberInfo::default() };
    assert_matches!(change(&mut drivers, leader, Change::AddVoter(voter)), Some(Ok(_)));
    let votes =
        |drivers: &Drivers| drivers.node(leader).driver.core().configuration().is_some_and(|all| all.is_voter(replica));
    assert!(drivers.run(5 * SECOND, votes));
    drivers.run(SECOND / 5, |_| false);
    let index = drivers.node(leader).context.commit_index();
    for node in [leader, new] {
        drivers.node(node).context.digests.note(index, node.into());
    }
    assert!(drivers.run(2 * SECOND, |drivers| advice(drivers, leader).contains(DIFFER)));
}

#[test]
fn a_node_that_lags_sends_one_event_when_that_begins_and_one_when_it_ends() {
    let (mut drivers, leader) = led();
    let [behind, _] = others(leader);
    let mut events = drivers.node(behind).context.events.listen();

    drivers.node_mut(behind).next_work = Micros::MAX;
    drivers.command(leader, "a").expect("committed");
    drivers.pass(10 * SECOND);
    assert_eq!(changes(&mut events), [(AdviceKind::Behind, true)]);
    assert_eq!(drivers.node(behind).context.status_proto(None).advice_kinds, ["Behind"]);

    drivers.node_mut(behind).next_work = drivers.now;
    drivers.pass(2 * SECOND);
    assert_eq!(changes(&mut events), [(AdviceKind::Behind, false)]);
}

#[test]
fn a_healthy_cluster_sends_no_advice() {
    let (mut drivers, leader) = led();
    let mut events = [1, 2, 3].map(|node| drivers.node(node).context.events.listen());
    commit(&mut drivers, leader, "a");
    drivers.pass(10 * SECOND);
    assert!(events.iter_mut().all(|events| changes(events).is_empty()));
}

#[test]
fn advice_is_joined_in_the_order_of_its_kinds_and_only_a_new_text_is_sent() {
    use AdviceKind::{Removed, Repair, Slow};
    let (drivers, leader) = led();
    let context = &drivers.node(leader).context;
    let mut events = context.events.listen();

    for (kind, text) in [(Slow, "slow"), (Repair, "one"), (Repair, "one"), (Repair, "two"), (Removed, "gone")] {
        context.advise(kind, text.to_owned());
    }
    assert_eq!(advice(&drivers, leader), "gone; two; slow");
    context.end_core_advice(Some(Repair));
    assert_eq!(advice(&drivers, leader), "two; slow");
    assert_eq!(changes(&mut events), [(Slow, true), (Repair, true), (Repair, true), (Removed, true), (Removed, false)]);
}

#[test]
fn a_removed_node_says_so_beside_its_other_advice() {
    let (mut drivers, leader, _) = differing();
    assert_eq!(kinds(&drivers, leader), [AdviceKind::StatesDiffer]);
    // Without further digests, no majority comes to agree.
    (1..=3).for_each(|node| drivers.node_mut(node).next_work = drivers.now + 60 * SECOND);

    assert_matches!(change(&mut drivers, leader, Change::Remove(leader)), Some(Ok(_)));
    assert!(drivers.run(5 * SECOND, |drivers| kinds(drivers, leader).contains(&AdviceKind::Removed)));
    let text = advice(&drivers, leader);
    assert!(text.starts_with("this node was removed") && text.contains(DIFFER), "{text}");
}

#[test]
fn an_empty_node_names_itself_as_the_one_to_restore_or_replace() {
    let (mut drivers, leader) = led();
    let empty = leader % 3 + 1;
    drivers.crash(empty, Crash::PowerCut);
    drivers.disks[empty as usize - 1] = MemoryDisk::new();
    drivers.start(empty);

    assert!(drivers.run(5 * SECOND, |drivers| kinds(drivers, empty) == [AdviceKind::LeftOut]));
    let text = advice(&drivers, empty);
    assert!(text.starts_with("this node's data directory is empty"), "{text}");
    assert!(text.contains(&format!("members replace {empty}`")), "{text}");
}
