//! Nodes that a leader adds by itself.

use std::assert_matches;

use super::drivers::Drivers;
use super::members::change;
use super::watching::drain;
use crate::core::{Change, Configuration};
use crate::node::events::{NodeEvent, NodeEvents};
use crate::types::{NodeId, ReplicaId};
use crate::wal::{Crash, MemoryDisk, SyncPolicy};

const SECOND: u64 = 1_000_000;

/// Three nodes, which add waiting nodes if `wanted`, and their leader.
fn led(wanted: bool) -> (Drivers, NodeId) {
    let mut drivers = Drivers::new(3, SyncPolicy::Sync);
    for node in 1..=3 {
        drivers.node_mut(node).driver.set_auto_join(wanted);
    }
    assert!(drivers.run(5 * SECOND, |drivers| drivers.leader().is_some()));
    let leader = drivers.leader().expect("just seen");
    (drivers, leader)
}

/// What is committed as far as a node knows.
fn committed(drivers: &Drivers, at: NodeId) -> Configuration {
    let committed = drivers.node(at).context.published().committed.clone();
    committed.map_or_else(Configuration::default, |(_, configuration)| Configuration::clone(&configuration))
}

fn me(drivers: &Drivers, node: NodeId) -> ReplicaId {
    drivers.node(node).context.me
}

fn learns(drivers: &Drivers, at: NodeId, who: ReplicaId) -> bool {
    committed(drivers, at).learners.into_iter().any(|one| one.replica == who)
}

/// What was told so far of nodes that are added, or are not.
fn told(events: &mut NodeEvents) -> Vec<NodeEvent> {
    let mut told = drain(events);
    told.retain(|event| {
        matches!(
            event,
            NodeEvent::LearnerAutoAdded { .. } | NodeEvent::LeftOut { .. } | NodeEvent::ChangeRefused { .. }
        )
    });
    told
}

/// Cuts the power of `node`, which comes back with an empty disk.
fn wipe(drivers: &mut Drivers, node: NodeId) {
    drivers.crash(node, Crash::PowerCut);
    drivers.disks[node as usize - 1] = MemoryDisk::new();
    drivers.start(node);
}

#[test]
fn nodes_that_wait_become_learners_one_after_the_other_and_do_not_vote() {
    let (mut drivers, leader) = led(true);
    let mut events = drivers.node(leader).context.events.listen();
    let new = [drivers.start_another(), drivers.start_another()];
    let whose = new.map(|node| me(&drivers, node));
    let all = |drivers: &Drivers| whose.iter().all(|who| learns(drivers, leader, *who));
    assert!(drivers.run(5 * SECOND, all));

    let added = |who| {
        let address = format!("node-{who}:1");
        NodeEvent::LearnerAutoAdded { who: me(&drivers, who), address }
    };
    assert_eq!(told(&mut events), new.map(added));

    let caught_up = |drivers: &Drivers| new.iter().all(|node| !drivers.applied(*node).is_empty());
    let _answer = drivers.propose(leader, "for all");
    assert!(drivers.run(5 * SECOND, caught_up));

    drivers.run(20 * SECOND, |_| false);
    assert!(all(&drivers), "they are not promoted");
    assert_eq!(committed(&drivers, leader).incoming.len(), 3);
    assert_eq!(told(&mut events), []);
}

#[test]
fn without_the_word_they_wait() {
    let (mut drivers, leader) = led(false);
    drivers.start_another();
    drivers.run(20 * SECOND, |_| false);
    assert!(committed(&drivers, leader).learners.is_empty());
}

#[test]
fn a_member_that_lost_its_disk_is_not_added_anew() {
    let (mut drivers, leader) = led(true);
    let learner = drivers.start_another();
    let who = me(&drivers, learner);
    assert!(drivers.run(5 * SECOND, |drivers| learns(drivers, leader, who)));
    let voter = leader % 3 + 1;
    let before = committed(&drivers, leader);
    wipe(&mut drivers, voter);
    wipe(&mut drivers, learner);
    drivers.run(20 * SECOND, |_| false);
    assert_eq!(committed(&drivers, drivers.leader().expect("it leads")), before);
}

#[test]
fn a_removed_node_is_not_added_and_reported_once() {
    let (mut drivers, leader) = led(true);
    let node = drivers.start_another();
    let who = me(&drivers, node);
    assert!(drivers.run(5 * SECOND, |drivers| learns(drivers, leader, who)));

    let through = change(&mut drivers, leader, Change::Remove(node));
    assert_matches!(through, Some(Ok(_)));
    let mut events = drivers.node(leader).context.events.listen();
    drivers.run(20 * SECOND, |_| false);
    assert_eq!(told(&mut events), [], "as it was");

    wipe(&mut drivers, node);
    drivers.run(20 * SECOND, |_| false);
    assert!(committed(&drivers, leader).learners.is_empty());
    let first = told(&mut events);
    let wiped = me(&drivers, node);
    assert_matches!(&first[..], [NodeEvent::LeftOut { who, .. }] if *who == wiped, "{first:?}");

    for isolated in [true, false] {
        drivers.hub.isolate(node, isolated);
        drivers.run(3 * SECOND, |_| false);
    }
    assert_eq!(told(&mut events), first, "once more after it was away");
}

#[test]
fn the_next_leader_continues() {
    let (mut drivers, leader) = led(true);
    drivers.hub.isolate(leader, true);
    let node = drivers.start_another();
    let who = me(&drivers, node);
    let another = |drivers: &Drivers| drivers.leader().is_some_and(|now| now != leader);
    assert!(drivers.run(5 * SECOND, another));
    let now = drivers.leader().expect("just seen");
    assert!(drivers.run(5 * SECOND, |drivers| learns(drivers, now, who)));
}
