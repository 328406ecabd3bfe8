//! Proposals that followers forward to the leader, over a network in memory.

use std::assert_matches;

use bytes::Bytes;
use prost::Message;
use tokio::sync::oneshot;

use super::drivers::{Answer, Drivers, Journal};
use super::pipelines::Lined;
use crate::error::{ProposeError, SessionRefusal};
use crate::network::{Forward, ForwardReply, NetworkEvent};
use crate::network::{ForwardOutcome, Forwarded, Unsent};
use crate::node::inbox::Request;
use crate::node::proposal::envelope::InSession;
use crate::node::proposal::envelope::encode;
use crate::node::proposal::pending::Reply;
use crate::node::proposal::system_entry::SystemEntry;
use crate::proto::StatusResponse;
use crate::types::{EntryKind, LogIndex, NodeId, ReplicaId};
use crate::wal::{Crash, SyncPolicy};

const SECOND: u64 = 1_000_000;

impl Drivers {
    pub(super) fn ask(&self, to: NodeId, command: &str) -> Answer {
        self.ask_in(to, None, command)
    }

    fn ask_in(&self, to: NodeId, at: Option<InSession>, command: &str) -> Answer {
        let (reply, answer) = oneshot::channel();
        let payload = encode::<Journal>(at, &command.to_owned()).expect("a command");
        self.pass_on(to, EntryKind::Command, payload, reply);
        answer
    }

    fn ask_for_session(&self, to: NodeId) -> oneshot::Receiver<Result<LogIndex, ProposeError>> {
        let (reply, answer) = oneshot::channel();
        let payload = SystemEntry::OpenSession.encode();
        self.pass_on(to, EntryKind::System, payload, Reply::System(reply));
        answer
    }

    /// As if a node had passed this on.
    pub(super) fn hand_in(&self, to: NodeId, kind: EntryKind, payload: Bytes) -> oneshot::Receiver<Forwarded> {
        let (told, answer) = oneshot::channel();
        let forward = Forward {
            term: 0,
            kind,
            payload,
            patience: std::time::Duration::from_secs(5),
            line: None,
            waits: false,
            reply: ForwardReply::new(move |answer| drop(told.send(answer))),
        };
        let from = ReplicaId::new(9, Default::default());
        let event = NetworkEvent::Forward { from, forward };
        self.node(to).context.inbox.enqueue(|queues| queues.network.push(event));
        answer
    }

    fn follower_of(&self, leader: NodeId) -> NodeId {
        (1..=3).find(|node| *node != leader).expect("of three")
    }
}

fn started() -> (Drivers, NodeId, NodeId) {
    let mut drivers = Drivers::new(3, SyncPolicy::default());
    let leader = drivers.leader_soon();
    let follower = drivers.follower_of(leader);
    // The follower learns the leader.
    drivers.run(SECOND, |drivers| drivers.node(follower).context.published().leader == Some(leader));
    (drivers, leader, follower)
}

#[test]
fn a_follower_forwards_a_proposal_and_returns_the_response() {
    let (mut drivers, leader, follower) = started();
    let mut answer = drivers.ask(follower, "one");
    assert_eq!(drivers.settle(&mut answer), Ok(1));
    let mut answer = drivers.ask(leader, "two");
    assert_eq!(drivers.settle(&mut answer), Ok(2), "the leader forwards nothing");
    let mut answer = drivers.propose(follower, "three");
    let refused = drivers.settle(&mut answer).expect_err("it is not to be forwarded");
    assert_matches!(&refused, ProposeError::NotLeader(hint) if hint.node == Some(leader));
    assert_eq!(drivers.applied(leader), ["one", "two"]);
}

