//! Releases that know different feature levels, and the gate for commands of a newer version.

use std::assert_matches;
use std::ops::RangeInclusive;
use std::time::Duration;

use tokio::sync::oneshot;

use super::drivers::{Drivers, arrival, led, with_leader};
use crate::core::{AppendEntries, Configuration, FEATURES, Message, READ_LEVEL, Support};
use crate::entry::{EntryBatch, frame};
use crate::error::ProposeError;
use crate::network::{Forward, ForwardOutcome, NetworkEvent};
use crate::node::proposal::envelope::encode;
use crate::node::proposal::pending::PendingProposal;
use crate::node::untyped::info::MachineInfo;
use crate::state_machine::{ApplyContext, InMemory, SerdeStateMachine, StateMachine};
use crate::types::{EntryKind, LogId, NodeId, ReplicaId};
use crate::wal::{Crash, LogOptions, SyncPolicy};

const SECOND: u64 = 1_000_000;

#[test]
fn a_release_that_lacks_the_level_refuses_to_start() {
    let (mut drivers, leader) = with_leader(Drivers::new(1, SyncPolicy::Sync));
    drivers.crash(leader, Crash::PowerCut);
    assert_eq!(drivers.begins(leader), Ok(()));

    drivers.start(leader);
    assert!(drivers.run(5 * SECOND, |drivers| drivers.leader().is_some()));
    drivers.node_mut(leader).upgrade((1, READ_LEVEL + 1));
    let raised = |drivers: &Drivers| {
        let committed = drivers.node(leader).context.published().committed.clone();
        committed.is_some_and(|(_, configuration)| configuration.feature_level == READ_LEVEL + 1)
    };
    assert!(drivers.run(2 * SECOND, raised), "all members know the level");

    let told = drivers.node(leader).told.lock().expect("told").clone();
    let newest = told.last().expect("facts");
    assert_eq!(newest.needs_level, READ_LEVEL + 1);

    drivers.crash(leader, Crash::PowerCut);
    let why = drivers.begins(leader).expect_err("an older release");
    assert!(why.contains("use a newer release, which knows level"), "{why}");
}

/// Gives a follower a configuration with these packed versions, as if from its leader.
pub(super) fn send_uncommitted<S: StateMachine>(
    drivers: &Drivers<S>,
    leader: NodeId,
    node: NodeId,
    feature_level: u32,
) {
    let published = drivers.node(leader).context.published().clone();
    let newer = Configuration { feature_level, ..Configuration::clone(&published.configuration.expect("one")) };

    let prev = published.last;
    let id = LogId::new(published.term, prev.index + 1);
    let bytes = frame(id, EntryKind::Configuration, u64::MAX, &newer.encode());
    let append = AppendEntries { term: published.term, epoch: 1, seq: 0, prev, commit: 0, sent_at: 0, count: 1 };

    let event = arrival(
        drivers.node(leader).context.me,
        Message::Append(append),
        EntryBatch::verify(vec![bytes], prev, 1, 1 << 20).expect("an entry"),
    );
    drivers.node(node).context.inbox.enqueue(|queues| queues.network.push(event));
}

#[test]
fn a_configuration_of_an_unknown_level_stops_a_node() {
    let (mut drivers, leader) = led();
    let node = leader % 3 + 1;
    send_uncommitted(&drivers, leader, node, READ_LEVEL + 1);
    drivers.run(SECOND, |_| false);
    let why = drivers.node(node).context.published().failure.clone();
    let why = why.expect("it stopped");
    assert!(why.contains(&format!("feature level {}", READ_LEVEL + 1)), "{why}");
}

/// Each command is the version that it needs.
#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
pub(super) struct Versioned;

impl SerdeStateMachine for Versioned {
    type Command = u16;
    type Response = ();

    const VERSIONS: RangeInclusive<u16> = 1..=2;

    fn command_version(command: &u16) -> u16 {
        *command
    }

    fn apply(&mut self, _: &ApplyContext, _: u16) {}
}

pub(super) type Ahead = InMemory<Versioned>;

/// A cluster at version 1 whose program supports version 2, and its leader.
fn at_version_1(nodes: usize) -> (Drivers<Ahead>, NodeId) {
    let options = LogOptions { segment_bytes: 8 << 20, ..LogOptions::default() };
    let mut drivers = Drivers::of(Ahead::default, nodes, options, |_| ());
    (1..=nodes as NodeId).for_each(|node| drivers.node_mut(node).upgrade(FEATURES));
    drivers.run(3 * SECOND, |_| false);
    let leader = drivers.leader().expect("a leader");
    (drivers, leader)
}

fn deliver(drivers: &mut Drivers<Ahead>, from: ReplicaId, to: NodeId, forward: Forward) {
    let event = NetworkEvent::Forward { from, forward };
    (drivers.node(to).context.inbox).enqueue(|queues| queues.network.push(event));
    drivers.run(SECOND, |_| false);
}

#[test]
fn a_leader_checks_the_version_of_a_forwarded_command_itself() {
    let (mut drivers, leader) = at_version_1(3);
    let from = drivers.node(leader % 3 + 1).context.me;
    for version in [1, 2] {
        let (reply, mut answer) = oneshot::channel();
        let payload = encode::<Ahead>(None, &version).expect("encoded");
        let mut forward = Forward::query(payload, Duration::from_secs(1), |outcome| drop(reply.send(outcome)));
        forward.kind = EntryKind::Command;
        deliver(&mut drivers, from, leader, forward);
        let refused = matches!(answer.try_recv(), Ok(Ok(ForwardOutcome::Invalid { .. })));
        assert_eq!(refused, version == 2);
    }
}

/// The rise may be truncated, and a leader with the old program would drop the command's new fields.
#[test]
fn a_follower_forwards_no_new_command_until_the_rise_is_committed() {
    let (mut drivers, leader) = at_version_1(3);
    let node = leader % 3 + 1;
    send_uncommitted(&drivers, leader, node, MachineInfo::of::<Ahead>().newest().pack());
    let (reply, mut answer) = oneshot::channel::<Result<(), ProposeError>>();
    let payload = encode::<Ahead>(None, &2).expect("encoded");
    let mut proposal = PendingProposal::new(EntryKind::Command, payload, reply, drivers.now + SECOND);
    proposal.forward = true;
    drivers.submit(node, proposal);
    drivers.run(SECOND, |_| false);
    let answer = answer.try_recv();
    assert_matches!(answer, Ok(Err(ProposeError::NotLeader(_))));
}

#[test]
fn only_a_member_can_ask_the_leader_to_finalise() {
    let (mut drivers, leader) = at_version_1(1);
    let (newest, holds) = (MachineInfo::of::<Ahead>().newest(), true);
    drivers.node_mut(leader).upgrade((1, Support { newest, holds }.pack()));
    for (from, version) in [(ReplicaId::default(), 1), (drivers.node(leader).context.me, 2)] {
        let query = [&[0, 5][..], &newest.pack().to_le_bytes()].concat();
        deliver(&mut drivers, from, leader, Forward::query(query, Duration::ZERO, drop));
        assert_eq!(drivers.node(leader).context.published().upgrade().machine_version, version);
    }
}
