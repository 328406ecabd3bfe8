//! Learners, and their promotion to voters.

use super::super::{Change, HeartbeatReply, Input, Message, Output, ReplicaState};
use super::membership_changes::{info, leading, nodes, reborn};
use super::support::cores::{MS, T_MIN};
use super::support::script::{beat_reply, matched, replica, voters};
use crate::types::{Micros, NodeId};

#[test]
fn a_new_member_is_probed_at_the_end_of_the_log() {
    let mut one = leading();
    one.connect(4, 7);
    one.change(vec![Change::AddVoter(info(replica(4)))]);
    assert_eq!(one.appends_to(4)[0].prev, one.core.last());
}

#[test]
fn a_learner_votes_once_it_has_caught_up() {
    let mut one = leading();
    one.change(vec![Change::AddVoter(info(replica(4)))]);
    one.finish(&[2, 3]);
    assert_eq!(nodes(&one.current().learners), [4]);
    assert_eq!(one.voters(), (vec![1, 2, 3], vec![]), "it has nothing yet");

    one.connect(4, 7);
    one.settle();
    one.feed(Input::Propose { count: 1 });
    one.takes(4);
    one.finish(&[2, 3]);
    assert!(!one.is_joint(), "it lacks what came meanwhile");

    one.now += T_MIN + 1;
    one.takes(4);
    assert!(!one.is_joint(), "and took too long for that");

    one.settle();
    assert_eq!(one.voters(), (vec![1, 2, 3, 4], vec![1, 2, 3]));
    assert!(one.current().promotions.is_empty() && one.current().learners.is_empty());
}

/// Whether node 4 gets its vote within five seconds of 100 commands a second. The voters answer at once. Node 4 answers
/// an append after `stores_in`, and its first heartbeats after the `round_trips`, of which the last one then stays.
fn is_promoted_under_load(round_trips: &[Micros], stores_in: Micros) -> bool {
    let mut one = leading();
    one.core.settings.max_inflight_appends = 256;
    one.core.settings.max_inflight_bytes = 1 << 20;
    one.change(vec![Change::AddVoter(info(replica(4)))]);
    one.finish(&[2, 3]);
    one.out.clear();
    one.connect(4, 7);

    let mut round_trips = round_trips.iter().chain(round_trips.last().into_iter().cycle());
    let mut answers = Vec::new();
    for _ in 0..500 {
        one.feed(Input::Propose { count: 1 });
        one.feed(Input::Tick);
        one.sync();
        for output in std::mem::take(&mut one.out) {
            match output {
                Output::Replicate { to, append, last, .. } => {
                    let delay = if to == 4 { stores_in } else { 0 };
                    answers.push((one.now + delay, to, Message::AppendAck(matched(to, append, last))));
                }
                Output::Send { to, message: Message::Heartbeat(beat), .. } => {
                    let delay = if to == 4 { *round_trips.next().expect("a round trip") } else { 0 };
                    let reply = HeartbeatReply { sent_at: beat.sent_at, ..beat_reply(to, beat.term, beat.epoch) };
                    answers.push((one.now + delay, to, Message::HeartbeatReply(reply)));
                }
                _ => {}
            }
        }

        one.now += 10 * MS;
        let now = one.now;
        for (_, from, answer) in answers.extract_if(.., |(due, ..)| *due <= now) {
            one.tell(from, answer);
        }
    }

    assert!(one.core.is_leader() && one.core.match_of(4) > 200, "the entries flow");
    one.voters().0.contains(&4)
}

#[test]
fn a_distant_learner_gets_its_vote_while_writes_flow() {
    for round_trip in [200 * MS, 400 * MS, 1_200 * MS] {
        assert!(is_promoted_under_load(&[round_trip], round_trip + 20 * MS), "{round_trip}");
    }
}

#[test]
fn a_learner_behind_a_queue_or_with_a_slow_disk_gets_no_vote_while_writes_flow() {
    assert!(!is_promoted_under_load(&[10 * MS, 200 * MS], 220 * MS), "the round trip is a queue");
    assert!(!is_promoted_under_load(&[10 * MS], 220 * MS), "a near node with a slow disk");
    assert!(!is_promoted_under_load(&[200 * MS], 220 * MS + T_MIN), "the round trip counts once");
}

