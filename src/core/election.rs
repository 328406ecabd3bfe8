//! Elections: pre-votes and votes (sections 5.2 and 5.4.1; thesis, section 9.6).
//!
//! Pre-vote and check-quorum cannot be turned off. Together they keep a partially connected node from deposing,
//! again and again, a leader that a quorum still hears.

use std::collections::BTreeSet;

use super::message::{Message, ReplicaState, VoteReason, VoteReply, VoteRequest};
use super::{Event, Output, RaftCore, RaftRole};
use crate::types::{HardState, Micros, NodeId, ReplicaId, WriteId};

/// One round of requests, for pre-votes or for votes.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub(super) struct Campaign {
    /// Unique, so that replies to an earlier round are void.
    pub(super) round: u64,
    pub(super) granted: BTreeSet<ReplicaId>,
    /// The pending write of the own vote, which counts once it is durable.
    pub(super) own_vote: Option<WriteId>,
    /// The leader requested it: voters answer although they hear a leader.
    pub(super) transfer: bool,
}

impl Campaign {
    fn begin(&mut self) {
        self.round += 1;
        self.granted.clear();
        self.own_vote = None;
        self.transfer = false;
    }
}

impl RaftCore {
    /// The election timer ran out.
    pub(super) fn election_timeout(&mut self, now: Micros, out: &mut Vec<Output>) {
        self.restart_election_timer(now);
        if self.stretch.stores_vote {
            // The time counts from when the vote is durable.
            return;
        }

        if self.may_campaign() {
            // This node's own vote would break a promise too, on which the lease of another node may rest.
            if now >= self.promised_until || self.is_quorum_alone() {
                self.pre_campaign(now, out);
            }
        } else if self.is_repairing() {
            self.ask_for_terms(out);
            self.advise_repair(out);
        } else {
            self.advise_if_seeded_twice(out);
            self.advise_if_left_out(now, out);
            if self.was_removed(self.me) {
                self.advise_removed(out);
            }
        }
    }

    /// Whether this node may start an election. During the bootstrap only the founder may, see
    /// `campaign_if_all_stored`.
    pub(super) fn may_campaign(&self) -> bool {
        let able = !self.disk_stalls && !self.lacks_reserve;
        self.is_electable() && !self.is_repairing() && !self.bootstrap_is_incomplete() && able
    }

    pub(crate) fn is_quorum_alone(&self) -> bool {
        self.configuration().is_some_and(|configuration| configuration.is_quorum(|who| who == self.me))
    }

    fn pre_campaign(&mut self, now: Micros, out: &mut Vec<Output>) {
        self.stretch.begin_round(now);
        self.role = RaftRole::PreCandidate;
        self.leader = None;
        self.campaign.begin();
        self.campaign.granted.insert(self.me);
        if self.has_won() {
            return self.campaign(now, false, out);
        }
        self.request_votes(out);
    }

    /// Starts a new term, votes for itself and requests votes (section 5.2). `transfer`: without a pre-vote, at
    /// the leader's request (thesis, section 3.10).
    pub(super) fn campaign(&mut self, now: Micros, transfer: bool, out: &mut Vec<Output>) {
        self.stretch.note_vote(now);
        self.role = RaftRole::Candidate;
        self.leader = None;
        self.verified = 0;
        self.hard = HardState { term: self.hard.term + 1, voted_for: self.me };
        self.note_campaign(now, self.me, transfer);
        self.campaign.begin();
        self.campaign.transfer = transfer;
        self.restart_election_timer(now);
        let hard = self.hard;
        let write = self.persist(out, |write| write.hard_state = Some(hard));
        self.campaign.own_vote = Some(write);
        self.request_votes(out);
    }

    fn request_votes(&mut self, out: &mut Vec<Output>) {
        for voter in self.others().iter() {
            self.request_vote(voter.node, out);
        }
    }

    /// Sends the request of the current round to one member.
    pub(super) fn request_vote(&mut self, node: NodeId, out: &mut Vec<Output>) {
        let asked = self.configuration().and_then(|configuration| configuration.member(node));
        if asked.is_none() {
            return;
        }
        let pre = self.role == RaftRole::PreCandidate;
        let request = VoteRequest {
            term: self.hard.term + u64::from(pre),
            incarnation: self.me.incarnation,
            round: self.campaign.round,
            last: self.log.last(),
            transfer: self.campaign.transfer,
        };
        let message = if pre { Message::PreVote(request) } else { Message::Vote(request) };
        self.reply(node, message, out);
    }

    fn has_won(&self) -> bool {
        let granted = |who| self.campaign.granted.contains(&who);
        self.configuration().is_some_and(|configuration| configuration.is_quorum(granted))
    }

    /// Decides by leader stickiness and the log, for pre-votes and votes alike. A refusal for stickiness
    /// changes neither term nor vote.
    ///
    /// The configuration is not consulted: this replica may not have received the entry that made either node a voter.
    fn vote_refusal(&self, now: Micros, request: &VoteRequest) -> VoteReason {
        let leading = self.role == RaftRole::Leader;
        if (leading || now < self.sticky_until) && !request.transfer {
            VoteReason::Sticky
        } else if request.last < self.log.last() {
            VoteReason::LogBehind
        } else {
            VoteReason::Granted
        }
    }

