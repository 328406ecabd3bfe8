//! Why this node is not elected: who refused its last campaign, and who did not answer.

use super::line::{Answers, Line};
use crate::core::VoteReason;
use crate::node::health::subject::{Observation, Subject};
use crate::types::NodeId;

/// Campaigns that may fail without a line, since votes also split on a healthy network.
const FREE_FAILURES: u32 = 2;

#[derive(Debug, Default)]
pub(super) struct Campaigns {
    /// The current round of requests, with the voters that were asked.
    round: u64,
    answers: Answers,
    /// The campaigns that have failed since there was a leader, and the answers to the last one.
    failures: u32,
    last_answers: Answers,
    pub(super) subject: Subject<Line>,
}

impl Campaigns {
    pub(super) fn note_request(&mut self, voter: NodeId, round: u64, is_pre_vote: bool) {
        if std::mem::replace(&mut self.round, round) != round {
            let answers = std::mem::take(&mut self.answers);
            // Requests for votes continue the campaign whose pre-vote was won.
            if is_pre_vote && !answers.is_empty() {
                self.failures = self.failures.saturating_add(1);
                self.last_answers = answers;
            }
        }
        self.answers.entry(voter).or_insert(None);
    }

    pub(super) fn note_reply(&mut self, voter: NodeId, round: u64, reason: VoteReason) {
        if let Some(answer) = self.answers.get_mut(&voter).filter(|_| round == self.round) {
            *answer = Some(reason);
        }
    }

    pub(super) fn observe(&mut self, look: Observation, has_leader: bool) {
        if has_leader {
            self.answers.clear();
            self.failures = 0;
            // The line about the leader says how it has ended.
            self.subject.clear(look, None);
        } else if look.is_excused {
            // The voters are not to blame if this round fails, so it does not count.
            self.answers.clear();
        } else if self.failures > FREE_FAILURES {
            let line = Line::Fails { campaigns: self.failures, answers: self.last_answers.clone() };
            self.subject.raise(look, line);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Asks nodes 2 and 3, of which the first refuses and the second answers a round too late.
    fn campaign(campaigns: &mut Campaigns, look: Observation, is_pre_vote: bool) -> Option<Line> {
        let round = campaigns.round + 1;
        campaigns.note_request(2, round, is_pre_vote);
        campaigns.note_request(3, round, is_pre_vote);
        campaigns.note_reply(2, round, VoteReason::LogBehind);
        campaigns.note_reply(3, round - 1, VoteReason::Granted);
        campaigns.observe(look, false);
        Some(campaigns.subject.take_due(look.now)?.line)
    }

    #[test]
    fn the_third_failure_is_logged_and_a_vote_belongs_to_its_pre_vote() {
        let mut campaigns = Campaigns::default();
        for is_pre_vote in [true, false, true, false, true] {
            assert_eq!(campaign(&mut campaigns, Observation::at(0), is_pre_vote), None);
        }
        let answers = Answers::from([(2, Some(VoteReason::LogBehind)), (3, None)]);
        let fails = Line::Fails { campaigns: 3, answers };
        assert_eq!(campaign(&mut campaigns, Observation::at(0), true), Some(fails));
    }

    #[test]
    fn campaigns_just_after_a_pause_do_not_count() {
        let mut campaigns = Campaigns::default();
        for _ in 0..10 {
            assert_eq!(campaign(&mut campaigns, Observation::excused_at(0), true), None);
        }
        assert_eq!(campaign(&mut campaigns, Observation::at(0), true), None);
    }
}
