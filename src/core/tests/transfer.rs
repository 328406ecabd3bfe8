//! Leadership transfer.

use super::super::{
    Event, HeartbeatReply, Input, Message, RaftRole, ReplicaState, TimeoutNow, TimeoutNowReply, VoteReason,
};
use super::seeds::leader;
use super::support::cores::{Cores, HEARTBEAT, MS, T_MAX, incarnation};
use super::support::script::{Script, beat_reply, heartbeat, replica, request};
use crate::core::TransferError;
use crate::types::{LogId, NodeId};

/// Node 1 of three leads term 3, and node 2 has all of its log.
fn leading() -> Script {
    let mut one = Script::leading();
    one.acked(2);
    one
}

/// After a reconnect it receives and acknowledges what it lacks.
fn acked_anew(one: &mut Script, node: NodeId) {
    one.connect(node, 8);
    one.settle();
    one.acked(node);
}

fn urged(one: &Script) -> Vec<(NodeId, TimeoutNow)> {
    let sends = one.sends();
    let urge = |(to, message, _): &(NodeId, Message, _)| match message {
        Message::TimeoutNow(urge) => Some((*to, *urge)),
        _ => None,
    };
    sends.iter().filter_map(urge).collect()
}

fn failures(one: &Script) -> Vec<TransferError> {
    let why = |event: Event| match event {
        Event::HandOverFailed { why } => Some(why),
        _ => None,
    };
    one.events().into_iter().filter_map(why).collect()
}

fn urge(target: NodeId, last: LogId) -> Message {
    Message::TimeoutNow(TimeoutNow { term: 3, target: incarnation(target, 1), last })
}

#[test]
fn timeout_now_is_sent_once_the_target_holds_the_log_and_repeated() {
    let mut one = leading();
    let last = one.core.last();
    one.feed(Input::HandOver { to: Some(3) });
    one.settle();
    assert_eq!(urged(&one), [], "node 3 lacks the no-op");
    assert!(one.core.is_transferring());
    one.acked(3);
    let sent = TimeoutNow { term: 3, target: incarnation(3, 1), last };
    assert_eq!(urged(&one), [(3, sent)]);
    one.settle();
    assert_eq!(urged(&one).len(), 1, "once");
    one.now += HEARTBEAT;
    one.feed(Input::Tick);
    assert_eq!(urged(&one).len(), 2, "and with each heartbeat");
}

#[test]
fn a_transfer_ends_after_an_election_timeout_or_a_refusal() {
    let mut one = leading();
    one.feed(Input::HandOver { to: Some(2) });
    let refused = TimeoutNowReply { term: 3, incarnation: incarnation(2, 1), accepted: false };
    one.tell(3, Message::TimeoutNowReply(refused));
    assert_eq!(failures(&one), [], "node 3 was not asked");
    one.tell(2, Message::TimeoutNowReply(refused));
    assert_eq!(failures(&one), [TransferError::Refused]);
    assert!(!one.core.is_transferring());

    one.feed(Input::HandOver { to: Some(2) });
    one.feed(Input::HandOver { to: Some(2) });
    let end = one.now + T_MAX;
    while one.now < end {
        one.tell(2, Message::HeartbeatReply(beat_reply(2, 3, 7)));
        one.time_out();
    }

    let expected = [TransferError::Refused, TransferError::UnderWay, TransferError::TimedOut];
    assert_eq!(failures(&one), expected);
    assert!(one.core.is_leader(), "it leads on");

    // Another target after two failures: the first one gets no more messages.
    one.acked(3);
    one.tell(3, Message::HeartbeatReply(beat_reply(3, 3, 7)));
    one.out.clear();
    one.feed(Input::HandOver { to: Some(3) });
    one.tell(2, Message::TimeoutNowReply(refused));
    one.now += HEARTBEAT;
    one.feed(Input::Tick);
    let targets: Vec<_> = urged(&one).into_iter().map(|(to, _)| to).collect();
    assert_eq!((targets, failures(&one)), (vec![3, 3], vec![]));
}