#[test]
fn a_round_that_began_before_a_repair_does_not_promote_a_learner() {
    use ReplicaState::{Member, Repairing};
    let mut one = leading();
    one.change(vec![Change::AddVoter(info(replica(4)))]);
    one.finish(&[2, 3]);
    one.connect(4, 7);
    one.settle();

    for state in [Member, Repairing, Member] {
        let append = *one.appends_to(4).last().expect("an append");
        let mut ack = matched(4, append, one.core.last().index);
        ack.state = state;
        one.feed(Input::Propose { count: 1 });
        one.tell(4, Message::AppendAck(ack));
        one.settle();
        assert!(!one.is_joint());
    }

    one.takes(4);
    assert!(one.is_joint(), "it has finished a new round");
}

/// The promotion of one learner leaves those of the others in place. Each case lists the voters, learners and removed
/// nodes once all promotions are made.
#[test]
fn every_promotion_is_made_unless_its_learner_or_its_voter_is_gone() {
    use Change::{Demote, Promote, Remove};
    let add = |node| Change::AddVoter(info(replica(node)));
    let replace = |old, node| Change::Replace { old, new: info(replica(node)) };
    let cases: [(_, [&[NodeId]; 3]); 8] = [
        ([add(5), add(4)], [&[1, 2, 3, 4, 5], &[], &[]]),
        ([add(4), replace(2, 5)], [&[1, 3, 4, 5], &[], &[2]]),
        ([add(4), Remove(4)], [&[1, 2, 3], &[], &[4]]),
        ([Demote(1), Promote(1)], [&[1, 2, 3], &[], &[]]),
        ([replace(2, 4), Promote(4)], [&[1, 2, 3, 4], &[], &[]]),
        ([replace(2, 4), Demote(2)], [&[1, 3], &[4, 2], &[]]),
        ([replace(2, 4), Remove(2)], [&[1, 3], &[4], &[2]]),
        ([replace(2, 4), replace(2, 5)], [&[1, 3, 4], &[5], &[2]]),
    ];

    for (changes, expected) in cases {
        let mut end = voters(3).after(&changes).expect("valid");
        for _ in 0..2 {
            if let Some(promotion) = end.promotions.first() {
                end = end.promoted(promotion);
            }
        }

        let removed = end.tombstones.iter().map(|who| who.node).collect();
        let all = [nodes(&end.incoming), nodes(&end.learners), removed];
        assert_eq!(all, expected, "{changes:?}");
        assert_eq!(end.promotions, [], "{changes:?}");
    }
}

#[test]
fn a_learner_is_not_promoted_under_repair_or_for_its_predecessors_answers() {
    let mut one = leading();
    let new = info(reborn(3));
    one.change(vec![Change::Replace { old: 3, new }, Change::AddVoter(info(replica(4)))]);
    one.connect(4, 7);
    one.finish(&[2, 3]);
    let append = *one.appends_to(4).last().expect("a probe");
    let mut ack = matched(4, append, one.core.last().index);
    ack.state = ReplicaState::Repairing;
    one.tell(4, Message::AppendAck(ack));
    one.finish(&[2, 3]);
    assert_eq!(nodes(&one.current().learners), [3, 4]);
}

#[test]
fn a_learner_out_of_reach_holds_up_nothing() {
    let mut one = leading();
    one.change(vec![Change::AddVoter(info(replica(4)))]);
    one.feed(Input::Propose { count: 1 });
    one.finish(&[2, 3]);
    one.change(vec![Change::AddVoter(info(replica(5)))]);
    one.finish(&[2, 3]);
    one.change(vec![Change::Remove(4)]);
    one.finish(&[2, 3]);
    assert_eq!(one.refusals(), []);
    assert_eq!(nodes(&one.current().learners), [5]);
    assert_eq!(one.current().tombstones, [replica(4)]);
}
