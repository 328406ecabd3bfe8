//! What has to be true of snapshots after every turn.

use super::compaction::{live_peers, peers};
use crate::core::SnapshotMark;
use crate::network::RaftNetwork;
use crate::node::driver::Driver;
use crate::types::{LogIndex, Micros, NodeId};
use crate::wal::Medium;

/// The figures after the previous turn.
#[derive(Default)]
pub(in crate::node::driver) struct SnapshotObserver {
    newest: LogIndex,
    start: LogIndex,
    offered: Vec<(NodeId, SnapshotMark)>,
    /// The index after which an export began.
    exported: Option<LogIndex>,
}

impl SnapshotObserver {
    /// Returns each subject, and whether the driver is right about it.
    pub(in crate::node::driver) fn check<M: Medium, N: RaftNetwork>(
        &mut self,
        driver: &Driver<M, N>,
        now: Micros,
    ) -> [(&'static str, bool); 5] {
        let (core, snapshots) = (&driver.core, &driver.snapshots);
        let offered = |(node, _)| Some((node, core.snapshot_for(node)?));
        let current = Self {
            newest: snapshots.newest().map_or(0, |last| last.index),
            start: core.log_start().index,
            offered: peers(&driver.core).filter_map(offered).collect(),
            exported: snapshots.store.exporting.as_ref().map(|it| it.after),
        };
        let before = std::mem::replace(self, current);
        let covers = self.newest >= before.newest.max(self.start);
        // A transfer may continue with an older file, and an export may be older than the store.
        let offers = self.offered.iter().all(|offer| {
            let last = offer.1.last;
            let recent = last.index >= before.newest || before.offered.contains(offer);
            snapshots.sending.is_sent(last) && (recent || driver.shared.machine.on_disk)
        });
        let begins = before.exported.is_none() && self.exported.is_some();
        let wanted = peers(&driver.core).any(|(node, _)| core.needs_snapshot(node));
        let receives = live_peers(&driver.core, now).any(|(node, peer)| {
            peer.snapshot.is_some() && core.needs_snapshot(node) && peer.match_index < before.start
        });
        let kept = snapshots.options.keep_for_peers_entries;
        let usable = |after| after >= before.start && driver.shared.applied_index() <= after + kept;
        let cut_off = receives && self.exported.is_none() && before.exported.is_some_and(usable);
        let installs = snapshots.receiving.whole.is_some();
        [
            ("its newest snapshot", covers),
            ("the snapshots that it offers", offers),
            ("an install's end", installs == core.is_installing()),
            ("an export's begin", !begins || wanted || !core.is_leader()),
            ("an export's end", !cut_off),
        ]
    }
}

impl<M: Medium, N: RaftNetwork> Driver<M, N> {
    /// Whether a leader holds an export although all peers can continue from its log.
    pub(crate) fn has_unused_export(&self) -> bool {
        let start = self.core.log_start().index;
        let served = peers(&self.core).all(|(_, peer)| peer.match_index >= start);
        self.snapshots.store.exporting.is_some() && self.core.is_leader() && served
    }
}
