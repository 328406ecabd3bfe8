//! Snapshots of a state machine on disk. A sync of its store lets the log be compacted, and a peer that needs a
//! snapshot gets an [`Export`] of a view.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::compaction::{live_peers, peers};
use super::recipients::Recipients;
use super::replay_time::ReplayTime;
use super::{Snapshots, Taking};
use crate::core::{Input, RaftCore, SnapshotInput};
use crate::network::RaftNetwork;
use crate::node::apply::applier::ApplyJob;
use crate::node::apply::replica_error::StoreFailure;
use crate::node::apply::snapshotter::SnapshotJob;
use crate::node::apply::store::StoreCut;
use crate::node::driver::{Cause, Driver, Now};
use crate::node::events::NodeEvent;
use crate::node::status::Retried;
use crate::snapshot::{Backoff, Export, no_room, takes_reserve};
use crate::types::{LogId, LogIndex, Micros, NodeId};
use crate::wal::Medium;

/// How long an export is kept for a peer that is silent, or while another node leads, so that its transfer can resume.
const LINGER: Micros = 60_000_000;
/// An export that fails within this time and these bytes costs too little to be worth a longer pause.
const CHEAP_TIME: Micros = 250_000;
const CHEAP_BYTES: u64 = 1 << 20;

/// Tracks the syncs and exports of a store on disk.
#[derive(Default)]
pub(super) struct StoreSnapshots {
    /// A start finds the state of this entry at least; with its log time.
    pub(super) durable: Option<(LogId, Micros)>,
    pub(super) exporting: Option<Exporting>,
    /// The size of the latest export.
    pub(super) export_bytes: u64,
    pub(super) replay_time: ReplayTime,
    pub(super) recipients: Recipients,
    /// Counts the exports that have failed at this node since no peer needed one.
    failures: Backoff,
}

/// An export, from its request on.
pub(super) struct Exporting {
    /// The receivers of this snapshot need no entries up to this index.
    pub(super) after: LogIndex,
    /// Bytes of the entries since, as they are sent: without the padding that they have in the log.
    pub(super) bytes_since: u64,
    began: Micros,
    /// When a peer last needed it.
    needed: Micros,
    /// The bytes that the store has exported so far.
    pub(super) read: Arc<AtomicU64>,
    /// The free bytes of the disk when it began.
    free_before: Option<u64>,
    ready: Option<Arc<Export>>,
}

impl Exporting {
    fn has_cost_little(&self, now: Micros) -> bool {
        let read = self.read.load(Ordering::Relaxed);
        self.ready.is_none() && read < CHEAP_BYTES && now < self.began + CHEAP_TIME
    }
}

impl StoreSnapshots {
    pub(super) fn export(&self) -> Option<&Arc<Export>> {
        self.exporting.as_ref()?.ready.as_ref()
    }
}

