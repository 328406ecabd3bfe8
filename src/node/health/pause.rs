//! Time counts against leases and sessions only while they can be renewed.
//!
//! A leader that can commit nothing stops log time: entries carry the time at which the pause began, and nothing
//! expires. The pause ends with a no-op that carries the present time. State machines and sessions leave the time
//! before a no-op out, as they do for the time without a leader. If the leader changes first, its successor's no-op has
//! the same effect.
//!
//! Log time also stands still while a new leader is slow to apply its first entry, which the driver sees to by itself.
//!
//! Overload is no pause, since entries are still committed.

use crate::node::facts::Facts;
use crate::types::{LogIndex, Micros, Timeouts};
use crate::wal::Medium;

/// Election timeouts without a commit after which a pause begins, and the shortest such time.
const BLOCKED_TIMEOUTS: Timeouts = Timeouts(3);
const MIN_BLOCKED: Micros = 1_000_000;
/// Renewals may be refused once a log that prepares no more segments has less room than this.
const ROOM_FOR_RENEWALS: usize = 64 << 10;

/// Follows whether the leader commits.
#[derive(Debug, Default)]
pub(crate) struct Pause {
    /// The commit index at the last look.
    commit: LogIndex,
    blocked_for: Micros,
}

/// What is to happen to log time.
pub(crate) enum PauseChange {
    Begin,
    End,
}

impl Pause {
    /// `is_paused` says whether log time stands still at present.
    pub(crate) fn check(
        &mut self,
        facts: &Facts<'_, impl Medium>,
        elapsed: Micros,
        is_paused: bool,
    ) -> Option<PauseChange> {
        let core = facts.core;
        let commit = core.commit();
        let advanced = std::mem::replace(&mut self.commit, commit) != commit;
        if !core.is_leader() {
            self.blocked_for = 0;
            return None;
        }

        let full = core.is_out_of_room() && facts.log.ready_bytes() < ROOM_FOR_RENEWALS;
        let refuses = full || facts.has_failed || facts.context.store_is_failing();
        let waits = commit < core.last().index;
        let blocked = !advanced && (refuses || waits);
        self.blocked_for = if blocked { self.blocked_for + elapsed } else { 0 };

        if is_paused {
            (!blocked && !refuses).then_some(PauseChange::End)
        } else {
            let limit = MIN_BLOCKED.max(BLOCKED_TIMEOUTS * core.stall_limit());
            (self.blocked_for >= limit).then_some(PauseChange::Begin)
        }
    }
}
