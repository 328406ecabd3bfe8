//! Log compaction: entries that a snapshot covers are dropped, except for a tail.

use crate::core::{Input, PeerProgress, RaftCore, SnapshotInput};
use crate::network::RaftNetwork;
use crate::node::apply::apply_time::Work;
use crate::node::driver::{Cause, Driver, Now};
use crate::snapshot::{SnapshotOptions, reserve};
use crate::types::{LogId, LogIndex, Micros, NodeId};
use crate::wal::Medium;

/// Stored bytes that are worth a compaction, however few entries they hold. No segment is smaller.
const STEP_BYTES: u64 = 8 << 20;
/// Election timeouts after which a silent peer does not delay compaction any more.
const SILENCE: Micros = 10;
/// The log for absent members takes at most the free space divided by this, since the store and backups need it more.
const FREE_DIVISOR: u64 = 16;

impl<M: Medium, N: RaftNetwork> Driver<M, N> {
    /// Raises the log's start. The tail behind the newest snapshot is for peers that lag a little, or have just received a
    /// snapshot.
    pub(super) fn compact(&mut self, now: Now) {
        let Some(covered) = self.snapshots.newest() else {
            return;
        };
        let snapshot_bytes = self.snapshots.newest_bytes();
        self.set_space_budget(covered.index, snapshot_bytes);
        if self.failure.is_some() || self.core.is_installing() {
            return;
        }
        let options = &self.snapshots.options;
        let newest = covered.index;
        let by_bytes = self.log.start_within(newest, options.keep_tail_bytes);
        let wanted = newest
            .saturating_sub(options.keep_tail_entries)
            .max(by_bytes);
        let wanted = wanted.min(self.start_for_absent_members(newest));
        let upgrade = self.last_upgrade(newest);
        let wanted = wanted.max(upgrade);
        let store = &self.snapshots.store;
        let has_snapshot = !self.shared.machine.on_disk || store.exporting.is_some();
        let needed = needed_by_peers(&self.core, now.mono, has_snapshot);
        let mut least = newest.saturating_sub(options.keep_for_peers_entries);
        if needed < least && store.export_bytes > 0 {
            // Many entries come while a large store is sent. They are kept until they outgrow it.
            least = least.min(self.log.start_within(newest, store.export_bytes));
        }
        if needed < wanted {
            // A peer that is slower than the writes must not fill this node's disk.
            let most = options.max_log_bytes(snapshot_bytes.max(store.export_bytes));
            least = least.max(self.log.start_within(self.log.last().index, most));
        }
        let exported = store
            .exporting
            .as_ref()
            .map_or(newest, |export| export.after);
        let wanted = wanted.min(needed.max(least)).min(exported);
        let start = self.core.log_start().index;
        // Each step updates META.
        let are_few = wanted < start + options.keep_tail_entries / 8 && upgrade <= start;
        if wanted <= start || (are_few && self.log.stored_bytes(start, wanted) <= STEP_BYTES) {
            return;
        }
        let Some(term) = self.core.term_at(wanted) else {
            return;
        };
        let start = LogId::new(term, wanted);
        if let Err(error) = self.log.compact(start) {
            return self.fail(now, error.to_string());
        }
        let compacted = SnapshotInput::Compacted(start);
        self.step(now, Input::Snapshot(compacted), Cause::Other);
    }

    /// Lets the log keep the files that it will fill until the next snapshot is written.
    fn set_space_budget(&mut self, newest: LogIndex, snapshot_bytes: u64) {
        if self.snapshots.arrived.0 != newest {
            let bytes = self.log.stored_bytes(newest, self.log.last().index);
            self.snapshots.arrived = (newest, bytes);
        }
        let log_bytes = if self.is_nearly_full() {
            // Other files need the space more than the log needs spare ones.
            0
        } else {
            let until_due = self.snapshots.options.max_log_bytes(snapshot_bytes);
            until_due.saturating_add(self.snapshots.arrived.1)
        };
        self.log.set_space_budget(log_bytes, snapshot_bytes);
    }

