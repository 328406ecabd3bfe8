//! How long each timeout lasts, what renews it, and what a leader sends after it.

use super::super::peer::Progress;
use super::super::{AppendAck, AppendStatus, Input, Message, VoteReason};
use super::quorums::promoting;
use super::snapshots::offer;
use super::support::cores::{HEARTBEAT, T_MAX, T_MIN};
use super::support::script::{PACED, Script, beat_reply, heartbeat, matched, request};
use crate::types::{LogId, Micros, NodeId};

/// Asserts that something `holds` after a wait just below `limit`, and not after one just above.
#[track_caller]
fn lasts(limit: Micros, holds: impl Fn(Micros) -> bool) {
    assert_eq!([limit - 1, limit + 1].map(holds), [true, false]);
}

/// Exactly `time` passes at the leader of term 3, while these nodes answer heartbeats.
fn pass(one: &mut Script, time: Micros, answering: &[NodeId]) {
    let end = one.now + time;
    while one.now < end {
        one.now = one.core.deadline().clamp(one.now + 1, end);
        for &node in answering {
            one.tell(node, Message::HeartbeatReply(beat_reply(node, 3, 7)));
        }
        one.feed(Input::Tick);
        one.settle();
    }
}

fn propose(one: &mut Script) {
    one.feed(Input::Propose { count: 1 });
    one.sync();
}

#[test]
fn every_message_of_the_leader_renews_the_refusal_of_votes_and_the_election_timer() {
    let messages: [fn(&mut Script); 4] = [
        |two| two.tell(1, Message::Heartbeat(heartbeat(3, 0))),
        |two| two.append(1, 3, LogId::new(2, 2), &[], 0),
        |two| two.append(1, 3, LogId::new(3, 9), &[], 0),
        |two| two.tell(1, offer(3, LogId::new(3, 9))),
    ];

    for hear in messages {
        lasts(T_MIN, |wait| {
            let mut two = Script::new(2, 3, &[1, 2], 3);
            for _ in 0..3 {
                two.now += T_MIN - 1;
                hear(&mut two);
                assert!((T_MIN..=T_MAX).contains(&(two.core.deadline() - two.now)));
            }

            two.now += wait;
            two.tell(3, Message::Vote(request(3, 4, LogId::new(3, 9))));
            two.last_vote_reply().0.reason == VoteReason::Sticky
        });
    }
}

#[test]
fn either_kind_of_answer_keeps_a_leader_and_a_target_for_a_time() {
    let answers: [fn(&mut Script); 2] =
        [|one| one.tell(2, Message::HeartbeatReply(beat_reply(2, 3, 7))), |one| one.acked(2)];
    for answer in answers {
        let silent_for = |wait| {
            let mut one = Script::leading();
            pass(&mut one, 2 * HEARTBEAT, &[]);
            answer(&mut one);
            pass(&mut one, wait, &[]);
            one
        };

        lasts(T_MAX, |wait| silent_for(wait).core.is_leader());
        lasts(T_MIN, |wait| {
            let mut one = silent_for(wait);
            one.feed(Input::HandOver { to: Some(2) });
            one.core.is_transferring()
        });
    }
}

#[test]
fn each_transfer_has_the_longest_election_timeout() {
    lasts(T_MAX, |wait| {
        let mut one = Script::leading();
        one.acked(2);
        for time in [T_MAX + 7, wait] {
            one.feed(Input::HandOver { to: Some(2) });
            pass(&mut one, time, &[2, 3]);
        }
        one.core.is_transferring()
    });
}

#[test]
fn a_learner_must_finish_a_round_within_the_shortest_election_timeout() {
    lasts(T_MIN, |wait| {
        let mut one = promoting();
        pass(&mut one, wait, &[2, 3, 4]);
        one.acked(4);
        one.core.configured_at() == 5
    });
}

#[test]
fn a_probe_the_oldest_append_and_a_refusal_each_have_their_wait() {
    let nothing_sent = |mut one: Script, wait| {
        one.out.clear();
        pass(&mut one, wait, &[2, 3]);
        let again = one.appends_to(2);
        let has_matched = one.core.match_of(2) > 0;
        let behind = if has_matched { 5 } else { 2 };
        assert!(again.iter().all(|append| append.prev.index == behind));
        again.is_empty()
    };

    let two_in_flight = || {
        let mut one = Script::leading();
        one.acked(2);
        propose(&mut one);
        one.now += PACED;
        propose(&mut one);
        one
    };

    lasts(T_MIN, |wait| nothing_sent(Script::leading(), wait));
    lasts(T_MAX - PACED, |wait| nothing_sent(two_in_flight(), wait));
    lasts(HEARTBEAT, |wait| {
        let mut one = two_in_flight();
        let mut ack = matched(2, one.appends_to(2)[1], 0);
        ack.status = AppendStatus::Busy;
        one.tell(2, Message::AppendAck(ack));
        assert_eq!(one.core.peer(2).map(|peer| peer.inflight_bytes), Some(0));
        nothing_sent(one, wait)
    });
}

