//! Every decision that needs a quorum, for every set of peers that answer, in configurations with learners and in
//! joint ones.

use std::sync::Arc;

use super::super::{
    AppendAck, AppendStatus, Configuration, Input, MemberInfo, Message, Output, RaftRole,
};
use super::bed::T_MAX;
use super::script::{Script, beat_reply, grant, image, matched, replica};
use crate::types::NodeId;

const PEERS: [NodeId; 4] = [2, 3, 4, 5];
const TERM: u64 = 3;

/// Voters, old voters and learners. Node 1 decides.
type Shape = [&'static [NodeId]; 3];

const SHAPES: [Shape; 6] = [
    [&[1, 2, 3, 4, 5], &[], &[]],
    [&[1, 2, 3, 4], &[], &[5]],
    [&[1, 2, 3], &[], &[4, 5]],
    [&[1, 4, 5], &[1, 2, 3], &[]],
    [&[1, 2, 4], &[1, 2, 3], &[5]],
    [&[2, 4, 5], &[1, 2, 3], &[]],
];

/// Asserts that `decides` is true exactly if node 1 and the peers that answer are a majority of the voters, and of the
/// old voters.
fn needs_a_quorum(decides: impl Fn(Shape, &[NodeId]) -> bool) {
    for shape in SHAPES {
        for set in 0..1 << PEERS.len() {
            let answers = |node: &NodeId| set >> (node - 2) & 1 == 1;
            let answering: Vec<_> = PEERS.into_iter().filter(answers).collect();
            let majority = |voters: &[NodeId]| {
                let agree = voters.iter().filter(|node| **node == 1 || answers(node));
                voters.is_empty() || 2 * agree.count() > voters.len()
            };
            let quorum = majority(shape[0]) && majority(shape[1]);
            let decided = decides(shape, &answering);
            assert_eq!(decided, quorum, "{answering:?} answer in {shape:?}");
        }
    }
}

fn pre_candidate(shape: Shape) -> Script {
    let member = |node: &NodeId| MemberInfo {
        replica: replica(*node),
        ..MemberInfo::default()
    };
    let [incoming, outgoing, learners] = shape.map(|nodes| nodes.iter().map(member).collect());
    let configuration = Configuration {
        incoming,
        outgoing,
        learners,
        feature_level: 1,
        ..Configuration::default()
    };
    let mut image = image(5, &[1, 2], 2);
    image.configurations = vec![(1, Arc::new(configuration))];
    let mut one = Script::open(1, &image);
    PEERS.into_iter().for_each(|peer| one.connect(peer, 7));
    one.time_out();
    one
}

fn vote(one: &mut Script, nodes: &[NodeId]) {
    let (asked, role) = (one.last_request(), one.core.role());
    for &node in nodes {
        let reply = match role {
            RaftRole::PreCandidate => Message::PreVoteReply(grant(node, asked)),
            _ => Message::VoteReply(grant(node, asked)),
        };
        one.tell(node, reply);
    }
    one.sync();
}

fn leader(shape: Shape) -> Script {
    let mut one = pre_candidate(shape);
    vote(&mut one, &PEERS);
    vote(&mut one, &PEERS);
    assert!(one.core.is_leader());
    one
}

fn acknowledge(one: &mut Script, nodes: &[NodeId], status: AppendStatus) {
    for &node in nodes {
        let append = *one.appends_to(node).last().expect("an append");
        let ack = matched(node, append, one.core.last().index);
        one.tell(node, Message::AppendAck(AppendAck { status, ..ack }));
    }
}

/// A leader whose own entry is committed.
fn committed(shape: Shape) -> Script {
    let mut one = leader(shape);
    // With room it would leave a joint configuration at once.
    one.feed(Input::NoRoom(true));
    acknowledge(&mut one, &PEERS, AppendStatus::Matched);
    one.settle();
    assert_eq!(one.core.commit(), one.core.last().index);
    let in_force = one.core.configuration().expect("a configuration");
    assert_eq!(in_force.outgoing.len(), shape[1].len());
    one
}

fn answer_heartbeats(one: &mut Script, nodes: &[NodeId]) {
    for &node in nodes {
        let mut reply = beat_reply(node, TERM, 7);
        (reply.read_id, reply.sent_at) = (u64::MAX, one.now);
        one.tell(node, Message::HeartbeatReply(reply));
    }
}

/// Whether it still leads after a long time, in which `answer` is all that it hears.
fn stays(mut one: Script, answer: impl Fn(&mut Script)) -> bool {
    let end = one.now + 12 * T_MAX;
    while one.now < end && one.core.is_leader() {
        answer(&mut one);
        one.time_out();
        one.settle();
    }
    one.core.is_leader()
}

#[test]
fn a4_a_pre_vote_needs_a_quorum() {
    needs_a_quorum(|shape, answering| {
        let mut one = pre_candidate(shape);
        vote(&mut one, answering);
        one.core.role() == RaftRole::Candidate
    });
}

#[test]
fn e2_an_election_needs_a_quorum() {
    needs_a_quorum(|shape, answering| {
        let mut one = pre_candidate(shape);
        vote(&mut one, &PEERS);
        vote(&mut one, answering);
        one.core.is_leader()
    });
}

#[test]
fn e2_a_commit_needs_a_quorum() {
    needs_a_quorum(|shape, answering| {
        let mut one = leader(shape);
        let own = one.core.last().index;
        acknowledge(&mut one, answering, AppendStatus::Matched);
        one.settle();
        one.core.commit() >= own
    });
}

#[test]
fn f1_a_read_needs_a_quorum() {
    needs_a_quorum(|shape, answering| {
        let mut one = committed(shape);
        one.feed(Input::Read { id: 1 });
        one.settle();
        answer_heartbeats(&mut one, answering);
        (one.out.iter()).any(|output| matches!(output, Output::ReadReady { .. }))
    });
}

#[test]
fn a9_a_lease_needs_a_quorum() {
    needs_a_quorum(|shape, answering| {
        let mut one = committed(shape);
        answer_heartbeats(&mut one, answering);
        one.core.lease().is_some()
    });
}

#[test]
fn a7_a_leader_needs_a_quorum_that_answers_heartbeats() {
    needs_a_quorum(|shape, answering| {
        stays(committed(shape), |one| answer_heartbeats(one, answering))
    });
}

#[test]
fn b12_a_leader_needs_a_quorum_that_answers_appends() {
    needs_a_quorum(|shape, answering| {
        stays(leader(shape), |one| {
            answer_heartbeats(one, &PEERS);
            acknowledge(one, answering, AppendStatus::Busy);
        })
    });
}