#[test]
fn sessions_work_through_a_follower() {
    let (mut drivers, leader, follower) = started();
    let mut opened = drivers.ask_for_session(follower);
    let session = drivers.settle(&mut opened).expect("opened");

    let at = |seq, floor| InSession { session, seq, floor };
    let third = (1..=3).find(|node| ![leader, follower].contains(node));
    for node in [follower, third.expect("of three"), leader] {
        let mut answer = drivers.ask_in(node, Some(at(1, 1)), "one");
        assert_eq!(drivers.settle(&mut answer), Ok(1), "the first answer at {node}");
    }
    assert_eq!(drivers.applied(leader), ["one"]);

    let refused = |drivers: &mut Drivers, at| {
        let mut answer = drivers.ask_in(follower, Some(at), "no");
        match drivers.settle(&mut answer) {
            Err(ProposeError::Session(refusal)) => refusal,
            other => panic!("{other:?}"),
        }
    };

    let far = SessionRefusal::TooFarAhead { floor: 1, window: 16_384 };
    assert_eq!(refused(&mut drivers, at(16_385, 1)), far);
    let mut answer = drivers.ask_in(follower, Some(at(5, 5)), "five");
    assert_eq!(drivers.settle(&mut answer), Ok(2));
    let stale = SessionRefusal::Stale { floor: 5 };
    assert_eq!(refused(&mut drivers, at(4, 4)), stale);
    let other = InSession { session: session + 99, ..at(1, 1) };
    assert_eq!(refused(&mut drivers, other), SessionRefusal::Expired);
}

#[test]
fn a_forwarded_proposal_is_not_forwarded_again() {
    let (mut drivers, leader, follower) = started();
    let payload = encode::<Journal>(None, &"one".to_owned()).expect("a command");
    let mut told = drivers.hand_in(follower, EntryKind::Command, payload);
    match drivers.settle(&mut told) {
        Ok(ForwardOutcome::NotLeader { leader: hint, .. }) => assert_eq!(hint, leader),
        other => panic!("{other:?}"),
    }
    drivers.run(SECOND, |_| false);
    assert!(drivers.applied(leader).is_empty());
}

#[test]
fn a_change_of_leader_in_between_leaves_it_unknown_and_applies_it_at_most_once() {
    let (mut drivers, leader, follower) = started();
    let mut before = drivers.ask(follower, "before");
    assert_eq!(drivers.settle(&mut before), Ok(1));

    // The next proposal gets as far as the leader's log, and no further.
    drivers.node_mut(leader).disk_stalls = true;
    for other in (1..=3).filter(|node| *node != leader) {
        drivers.node_mut(other).disk_stalls = true;
    }
    let mut answer = drivers.ask(follower, "between");
    drivers.run(SECOND / 50, |_| false);

    drivers.hub.isolate(leader, true);
    for other in (1..=3).filter(|node| *node != leader) {
        drivers.node_mut(other).disk_stalls = false;
    }
    let elsewhere = |drivers: &Drivers| drivers.leader().is_some_and(|other| other != leader);
    assert!(drivers.run(10 * SECOND, elsewhere));
    drivers.hub.isolate(leader, false);
    drivers.node_mut(leader).disk_stalls = false;

    let told = drivers.settle(&mut answer).expect_err("its outcome is unknown");
    assert_matches!(told, ProposeError::Unknown { .. });

    drivers.run(SECOND, |_| false);
    let now = drivers.leader_soon();
    let applied = drivers.applied(now);
    let times = applied.iter().filter(|command| *command == "between").count();
    assert!(times <= 1, "{applied:?}");
}