    pub(super) fn on_pre_vote(&mut self, now: Micros, from: ReplicaId, request: VoteRequest, out: &mut Vec<Output>) {
        let reason = if self.was_removed(from) || self.is_repairing() {
            VoteReason::NoVoter
        } else if request.term <= self.hard.term {
            VoteReason::StaleTerm
        } else {
            self.vote_refusal(now, &request)
        };
        let granted = reason == VoteReason::Granted;
        if granted {
            self.note_rival(from, &request);
        }

        let reply = VoteReply {
            // A rejection carries this replica's term, for the candidate to adopt.
            term: if granted { request.term } else { self.hard.term },
            incarnation: self.me.incarnation,
            round: request.round,
            granted,
            reason,
            state: self.state(),
        };
        self.reply(from.node, Message::PreVoteReply(reply), out);
    }

    pub(super) fn on_vote(&mut self, now: Micros, from: ReplicaId, request: VoteRequest, out: &mut Vec<Output>) {
        let reason = self.decide_vote(now, from, &request, out);
        if reason == VoteReason::Granted {
            // This also ends its own pre-vote round: late replies could depose the new leader.
            self.step_down(now, "it voted for another", out);
            self.restart_election_timer(now);
        }
        if request.term == self.hard.term {
            self.note_campaign(now, from, request.transfer);
        }

        let reply = VoteReply {
            term: self.hard.term,
            incarnation: self.me.incarnation,
            round: request.round,
            granted: reason == VoteReason::Granted,
            reason,
            state: self.state(),
        };
        // `term_write` covers the vote: it is the newest write of term and vote.
        self.send(from.node, Message::VoteReply(reply), self.term_write, out);
    }

    fn decide_vote(
        &mut self,
        now: Micros,
        from: ReplicaId,
        request: &VoteRequest,
        out: &mut Vec<Output>,
    ) -> VoteReason {
        if self.was_removed(from) || self.is_repairing() {
            return VoteReason::NoVoter;
        }
        if request.term < self.hard.term {
            return VoteReason::StaleTerm;
        }

        // A replica that is bound to a leader keeps its term, so that a candidate cannot depose that leader.
        let vote_refusal = self.vote_refusal(now, request);
        if vote_refusal == VoteReason::Sticky {
            return vote_refusal;
        }

        if request.term > self.hard.term {
            self.enter_term(now, request.term, out);
        }

        // A replica has one vote in a term, but the candidate that got it may ask again.
        let free = self.hard.voted_for.node == 0 || self.hard.voted_for == from;
        if !free {
            return VoteReason::AlreadyVoted;
        }
        if vote_refusal == VoteReason::Granted && self.hard.voted_for != from {
            self.stretch.note_vote(now);
            self.hard.voted_for = from;
            let hard = self.hard;
            self.persist(out, |write| write.hard_state = Some(hard));
        }
        vote_refusal
    }

    /// Adopts a newer term from a reply. Returns whether the reply is a vote of the current round, from a
    /// voter of the configuration.
    fn accept_vote_reply(
        &mut self,
        now: Micros,
        from: ReplicaId,
        reply: &VoteReply,
        role: RaftRole,
        out: &mut Vec<Output>,
    ) -> bool {
        let repairing = reply.state == ReplicaState::Repairing;
        if reply.reason == VoteReason::NoVoter && !reply.granted && !repairing {
            self.advise_removed(out);
        }
        if !reply.granted && reply.term > self.hard.term {
            self.enter_term(now, reply.term, out);
            return false;
        }

        let current = self.role == role && reply.round == self.campaign.round;
        let known = self.configuration().is_some_and(|configuration| configuration.is_voter(from));
        current && known && reply.granted && reply.incarnation == from.incarnation
    }

    pub(super) fn on_pre_vote_reply(&mut self, now: Micros, from: ReplicaId, reply: VoteReply, out: &mut Vec<Output>) {
        if self.on_term_report(now, from, &reply, out) {
            return;
        }
        self.note_late_pre_vote(from, &reply);
        let accept_vote_reply = self.accept_vote_reply(now, from, &reply, RaftRole::PreCandidate, out);
        if accept_vote_reply && reply.term == self.hard.term + 1 {
            self.campaign.granted.insert(from);
            if self.has_won() && !self.yields_to_rival(now) {
                self.campaign(now, false, out);
            }
        }
    }

    pub(super) fn on_vote_reply(&mut self, now: Micros, from: ReplicaId, reply: VoteReply, out: &mut Vec<Output>) {
        let accept_vote_reply = self.accept_vote_reply(now, from, &reply, RaftRole::Candidate, out);
        if accept_vote_reply && reply.term == self.hard.term {
            self.campaign.granted.insert(from);
            self.lead_if_elected(now, out);
        }
    }

    /// Counts the own vote once it is durable.
    pub(super) fn own_vote_durable(&mut self, now: Micros, out: &mut Vec<Output>) {
        let waits = |write: WriteId| self.writes.iter().any(|(id, _)| *id <= write);
        let durable = self.campaign.own_vote.is_some_and(|write| !waits(write));
        if self.role == RaftRole::Candidate && durable {
            self.campaign.own_vote = None;
            self.campaign.granted.insert(self.me);
            self.lead_if_elected(now, out);
        }
    }

    fn lead_if_elected(&mut self, now: Micros, out: &mut Vec<Output>) {
        if !self.has_won() {
            return;
        }
        // A leader must append a no-op (section 8). Without room for it, another voter should lead.
        if self.lacks_reserve {
            return self.step_down(now, "its log has no room for the first entry of the term", out);
        }
        out.push(Output::Event(Event::BecameLeader { term: self.hard.term }));
        self.stretch.win_election(now);
        self.become_leader(now, out);
    }
}
