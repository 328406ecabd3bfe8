//! Replicas whose state machine stopped.

use std::assert_matches;

use super::super::{AppendSource, Change, ChangeError, Event, Input, Message, ReplicaState};
use super::support::cores::{HEARTBEAT, T_MAX};
use super::support::script::{Script, beat_reply, heartbeat};
use crate::types::NodeId;

/// Node 1 of three leads, has committed its no-op, entry 3, and cannot apply entry 2.
fn stopped() -> Script {
    let mut one = Script::leading();
    one.acked(2);
    assert_eq!(one.core.commit(), 3);
    assert_eq!(one.core.quarantined(), None);
    one.feed(Input::Quarantine { index: 2 });
    assert_eq!(one.core.quarantined(), Some(2));
    one
}

impl Script {
    fn is(&mut self, node: NodeId, state: ReplicaState) {
        self.has_applied(node, state, 1);
    }

    fn has_applied(&mut self, node: NodeId, state: ReplicaState, applied: u64) {
        let mut reply = beat_reply(node, self.core.term(), 7);
        (reply.state, reply.applied) = (state, applied);
        self.tell(node, Message::HeartbeatReply(reply));
    }

    fn beat(&mut self) {
        self.now += HEARTBEAT;
        self.feed(Input::Tick);
    }

    fn skip(&mut self, index: u64) -> Option<ChangeError> {
        self.out.clear();
        let changes = vec![Change::Skip(index)];
        self.feed(Input::Change { expected: None, changes });
        let events = self.events();
        let refused = events.iter().find_map(|event| match event {
            Event::ChangeRefused { why } => Some(*why),
            _ => None,
        });
        let appended = self.writes().iter().any(|write| {
            matches!(&write.append, AppendSource::Configuration { configuration, .. }
                if configuration.skipped == [index])
        });
        assert_eq!(appended, refused.is_none());
        refused
    }
}

#[test]
fn a_quarantined_leader_transfers_leadership_to_a_healthy_voter() {
    let mut one = stopped();
    one.is(2, ReplicaState::Quarantined);
    one.beat();
    assert!(!one.core.is_transferring(), "no healthy voter");
    one.acked(3);
    one.is(3, ReplicaState::Member);
    one.beat();
    let mut told = one.sends();
    told.retain(|(_, message, _)| matches!(message, Message::TimeoutNow(_)));
    assert!(!told.is_empty() && told.iter().all(|(to, ..)| *to == 3));
}

#[test]
fn an_entry_is_skipped_only_if_a_majority_stopped_at_it() {
    let mut one = stopped();
    assert_matches!(one.skip(2), Some(ChangeError::Invalid(_)));
    one.is(2, ReplicaState::Quarantined);
    assert_matches!(one.skip(3), Some(ChangeError::Invalid(_)));
    assert_eq!(one.skip(2), None);
}

#[test]
fn members_that_stopped_at_another_entry_do_not_count() {
    for (applied, counts) in [(0, false), (1, true), (2, false)] {
        let mut one = stopped();
        one.has_applied(2, ReplicaState::Quarantined, applied);
        // By then it is silent, so only the count of those that stopped decides.
        let refusal = one.core.skip_refusal(one.now + T_MAX, &Change::Skip(2));
        assert_eq!(refusal.is_none(), counts, "at {applied}");
    }
}

#[test]
fn an_entry_that_a_reachable_member_has_applied_is_not_skipped() {
    for state in [ReplicaState::Member, ReplicaState::Quarantined] {
        let mut one = stopped();
        one.is(2, ReplicaState::Quarantined);
        one.has_applied(3, state, 2);
        let refusal = |now| one.core.skip_refusal(now, &Change::Skip(2));
        assert!(refusal(one.now).is_some_and(|why| why.contains("has applied")));
        assert_eq!(refusal(one.now + T_MAX), None, "it is silent");
    }
}

#[test]
fn a_stopped_follower_reports_the_entry_before_its_stop() {
    let mut three = Script::new(3, 3, &[1, 2], 2);
    three.feed(Input::Quarantine { index: 2 });
    three.tell(1, Message::Heartbeat(heartbeat(3, 0)));
    let mut sent = three.sends().into_iter();
    assert!(sent.any(|(_, sent, _)| matches!(sent, Message::HeartbeatReply(it) if it.applied == 1)));
}

#[test]
fn a_quarantined_follower_campaigns_later() {
    let mut three = Script::new(3, 3, &[1, 2], 2);
    three.tell(1, Message::Heartbeat(heartbeat(3, 0)));
    assert!(three.core.deadline() <= three.now + T_MAX);
    three.feed(Input::Quarantine { index: 2 });
    assert!(three.core.deadline() > three.now + 4 * T_MAX);
    three.tell(1, Message::Heartbeat(heartbeat(3, 0)));
    assert!(three.core.deadline() > three.now + 4 * T_MAX);
}

#[test]
fn nothing_is_applied_from_a_skipped_entry_on_until_the_applier_knows_the_skip() {
    let mut one = stopped();
    one.is(2, ReplicaState::Quarantined);
    assert_eq!(one.skip(2), None);
    assert_eq!(one.core.last_applicable(&[]), 1);
    assert_eq!(one.core.last_applicable(&[2]), 3);
}

#[test]
fn an_entry_that_a_member_may_be_importing_is_not_skipped() {
    let mut one = stopped();
    one.is(2, ReplicaState::Quarantined);
    one.acked(3);
    one.has_applied(3, ReplicaState::Member, 0);
    assert_matches!(one.skip(2), Some(ChangeError::Invalid(_)));
    // One that is only slow does not keep the cluster down.
    one.has_applied(3, ReplicaState::Member, 1);
    assert_eq!(one.skip(2), None);
}
