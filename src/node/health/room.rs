//! A log that has run out of room: its leader transfers leadership to a voter that reports room,
//! and otherwise stays and refuses.
//!
//! Under overload the log keeps preparing room and proposals use it up at once. Another leader would do no better, so
//! only a log that prepares no more room counts. A store that keeps returning temporary errors counts as well.

use super::repeated_query::RepeatedQuery;
use crate::network::{Forward, ForwardOutcome};
use crate::node::facts::Facts;
use crate::types::{Micros, NodeId, Timeouts};
use crate::wal::{LogStorage, Medium};
use crate::wire::query::ROOM_QUERY;

/// The answers.
pub(crate) const NO_ROOM: &[u8] = &[0];
pub(super) const HAS_ROOM: &[u8] = &[1];
const UNFIT_TO_LEAD: &[u8] = &[2];
/// Election timeouts without new room after which the disk is taken to hang.
const HANG_TIMEOUTS: Timeouts = Timeouts(10);

/// Follows how the log prepares room.
#[derive(Debug, Default)]
pub(crate) struct Room {
    /// Bytes appended and bytes ready at the last look. Their sum rises only when room is prepared.
    prepared: u64,
    /// How long the log has been short of room without preparing any.
    stuck_for: Micros,
    warned: bool,
    of_leader: RepeatedQuery,
}

impl Room {
    /// Whether the log is short of room and prepares no more. `timeout` is the election timeout.
    fn is_exhausted(&mut self, log: &LogStorage<impl Medium>, timeout: Micros, elapsed: Micros) -> bool {
        let prepared = log.counters().entry_bytes + log.ready_bytes() as u64;
        let grew = prepared > std::mem::replace(&mut self.prepared, prepared);
        let short = !log.fits_largest_entry();
        self.stuck_for = if short && !grew { self.stuck_for + elapsed } else { 0 };

        short && log.has_shortage() || self.stuck_for >= HANG_TIMEOUTS * timeout
    }

    /// Returns whether the log or the store cannot take the commands of clients.
    pub(crate) fn check(&mut self, facts: &Facts<'_, impl Medium>, elapsed: Micros) -> bool {
        let exhausted =
            self.is_exhausted(facts.log, facts.core.stall_limit(), elapsed) || facts.context.store_is_failing();
        if !exhausted || !facts.core.is_leader() {
            self.warned = false;
        } else if !std::mem::replace(&mut self.warned, true) {
            tracing::warn!(
                node = facts.context.me.node,
                "the disk has no room for the log or the store: this leader hands over to a voter that has room, \
                 and refuses commands while there is none"
            );
        }
        exhausted
    }

    /// Publishes whether the clients of a follower with a full disk would find room at the leader. Returns the query to
    /// send, if one is due.
    pub(crate) fn ask_leader(&mut self, facts: &Facts<'_, impl Medium>) -> Option<(NodeId, Forward)> {
        let core = facts.core;
        let context = facts.context;
        let response = self.of_leader.take_response();
        let is_full = facts.log.refuses_entries() || context.store_is_failing();
        let Some(leader) = core.leader().filter(|_| is_full && !core.is_leader()) else {
            context.published().standing.leader_has_room = false;
            return None;
        };
        if let Some(response) = response {
            context.published().standing.leader_has_room = response == HAS_ROOM;
        }
        Some((leader, self.of_leader.due(facts.now, ROOM_QUERY)?))
    }
}

/// Whether the log has no room. What is left of the current segment does not count if the next one cannot be made:
/// leadership would only move from one full disk to the next.
pub(crate) fn lacks_room(facts: &Facts<'_, impl Medium>) -> bool {
    facts.log.has_shortage() || facts.core.is_out_of_room() || facts.context.store_is_failing()
}

/// The answer to [`ROOM_QUERY`].
pub(crate) fn room_answer(facts: &Facts<'_, impl Medium>, disk_stalls: bool) -> ForwardOutcome {
    let answer = if lacks_room(facts) {
        NO_ROOM
    } else if disk_stalls || facts.has_failed || facts.is_stopping {
        UNFIT_TO_LEAD
    } else {
        HAS_ROOM
    };
    ForwardOutcome::of_query(0, answer)
}