#[test]
fn an_unreadable_entry_does_not_enter_the_log() {
    let (mut drivers, leader, _) = started();
    let sealed = |command: &[u8]| Bytes::from([&[1, 0], command].concat());
    let large = sealed(&vec![b'x'; crate::config::limits::MAX_COMMAND]);

    for (kind, payload) in [
        (EntryKind::Command, sealed(&[0xff, 0xfe])),
        (EntryKind::Command, Bytes::from_static(&[9, 0, b'a'])),
        (EntryKind::Command, Bytes::new()),
        (EntryKind::Command, large),
        (EntryKind::System, Bytes::from_static(&[1, 9])),
        (EntryKind::System, Bytes::new()),
        (EntryKind::Configuration, Bytes::from_static(b"x")),
        (EntryKind::Noop, Bytes::new()),
    ] {
        let mut told = drivers.hand_in(leader, kind, payload);
        let told = drivers.settle(&mut told);
        assert_matches!(told, Ok(ForwardOutcome::Invalid { .. }));
    }

    let mut told = drivers.hand_in(leader, EntryKind::Command, sealed(b"fine"));
    let told = drivers.settle(&mut told);
    assert_matches!(told, Ok(ForwardOutcome::Applied { .. }));
    assert_eq!(drivers.applied(leader), ["fine"]);
}

#[test]
fn a_proposal_is_answered_when_the_leader_cannot_be_reached() {
    let (mut drivers, leader, follower) = started();
    drivers.hub.isolate(leader, true);
    let mut answer = drivers.ask(follower, "lost");
    let told = drivers.settle(&mut answer).expect_err("there is no way");
    assert_matches!(&told, ProposeError::NotLeader(hint) if hint.node == Some(leader));
}

#[test]
fn a_forwarded_proposal_takes_the_rest_of_its_deadline_to_the_leader() {
    let (mut drivers, leader, follower) = started();
    drivers.run(SECOND, |_| false);
    let ask = |drivers: &Drivers, command: &str, timeout| {
        let (reply, answer) = oneshot::channel::<Result<usize, _>>();
        let payload = encode::<Journal>(None, &command.to_owned()).expect("a command");
        let mut proposal = drivers.proposal(EntryKind::Command, payload, reply);
        (proposal.forward, proposal.deadline) = (true, drivers.now + timeout);
        drivers.submit(follower, proposal);
        answer
    };

    let mut answer = ask(&drivers, "expired", 0);
    assert_eq!(drivers.settle(&mut answer), Err(ProposeError::Deadline));

    (1..=3).for_each(|node| drivers.node_mut(node).disk_stalls = true);
    // A part of its time passes before the follower sees it.
    let begun = drivers.now;
    drivers.node_mut(follower).next_turn = begun + 20_000;
    let mut answer = ask(&drivers, "slow", 70_000);
    let told = drivers.settle(&mut answer);
    assert_matches!(told, Err(ProposeError::Unknown { .. }));
    assert_eq!(drivers.now - begun, 70_000);

    (1..=3).for_each(|node| drivers.node_mut(node).disk_stalls = false);
    drivers.run(SECOND, |_| false);
    assert_eq!(drivers.applied(leader), ["slow"]);
}

fn told_status(told: Forwarded) -> StatusResponse {
    match told {
        Ok(ForwardOutcome::Applied { index: 0, term: 0, response }) => {
            StatusResponse::decode(response).expect("a status")
        }
        other => panic!("{other:?}"),
    }
}

const STATUS_QUERY: Bytes = Bytes::from_static(&[0, 1]);

#[test]
fn a_query_is_answered_by_its_receiver_and_enters_no_log() {
    let (mut drivers, leader, follower) = started();
    let mut answer = drivers.propose(leader, "one");
    assert_eq!(drivers.settle(&mut answer), Ok(1));
    drivers.run(SECOND, |drivers| drivers.applied(follower).len() == 1);
    let last = drivers.node(leader).context.published().last;

    for node in 1..=3 {
        let mut told = drivers.hand_in(node, EntryKind::System, STATUS_QUERY);
        let told = told_status(drivers.settle(&mut told));
        assert_eq!((told.node_id, told.leader_id), (node, leader));
        let leads = told.role() == crate::proto::Role::Leader;
        assert_eq!((leads, told.peers.len()), (node == leader, 2));
    }

    // As a release that knows no question at all answers this one.
    let newer = Bytes::from_static(&[0, 255]);
    let mut told = drivers.hand_in(follower, EntryKind::System, newer);
    let told = drivers.settle(&mut told);
    assert_matches!(told, Ok(ForwardOutcome::Invalid { .. }));

    drivers.run(SECOND, |_| false);
    assert_eq!(drivers.node(leader).context.published().last, last);
}

