//! A disk that stalls: it has writes before it, and completes none for an election timeout.
//!
//! Time in which the process is paused does not count, since the thread that syncs cannot report then.

use std::time::Duration;

use super::wakeups::Paused;
use crate::node::events::NodeEvent;
use crate::node::facts::Facts;
use crate::types::Micros;
use crate::wal::Medium;

/// A slow disk stalls at every sync, so the log reports only one stall in this time.
const LOG_INTERVAL: Micros = 60_000_000;

/// Decides which stalls are logged. Events and metrics show all of them.
#[derive(Debug, Default)]
struct StallLog {
    quiet_until: Micros,
    /// The last line said that the disk stalls.
    says_stalled: bool,
}

impl StallLog {
    /// Whether to log the present condition. A stall that outlasts the quiet time is logged then.
    fn is_due(&mut self, now: Micros, stalls: bool) -> bool {
        if stalls == self.says_stalled || stalls && now < self.quiet_until {
            return false;
        }
        if stalls {
            self.quiet_until = now + LOG_INTERVAL;
        }
        self.says_stalled = stalls;
        true
    }
}

/// Follows whether the disk completes its writes.
#[derive(Debug, Default)]
pub(crate) struct Disk {
    /// When the disk last completed a write.
    answered_at: Micros,
    /// The sum of the pauses since then in which a write was waiting.
    paused_in_write: Paused,
    stalls: bool,
    log: StallLog,
}

/// The result of [`Disk::check`].
pub(crate) struct DiskCheck {
    /// Whether the disk stalls, if that has just changed.
    pub(crate) change: Option<bool>,
    pub(crate) has_logged_stall: bool,
}

impl Disk {
    /// Whether a write has been waiting for the disk for an election timeout.
    pub(crate) fn stalls(&self) -> bool {
        self.stalls
    }

    pub(crate) fn answered_at(&self) -> Micros {
        self.answered_at
    }

    /// How long the disk has had writes before it and completed none.
    #[inline]
    pub(crate) fn silent_for(&self, facts: &Facts<'_, impl Medium>) -> Micros {
        let oldest = facts.log.oldest_unsynced().unwrap_or(facts.now);
        // Under load a slow disk always has an old write, although it answers.
        let since = oldest.max(self.answered_at);
        // Only the certain part of the pauses is left out, so that a node that is paused often still finds a stall.
        let paused = self.paused_in_write.at_least;
        facts.now.saturating_sub(since + paused)
    }

    /// Keeps a pause that has just ended from counting against the write that waits.
    pub(crate) fn excuse(&mut self, paused: Paused) {
        self.paused_in_write.at_least += paused.at_least;
        self.paused_in_write.at_most += paused.at_most;
    }

    /// The part of the last sync's time that is known to be the disk's.
    pub(crate) fn without_pauses(&self, took: Duration) -> Duration {
        took.saturating_sub(Duration::from_micros(self.paused_in_write.at_most))
    }

    pub(crate) fn note_answer(&mut self, now: Micros) {
        self.answered_at = now;
        self.paused_in_write = Paused::default();
    }

    /// Finds and reports when the disk stalls, and when it answers again.
    pub(crate) fn check(&mut self, facts: &Facts<'_, impl Medium>) -> DiskCheck {
        let silent = self.silent_for(facts);
        let limit = facts.core.stall_limit();
        // The jobs of a sole voter are never shortened. It has no successor, so it can give a large one more time.
        let is_excused = || facts.core.is_quorum_alone() && silent <= limit * facts.log.job_units();
        let stalls = silent > limit && !is_excused();
        let event = || {
            if stalls { NodeEvent::DiskStalls } else { NodeEvent::DiskAnswers }
        };

        let is_logged = self.log.is_due(facts.now, stalls);
        if is_logged {
            event().log(facts.context.me.node);
        }

        let has_changed = std::mem::replace(&mut self.stalls, stalls) != stalls;
        if has_changed {
            facts.context.emit_unlogged(event());
        }

        DiskCheck { change: has_changed.then_some(stalls), has_logged_stall: is_logged && stalls }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_stalls_at_every_sync_is_logged_once_a_minute() {
        let mut log = StallLog::default();
        // The disk hangs from second 100 on.
        let stalls = |second: u64| second.is_multiple_of(2) || second >= 100;
        let logged = (0..300).filter(|second| log.is_due(second * 1_000_000, stalls(*second)));
        assert_eq!(Vec::from_iter(logged), [0, 1, 60, 61, 120]);
    }
}
