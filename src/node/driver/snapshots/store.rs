//! Snapshots of a state machine on disk. A sync of its store lets the log be compacted, and a peer that needs a
//! snapshot gets an [`Export`] of a view.

use std::sync::Arc;

use super::compaction::{live_peers, peers};
use super::{Snapshots, Taking};
use crate::core::{Input, RaftCore, SnapshotInput};
use crate::network::RaftNetwork;
use crate::node::apply::applier::ApplyJob;
use crate::node::apply::replica_error::StoreFailure;
use crate::node::apply::snapshotter::SnapshotJob;
use crate::node::apply::store::StoreCut;
use crate::node::context::NodeContext;
use crate::node::driver::{Cause, Driver, Now};
use crate::node::events::NodeEvent;
use crate::node::status::Retried;
use crate::snapshot::Export;
use crate::types::{LogId, LogIndex, Micros, NodeId};
use crate::wal::Medium;

/// How long an export is kept for a peer that is silent, or while another node leads, so that its transfer can resume.
const LINGER: Micros = 60_000_000;

/// How long after a failed export of a stream the next one may begin.
const RETRY: Micros = 10_000_000;

/// Tracks the syncs and exports of a store on disk.
#[derive(Default)]
pub(super) struct StoreSnapshots {
    /// A start finds the state of this entry at least; with its log time.
    pub(super) durable: Option<(LogId, Micros)>,
    pub(super) exporting: Option<Exporting>,
    /// The size of the latest export.
    pub(super) export_bytes: u64,
    /// No export begins before this time.
    retry_at: Micros,
}

/// An export, from its request on.
pub(super) struct Exporting {
    /// The receivers of this snapshot need no entries up to this index.
    pub(super) after: LogIndex,
    /// Bytes of the entries since, as they are sent: without the padding that they have in the log.
    pub(super) bytes_since: u64,
    /// When a peer last needed it.
    needed: Micros,
    ready: Option<Arc<Export>>,
}

impl StoreSnapshots {
    pub(super) fn export(&self) -> Option<&Arc<Export>> {
        self.exporting.as_ref()?.ready.as_ref()
    }

    /// The store itself still works. To fail here would let one joining node stop each leader in turn.
    pub(super) fn postpone_export(&mut self, shared: &NodeContext, now: Now, why: &str) {
        shared.show_failure(Retried::Export, why);
        let node = shared.me.node;
        tracing::error!(
            node,
            why,
            "the store cannot be exported for a peer; trying again in 10 s"
        );
        (self.exporting, self.retry_at) = (None, now.mono + RETRY);
    }
}

impl Snapshots {
    pub(super) fn export(&mut self, core: &RaftCore, node: NodeId, mut cut: Box<StoreCut>) {
        cut.head.genesis = core.genesis();
        let last = cut.head.last;
        tracing::info!(node, %last, "reading the store for a peer that needs a snapshot");
        (self.jobs)(SnapshotJob::Export(cut));
    }
}

impl<M: Medium, N: RaftNetwork> Driver<M, N> {
    /// A store is synced when it is opened.
    pub(in crate::node::driver) fn note_opened_store(&mut self) {
        let opened = self.shared.view.latest();
        if let Some(at) = opened.filter(|at| self.shared.machine.on_disk && at.id.index > 0) {
            self.snapshots.store.durable = Some((at.id, at.time_us));
            self.snapshots.cut_at = at.id.index;
        }
    }

    pub(super) fn synced(&mut self, now: Now, last: LogId, time_us: Micros) {
        let snapshots = &mut self.snapshots;
        snapshots.taking = Taking::Not(now.mono);
        // A received snapshot may have been installed meanwhile.
        if last.index > snapshots.cut_at {
            (snapshots.cut_at, snapshots.bytes_since) = (last.index, 0);
            snapshots.store.durable = Some((last, time_us));
            snapshots.counters.taken += 1;
            self.shared.emit(NodeEvent::SnapshotTaken { last });
            self.compact(now);
        }
    }

    /// Begins an export when a peer needs one, and ends it when none does.
    pub(super) fn drive_export(&mut self, now: Now) {
        let (applied, start) = (self.shared.applied_index(), self.core.log_start().index);
        let needed =
            live_peers(&self.core, now.mono).any(|(node, _)| self.core.needs_snapshot(node));
        let all_served =
            self.core.is_leader() && peers(&self.core).all(|it| it.1.match_index >= start);
        #[cfg(feature = "grpc")]
        (self.shared.footprint).set_exporting(self.snapshots.store.exporting.is_some());
        let Some(exporting) = &mut self.snapshots.store.exporting else {
            if !needed {
                self.shared.clear_failure(Retried::Export);
            }
            let may_begin = now.mono >= self.snapshots.store.retry_at;
            if needed
                && may_begin
                && applied >= start
                && self.applying.skips.are_listed_at(&self.core, applied)
            {
                self.snapshots.store.exporting = Some(Exporting {
                    after: applied,
                    bytes_since: 0,
                    needed: now.mono,
                    ready: None,
                });
                (self.apply)(ApplyJob::Cut);
                // While a view of an unsynced transaction is held, redb reuses no page at all.
                self.snapshots.wanted = true;
            }
            return;
        };
        if needed {
            exporting.needed = now.mono;
        }
        let Some(export) = &exporting.ready else {
            return;
        };
        let (options, size) = (&self.snapshots.options, export.snapshot.sum.len);
        let are_many = applied - exporting.after > options.keep_for_peers_entries;
        let outgrown = are_many && exporting.bytes_since > size
            || self.log.stored_bytes(exporting.after, applied) > options.max_log_bytes(size);
        let unneeded = !needed && all_served || now.mono > exporting.needed + LINGER;
        if outgrown || unneeded || exporting.after < start {
            let ended = self.snapshots.store.exporting.take();
            if let Some(export) = ended.and_then(|it| it.ready).filter(|it| it.is_file()) {
                (self.snapshots.jobs)(SnapshotJob::Discard(export));
            }
            let none = SnapshotInput::Stored(None);
            self.step(now, Input::Snapshot(none), Cause::Other);
        }
    }

    pub(super) fn exported(&mut self, now: Now, export: Arc<Export>) {
        self.shared.clear_failure(Retried::Export);
        let store = &mut self.snapshots.store;
        if let Some(exporting) = &mut store.exporting {
            store.export_bytes = export.snapshot.sum.len;
            let mark = SnapshotInput::Stored(Some(export.snapshot.mark()));
            exporting.ready = Some(export);
            self.step(now, Input::Snapshot(mark), Cause::Other);
        }
    }

    pub(super) fn fail_store(&mut self, now: Now, why: &str) {
        self.fail(now, StoreFailure::Failed(why.to_owned()).to_string());
        self.execute_all(now, &mut Cause::Other);
    }
}
