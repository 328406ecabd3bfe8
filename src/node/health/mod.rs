//! Trouble that counts only if it lasts: a log without room, a member without progress, a leader without commits,
//! a node that is slow.
//!
//! Each part owns its state, takes [facts](super::facts::Facts) and returns a decision.
//! The driver's `checks` carry it out.

mod apply_race;
mod disk;
mod fingerprints;
mod follower_log;
mod idle_digest;
mod incidents;
mod lag;
mod pause;
mod progress;
mod repeated_query;
mod room;
mod slow_commits;
mod slow_syncs;
mod slowness;
mod subject;
mod successors;
mod wakeups;

use crate::types::LogIndex;
use disk::Disk;
use fingerprints::Fingerprints;
use idle_digest::IdleDigest;
use incidents::Incidents;
use pause::Pause;
pub(super) use pause::PauseChange;
use progress::Progress;
pub(super) use repeated_query::RepeatedQuery;
use room::Room;
pub(super) use room::{NO_ROOM, lacks_room, room_answer};
pub(super) use slow_commits::SlowCommits;
use slow_syncs::SlowSyncs;
use slowness::Speed;
use successors::Successors;

/// The condition of this node's disk and of the members' progress.
#[derive(Debug, Default)]
pub(super) struct Health {
    pub(super) disk: Disk,
    pub(super) slow_commits: SlowCommits,
    pub(super) slow_syncs: SlowSyncs,
    pub(super) room: Room,
    pub(super) speed: Speed,
    pub(super) successors: Successors,
    pub(super) idle_digest: IdleDigest,
    pub(super) fingerprints: Fingerprints,
    /// The index at which no majority has agreed on a digest, until one agrees there or later.
    pub(super) states_differ_at: Option<LogIndex>,
    pub(super) progress: Progress,
    pub(super) pause: Pause,
    pub(super) incidents: Incidents,
}
