//! Trouble that counts only if it lasts: a log without room, a member without progress, a leader without commits.

mod disk;
pub(super) mod fingerprints;
mod idle_digest;
mod lag;
pub(super) mod leader_query;
mod pause;
mod progress;
pub(super) mod room;

use super::{Driver, Now, STATUS_INTERVAL};
use crate::network::RaftNetwork;
use crate::types::Micros;
use crate::wal::Medium;
use disk::StallLog;
use fingerprints::Fingerprints;
use idle_digest::IdleDigest;
use pause::Pause;
use progress::Progress;
use room::Room;

/// The condition of this node's disk and of the members' progress.
#[derive(Debug, Default)]
pub(super) struct Health {
    room: Room,
    idle_digest: IdleDigest,
    pub(super) fingerprints: Fingerprints,
    pub(super) progress: Progress,
    pub(super) pause: Pause,
    /// When the disk last completed a write.
    pub(super) disk_answered_at: Micros,
    /// A write has been waiting for the disk for an election timeout.
    pub(super) disk_stalls: bool,
    pub(super) advice: Option<String>,
    /// When the leader may be asked again where a repair ends.
    pub(super) next_repair_query: Micros,
    stall_log: StallLog,
    looked_at: Micros,
}

impl<M: Medium, N: RaftNetwork> Driver<M, N> {
    /// Looks a few times a second, so that a busy turn pays only for a comparison.
    pub(super) fn check_health(&mut self, now: Now) {
        let elapsed = now.mono.saturating_sub(self.health.looked_at);
        if elapsed < STATUS_INTERVAL {
            return;
        }
        self.health.looked_at = now.mono;
        // Time in which the process was paused says nothing about its disk or its peers.
        let elapsed = elapsed.min(STATUS_INTERVAL + self.core.stall_limit());
        self.check_claims(now);
        self.membership.warn_of_single(&self.core);
        self.advise_if_too_old();
        self.request_idle_digest(now);
        self.compare_serde_states(now);
        self.check_room(now, elapsed);
        self.ask_leader_for_room(now);
        self.check_progress(now, elapsed);
        self.check_pause(now, elapsed);
        if let Some((by, why)) = self.core.take_stretch() {
            let (node, by_ms) = (self.shared.me.node, by / 1000);
            tracing::info!(node, by_ms, "election timeouts are stretched: {why}");
        }
    }
}