#[test]
fn a_query_is_sent_to_connected_members_only() {
    let (mut drivers, leader, follower) = started();
    let ask = |drivers: &Drivers| {
        let (told, answer) = oneshot::channel();
        let question = Forward {
            term: 0,
            kind: EntryKind::System,
            payload: STATUS_QUERY,
            patience: std::time::Duration::from_secs(1),
            line: None,
            waits: false,
            reply: ForwardReply::new(move |answer| drop(told.send(answer))),
        };
        drivers.node(leader).context.inbox.enqueue(|queues| queues.requests.push(Request::Query(follower, question)));
        answer
    };

    let mut answer = ask(&drivers);
    assert_eq!(told_status(drivers.settle(&mut answer)).node_id, follower);

    drivers.hub.isolate(follower, true);
    drivers.run(SECOND / 50, |_| false);
    let mut answer = ask(&drivers);
    assert_eq!(drivers.settle(&mut answer), Err(Unsent));
}

#[test]
fn a_query_waits_neither_for_the_state_machine_nor_for_a_configuration() {
    let (mut drivers, leader, follower) = started();
    let status_of = |drivers: &mut Drivers, node| {
        let mut told = drivers.hand_in(node, EntryKind::System, STATUS_QUERY);
        told_status(drivers.settle(&mut told))
    };

    // A read makes the digest known.
    let digest = drivers.node(follower).applied().digest;
    assert_eq!(status_of(&mut drivers, follower).digest, format!("{digest:032x}"));

    drivers.node_mut(follower).next_work = u64::MAX;
    let before = drivers.node(follower).context.commit_index();
    let mut answer = drivers.propose(leader, "one");
    assert_eq!(drivers.settle(&mut answer), Ok(1));
    let hears = |drivers: &Drivers| drivers.node(follower).context.commit_index() > before;
    assert!(drivers.run(SECOND, hears));
    let told = status_of(&mut drivers, follower);
    assert!(told.applied_index < told.commit_index, "{told:?}");

    let new = drivers.start_another();
    let told = status_of(&mut drivers, new);
    assert_eq!((told.node_id, told.feature_level), (new, 0));
    let awaited: Vec<_> = told.peers.iter().map(|peer| peer.node_id).collect();
    assert_eq!(awaited, [1, 2, 3]);
}

#[test]
fn forwarded_proposals_keep_their_order_and_stop_at_a_refusal() {
    let (mut drivers, leader, follower) = started();
    let mut lined = Lined::new();

    for ticket in 0..50 {
        lined.command(&drivers, follower, ticket);
    }
    // What the leader cannot read, in the midst of what it can: all are on their way at once.
    let broken = Bytes::from_static(&[1, 0, 0xff, 0xfe]);
    lined.ask(&drivers, follower, 50, broken, true);
    for ticket in 51..60 {
        lined.command(&drivers, follower, ticket);
    }
    let apart = encode::<Journal>(None, &"apart".to_owned()).expect("a command");
    lined.ask(&drivers, follower, 60, apart, false);
    drivers.run(SECOND, |_| false);

    assert_eq!(lined.known().len(), 61);
    let all: Vec<_> = (0..50).chain([60]).collect();
    assert_eq!(lined.appended(), all, "{:?}", lined.outcomes);
    let invalid = &lined.outcomes[&50];
    assert_matches!(invalid, Err(ProposeError::Invalid(_)));
    for ticket in 51..60 {
        assert_eq!(lined.outcomes[&ticket], Err(ProposeError::Overtaking));
    }
    let mut expected: Vec<_> = (0..50).map(|ticket| format!("c{ticket}")).collect();
    expected.push("apart".to_owned());
    assert_eq!(drivers.applied(leader), expected);
}

