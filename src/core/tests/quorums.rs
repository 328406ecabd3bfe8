//! Every decision that needs a quorum, for every set of peers that answer, in configurations with learners and in
//! joint ones.

use std::sync::Arc;

use super::super::{
    AppendAck, AppendStatus, Change, Class, Configuration, Input, MemberInfo, Message, Output, RaftRole, ReadIndex,
    ReplicaState, TimeoutNowReply,
};
use super::support::cores::{T_MAX, T_MIN};
use super::support::script::{Script, beat_reply, grant, image, matched, replica};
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
    needs_a_quorum_with(true, decides);
}

/// The same, where node 1 counts only if `itself`.
fn needs_a_quorum_with(itself: bool, decides: impl Fn(Shape, &[NodeId]) -> bool) {
    for shape in SHAPES {
        for set in 0..1 << PEERS.len() {
            let answers = |node: &NodeId| set >> (node - 2) & 1 == 1;
            let answering: Vec<_> = PEERS.into_iter().filter(answers).collect();
            let majority = |voters: &[NodeId]| {
                let agree = voters.iter().filter(|node| if **node == 1 { itself } else { answers(node) });
                voters.is_empty() || 2 * agree.count() > voters.len()
            };
            let quorum = majority(shape[0]) && majority(shape[1]);
            let decided = decides(shape, &answering);
            assert_eq!(decided, quorum, "{answering:?} answer in {shape:?}");
        }
    }
}

fn configuration(shape: Shape) -> Arc<Configuration> {
    let member = |node: &NodeId| MemberInfo { replica: replica(*node), ..MemberInfo::default() };
    let [incoming, outgoing, learners] = shape.map(|nodes| nodes.iter().map(member).collect());
    Arc::new(Configuration { incoming, outgoing, learners, feature_level: 1, ..Configuration::default() })
}

