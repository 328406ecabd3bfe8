//! Leadership moves to the voter with the highest priority that is ready.

use std::sync::Arc;

use super::super::{Change, Class, Configuration, Event, HeartbeatReply, Input, Message, ReplicaState, TimeoutNow};
use super::election::led;
use super::seeds::leader;
use super::support::cores::{Cores, HEARTBEAT, MS, T_MAX};
use super::support::script::{Script, beat_reply, image, matched, request, voters};
use crate::core::TransferError;
use crate::types::{LogId, Micros, NodeId};

const NONE: [NodeId; 0] = [];

/// Node 1 of three leads term 3 with these priorities, and all have its log.
fn leading(priorities: [u32; 3]) -> Script {
    leading_voters(3, priorities)
}

/// The same with this many voters; the other nodes are learners.
fn leading_voters(count: usize, priorities: [u32; 3]) -> Script {
    let mut configuration = Configuration::clone(&voters(3));
    for (voter, priority) in configuration.incoming.iter_mut().zip(priorities) {
        voter.priority = priority;
    }
    configuration.learners = configuration.incoming.split_off(count);
    let mut image = image(3, &[1, 2], 2);
    image.configurations = vec![(1, Arc::new(configuration))];
    let mut one = Script::open(1, &image);
    one.connect(2, 7);
    one.connect(3, 7);
    one.lead(2);
    one.sync();
    one.acked(2);
    one.acked(3);
    one
}

/// Runs for `long` while these nodes answer heartbeats.
fn go_on(one: &mut Script, long: Micros, answering: &[NodeId]) {
    let end = one.now + long;
    while one.now < end && one.core.is_leader() {
        for node in answering {
            one.tell(*node, Message::HeartbeatReply(beat_reply(*node, 3, 7)));
        }
        one.time_out();
        one.settle();
    }
}

/// The targets of all `TimeoutNow` messages.
fn urged(one: &Script) -> Vec<NodeId> {
    let urged = |(to, message, _): &(NodeId, Message, _)| {
        matches!(message, Message::TimeoutNow(TimeoutNow { .. })).then_some(*to)
    };
    one.sends().iter().filter_map(urged).collect()
}

/// Whether a transfer began and failed.
fn tried(one: &Script) -> bool {
    let failed = |event: &Event| matches!(event, Event::HandOverFailed { .. });
    one.events().iter().any(failed)
}

#[test]
fn leadership_moves_to_the_highest_priority_that_has_been_ready_for_some_time() {
    let mut one = leading([1, 2, 3]);
    go_on(&mut one, 9 * T_MAX, &[2, 3]);
    assert_eq!(urged(&one), NONE, "not at once");
    go_on(&mut one, T_MAX + T_MAX / 2, &[2, 3]);
    assert_eq!(urged(&one).first(), Some(&3));
    assert!(!urged(&one).contains(&2));
}

#[test]
fn a_preferred_voter_leads_only_once_it_has_applied_the_log() {
    let mut one = leading([0, 0, 1]);
    one.feed(Input::Applied { index: 3 });
    go_on(&mut one, 30 * T_MAX, &[2, 3]);
    assert_eq!(urged(&one), NONE, "it has applied nothing");
    let end = one.now + 11 * T_MAX;
    while one.now < end {
        let reply = HeartbeatReply { applied: 3, ..beat_reply(3, 3, 7) };
        one.tell(3, Message::HeartbeatReply(reply));
        one.time_out();
    }
    assert_eq!(urged(&one).first(), Some(&3));
}

#[test]
fn voters_that_are_not_preferred_or_not_ready_are_no_targets() {
    for priorities in [[0, 0, 0], [2, 2, 1], [2, 1, 2]] {
        let mut one = leading(priorities);
        go_on(&mut one, 30 * T_MAX, &[2, 3]);
        assert_eq!(urged(&one), NONE, "{priorities:?}");
    }

    let mut silent = leading([0, 0, 1]);
    go_on(&mut silent, 30 * T_MAX, &[2]);
    assert_eq!(urged(&silent), NONE, "it does not answer");
    assert!(!tried(&silent), "nor is it asked to");

    let mut behind = leading([0, 0, 1]);
    behind.feed(Input::Propose { count: 1 });
    behind.sync();
    behind.acked(2);
    assert_eq!(behind.core.commit(), behind.core.last().index);
    go_on(&mut behind, 30 * T_MAX, &[2, 3]);
    assert!(!tried(&behind), "it lacks what is committed");
}

