//! Learners, and their promotion to voters.

use super::super::{Change, Input, Message, ReplicaState};
use super::membership_changes::{info, leading, nodes, reborn};
use super::support::cores::T_MIN;
use super::support::script::{matched, replica, voters};
use crate::types::NodeId;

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
