//! A disk that stalls: it has writes before it, and completes none for an election timeout.
//!
//! Time in which the process is paused does not count, since the thread that syncs cannot report then.

use std::time::Duration;

use super::wakeups::Paused;
use crate::core::Input;
use crate::network::RaftNetwork;
use crate::node::driver::{Cause, Driver, Now};
use crate::node::events::NodeEvent;
use crate::types::Micros;
use crate::wal::Medium;

/// A slow disk stalls at every sync, so the log reports only one stall in this time.
const LOG_INTERVAL: Micros = 60_000_000;

/// Decides which stalls are logged. Events and metrics show all of them.
#[derive(Debug, Default)]
pub(super) struct StallLog {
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

impl<M: Medium, N: RaftNetwork> Driver<M, N> {
    /// How long the disk has had writes before it and completed none.
    #[inline]
    pub(in crate::node::driver) fn disk_silent_for(&self, now: Now) -> Micros {
        let oldest = self.log.oldest_unsynced().unwrap_or(now.mono);
        // Under load a slow disk always has an old write, although it answers.
        let since = oldest.max(self.health.disk_answered_at);
        // Only the certain part of the pauses is left out, so that a node that is paused often still finds a stall.
        let paused = self.health.paused_in_write.at_least;
        now.mono.saturating_sub(since + paused)
    }

    /// Keeps a pause that has just ended from counting against the write that waits, if there is one.
    pub(super) fn excuse_disk(&mut self, paused: Paused) {
        if self.log.oldest_unsynced().is_some() {
            self.health.paused_in_write.at_least += paused.at_least;
            self.health.paused_in_write.at_most += paused.at_most;
        }
    }

    /// The part of the last sync's time that is known to be the disk's.
    pub(in crate::node) fn without_pauses(&self, took: Duration) -> Duration {
        let paused = self.health.paused_in_write;
        took.saturating_sub(Duration::from_micros(paused.at_most))
    }

    pub(in crate::node::driver) fn note_disk_answer(&mut self, now: Now) {
        self.health.disk_answered_at = now.mono;
        self.health.paused_in_write = Paused::default();
    }

    /// Tells the core when the disk stalls, and when it answers again.
    pub(in crate::node::driver) fn check_disk_stall(&mut self, now: Now) {
        let (silent, limit) = (self.disk_silent_for(now), self.core.stall_limit());
        // The jobs of a sole voter are never shortened. It has no successor, so it can give a large one more time.
        let is_excused = || self.core.is_quorum_alone() && silent <= limit * self.log.job_units();
        let stalls = silent > limit && !is_excused();
        let event = || {
            if stalls {
                NodeEvent::DiskStalls
            } else {
                NodeEvent::DiskAnswers
            }
        };
        let node = self.shared.me.node;
        let is_logged = self.health.stall_log.is_due(now.mono, stalls);
        if is_logged {
            event().log(node);
        }
        if stalls != self.health.disk_stalls {
            self.health.disk_stalls = stalls;
            self.shared.emit_unlogged(event());
            self.step(now, Input::DiskStalls(stalls), Cause::Other);
        }
        if is_logged && stalls && self.core.is_leader() && !self.core.is_transferring() {
            tracing::warn!(
                node,
                "leads on and waits for its disk: no other voter could take over"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_stalls_at_every_sync_is_logged_once_a_minute() {
        let mut log = StallLog::default();
        // It hangs from second 100 on.
        let stalls = |second: u64| second.is_multiple_of(2) || second >= 100;
        let logged = (0..300).filter(|second| log.is_due(second * 1_000_000, stalls(*second)));
        assert_eq!(Vec::from_iter(logged), [0, 1, 60, 61, 120]);
    }
}