/// Node 3 has the highest priority, and node 2 the next.
#[test]
fn a_member_that_cannot_lead_does_not_hide_the_next_best_voter() {
    type Trouble = fn(&mut Script);
    let disconnected: Trouble = |one| {
        let (node, class, epoch) = (3, Class::Data, 7);
        one.feed(Input::PeerDown { node, class, epoch });
    };
    let lags: Trouble = |one| {
        one.feed(Input::Propose { count: 1 });
        one.sync();
        let append = one.last_append_to(3);
        one.tell(3, Message::AppendAck(matched(3, append, 3)));
        one.acked(2);
    };
    let repairs: Trouble = |one| {
        let mut reply = beat_reply(3, 3, 7);
        reply.state = ReplicaState::Repairing;
        one.tell(3, Message::HeartbeatReply(reply));
    };

    let cases: [(&str, usize, Trouble, &[NodeId], NodeId); 6] = [
        ("ready", 3, |_| (), &[2, 3], 3),
        ("a learner", 2, |_| (), &[2, 3], 2),
        ("silent", 3, |_| (), &[2], 2),
        ("disconnected", 3, disconnected, &[2, 3], 2),
        ("behind", 3, lags, &[2, 3], 2),
        ("under repair", 3, repairs, &[2], 2),
    ];

    for (what, count, trouble, answering, target) in cases {
        let mut one = leading_voters(count, [0, 1, 2]);
        let end = one.now + 12 * T_MAX;
        while one.now < end && !one.core.is_transferring() {
            trouble(&mut one);
            go_on(&mut one, 1, answering);
        }
        assert_eq!(urged(&one).first(), Some(&target), "{what}");
    }
}

#[test]
fn a_quarantined_leader_does_not_choose_a_learner() {
    let mut one = leading_voters(2, [0; 3]);
    one.feed(Input::Quarantine { index: 2 });
    let mut reply = beat_reply(2, 3, 7);
    reply.state = ReplicaState::Quarantined;
    one.tell(2, Message::HeartbeatReply(reply));
    go_on(&mut one, HEARTBEAT, &[3]);
    assert!(!tried(&one) && !one.core.is_transferring());
}

#[test]
fn the_wait_begins_anew_after_a_silence_or_another_transfer() {
    let mut one = leading([0, 0, 1]);
    go_on(&mut one, 9 * T_MAX, &[2, 3]);
    go_on(&mut one, T_MAX, &[2]);
    go_on(&mut one, 9 * T_MAX + T_MAX / 2, &[2, 3]);
    one.feed(Input::HandOver { to: Some(2) });
    go_on(&mut one, 9 * T_MAX, &[2, 3]);
    assert!(!urged(&one).contains(&3));
    go_on(&mut one, 3 * T_MAX, &[2, 3]);
    assert!(urged(&one).contains(&3));
}

#[test]
fn a_newly_preferred_voter_must_be_ready_for_as_long() {
    let mut one = leading([0, 1, 2]);
    go_on(&mut one, 7 * T_MAX, &[2]);
    go_on(&mut one, 7 * T_MAX, &[2, 3]);
    assert_eq!(urged(&one), NONE, "neither was the best for long enough");
    go_on(&mut one, 5 * T_MAX, &[2, 3]);
    assert_eq!(urged(&one).first(), Some(&3));
}

#[test]
fn priorities_are_ignored_during_a_change_of_members() {
    let mut one = leading([0, 0, 1]);
    one.feed(Input::Change { expected: None, changes: vec![Change::Demote(2)] });
    one.settle();
    one.acked(3);
    go_on(&mut one, 30 * T_MAX, &[2, 3]);
    assert!(!tried(&one) && !one.core.is_transferring() && urged(&one) == NONE);
}

