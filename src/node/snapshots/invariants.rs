//! What has to be true of snapshots after every turn.

use super::Snapshots;
use super::peers::{live_peers, peers};
use super::store::Store;
use crate::core::{RaftCore, SnapshotMark};
use crate::types::{LogIndex, Micros, NodeId};

/// The figures after the previous turn.
#[derive(Default)]
pub(crate) struct SnapshotObserver {
    newest: LogIndex,
    start: LogIndex,
    offered: Vec<(NodeId, SnapshotMark)>,
    /// The index after which an export began.
    exported: Option<LogIndex>,
}

impl SnapshotObserver {
    /// Returns each subject, and whether the driver is right about it.
    pub(crate) fn check(
        &mut self,
        snapshots: &Snapshots,
        core: &RaftCore,
        applied: LogIndex,
        now: Micros,
    ) -> [(&'static str, bool); 5] {
        let store = snapshots.backing.store();
        let offered = |(node, _)| Some((node, core.snapshot_for(node)?));
        let current = Self {
            newest: snapshots.newest().map_or(0, |last| last.index),
            start: core.log_start().index,
            offered: peers(core).filter_map(offered).collect(),
            exported: store.and_then(Store::exported_after),
        };
        let before = std::mem::replace(self, current);

        let covers = self.newest >= before.newest.max(self.start);
        // A transfer may continue with an older file, and an export may be older than the store.
        let offers = self.offered.iter().all(|offer| {
            let last = offer.1.last;
            let recent = last.index >= before.newest || before.offered.contains(offer);
            snapshots.sending.is_sent(last) && (recent || store.is_some())
        });

        let begins = before.exported.is_none() && self.exported.is_some();
        let wanted = peers(core).any(|(node, _)| core.needs_snapshot(node));
        let receives = live_peers(core, now).any(|(node, peer)| {
            peer.snapshot.is_some() && core.needs_snapshot(node) && peer.match_index < before.start
        });
        let kept = snapshots.options.keep_for_peers_entries;
        let usable = |after| after >= before.start && applied <= after + kept;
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

impl Snapshots {
    /// Whether a leader holds an export although all peers can continue from its log.
    pub(crate) fn has_unused_export(&self, core: &RaftCore) -> bool {
        let start = core.replication_start();
        let served = peers(core).all(|(_, peer)| peer.match_index >= start);
        self.backing.store().and_then(Store::exported_after).is_some() && core.is_leader() && served
    }
}