    /// The index after which a node with a store keeps entries for members that are absent or behind. A store is synced
    /// often and is costly to copy, so the log may use its whole share of the disk for them.
    fn start_for_absent_members(&self, newest: LogIndex) -> LogIndex {
        let options = &self.snapshots.options;
        let defaults = SnapshotOptions::default();
        if !self.shared.machine.on_disk
            || options.keep_tail_entries != defaults.keep_tail_entries
            || self.is_nearly_full()
        {
            return newest;
        }
        let needs = peers(&self.core).filter_map(|(node, peer)| {
            if self.core.is_leader() {
                (!self.core.needs_snapshot(node)).then_some(peer.match_index)
            } else {
                // A follower may lead when the member returns, and does not know what that member has.
                (!peer.connected).then_some(0)
            }
        });
        let Some(mut start) = needs.min() else {
            return newest;
        };
        if options.keep_tail_bytes != defaults.keep_tail_bytes {
            start = start.max(self.log.start_within(newest, options.keep_tail_bytes));
        }
        if options.keep_for_peers_entries != defaults.keep_for_peers_entries {
            start = start.max(newest.saturating_sub(options.keep_for_peers_entries));
        }
        let room = self.log.usable_room().filter(|room| room.size > 0);
        let most = room.map_or(u64::MAX, |room| room.free / FREE_DIVISOR);
        let most = most.min(options.max_log_bytes(0));
        // It is quicker to copy a small store than to apply a longer log, and a store of unknown size may be small.
        let within = |bytes| self.log.start_within(self.log.last().index, bytes);
        let store = &self.snapshots.store;
        let worthwhile = match self.store_bytes() {
            Some(bytes) => within(bytes),
            None => within(store.export_bytes).min(store.replay_time.start()),
        };
        start.max(within(most)).max(worthwhile)
    }

    fn store_bytes(&self) -> Option<u64> {
        #[cfg(feature = "grpc")]
        return self.shared.footprint.store_bytes();
        #[cfg(not(feature = "grpc"))]
        None
    }

    pub(in crate::node::driver) fn note_apply_time(
        &mut self,
        work: Option<Work>,
        applied: LogIndex,
    ) {
        if let Some(work) = work.filter(|_| self.shared.machine.on_disk) {
            self.snapshots.store.replay_time.add(work.took, applied);
        }
    }

    /// Whether one more segment would reach into the disk's reserve.
    fn is_nearly_full(&self) -> bool {
        let segment = self.log.segment_bytes();
        let room = self.log.usable_room().filter(|room| room.size > 0);
        self.log.disk_full() || room.is_some_and(|room| room.free < reserve(room) + segment)
    }
}

/// On the leader, the index after which a live peer still needs entries. A peer that waits for a snapshot needs none
/// until the leader has one.
fn needed_by_peers(core: &RaftCore, now: Micros, has_snapshot: bool) -> LogIndex {
    if !core.is_leader() {
        return LogIndex::MAX;
    }
    let alive =
        live_peers(core, now).filter(|(node, _)| has_snapshot || !core.needs_snapshot(*node));
    let needs = alive.map(|(_, peer)| peer.snapshot.unwrap_or(peer.match_index));
    needs.min().unwrap_or(LogIndex::MAX)
}

/// The other members.
pub(super) fn peers(core: &RaftCore) -> impl Iterator<Item = (NodeId, PeerProgress)> {
    let members = core.configuration().into_iter();
    let nodes = members
        .flat_map(|c| c.members())
        .map(|member| member.replica.node);
    nodes.filter_map(|node| Some((node, core.peer(node)?)))
}

pub(super) fn live_peers(
    core: &RaftCore,
    now: Micros,
) -> impl Iterator<Item = (NodeId, PeerProgress)> {
    let timeout = SILENCE * core.stall_limit();
    peers(core).filter(move |(_, peer)| peer.last_contact + timeout > now)
}