impl Snapshots {
    pub(super) fn export(&mut self, core: &RaftCore, node: NodeId, mut cut: Box<StoreCut>) {
        let Some(exporting) = &self.store.exporting else {
            return;
        };
        cut.head.genesis = core.genesis();
        let last = cut.head.last;
        tracing::info!(node, %last, "reading the store for a peer that needs a snapshot");
        (self.jobs)(SnapshotJob::Export(cut, Arc::clone(&exporting.read)));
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
            snapshots.cut_at = last.index;
            snapshots.bytes_since = 0;
            snapshots.store.durable = Some((last, time_us));
            snapshots.counters.taken += 1;
            self.shared.emit(NodeEvent::SnapshotTaken { last });
            self.compact(now);
        }
    }

    /// The free bytes of the log's disk, as of about a second ago.
    pub(super) fn free_bytes(&self) -> Option<u64> {
        self.log.usable_room().map(|room| room.free)
    }

    /// Begins an export when a peer can take one, and ends it when none can.
    pub(super) fn drive_export(&mut self, now: Now) {
        for (node, query) in self.snapshots.store.recipients.update(&self.core, now.mono) {
            self.query(node, query);
        }
        let store = &mut self.snapshots.store;
        #[cfg(feature = "grpc")]
        (self.shared.footprint).set_exporting(store.exporting.is_some());
        let needed =
            live_peers(&self.core, now.mono).any(|(node, _)| self.core.needs_snapshot(node));
        if !needed {
            store.failures = Backoff::default();
            self.shared.clear_failure(Retried::Export);
        }
        let Some(exporting) = &mut store.exporting else {
            return self.begin_export_if_due(now);
        };
        if needed {
            exporting.needed = now.mono;
        }
        let Some(export) = &exporting.ready else {
            return;
        };
        let size = export.snapshot.sum.len;
        if let Some((room, before)) = self.log.usable_room().zip(exporting.free_before) {
            // Beside any file, an export costs what the log and the store grow by while it is held.
            let taken = before.saturating_sub(room.free);
            if takes_reserve(room, taken) {
                let why = no_room(&**self.log.files(), room, taken);
                return self.postpone_export(now, &why.to_string());
            }
        }
        let options = &self.snapshots.options;
        let applied = self.shared.applied_index();
        let are_many = applied - exporting.after > options.keep_for_peers_entries;
        let outgrown = are_many && exporting.bytes_since > size
            || self.log.stored_bytes(exporting.after, applied) > options.max_log_bytes(size);
        let start = self.core.log_start().index;
        let all_served =
            self.core.is_leader() && peers(&self.core).all(|(_, peer)| peer.match_index >= start);
        let unneeded = !needed && all_served || now.mono > exporting.needed + LINGER;
        let recipients = &mut store.recipients;
        recipients.postpone_if_still(&self.core, now.mono, size, options.chunk_bytes);
        let all_wait = !recipients.is_empty() && !recipients.any_ready(now.mono);
        if outgrown || unneeded || all_wait || exporting.after < start {
            self.end_export(now);
        }
    }

    fn begin_export_if_due(&mut self, now: Now) {
        let applied = self.shared.applied_index();
        let free = self.free_bytes();
        let store = &mut self.snapshots.store;
        if store.recipients.any_ready(now.mono)
            && store.failures.is_due(now.mono, free)
            && applied >= self.core.log_start().index
            && self.applying.skips.are_listed_at(&self.core, applied)
        {
            store.exporting = Some(Exporting {
                after: applied,
                bytes_since: 0,
                began: now.mono,
                needed: now.mono,
                read: Arc::default(),
                free_before: free,
                ready: None,
            });
            (self.apply)(ApplyJob::Cut);
            // While a view of an unsynced transaction is held, redb reuses no page at all.
            self.snapshots.wanted = true;
        }
    }

    fn end_export(&mut self, now: Now) {
        let ended = self.snapshots.store.exporting.take();
        let Some(export) = ended.and_then(|exporting| exporting.ready) else {
            return;
        };
        if export.is_file() {
            (self.snapshots.jobs)(SnapshotJob::Discard(export));
        }
        let none = SnapshotInput::Stored(None);
        self.step(now, Input::Snapshot(none), Cause::Other);
    }

    /// The store itself still works. To fail here would let one joining node stop each leader in turn.
    pub(super) fn postpone_export(&mut self, now: Now, why: &str) {
        let store = &mut self.snapshots.store;
        let failed = store.exporting.as_ref();
        if failed.is_some_and(|failed| failed.has_cost_little(now.mono)) {
            store.failures = Backoff::default();
        }
        let free = failed.and_then(|failed| failed.free_before);
        let again_in_s = store.failures.fail(now.mono, free) / 1_000_000;
        let node = self.shared.me.node;
        tracing::error!(
            node,
            why,
            again_in_s,
            "the store cannot be exported for a peer"
        );
        self.shared.show_failure(Retried::Export, why);
        self.end_export(now);
    }

    pub(super) fn exported(&mut self, now: Now, export: Arc<Export>) {
        self.shared.clear_failure(Retried::Export);
        let store = &mut self.snapshots.store;
        if let Some(exporting) = &mut store.exporting {
            store.export_bytes = export.snapshot.sum.len;
            let mark = SnapshotInput::Stored(Some(export.snapshot.mark()));
            exporting.ready = Some(export);
            store.recipients.start_over(now.mono);
            self.step(now, Input::Snapshot(mark), Cause::Other);
        }
    }

    pub(super) fn fail_store(&mut self, now: Now, why: &str) {
        self.fail(now, StoreFailure::Failed(why.to_owned()).to_string());
        self.execute_all(now, &mut Cause::Other);
    }
}