fn pre_candidate(shape: Shape) -> Script {
    let mut image = image(5, &[1, 2], 2);
    image.configurations = vec![(1, configuration(shape))];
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
fn a_pre_vote_needs_a_quorum() {
    needs_a_quorum(|shape, answering| {
        let mut one = pre_candidate(shape);
        vote(&mut one, answering);
        one.core.role() == RaftRole::Candidate
    });
}

#[test]
fn an_election_needs_a_quorum() {
    needs_a_quorum(|shape, answering| {
        let mut one = pre_candidate(shape);
        vote(&mut one, &PEERS);
        vote(&mut one, answering);
        one.core.is_leader()
    });
}

#[test]
fn a_commit_needs_a_quorum() {
    needs_a_quorum(|shape, answering| {
        let mut one = leader(shape);
        let own = one.core.last().index;
        acknowledge(&mut one, answering, AppendStatus::Matched);
        one.settle();
        one.core.commit() >= own
    });
}

#[test]
fn a_read_needs_a_quorum() {
    needs_a_quorum(|shape, answering| {
        let mut one = committed(shape);
        one.feed(Input::Read { id: 1 });
        one.settle();
        answer_heartbeats(&mut one, answering);
        (one.out.iter()).any(|output| matches!(output, Output::ReadReady { .. }))
    });
}

#[test]
fn a_lease_needs_a_quorum() {
    needs_a_quorum(|shape, answering| {
        let mut one = committed(shape);
        answer_heartbeats(&mut one, answering);
        one.core.lease().is_some()
    });
}

#[test]
fn a_leader_needs_a_quorum_that_answers_heartbeats() {
    needs_a_quorum(|shape, answering| stays(committed(shape), |one| answer_heartbeats(one, answering)));
}

#[test]
fn a_leader_needs_a_quorum_that_answers_appends() {
    needs_a_quorum(|shape, answering| {
        stays(leader(shape), |one| {
            answer_heartbeats(one, &PEERS);
            acknowledge(one, answering, AppendStatus::Busy);
        })
    });
}

#[test]
fn a_leader_whose_disk_stalls_leaves_to_a_quorum_of_others_that_keep_up() {
    type Trouble = fn(&mut Script, NodeId);
    let lags: Trouble = |_, _| ();
    let silent: Trouble = |one, node| acknowledge(one, &[node], AppendStatus::Matched);
    let disconnected: Trouble = |one, node| {
        acknowledge(one, &[node], AppendStatus::Matched);
        let (class, epoch) = (Class::Data, 7);
        one.feed(Input::PeerDown { node, class, epoch });
    };

    for (trouble, heard) in [(lags, &PEERS[..]), (silent, &[]), (disconnected, &PEERS)] {
        needs_a_quorum_with(false, |shape, answering| {
            let mut one = committed(shape);
            one.feed(Input::Propose { count: 1 });
            one.settle();
            let others = PEERS.into_iter().filter(|node| !answering.contains(node));
            others.for_each(|node| trouble(&mut one, node));

            one.now += T_MIN + 1;
            answer_heartbeats(&mut one, heard);
            acknowledge(&mut one, answering, AppendStatus::Matched);
            one.feed(Input::DiskStalls(true));
            one.core.is_transferring()
        });
    }
}

#[test]
fn a_digest_is_right_only_with_a_quorum() {
    needs_a_quorum(|shape, answering| {
        let mut one = committed(shape);
        let (index, digest) = (2, 5);
        one.feed(Input::Digest { index, digest });
        for &node in answering {
            let mut reply = beat_reply(node, TERM, 7);
            (reply.digest_index, reply.digest) = (index, digest);
            one.tell(node, Message::HeartbeatReply(reply));
        }
        one.core.digests.agreed() == (index, digest)
    });
}

#[test]
fn a_skip_needs_a_quorum_that_has_stopped() {
    needs_a_quorum(|shape, answering| {
        let mut one = committed(shape);
        one.feed(Input::Quarantine { index: 2 });
        for &node in answering {
            let mut reply = beat_reply(node, TERM, 7);
            (reply.state, reply.applied) = (ReplicaState::Quarantined, 1);
            one.tell(node, Message::HeartbeatReply(reply));
        }
        one.core.skip_refusal(one.now, &Change::Skip(2)).is_none()
    });
}

/// The receivers of the messages that are `wanted`.
fn receivers(one: &Script, wanted: fn(&Message) -> bool) -> Vec<NodeId> {
    one.sends().into_iter().filter(|(_, message, _)| wanted(message)).map(|(to, _, _)| to).collect()
}

#[test]
fn leadership_goes_to_the_voter_with_the_longest_log_and_never_to_a_learner() {
    for shape in SHAPES {
        for (ahead, named) in PEERS.into_iter().flat_map(|node| [(node, false), (node, true)]) {
            let mut one = committed(shape);
            one.feed(Input::Propose { count: 1 });
            one.sync();
            acknowledge(&mut one, &[ahead], AppendStatus::Matched);
            let to = named.then_some(ahead);
            one.feed(Input::HandOver { to });
            let votes = !shape[2].contains(&ahead);
            let urged = receivers(&one, |message| matches!(message, Message::TimeoutNow(_)));
            let expected = Vec::from_iter(votes.then_some(ahead));
            assert_eq!(urged, expected, "{ahead} is ahead in {shape:?}");
            assert_eq!(one.core.is_transferring(), votes || !named);
        }
    }
}

#[test]
fn learners_and_old_voters_get_heartbeats_entries_and_reads() {
    for shape in SHAPES {
        let mut one = committed(shape);
        one.out.clear();

        one.feed(Input::Propose { count: 1 });
        for node in PEERS {
            let ask = ReadIndex { term: TERM, incarnation: replica(node).incarnation, id: 1 };
            one.tell(node, Message::ReadIndex(ask));
        }
        one.settle();
        answer_heartbeats(&mut one, &PEERS);

        let mut beats = receivers(&one, |message| matches!(message, Message::Heartbeat(_)));
        beats.sort_unstable();
        let reads = receivers(&one, |message| matches!(message, Message::ReadIndexReply(_)));
        assert_eq!([beats, reads], [PEERS; 2], "{shape:?}");
        assert_eq!(PEERS.map(|node| one.appends_to(node).len()), [1; 4]);
    }
}

/// Node 1 leads three voters and the learners 4 and 5, and all hold its log of three entries.
fn with_learners() -> Script {
    let mut one = committed(SHAPES[2]);
    one.feed(Input::NoRoom(false));
    one
}

#[test]
fn any_voter_or_learner_holds_the_feature_level_back() {
    for last in PEERS {
        let mut one = with_learners();
        one.core.settings.features = (1, 2);
        one.feed(Input::Applied { index: 3 });
        for node in PEERS.into_iter().filter(|node| *node != last).chain([last]) {
            assert_eq!(one.core.feature_level(), 1, "before node {node}");
            one.knows(node, 2);
        }
        assert_eq!(one.core.feature_level(), 2);
    }
}

/// The promotion of node 4 is committed as entry 4, which node 4 has not acknowledged yet.
pub(super) fn promoting() -> Script {
    let mut one = with_learners();
    let (expected, changes) = (None, vec![Change::Promote(4)]);
    one.feed(Input::Change { expected, changes });
    one.sync();
    one.acked(2);
    assert_eq!((one.core.commit(), one.core.configured_at()), (4, 4));
    one
}

#[test]
fn a_promotion_waits_for_the_end_of_a_transfer() {
    let mut one = promoting();
    one.feed(Input::HandOver { to: Some(2) });
    one.acked(4);
    assert_eq!(one.core.configured_at(), 4);
    let refusal = TimeoutNowReply { term: TERM, incarnation: replica(2).incarnation, accepted: false };
    one.tell(2, Message::TimeoutNowReply(refusal));
    one.settle();
    assert_eq!(one.core.configured_at(), 5);
}

#[test]
fn a_former_voter_campaigns_without_its_vote_until_its_leaving_is_committed() {
    let voter: Shape = [&[1, 2, 3], &[], &[]];
    let joint: Shape = [&[2, 3], &[1, 2, 3], &[]];
    let learner: Shape = [&[2, 3], &[], &[1]];
    let removed: Shape = [&[2, 3], &[], &[]];
    for (history, commit, campaigns) in [
        ([voter, joint, learner], 0, true),
        ([voter, joint, removed], 2, true),
        ([voter, joint, learner], 3, false),
        ([voter, joint, removed], 3, false),
        ([joint, learner, learner], 0, false),
        ([learner; 3], 2, false),
    ] {
        let mut image = image(3, &[1, 2, 2], 2);
        image.configurations = (1..).zip(history.map(configuration)).collect();
        let mut one = Script::open(1, &image);
        one.core.recover_commit(commit);
        one.connect(2, 7);
        one.connect(3, 7);

        one.time_out();
        if campaigns {
            for role in [RaftRole::PreCandidate, RaftRole::Candidate] {
                vote(&mut one, &[2]);
                assert_eq!(one.core.role(), role, "{history:?}");
                vote(&mut one, &[3]);
            }
            acknowledge(&mut one, &[2, 3], AppendStatus::Matched);
            one.settle();
            let urged = receivers(&one, |message| matches!(message, Message::TimeoutNow(_)));
            assert_eq!((one.core.commit(), urged.len()), (4, 1));
            one.time_out();
        }
        assert_eq!(one.core.role(), RaftRole::Follower, "{history:?}, {commit}");
    }
}

#[test]
fn a_sole_voter_recovers_its_whole_log_unless_another_leader_may_replace_it() {
    let alone: Shape = [&[1], &[], &[2]];
    let three: Shape = [&[1, 2, 3], &[], &[]];
    let shrinking: Shape = [&[1], &[1, 2, 3], &[]];
    let growing: Shape = [&[1, 2], &[1], &[]];
    for (history, term, proven, recovered) in [
        ([alone; 3], 3, 0, 4),
        ([three, shrinking, alone], 3, 3, 4),
        ([three, shrinking, alone], 2, 2, 4),
        ([three, shrinking, alone], 3, 2, 2),
        ([three, three, shrinking], 2, 2, 2),
        ([alone, alone, growing], 2, 2, 2),
        ([three; 3], 2, 1, 1),
    ] {
        let mut image = image(3, &[1, 2, 2, 2], term);
        image.configurations = (1..).zip(history.map(configuration)).collect();
        let mut one = Script::open(1, &image);
        one.core.recover_commit(proven);
        assert_eq!(one.core.commit(), recovered, "{history:?} in term {term}, proven up to {proven}");
    }
}
