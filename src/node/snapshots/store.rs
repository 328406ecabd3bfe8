//! Snapshots of a state machine on disk. A sync of its store lets the log be compacted, and a peer that needs a
//! snapshot gets an [`Export`] of a view.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::action::Action;
use super::peers::{live_peers, peers};
use super::recipients::Recipients;
use super::replay_time::ReplayTime;
use crate::core::{RaftCore, SnapshotInput};
use crate::node::apply::applier::ApplyJob;
use crate::node::apply::snapshotter::SnapshotJob;
use crate::node::apply::store::StoreCut;
use crate::node::facts::Facts;
use crate::snapshot::{CopyAttempts, Export, SnapshotOptions, StoredSnapshot, no_room, takes_reserve};
use crate::types::{AdviceKind, LogId, LogIndex, Micros, WriteId};
use crate::wal::Medium;

/// How long an export is kept for a peer that is silent, or while another node leads, so that its transfer can resume.
const LINGER: Micros = 60_000_000;
/// An export that fails within this time and these bytes costs too little to be worth a longer pause.
const CHEAP_TIME: Micros = 250_000;
const CHEAP_BYTES: u64 = 1 << 20;

/// Tracks the syncs, exports and imports of a store on disk.
#[derive(Default)]
pub(super) struct Store {
    /// A start finds the state of this entry at least; with its log time.
    pub(super) durable: Option<(LogId, Micros)>,
    pub(super) exporting: Option<Exporting>,
    /// The size of the latest export.
    pub(super) export_bytes: u64,
    pub(super) replay_time: ReplayTime,
    pub(super) recipients: Recipients,
    /// Counts the exports that have failed at this node since no peer needed one.
    failures: CopyAttempts,
    /// Snapshots that the store has yet to import, each with the write of the log that it still waits for.
    pub(super) imports: Vec<(Option<WriteId>, StoredSnapshot)>,
    /// The bytes that the store has read of the first of `imports`.
    pub(super) imported_bytes: Arc<AtomicU64>,
}

/// An export, from its request on.
pub(super) struct Exporting {
    /// The receivers of this snapshot need no entries up to this index.
    after: LogIndex,
    /// Bytes of the entries since, as they are sent: without the padding that they have in the log.
    bytes_since: u64,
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

impl Store {
    pub(super) fn new(durable: Option<(LogId, Micros)>) -> Self {
        Self { durable, ..Self::default() }
    }

    pub(super) fn export(&self) -> Option<&Arc<Export>> {
        self.exporting.as_ref()?.ready.as_ref()
    }

    /// The index after which the receivers of the present export need entries.
    pub(super) fn exported_after(&self) -> Option<LogIndex> {
        Some(self.exporting.as_ref()?.after)
    }

    /// The bytes that the store has read of the export that it imports, and the size of that export.
    pub(super) fn import_progress(&self) -> Option<(u64, u64)> {
        let (_, export) = self.imports.first()?;
        Some((self.imported_bytes.load(Ordering::Relaxed), export.sum.len))
    }

    pub(super) fn note_applying(&mut self, bytes: u64) {
        if let Some(exporting) = &mut self.exporting {
            exporting.bytes_since += bytes;
        }
    }

    /// Has the snapshotter read the view that the applier has opened for an export.
    pub(super) fn read_view(&self, core: &RaftCore, mut cut: Box<StoreCut>, actions: &mut Vec<Action>) {
        let Some(exporting) = &self.exporting else {
            return;
        };
        cut.head.genesis = core.genesis();
        let node = core.me().node;
        let last = cut.head.last;
        tracing::info!(node, %last, "reading the store for a peer that needs a snapshot");
        actions.push(Action::Job(SnapshotJob::Export(cut, Arc::clone(&exporting.read))));
    }

    /// Begins an export when a peer can take one, and ends it when none can. Returns whether it has begun one.
    pub(super) fn drive_export(
        &mut self,
        facts: &Facts<'_, impl Medium>,
        options: &SnapshotOptions,
        actions: &mut Vec<Action>,
    ) -> bool {
        let now = facts.now;
        let core = facts.core;
        let queries = self.recipients.update(core, now).into_iter();
        actions.extend(queries.map(|(node, query)| Action::Query(node, query)));
        facts.context.footprint.set_exporting(self.exporting.is_some());

        let needed = live_peers(core, now).any(|(node, _)| core.needs_snapshot(node));
        if !needed {
            self.failures = CopyAttempts::default();
            facts.context.advise(AdviceKind::ExportFails, None);
        }

        if self.exporting.is_none() {
            return self.begin_export_if_due(facts, actions);
        }
        self.review_export(facts, options, needed, actions);
        false
    }

