//! A follower that runs on an older copy of its directory.

use super::super::{BootstrapMembers, Message, Output, Recovered, ReplicaState, VoteReason, VoteRequest};
use super::support::script::{Script, heartbeat, image, reject, replica, request};
use crate::types::{LogId, NodeId, Term, WriteId};

/// Node 2 of three with entries 1.1 and 2.2, after a heartbeat of node 1 that counts it for entry 4.
fn noticed() -> Script {
    let mut two = Script::new(2, 3, &[1, 2], 2);
    two.tell(1, Message::Heartbeat(heartbeat(3, 4)));
    two.sync_all();
    two
}

impl Script {
    fn sync_all(&mut self) {
        loop {
            let write = |output: &Output| match output {
                Output::Persist(write) => Some(write.id),
                Output::Repair { id, .. } => Some(*id),
                _ => None,
            };
            let newest = |script: &Self| script.out.iter().filter_map(write).max();
            let id: WriteId = newest(self).expect("a write");
            self.durable(id);
            self.settle();
            if newest(self) == Some(id) {
                return;
            }
        }
    }

    /// Receives entries 3 and 4 from node 1, and learns that 4 is the floor.
    fn catch_up(&mut self) {
        self.tell(1, Message::Heartbeat(heartbeat(3, 0)));
        self.append(1, 3, LogId::new(2, 2), &[3, 3], 4);
        self.asks(9, 1, 4);
        self.sync_all();
    }

    fn report_term(&mut self, from: NodeId, term: Term) {
        let reply = reject(from, self.last_request(), term);
        self.tell(from, Message::PreVoteReply(reply));
        self.sync_all();
    }

    fn answer_to_vote(&mut self, from: NodeId, term: Term) -> VoteReason {
        let request = VoteRequest { transfer: true, ..request(from, term, LogId::new(3, 9)) };
        self.tell(from, Message::Vote(request));
        self.last_vote_reply().0.reason
    }
}

#[test]
fn a_heartbeat_beyond_the_log_stores_a_repair_before_the_leader_is_told() {
    let mut two = Script::new(2, 3, &[1, 2], 2);
    two.tell(1, Message::Heartbeat(heartbeat(3, 2)));
    assert!(!two.core.is_repairing(), "it has entry 2");

    two.tell(1, Message::Heartbeat(heartbeat(3, 3)));
    let [(write, floor)] = two.repairs()[..] else {
        panic!("{:?}", two.out);
    };
    assert_eq!(floor, Some(LogId::VOTE_LOST));
    let Some((1, Message::HeartbeatReply(reply), after)) = two.sends().last().copied() else {
        panic!("{:?}", two.out);
    };
    assert_eq!((reply.state, after), (ReplicaState::Repairing, Some(write)));
    assert!(!two.core.announces_repair());

    two.durable(write);
    assert!(two.core.announces_repair());
    assert_eq!(two.answer_to_vote(3, 4), VoteReason::NoVoter);
}

#[test]
fn a_loss_is_possible_until_a_heartbeat_of_the_term_has_arrived() {
    let mut two = Script::new(2, 3, &[1, 2], 2);
    assert!(two.core.may_have_lost_data());
    two.tell(1, Message::Heartbeat(heartbeat(3, 2)));
    assert!(!two.core.may_have_lost_data());
    two.append(3, 4, LogId::new(2, 2), &[], 0);
    assert!(two.core.may_have_lost_data(), "another leader counts now");
}

#[test]
fn a_replica_that_is_blank_or_under_repair_has_no_loss_left_to_notice() {
    let blank = Script::start(2, Recovered::default(), BootstrapMembers::default());
    for mut two in [blank, noticed()] {
        two.append(3, 4, LogId::new(2, 2), &[], 0);
        assert_eq!(two.core.term(), 4);
        assert!(!two.core.may_have_lost_data());
    }
}

#[test]
fn a_conflict_begins_a_repair_only_at_an_acknowledged_entry() {
    // The copy is as long as the leader's log, with entries that were replaced since.
    let mut two = Script::new(2, 3, &[1, 2, 2, 2], 2);
    two.tell(1, Message::Heartbeat(heartbeat(3, 3)));
    two.append(1, 3, LogId::new(3, 4), &[], 3);
    assert!(!two.core.is_repairing());
    two.append(1, 3, LogId::new(3, 3), &[], 3);
    assert!(two.core.is_repairing());

    let mut two = Script::new(2, 3, &[1, 2, 2, 2], 2);
    two.tell(1, Message::Heartbeat(heartbeat(3, 3)));
    two.append(3, 4, LogId::new(4, 3), &[], 0);
    assert!(!two.core.is_repairing(), "that was another leader's count");
}

#[test]
fn the_floor_is_not_asked_for_while_the_leader_may_count_the_lost_entries() {
    let mut two = noticed();
    two.append(1, 3, LogId::new(3, 6), &[], 4);
    two.asks(8, 1, 4);
    assert_eq!(two.core.repair_floor(), None);
    two.catch_up();
    assert_eq!(two.core.repair_floor(), Some(LogId::new(3, 4)));
}

#[test]
fn the_vote_is_spent_up_to_the_highest_term_that_all_other_voters_report() {
    let mut two = noticed();
    two.catch_up();
    two.report_term(1, 3);
    assert!(two.core.is_repairing(), "node 3 may hold a forgotten vote");
    assert_eq!(two.repairs().len(), 1, "a crash must repeat the survey");

    two.out.clear();
    two.time_out();
    let asked: Vec<_> = two.sends().iter().map(|(to, ..)| *to).collect();
    assert_eq!(asked, [3]);

    two.report_term(3, 5);
    assert!(!two.core.is_repairing());
    let hard = two.core.hard_state();
    assert_eq!((hard.term, hard.voted_for), (5, replica(2)));
    assert_eq!(two.answer_to_vote(3, 4), VoteReason::StaleTerm);
    assert_eq!(two.answer_to_vote(1, 5), VoteReason::AlreadyVoted);
    assert_eq!(two.answer_to_vote(1, 6), VoteReason::Granted);
}

#[test]
fn the_terms_of_all_voters_do_not_end_the_repair_before_the_log_has_caught_up() {
    let mut two = noticed();
    two.report_term(1, 3);
    two.report_term(3, 3);
    assert!(two.core.is_repairing());
    two.catch_up();
    assert!(!two.core.is_repairing());
}

#[test]
fn the_survey_is_repeated_after_a_restart() {
    let recovered = Recovered { repairing: Some(LogId::VOTE_LOST), ..image(3, &[1, 2], 3).recovered() };
    let mut two = Script::start(2, recovered, BootstrapMembers::default());
    two.catch_up();
    two.report_term(1, 3);
    assert!(two.core.is_repairing());
    two.report_term(3, 3);
    assert!(!two.core.is_repairing());
}

#[test]
fn every_replica_reports_its_term_and_changes_nothing() {
    let asked = noticed().last_request();
    let mut three = Script::new(3, 3, &[1, 2], 7);
    three.tell(2, Message::PreVote(asked));
    let (reply, _) = three.last_vote_reply();
    assert_eq!((reply.granted, reply.term), (false, 7));
    assert!(three.writes().is_empty());
}
