//! Which leader this node has: it follows one, has lost it, or has won an election itself.

use super::line::Line;
use crate::node::health::subject::{Observation, Subject};
use crate::types::{Micros, NodeId, Term};

#[derive(Debug, Default)]
pub(super) struct Leader {
    /// The last leader with its term, unless that was this node.
    followed: Option<(NodeId, Term)>,
    /// When that leader was last heard, once it counts as lost.
    lost_since: Option<Micros>,
    pub(super) subject: Subject<Line>,
}

impl Leader {
    pub(super) fn note_win(&mut self, look: Observation, votes: Vec<NodeId>) {
        self.followed = None;
        let leaderless = self.end_loss(look.now);
        self.subject.change(look, Line::Won { votes, leaderless });
    }

    /// Observes a node that does not lead, and last heard a leader at `heard_at`. Returns whether it follows one.
    pub(super) fn observe(&mut self, look: Observation, leader: Option<NodeId>, heard_at: Micros) -> bool {
        let silent = look.now.saturating_sub(heard_at);
        // A node that cannot campaign, such as a learner, keeps a leader that it no longer hears.
        if let Some(leader) = leader.filter(|_| silent <= look.longest_timeout) {
            let leaderless = self.end_loss(look.now);
            let is_new = self.followed.replace((leader, look.term)) != Some((leader, look.term));
            if is_new || leaderless.is_some() {
                self.subject.change(look, Line::Follows { leader, leaderless });
            }
            return true;
        }

        // A leader that hands over is heard until its successor campaigns, and so is not lost.
        if let Some((leader, term)) = self.followed
            && silent >= look.shortest_timeout
            && !look.is_excused
        {
            let is_new = self.lost_since.replace(heard_at).is_none();
            let line = Line::Lost { leader, silent };
            self.subject.fault(Observation { term, ..look }, line, is_new);
        }
        false
    }

    fn end_loss(&mut self, now: Micros) -> Option<Micros> {
        self.lost_since.take().map(|since| now - since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the line that is due after an observation.
    fn observe(state: &mut Leader, look: Observation, leader: Option<NodeId>, heard_ms: u64) -> Option<Line> {
        state.observe(look, leader, heard_ms * 1000);
        state.subject.take_due(look.now).map(|record| record.line)
    }

    fn following_node_1() -> Leader {
        let mut state = Leader::default();
        assert_eq!(observe(&mut state, Observation::at(0), Some(1), 0), follows(1, None));
        state
    }

    fn follows(leader: NodeId, leaderless: Option<Micros>) -> Option<Line> {
        Some(Line::Follows { leader, leaderless })
    }

    #[test]
    fn a_leader_that_hands_over_is_not_lost() {
        let mut state = following_node_1();
        assert_eq!(observe(&mut state, Observation::at(100), None, 60), None);
        assert_eq!(observe(&mut state, Observation::at(110), Some(2), 110), follows(2, None));
    }

    #[test]
    fn a_node_that_cannot_campaign_loses_its_leader_too() {
        let mut state = following_node_1();
        assert_eq!(observe(&mut state, Observation::at(300), Some(1), 0), None);
        let lost = Line::Lost { leader: 1, silent: 400_000 };
        assert_eq!(observe(&mut state, Observation::at(400), Some(1), 0), Some(lost));
        assert_eq!(observe(&mut state, Observation::at(500), Some(1), 0), None);
        assert_eq!(observe(&mut state, Observation::at(600), Some(1), 590), follows(1, Some(600_000)));
    }

    #[test]
    fn a_pause_only_delays_the_line_about_a_leader_that_is_really_lost() {
        let mut state = following_node_1();
        assert_eq!(observe(&mut state, Observation::excused_at(1000), None, 0), None);
        let lost = Line::Lost { leader: 1, silent: 3_000_000 };
        assert_eq!(observe(&mut state, Observation::at(3000), None, 0), Some(lost));
    }
}