    fn begin_export_if_due(&mut self, facts: &Facts<'_, impl Medium>, actions: &mut Vec<Action>) -> bool {
        let now = facts.now;
        let applied = facts.context.applied_index();
        let free = facts.log.usable_room().map(|room| room.free);
        let is_due = self.recipients.any_ready(now)
            && self.failures.is_due(now, free)
            && applied >= facts.core.replication_start()
            && facts.skips.are_listed_at(facts.core, applied);

        if is_due {
            self.exporting = Some(Exporting {
                after: applied,
                bytes_since: 0,
                began: now,
                needed: now,
                read: Arc::default(),
                free_before: free,
                ready: None,
            });
            actions.push(Action::Apply(ApplyJob::Cut));
        }
        is_due
    }

    /// Ends the export if it costs too much or serves no peer. A live peer still lacks it if it is `needed`.
    fn review_export(
        &mut self,
        facts: &Facts<'_, impl Medium>,
        options: &SnapshotOptions,
        needed: bool,
        actions: &mut Vec<Action>,
    ) {
        let now = facts.now;
        let core = facts.core;
        let log = facts.log;
        let Some(exporting) = &mut self.exporting else {
            return;
        };
        if needed {
            exporting.needed = now;
        }
        let Some(export) = &exporting.ready else {
            return;
        };

        let size = export.snapshot.sum.len;
        if let Some((room, before)) = log.usable_room().zip(exporting.free_before) {
            // Beside any file, an export costs what the log and the store grow by while it is held.
            let taken = before.saturating_sub(room.free);
            if takes_reserve(room, taken) {
                let why = no_room(&**log.files(), room, taken);
                return self.postpone_export(facts, &why.to_string(), actions);
            }
        }

        let applied = facts.context.applied_index();
        let are_many = applied - exporting.after > options.keep_for_peers_entries;
        let outgrown = are_many && exporting.bytes_since > size
            || log.stored_bytes(exporting.after, applied) > options.max_log_bytes(size);
        let start = core.replication_start();
        let all_served = core.is_leader() && peers(core).all(|(_, peer)| peer.match_index >= start);
        let unneeded = !needed && all_served || now > exporting.needed + LINGER;

        let recipients = &mut self.recipients;
        recipients.postpone_if_still(core, now, size, options.chunk_bytes, &facts.context.links);
        let all_wait = !recipients.is_empty() && !recipients.any_ready(now);
        if outgrown || unneeded || all_wait || exporting.after < start {
            self.end_export(actions);
        }
    }

    fn end_export(&mut self, actions: &mut Vec<Action>) {
        let Some(export) = self.exporting.take().and_then(|ended| ended.ready) else {
            return;
        };
        if export.is_file() {
            actions.push(Action::Job(SnapshotJob::Discard(export)));
        }
        actions.push(Action::Step(SnapshotInput::Stored(None)));
    }

    /// The store itself still works. To fail here would let one joining node stop each leader in turn.
    pub(super) fn postpone_export(&mut self, facts: &Facts<'_, impl Medium>, why: &str, actions: &mut Vec<Action>) {
        let failed = self.exporting.as_ref();
        if failed.is_some_and(|failed| failed.has_cost_little(facts.now)) {
            self.failures = CopyAttempts::default();
        }
        let free = failed.and_then(|failed| failed.free_before);
        let again_in_s = self.failures.fail(facts.now, free) / 1_000_000;
        let node = facts.context.me.node;
        tracing::error!(node, why, again_in_s, "the store cannot be exported for a peer");
        facts.context.advise(AdviceKind::ExportFails, format!("the store could not be exported for a peer: {why}"));
        self.end_export(actions);
    }

    pub(super) fn exported(&mut self, facts: &Facts<'_, impl Medium>, export: Arc<Export>, actions: &mut Vec<Action>) {
        facts.context.advise(AdviceKind::ExportFails, None);
        if let Some(exporting) = &mut self.exporting {
            self.export_bytes = export.snapshot.sum.len;
            let mark = SnapshotInput::Stored(Some(export.snapshot.mark()));
            exporting.ready = Some(export);
            self.recipients.start_over(facts.now);
            actions.push(Action::Step(mark));
        }
    }
}