/// Node 2 takes over and loses leadership again, twice.
#[test]
fn a_transfer_ends_with_its_term() {
    let mut one = leading();
    for term in [4, 6] {
        one.feed(Input::HandOver { to: Some(2) });
        assert!(one.core.is_transferring() && failures(&one).is_empty());
        one.tell(2, Message::Heartbeat(heartbeat(term, 0)));
        assert!(!one.core.is_leader() && !one.core.is_transferring());

        one.lead(3);
        one.durable(one.writes().last().expect("the no-op").id);
        one.settle();
        one.out.clear();

        acked_anew(&mut one, 2);
        one.now += HEARTBEAT;
        one.feed(Input::Tick);
        assert_eq!(one.core.term(), term + 1);
        assert_eq!((urged(&one), failures(&one)), (vec![], vec![]));
    }
}

#[test]
fn only_another_voter_that_answers_is_a_target() {
    let mut one = leading();
    for to in [Some(1), Some(9)] {
        one.feed(Input::HandOver { to });
    }
    one.now += T_MAX;
    one.feed(Input::HandOver { to: None });
    assert_eq!(failures(&one), [TransferError::NoTarget; 3]);
    let mut two = Script::new(2, 3, &[1, 2], 2);
    two.feed(Input::HandOver { to: None });
    assert_eq!(failures(&two), [TransferError::NotLeader]);
}

#[test]
fn a_target_campaigns_only_with_the_expected_last_entry_and_for_its_leader() {
    let last = LogId::new(2, 2);
    let follower = || {
        let mut two = Script::new(2, 3, &[1, 2], 2);
        two.tell(1, Message::Heartbeat(heartbeat(3, 0)));
        two
    };
    let role = |two: &mut Script, from: NodeId, message: Message| {
        two.tell(from, message);
        two.core.role()
    };

    for wrong in [urge(2, LogId::new(3, 3)), urge(2, LogId::new(2, 1)), urge(3, last)] {
        let mut two = follower();
        assert_eq!(role(&mut two, 1, wrong), RaftRole::Follower);
        let reply = two.sends().last().map(|(_, message, _)| *message);
        let refused = matches!(reply, Some(Message::TimeoutNowReply(reply)) if !reply.accepted);
        assert!(refused, "{reply:?}");
    }
    assert_eq!(role(&mut follower(), 3, urge(2, last)), RaftRole::Follower);

    let mut two = follower();
    assert_eq!(role(&mut two, 1, urge(2, last)), RaftRole::Candidate);
    assert_eq!(two.core.term(), 4);
    assert!(two.last_request().transfer, "it says why it asks");

    let round = two.last_request().round;
    assert_eq!(role(&mut two, 1, urge(2, last)), RaftRole::Candidate);
    assert_eq!(two.last_request().round, round, "said twice, done once");
}

#[test]
fn a_target_refuses_while_its_log_cannot_take_commands() {
    let mut two = Script::new(2, 3, &[1, 2], 2);
    two.tell(1, Message::Heartbeat(heartbeat(3, 0)));
    for (full, role) in [(true, RaftRole::Follower), (false, RaftRole::Candidate)] {
        two.feed(Input::OutOfRoom(full));
        two.tell(1, urge(2, LogId::new(2, 2)));
        assert_eq!((two.core.is_out_of_room(), two.core.role()), (full, role));
    }
}

#[test]
fn a_voter_that_hears_its_leader_votes_in_a_transfer() {
    let mut three = Script::new(3, 3, &[1, 2], 2);
    three.tell(1, Message::Heartbeat(heartbeat(3, 0)));
    let mut vote = request(2, 4, LogId::new(2, 2));
    three.tell(2, Message::Vote(vote));
    assert_eq!(three.last_vote_reply().0.reason, VoteReason::Sticky);
    vote.transfer = true;
    three.tell(2, Message::Vote(vote));
    assert!(three.last_vote_reply().0.granted);
    assert_eq!(three.core.hard_state().voted_for, replica(2));
}