#[test]
fn after_a_failed_attempt_the_next_one_waits_longer() {
    let mut one = leading([0, 0, 1]);
    let mut failed_at = Vec::new();
    let end = one.now + 100 * T_MAX;
    while one.now < end {
        let before = one.events().len();
        go_on(&mut one, 1, &[2, 3]);
        let why = TransferError::TimedOut;
        if one.events()[before..].contains(&Event::HandOverFailed { why }) {
            failed_at.push(one.now);
        }
    }
    assert!(one.core.is_leader() && failed_at.len() == 3, "{failed_at:?}");
    let waited = [failed_at[1] - failed_at[0], failed_at[2] - failed_at[1]];
    assert!(waited[0] >= 20 * T_MAX && waited[1] >= 40 * T_MAX, "{waited:?}");
}

/// Three nodes whose disks take `lags` for a write: the leader, the preferred voter and the third. Returns the terms of
/// 25 s with a command every `interval`, and whether the preferred voter leads then.
fn terms_with(seed: u64, lags: [Micros; 3], interval: Micros) -> (u64, bool) {
    let mut cores = led(seed, 3);
    cores.audited = false;
    cores.run_for(T_MAX);
    let first = leader(&cores).expect("led");
    let preferred = first % 3 + 1;
    for (node, lag) in [first, preferred, preferred % 3 + 1].into_iter().zip(lags) {
        cores.node_mut(node).disk_lag = lag;
    }

    let configuration = cores.core(first).configuration().expect("founded");
    let mut member = configuration.member(preferred).expect("a voter").clone();
    member.priority = 1;
    let (expected, changes) = (None, vec![Change::Update(member)]);
    cores.feed(first, Input::Change { expected, changes }, None);

    let term = |cores: &Cores| cores.ids().map(|node| cores.core(node).term()).max();
    let before = term(&cores).expect("nodes");
    for _ in 0..25_000 * MS / interval {
        if let Some(node) = leader(&cores).filter(|node| !cores.core(*node).is_transferring()) {
            cores.propose(node, 1);
        }
        cores.run_for(interval);
    }

    let terms = term(&cores).expect("nodes") - before;
    (terms, leader(&cores) == Some(preferred))
}

#[test]
fn a_preferred_voter_wins_at_its_first_attempt_or_is_not_asked() {
    for (seed, interval) in [(1, 1_000 * MS), (0, 20 * MS), (2, 25_000 * MS)] {
        for (lags, expected) in [
            ([1, 1, 1], (1, true)),
            ([1, 60, 1], (1, true)),
            ([200, 200, 200], (1, true)),
            ([1, 240, 1], (0, false)),
            ([1, 800, 1], (0, false)),
        ] {
            let got = terms_with(seed, lags.map(|lag| lag * MS), interval);
            assert_eq!(got, expected, "{lags:?} ms, every {interval} us");
        }
    }
}

/// Node 3 has taken over, and has lost its term `after` that time. Returns for how many election
/// timeouts node 1 then leads until it asks node 3.
fn wait_after_a_term_of(after: Micros, takeovers: u64) -> Micros {
    let mut one = leading([0, 0, 1]);
    for _ in 0..takeovers {
        let mut vote = request(3, one.core.term() + 1, LogId::new(9, 9));
        vote.transfer = true;
        one.tell(3, Message::Vote(vote));
        one.sync();
        one.now += after;
        one.lead(2);
        one.sync();
    }

    one.out.clear();
    for node in [2, 3] {
        one.connect(node, 8);
        one.settle();
        one.acked(node);
    }

    let (begun, term) = (one.now, one.core.term());
    while !one.core.is_transferring() {
        for node in [2, 3] {
            one.tell(node, Message::HeartbeatReply(beat_reply(node, term, 8)));
        }
        one.time_out();
        assert!(one.core.is_leader());
    }
    (one.now - begun) / T_MAX
}

#[test]
fn the_wait_doubles_with_each_short_term_of_the_preferred_voter() {
    let waits = [1, 2, 3].map(|takeovers| wait_after_a_term_of(T_MAX, takeovers));
    assert_eq!(waits, [20, 40, 80]);
    assert_eq!(wait_after_a_term_of(50 * T_MAX, 3), 10);
}
