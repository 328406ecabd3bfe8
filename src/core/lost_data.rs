//! A follower that has lost what it acknowledged, because it runs on an older copy of its directory.
//!
//! A heartbeat's commit index is at most what the follower has acknowledged to that leader. A follower whose log ends
//! before it, or conflicts with an append at or below it, has therefore lost data, and durably enters a
//! [repair](super::repair). A later leader knows nothing of the acknowledgements, so it cannot reveal the loss. The
//! follower tells the leader only once the repair is durable. A snapshot would fill the gap unnoticed, so a follower
//! accepts one only after the leader's first heartbeat.
//!
//! Unlike a repaired log, this replica has also lost its term and vote. A candidate makes its term durable before it
//! asks for a vote, so no forgotten vote is of a higher term than the other voters report. The replica asks all of
//! them, enters the highest term and treats its vote in it as spent. Only then is the floor stored: after a crash the
//! replica finds [`LogId::VOTE_LOST`] in its place, and asks again.

use super::Event;
use super::message::{Message, VoteReply, VoteRequest};
use super::{Output, RaftCore};
use crate::types::{AdviceKind, LogId, LogIndex, Micros, ReplicaId};

/// The round of the requests for terms. No campaign reaches it.
const SURVEY_ROUND: u64 = u64::MAX;

impl RaftCore {
    /// The leader of the current term counts this replica as holding its log up to `index`.
    pub(super) fn note_acknowledged(&mut self, index: LogIndex, out: &mut Vec<Output>) {
        // Under repair, the leader may not have dropped the old acknowledgements yet.
        if !self.is_repairing() {
            self.acknowledged = self.acknowledged.max(LogId::new(self.hard.term, index));
            self.check_missing(self.log.last().index + 1, out);
        }
    }

    /// Whether no heartbeat of this term has shown yet what the leader counts this replica for. A snapshot must wait
    /// for one, since it would fill the gap by which a loss is noticed.
    pub(crate) fn may_have_lost_data(&self) -> bool {
        self.acknowledged.term != self.hard.term && !self.is_blank() && !self.is_repairing()
    }

    /// The log lacks the leader's entry at `index`. Begins a repair if this replica had acknowledged it.
    pub(super) fn check_missing(&mut self, index: LogIndex, out: &mut Vec<Output>) {
        let acknowledged = self.acknowledged;
        if acknowledged.term != self.hard.term || index > acknowledged.index || self.is_repairing() {
            return;
        }
        self.begin_repair(out);
        let text = format!(
            "this node has lost data: it had acknowledged entry {}, which its log lacks, so its directory may be \
             an older copy. It neither votes nor counts until it has caught up and all other voters have answered",
            acknowledged.index
        );
        out.push(Output::Event(Event::Advice(AdviceKind::Repair, text)));
    }

    /// The other voters whose terms this replica still has to learn.
    fn unsurveyed(&self) -> Vec<ReplicaId> {
        let (Some(survey), Some(configuration)) = (self.survey(), self.configuration()) else {
            return Vec::new();
        };
        self.others.iter().copied().filter(|who| configuration.is_voter(*who) && !survey.contains(who)).collect()
    }

    /// Asks the voters that have not reported their terms. Every replica refuses a pre-vote for term 0, and names its
    /// own term in the refusal.
    pub(super) fn ask_for_terms(&mut self, out: &mut Vec<Output>) {
        for voter in self.unsurveyed() {
            let request = VoteRequest {
                term: 0,
                incarnation: self.me.incarnation,
                round: SURVEY_ROUND,
                last: LogId::default(),
                transfer: false,
            };
            self.send(voter.node, Message::PreVote(request), None, out);
        }
    }

    /// Handles the reply to a pre-vote if it reports a term, and returns whether it does.
    pub(super) fn on_term_report(
        &mut self,
        now: Micros,
        from: ReplicaId,
        reply: &VoteReply,
        out: &mut Vec<Output>,
    ) -> bool {
        if reply.round != SURVEY_ROUND {
            return false;
        }

        if reply.incarnation == from.incarnation
            && let Some(survey) = self.survey_mut()
        {
            survey.insert(from);
            if reply.term > self.hard.term {
                self.enter_term(now, reply.term, out);
            }
        }
        true
    }

    /// Spends the vote of the current term if all other voters have reported theirs, and returns whether they have. To
    /// be called once the log holds the floor: the configuration of an old copy may lack voters.
    pub(super) fn finish_survey(&mut self, out: &mut Vec<Output>) -> bool {
        if let Some(voter) = self.unsurveyed().first() {
            let text = format!(
                "this node has lost data and has caught up again: it votes once node {} has reported its term, \
                 so start that node, or replace it",
                voter.node
            );
            self.advise(AdviceKind::Repair, text, out);
            return false;
        }
        if self.hard.voted_for.node == 0 {
            self.hard.voted_for = self.me;
            let hard = self.hard;
            self.persist(out, |write| write.hard_state = Some(hard));
        }
        true
    }
}
