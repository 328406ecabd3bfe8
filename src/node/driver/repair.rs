//! The repair of a log that lost entries: the core decides when it is complete, and the log records that.

use std::sync::atomic::Ordering;

use super::{Cause, Driver, Now};
use crate::core::Input;
use crate::network::RaftNetwork;
use crate::types::{AdviceKind, LogId, WriteId};
use crate::wal::Medium;

impl<M: Medium, N: RaftNetwork> Driver<M, N> {
    pub(super) fn repair(&mut self, now: Now, id: WriteId, floor: Option<LogId>) {
        let written = match floor {
            Some(floor @ LogId::VOTE_LOST) => {
                // The state may lack what this node has answered before.
                self.context.confirmed.store(false, Ordering::Relaxed);
                self.log.set_repair_floor(id, now.mono, floor)
            }
            Some(floor) => {
                tracing::info!(node = self.context.me.node, %floor, "the repair ends at this entry");
                self.log.set_repair_floor(id, now.mono, floor)
            }
            None => self.log.end_repair(id, now.mono),
        };
        if let Err(error) = written {
            self.fail(now, error.to_string());
        }
    }

    /// Asks the leader where the repair ends until that is known, and announces its beginning and its end.
    pub(super) fn drive_repair(&mut self, now: Now) {
        if self.local_facts.repairing && !self.core.is_repairing() {
            tracing::info!(node = self.context.me.node, "the log is complete again");
            self.context.end_core_advice(None);
            self.context.advise(AdviceKind::TooOld, None);
        }
        if self.local_facts.repairing != self.core.announces_repair() {
            self.announce_facts();
        }
        if self.core.needs_repair_floor() && now.mono >= self.next_repair_query {
            self.next_repair_query = now.mono + 2 * self.core.heartbeat_interval();
            let id = self.reads.next_attempt();
            self.step(now, Input::Read { id }, Cause::Other);
        }
    }
}
