//! A log that has run out of room: its leader transfers leadership to a voter that reports room, and otherwise stays and refuses.
//!
//! Under overload the log keeps preparing room and proposals use it up at once. Another leader would do no better, so
//! only a log that prepares no more room counts. A store that keeps returning temporary errors counts as well.

use bytes::Bytes;

use super::repeated_query::RepeatedQuery;
use crate::network::{ForwardOutcome, RaftNetwork};
use crate::node::driver::{Driver, Now};
use crate::types::Micros;
use crate::wal::{LogStorage, Medium};
use crate::wire::query::ROOM_QUERY;

/// The answers. Before 0.1.5, a node that is unfit to lead answers that it has no room.
pub(in crate::node::driver) const NO_ROOM: &[u8] = &[0];
pub(super) const HAS_ROOM: &[u8] = &[1];
const UNFIT_TO_LEAD: &[u8] = &[2];
/// Election timeouts without new room after which the disk is taken to hang.
const HANG_TIMEOUTS: Micros = 10;

/// Follows how the log prepares room.
#[derive(Debug, Default)]
pub(super) struct Room {
    /// Bytes appended and bytes ready at the last look. Their sum rises only when room is prepared.
    prepared: u64,
    /// How long the log has been short of room without preparing any.
    stuck_for: Micros,
    warned: bool,
    of_leader: RepeatedQuery,
}

impl Room {
    /// Whether the log is short of room and prepares no more. `timeout` is the election timeout.
    fn is_exhausted(
        &mut self,
        log: &LogStorage<impl Medium>,
        timeout: Micros,
        elapsed: Micros,
    ) -> bool {
        let prepared = log.counters().entry_bytes + log.ready_bytes() as u64;
        let grew = prepared > std::mem::replace(&mut self.prepared, prepared);
        let short = !log.fits_largest_entry();
        self.stuck_for = if short && !grew {
            self.stuck_for + elapsed
        } else {
            0
        };

        short && log.has_shortage() || self.stuck_for >= HANG_TIMEOUTS * timeout
    }
}

impl<M: Medium, N: RaftNetwork> Driver<M, N> {
    pub(super) fn check_room(&mut self, elapsed: Micros) {
        let (room, timeout) = (&mut self.health.room, self.core.stall_limit());
        let exhausted =
            room.is_exhausted(&self.log, timeout, elapsed) || self.shared.store_is_failing();
        self.core.set_out_of_room(exhausted);
        if !exhausted || !self.core.is_leader() {
            room.warned = false;
        } else if !std::mem::replace(&mut room.warned, true) {
            tracing::warn!(
                node = self.shared.me.node,
                "the disk has no room for the log or the store: this leader hands over to a voter that has room, \
                 and refuses commands while there is none"
            );
        }
    }

    /// Publishes whether the clients of a follower with a full disk would find room at the leader.
    pub(super) fn ask_leader_for_room(&mut self, now: Now) {
        let query = &mut self.health.room.of_leader;
        let response = query.take_response();
        let is_full = self.log.refuses_entries() || self.shared.store_is_failing();
        let asks = is_full && !self.core.is_leader();
        let Some(leader) = self.core.leader().filter(|_| asks) else {
            self.shared.published().standing.leader_has_room = false;
            return;
        };
        if let Some(response) = response {
            self.shared.published().standing.leader_has_room = response == HAS_ROOM;
        }
        if let Some(query) = query.due(now.mono, ROOM_QUERY) {
            self.query(leader, query);
        }
    }

    /// Whether the log has no room. What is left of the current segment does not count if the next one cannot be made:
    /// leadership would only move from one full disk to the next.
    pub(in crate::node::driver) fn lacks_room(&self) -> bool {
        self.log.has_shortage() || self.core.is_out_of_room() || self.shared.store_is_failing()
    }

    /// The answer to [`ROOM_QUERY`].
    pub(in crate::node::driver) fn reported_room(&self) -> ForwardOutcome {
        let answer = if self.lacks_room() {
            NO_ROOM
        } else if self.health.disk_stalls || self.failure.is_some() || self.stopping {
            UNFIT_TO_LEAD
        } else {
            HAS_ROOM
        };
        ForwardOutcome::Applied {
            index: 0,
            term: 0,
            response: Bytes::from_static(answer),
        }
    }
}
