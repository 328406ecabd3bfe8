//! Log compaction: entries that a snapshot covers are dropped, except for those that `retention` keeps.

use std::time::Duration;

use super::Snapshots;
use super::backing::Backing;
use super::peers::{live_peers, peers};
use super::retention::{Absent, Situation};
use super::store::Store;
use crate::core::RaftCore;
use crate::node::facts::Facts;
use crate::snapshot::reserve;
use crate::types::{LogId, LogIndex, Micros};
use crate::wal::{LogStorage, Medium};

/// Stored bytes that are worth a compaction, however few entries they hold. No segment is smaller.
const STEP_BYTES: u64 = 8 << 20;

impl Snapshots {
    /// The bytes that the log will fill until the next snapshot is written, for which it may keep files.
    /// `None` before the first snapshot.
    pub(crate) fn log_budget(&mut self, log: &LogStorage<impl Medium>) -> Option<u64> {
        let newest = self.newest()?.index;
        if self.arrived.0 != newest {
            self.arrived = (newest, log.stored_bytes(newest, log.last().index));
        }
        if is_nearly_full(log) {
            // Other files need the space more than the log needs spare ones.
            return Some(0);
        }
        let until_due = self.options.max_log_bytes(self.newest_bytes());
        Some(until_due.saturating_add(self.arrived.1))
    }

    /// The entry after which the log is to start, if that is worth a compaction.
    pub(crate) fn next_log_start(&self, facts: &Facts<'_, impl Medium>) -> Option<LogId> {
        let core = facts.core;
        let log = facts.log;
        let snapshot = self.newest()?.index;
        if facts.has_failed || core.is_installing() {
            return None;
        }

        let store = self.backing.store();
        let export = store.and_then(Store::exported_after);
        let situation = Situation {
            snapshot,
            last: log.last().index,
            snapshot_bytes: self.newest_bytes(),
            export_bytes: store.map_or(0, |store| store.export_bytes),
            needed: needed_by_peers(core, facts.now, store.is_none() || export.is_some()),
            recent: (!is_nearly_full(log)).then_some(self.recent.after),
            export,
            absent: store.and_then(|store| absent_members(facts, store)),
        };
        let within = |last, bytes| log.start_within(last, bytes);
        let (wanted, bound) = self.retention.start(&situation, within);

        let start = core.log_start().index;
        // Each step updates META.
        let are_few = wanted < start + self.options.keep_tail_entries / 8;
        if wanted <= start || (are_few && log.stored_bytes(start, wanted) <= STEP_BYTES) {
            return None;
        }

        let start = LogId::new(core.term_at(wanted)?, wanted);
        tracing::debug!(node = self.node, %start, ?bound, "the log is compacted");
        Some(start)
    }

    /// The applier has worked for this long on the entries up to `applied`.
    pub(crate) fn note_apply_time(&mut self, took: Duration, applied: LogIndex) {
        if let Backing::Store(store) = &mut self.backing {
            store.replay_time.add(took, applied);
        }
    }
}

fn absent_members(facts: &Facts<'_, impl Medium>, store: &Store) -> Option<Absent> {
    let core = facts.core;
    if is_nearly_full(facts.log) {
        return None;
    }

    let needs = peers(core).filter_map(|(node, peer)| {
        if core.is_leader() {
            (!core.needs_snapshot(node)).then_some(peer.match_index)
        } else {
            // A follower may lead when the member returns, and does not know what that member has.
            (!peer.connected).then_some(0)
        }
    });

    let room = facts.log.usable_room().filter(|room| room.size > 0);
    Some(Absent {
        needed: needs.min()?,
        free_bytes: room.map(|room| room.free),
        store_bytes: facts.context.footprint.store_bytes(),
        quick_replay: store.replay_time.start(),
    })
}

/// Whether one more segment would reach into the disk's reserve.
fn is_nearly_full(log: &LogStorage<impl Medium>) -> bool {
    let room = log.usable_room().filter(|room| room.size > 0);
    log.disk_full() || room.is_some_and(|room| room.free < reserve(room) + log.segment_bytes())
}

/// On the leader, the index after which a live peer still needs entries. A peer that waits for a snapshot needs none
/// until the leader has one.
fn needed_by_peers(core: &RaftCore, now: Micros, has_snapshot: bool) -> Option<LogIndex> {
    if !core.is_leader() {
        return None;
    }
    let alive = live_peers(core, now).filter(|(node, _)| has_snapshot || !core.needs_snapshot(*node));
    alive.map(|(_, peer)| peer.snapshot.unwrap_or(peer.match_index)).min()
}