#[test]
fn an_append_waits_longer_for_a_slow_disk_but_not_until_the_link_counts_as_broken() {
    for (took, limit) in [(T_MAX / 6, T_MAX), (T_MAX, 3 * T_MAX), (5 * T_MAX, 4 * T_MAX)] {
        lasts(limit, |wait| {
            let mut one = Script::leading();
            one.acked(2);

            // The first entry after a new stream is not timed.
            pass(&mut one, 2 * HEARTBEAT, &[2, 3]);
            propose(&mut one);
            one.feed(Input::Tick);
            pass(&mut one, took, &[2, 3]);
            one.acked(2);
            one.feed(Input::Tick);

            pass(&mut one, 2 * HEARTBEAT, &[2, 3]);
            propose(&mut one);
            one.out.clear();
            pass(&mut one, wait, &[2, 3]);
            one.appends_to(2).is_empty()
        });
    }
}

/// A peer that has lost acknowledged entries notices that only from a probe behind one of them.
#[test]
fn entries_that_timed_out_are_sent_again_only_if_the_peer_lacks_them() {
    let cases = [
        (AppendStatus::Matched, 0, 5),
        (AppendStatus::Busy, 0, 5),
        (AppendStatus::Conflict, 4, 4),
        (AppendStatus::Conflict, 2, 3),
    ];

    for (status, holds, goes_on_behind) in cases {
        let mut one = Script::leading();
        one.acked(2);
        one.feed(Input::Propose { count: 2 });
        one.sync();
        pass(&mut one, T_MAX + 1, &[2, 3]);

        let probe = one.last_append_to(2);
        assert_eq!(probe.prev.index, 5);
        let conflict = LogId::new(one.core.term_at(holds).unwrap_or(0), holds);
        let ack = AppendAck { status, conflict, ..matched(2, probe, 5) };
        one.tell(2, Message::AppendAck(ack));

        one.out.clear();
        propose(&mut one);
        pass(&mut one, HEARTBEAT + 1, &[2, 3]);
        assert_eq!(one.appends_to(2)[0].prev.index, goes_on_behind, "{status:?}");
    }
}

#[test]
fn an_append_before_a_refused_one_counts_when_it_is_durable() {
    let mut one = Script::leading();
    one.acked(2);
    let [stored, refused] = [(); 2].map(|()| {
        pass(&mut one, HEARTBEAT / 2, &[2, 3]);
        propose(&mut one);
        one.last_append_to(2)
    });
    assert_eq!((stored.prev.index, refused.prev.index), (3, 4));

    let conflict = refused.prev;
    let answer = |status, append| Message::AppendAck(AppendAck { status, conflict, ..matched(2, append, 0) });
    one.tell(2, answer(AppendStatus::Busy, refused));
    pass(&mut one, HEARTBEAT + 1, &[2, 3]);
    let probe = one.last_append_to(2);
    assert_eq!(probe.prev.index, 5);

    one.tell(2, answer(AppendStatus::Conflict, probe));
    one.tell(2, Message::AppendAck(matched(2, stored, 4)));
    assert_eq!(one.core.match_of(2), 4);
}

#[test]
fn a_late_answer_counts_only_if_it_accepts_entries_of_the_log() {
    for (status, index, counts) in [
        (AppendStatus::Matched, 2, true),
        (AppendStatus::Matched, 4, false),
        (AppendStatus::Conflict, 0, false),
        (AppendStatus::Busy, 0, false),
    ] {
        let mut one = Script::leading();
        pass(&mut one, 2 * T_MIN, &[2, 3]);
        let probes = one.appends_to(2);
        assert_eq!(probes.len(), 3);

        let ack = matched(2, probes[1], index);
        one.tell(2, Message::AppendAck(AppendAck { status, ..ack }));
        let peer = &one.core.peers[&2];
        let seen = (peer.progress == Progress::Replicate, peer.match_index > 0);
        assert_eq!(seen, (counts, counts), "{status:?} at {index}");
    }
}

#[test]
fn the_driver_is_told_the_times_of_the_settings() {
    let core = Script::leading().core;
    assert_eq!(core.stall_limit(), T_MAX);
    assert_eq!(core.heartbeat_interval(), HEARTBEAT);
}