#[test]
fn a_transfer_takes_less_than_a_heartbeat() {
    for seed in 0..20 {
        let mut cores = Cores::blank(seed, 3);
        cores.run_for(5_000 * MS);
        let first = leader(&cores).expect("a leader");
        let to = cores.ids().find(|node| *node != first).expect("another");
        cores.feed(first, Input::HandOver { to: Some(to) }, None);
        let took_over = cores.run_while(HEARTBEAT, |cores| cores.core(to).is_leader());
        assert!(took_over, "seed {seed}");
        assert_eq!(cores.node(first).transfers_failed, []);
    }
}

#[test]
fn a_target_that_was_slow_to_get_the_log_has_a_whole_timeout_for_its_vote() {
    let mut one = leading();
    one.feed(Input::HandOver { to: Some(3) });

    let run = |one: &mut Script, time| {
        let end = one.now + time;
        while one.now < end {
            one.tell(2, Message::HeartbeatReply(beat_reply(2, 3, 7)));
            one.time_out();
            one.settle();
        }
    };

    run(&mut one, T_MAX / 2);
    acked_anew(&mut one, 3);
    run(&mut one, T_MAX - HEARTBEAT);
    assert_eq!(failures(&one), []);
    run(&mut one, HEARTBEAT);
    assert_eq!(failures(&one), [TransferError::TimedOut]);
}

/// Lets the heartbeats of some rounds go out. Nodes 2 and 3 answer that they have applied so much.
fn report_applied(one: &mut Script, rounds: u64, applied: [u64; 2]) {
    for _ in 0..rounds {
        one.now += HEARTBEAT;
        one.feed(Input::Tick);
        for (node, applied) in [2, 3].into_iter().zip(applied) {
            let reply = HeartbeatReply { applied, ..beat_reply(node, 3, 7) };
            one.tell(node, Message::HeartbeatReply(reply));
        }
    }
}

/// Hands leadership to any voter, and returns the one that is told to campaign at once.
fn successor(one: &mut Script) -> Option<NodeId> {
    one.feed(Input::HandOver { to: None });
    urged(one).first().map(|(to, _)| *to)
}

#[test]
fn without_a_target_a_voter_that_has_applied_takes_over() {
    for (applied, expected) in [([3, 0], 2), ([0, 3], 3), ([2, 1], 2)] {
        let mut one = leading();
        one.acked(3);
        report_applied(&mut one, 3, applied);
        assert_eq!(successor(&mut one), Some(expected), "{applied:?}");
    }
}

#[test]
fn a_voter_that_has_applied_is_waited_for_although_another_has_the_longer_log() {
    let mut one = leading();
    report_applied(&mut one, 3, [0, 2]);
    assert_eq!(successor(&mut one), None, "node 3 lacks the no-op");
    acked_anew(&mut one, 3);
    assert_eq!(urged(&one).first().map(|(to, _)| *to), Some(3));
}

#[test]
fn among_voters_that_keep_up_the_longest_log_decides_and_not_the_newest_report() {
    let mut one = leading();
    report_applied(&mut one, 1, [1, 2]);
    assert_eq!(successor(&mut one), Some(2));
}

#[test]
fn a_voter_whose_state_machine_has_stopped_is_the_last_choice() {
    let mut one = leading();
    one.acked(3);
    report_applied(&mut one, 3, [1, 2]);
    let stopped = HeartbeatReply { applied: 2, state: ReplicaState::Quarantined, ..beat_reply(3, 3, 7) };
    one.tell(3, Message::HeartbeatReply(stopped));
    assert_eq!(successor(&mut one), Some(2));
}

#[test]
fn a_peer_keeps_up_if_it_has_applied_as_much_as_the_leader() {
    let mut one = leading();
    one.feed(Input::Applied { index: 2 });
    report_applied(&mut one, 3, [2, 1]);
    let keep_up = [2, 3].map(|node| one.core.keeps_up_applying(node));
    assert_eq!(keep_up, [true, false]);
}