#[test]
fn nothing_is_appended_after_a_lost_proposal() {
    let (mut drivers, leader, follower) = started();
    let mut lined = Lined::new();
    lined.command(&drivers, follower, 0);
    drivers.run(SECOND, |_| false);
    drivers.hub.isolate(leader, true);
    lined.command(&drivers, follower, 1);
    drivers.run(SECOND / 50, |_| false);
    drivers.hub.isolate(leader, false);
    lined.command(&drivers, follower, 2);
    drivers.run(5 * SECOND, |_| false);
    lined.known();
    assert_eq!(lined.appended(), [0], "{:?}", lined.outcomes);
    assert_eq!(lined.outcomes[&2], Err(ProposeError::Overtaking));
}

#[test]
fn a_stream_continues_at_the_next_leader_once_all_is_answered() {
    let (mut drivers, leader, follower) = started();
    let mut lined = Lined::new();

    for ticket in 0..3 {
        lined.command(&drivers, follower, ticket);
    }
    drivers.run(SECOND, |_| false);

    let third = (1..=3).find(|node| ![leader, follower].contains(node));
    drivers.transfer(leader, third);
    let heard = |drivers: &Drivers| drivers.node(follower).context.published().leader == third;
    assert!(drivers.run(10 * SECOND, heard));
    for ticket in 3..6 {
        lined.command(&drivers, follower, ticket);
    }
    drivers.run(SECOND, |_| false);

    drivers.transfer(third.expect("of three"), Some(follower));
    assert!(drivers.run(10 * SECOND, |drivers| drivers.leader() == Some(follower)));
    drivers.run(SECOND, |_| false);
    for ticket in 6..9 {
        lined.command(&drivers, follower, ticket);
    }
    drivers.run(SECOND, |_| false);

    lined.known();
    assert_eq!(lined.appended(), Vec::from_iter(0..9), "{:?}", lined.outcomes);
    let expected: Vec<_> = (0..9).map(|ticket| format!("c{ticket}")).collect();
    assert_eq!(drivers.applied(follower), expected);
}

#[test]
fn nothing_is_appended_after_an_unknown_outcome() {
    let (mut drivers, leader, follower) = started();
    let mut lined = Lined::new();

    for node in 1..=3 {
        drivers.node_mut(node).disk_stalls = true;
    }
    lined.command(&drivers, follower, 0);
    drivers.run(SECOND / 50, |_| false);
    assert!(lined.known().is_empty(), "it is under way");

    drivers.crash(leader, Crash::Kill);
    for node in (1..=3).filter(|node| *node != leader) {
        drivers.node_mut(node).disk_stalls = false;
    }
    let elsewhere = |drivers: &Drivers| drivers.leader().is_some_and(|other| other != leader);
    assert!(drivers.run(10 * SECOND, elsewhere));
    drivers.run(SECOND, |_| false);

    lined.command(&drivers, follower, 1);
    drivers.run(SECOND, |_| false);

    lined.known();
    let unknown = ProposeError::Unknown { index: 0, term: 0 };
    assert_eq!(lined.outcomes.get(&0), Some(&Err(unknown)));
    assert_eq!(lined.outcomes[&1], Err(ProposeError::Overtaking));
}

/// The commands before a refused one are not refused with it, and keep their order at another leader.
#[test]
fn an_immediate_refusal_does_not_affect_earlier_proposals() {
    let (mut drivers, _, follower) = started();
    let mut lined = Lined::new();
    lined.command(&drivers, follower, 0);
    lined.command(&drivers, follower, 1);
    // Refused before the driver has seen those two, as a command that cannot be encoded is.
    let refused = lined.next(&drivers, 2, Bytes::new()).into_proposal();
    refused.answer(Err(ProposeError::Deadline));
    drivers.run(SECOND, |_| false);
    lined.known();
    assert_eq!(lined.appended(), [0, 1], "{:?}", lined.outcomes);
}
