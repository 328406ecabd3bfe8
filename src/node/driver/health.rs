//! Trouble that counts only if it lasts: a log without room, a member without progress, a leader without commits,
//! a node that is slow.

mod apply_race;
mod disk;
pub(super) mod fingerprints;
mod idle_digest;
mod lag;
mod pause;
mod progress;
pub(super) mod repeated_query;
pub(super) mod room;
mod slowness;
mod successors;
mod wakeups;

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
use slowness::Speed;
use successors::Successors;
use wakeups::Paused;

/// The condition of this node's disk and of the members' progress.
#[derive(Debug, Default)]
pub(super) struct Health {
    room: Room,
    speed: Speed,
    successors: Successors,
    /// The last pause of the process, and when it ended.
    last_pause: Option<(Micros, Paused)>,
    idle_digest: IdleDigest,
    pub(super) fingerprints: Fingerprints,
    pub(super) progress: Progress,
    pub(super) pause: Pause,
    /// When the disk last completed a write.
    pub(super) disk_answered_at: Micros,
    /// The sum of the pauses since then in which a write was waiting.
    paused_in_write: Paused,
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
            if self.core.is_out_of_room() {
                // Commands are refused until the transfer begins, so an answer must not wait for the next look.
                self.ask_successors(now);
            }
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
        self.check_room(elapsed);
        self.end_room_per_sync(now);
        self.ask_successors(now);
        self.ask_leader_for_room(now);
        self.check_progress(now, elapsed);
        self.check_pause(now, elapsed);
        self.log_stretch(now);
    }

    /// The core measures in real time, so it takes a pause of this process for a slow disk or peer.
    fn log_stretch(&mut self, now: Now) {
        let Some((by, why)) = self.core.take_stretch() else {
            return;
        };
        // A stretch is twice the measured time, so such a pause was at least half of that.
        let explains = |(ended, paused): &(Micros, Paused)| {
            paused.at_most >= by / 4 && now.mono <= ended + by + STATUS_INTERVAL
        };
        let why = match self.health.last_pause.filter(explains) {
            Some(_) => "this process was paused or lacked processor time".to_owned(),
            None => why.to_string(),
        };
        let node = self.shared.me.node;
        tracing::info!(
            node,
            by_ms = by / 1000,
            "election timeouts are stretched: {why}"
        );
    }
}
