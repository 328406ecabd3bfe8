//! The lag of a node: how long a commit index that it knows has stayed unapplied, by its own clock.
//!
//! A node that lags is out of service only if its clients would be better off elsewhere. So a follower subtracts the
//! lag of its leader, and a leader that of its most advanced follower. The node that has applied most is then never
//! behind, unless its state machine hangs.

use std::collections::VecDeque;

use crate::types::{LogIndex, Micros};

/// Samples are at least this fraction of the lag apart, so their number grows only with its logarithm.
const RESOLUTION: u64 = 64;
/// Nodes that all apply nothing for this many times the limit are taken to hang.
const HANG_LIMITS: u64 = 6;

/// Measures the lag, and decides whether the node is behind.
#[derive(Debug, Default)]
pub(super) struct Lag {
    /// The time for which the process has run, without its pauses.
    clock: Micros,
    /// Commit indexes that are not applied, ascending, each with the time at which it was known.
    unapplied: VecDeque<(LogIndex, Micros)>,
    applied: LogIndex,
    /// When the node last applied an entry, or had none to apply.
    advanced_at: Micros,
    /// The lag of the node that this one is compared with, and when it was learned.
    other: Option<(Micros, Micros)>,
    is_behind: bool,
}

impl Lag {
    /// Records the indexes at a look, `elapsed` after the previous one.
    pub(super) fn observe(&mut self, elapsed: Micros, commit: LogIndex, applied: LogIndex) {
        self.clock += elapsed;
        if applied != self.applied || self.unapplied.is_empty() {
            self.applied = applied;
            self.advanced_at = self.clock;
        }
        self.unapplied.retain(|(index, _)| *index > applied);
        let spacing = self.own() / RESOLUTION;
        let precedes = |(index, at): &(LogIndex, Micros)| *index < commit && at + spacing <= self.clock;
        if commit > applied && self.unapplied.back().is_none_or(precedes) {
            self.unapplied.push_back((commit, self.clock));
        }
    }

    pub(super) fn applied(&self) -> LogIndex {
        self.applied
    }

    /// The lag of this node.
    pub(super) fn own(&self) -> Micros {
        self.at(self.applied)
    }

    /// The lag of a node that has applied up to this index, and at most that of this node.
    pub(super) fn at(&self, applied: LogIndex) -> Micros {
        let oldest = self.unapplied.iter().find(|(index, _)| *index > applied);
        oldest.map_or(0, |(_, since)| self.clock - since)
    }

    /// Records the applied index of the node that this one is compared with.
    pub(super) fn compare_with(&mut self, applied: LogIndex) {
        self.other = Some((self.at(applied), self.clock));
    }

    /// Decides whether the node is behind. It then stays so down to half the limit, so that it does not flap.
    pub(super) fn judge(&mut self, limit: Micros, leads: bool) -> bool {
        self.other.take_if(|(_, at)| self.clock - *at > limit);
        let stuck_for = self.clock - self.advanced_at;
        let excess = match self.other {
            Some((other, _)) if stuck_for < HANG_LIMITS * limit => self.own().saturating_sub(other),
            // There is no other node to go to.
            None if leads => stuck_for,
            _ => self.own(),
        };
        self.is_behind = excess >= if self.is_behind { limit / 2 } else { limit };
        self.is_behind
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Micros = 1_000_000;
    const LIMIT: Micros = 5 * SECOND;

    #[test]
    fn a_node_is_behind_from_the_limit_until_its_lag_has_halved() {
        let mut lag = Lag::default();
        // One entry is committed each second.
        let seen = (1..).zip([0, 0, 1, 1, 1, 1, 1, 4, 6, 10]).map(|(commit, applied)| {
            lag.observe(SECOND, commit, applied);
            (lag.own() / SECOND, lag.judge(LIMIT, false))
        });
        let (lags, behind): (Vec<_>, Vec<_>) = seen.unzip();
        assert_eq!(lags, [0, 1, 1, 2, 3, 4, 5, 3, 2, 0]);
        assert_eq!(Vec::from_iter((0..10).filter(|at| behind[*at])), [6, 7]);
    }

    #[test]
    fn a_node_without_a_better_one_is_behind_only_once_it_hangs() {
        for (is_alone, behind_at) in [(true, 25), (false, 50)] {
            let mut lag = Lag::default();
            let first = (1..100).find(|second: &u64| {
                let applied = 20.min(*second);
                lag.observe(SECOND, 1_000, applied);
                if !is_alone {
                    lag.compare_with(applied);
                }
                lag.judge(LIMIT, true)
            });
            assert_eq!(first, Some(behind_at));
        }
    }

    #[test]
    fn the_lag_of_another_node_counts_only_while_it_is_recent() {
        let mut lag = Lag::default();
        (1..=20).for_each(|second| lag.observe(SECOND, second, 0));
        lag.compare_with(0);
        let behind = (1..=6).map(|second| {
            lag.observe(SECOND, 20 + second, second);
            lag.judge(LIMIT, false)
        });
        assert!(behind.eq([false, false, false, false, false, true]));
    }

    #[test]
    fn a_long_lag_needs_few_samples() {
        let mut lag = Lag::default();
        (1..=3_601).for_each(|commit| lag.observe(SECOND, commit, 0));
        assert_eq!(lag.own(), 3_600 * SECOND);
        assert!(lag.unapplied.len() < 400);
    }
}
