//! Time counts against leases and sessions only while they can be renewed.
//!
//! A leader that can commit nothing stops log time: entries carry the time at which the pause began, and nothing
//! expires. The pause ends with a no-op that carries the present time. State machines and sessions leave the time
//! before a no-op out, as they do for the time without a leader. If the leader changes first, its successor's no-op has
//! the same effect.
//!
//! Overload is no pause, since entries are still committed.

use bytes::Bytes;

use crate::network::RaftNetwork;
use crate::node::driver::{Driver, Now};
use crate::node::proposal::pending::{PendingProposal, Reply};
use crate::types::{EntryKind, LogIndex, Micros};
use crate::wal::Medium;

/// Election timeouts without a commit after which a pause begins, and the shortest such time.
const BLOCKED_TIMEOUTS: Micros = 3;
const MIN_BLOCKED: Micros = 1_000_000;
/// Renewals may be refused once a log that prepares no more segments has less room than this.
const ROOM_FOR_RENEWALS: usize = 64 << 10;

/// Follows whether the leader commits.
#[derive(Debug, Default)]
pub(in crate::node::driver) struct Pause {
    /// The commit index at the last look.
    commit: LogIndex,
    blocked_for: Micros,
}

impl<M: Medium, N: RaftNetwork> Driver<M, N> {
    pub(super) fn check_pause(&mut self, now: Now, elapsed: Micros) {
        let commit = self.core.commit();
        let advanced = std::mem::replace(&mut self.health.pause.commit, commit) != commit;
        if !self.core.is_leader() {
            self.health.pause.blocked_for = 0;
            return;
        }
        let full = self.core.is_out_of_room() && self.log.ready_bytes() < ROOM_FOR_RENEWALS;
        let refuses = full || self.failure.is_some() || self.shared.store_is_failing();
        let waits = commit < self.core.last().index;
        let blocked = !advanced && (refuses || waits);
        self.health.pause.blocked_for = if blocked {
            self.health.pause.blocked_for + elapsed
        } else {
            0
        };
        if self.log_time.is_paused() {
            if !blocked && !refuses {
                self.end_pause(now);
            }
        } else if self.health.pause.blocked_for
            >= MIN_BLOCKED.max(BLOCKED_TIMEOUTS * self.core.stall_limit())
        {
            self.log_time.pause(now);
            tracing::warn!(
                node = self.shared.me.node,
                "this leader can commit nothing: until it can, no lease or session expires"
            );
        }
    }

    fn end_pause(&mut self, now: Now) {
        let reply = Reply::Callback(Box::new(drop));
        let no_op = PendingProposal::new(EntryKind::Noop, Bytes::new(), reply, Micros::MAX);
        // The budget for uncommitted entries does not apply: under overload the pause would never end.
        if no_op.frame_len() > self.log.ready_bytes() || self.core.is_transferring() {
            return;
        }
        self.log_time.resume();
        self.append(now, &mut vec![no_op]);
        tracing::info!(node = self.shared.me.node, "this leader commits again");
    }
}
