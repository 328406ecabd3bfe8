//! A follower that needs a snapshot, until it has caught up.

use super::line::Line;
use crate::node::health::subject::{Observation, Subject};
use crate::types::{LogIndex, Micros, NodeId};

#[derive(Debug, Default)]
pub(super) struct CatchUp {
    /// The follower was offered a snapshot since the last look. A small one is installed before the next.
    was_offered: bool,
    /// Since when it has needed a snapshot, until it has caught up.
    since: Option<Micros>,
    /// The commit index when it last needed one. The goal then stays fixed, so that it is reached under load.
    goal: LogIndex,
    pub(super) subject: Subject<Line>,
}

impl CatchUp {
    pub(super) fn begin_term(&mut self) {
        self.was_offered = false;
        self.since = None;
    }

    pub(super) fn note_offer(&mut self) {
        self.was_offered = true;
    }

    pub(super) fn observe(
        &mut self,
        look: Observation,
        peer: NodeId,
        needs_snapshot: bool,
        match_index: LogIndex,
        commit: LogIndex,
    ) {
        if std::mem::take(&mut self.was_offered) || needs_snapshot {
            let is_new = self.since.is_none();
            self.since.get_or_insert(look.now);
            self.goal = commit;
            self.subject.fault(look, Line::NeedsSnapshot { peer }, is_new);
        } else if let Some(since) = self.since.take_if(|_| match_index >= self.goal) {
            let took = look.now - since;
            self.subject.change(look, Line::CaughtUp { peer, took });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_has_caught_up_once_it_holds_what_was_committed_during_its_snapshot() {
        let mut catch_up = CatchUp::default();
        let mut observe = |ms, needs_snapshot, match_index, commit| {
            catch_up.observe(Observation::at(ms), 2, needs_snapshot, match_index, commit);
            Some(catch_up.subject.take_due(ms * 1000)?.line)
        };
        assert_eq!(observe(0, true, 0, 100), Some(Line::NeedsSnapshot { peer: 2 }));
        assert_eq!(observe(100, true, 0, 200), None);
        assert_eq!(observe(200, false, 150, 300), None);
        let caught_up = Line::CaughtUp { peer: 2, took: 300_000 };
        assert_eq!(observe(300, false, 250, 400), Some(caught_up));
        assert_eq!(observe(400, false, 500, 500), None);
    }
}
