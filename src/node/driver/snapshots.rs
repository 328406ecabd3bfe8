//! Snapshots: when one is taken, stored and removed. The core decides which peers receive one; the snapshotter does
//! everything that waits for a disk.

use std::io;
use std::sync::Arc;

mod compaction;
mod incoming;
#[cfg(any(test, feature = "sim"))]
mod invariants;
mod receiving;
mod recipients;
mod replay_time;
mod report;
mod sending;
mod store;
mod unreadable;

use super::apply::Skips;
use super::{Driver, Now};
use crate::core::{Input, RaftCore, SnapshotInput, SnapshotStatus};
use crate::labels::NodeLabels;
use crate::network::{ForwardOutcome, RaftNetwork};
use crate::node::apply::applier::ApplyJob;
use crate::node::apply::rebuild::History;
use crate::node::apply::replica_state::{FrozenState, replica_digest};
use crate::node::apply::snapshotter::{SnapshotEvent, SnapshotJob};
use crate::node::context::NodeContext;
use crate::node::driver::Cause;
use crate::node::events::NodeEvent;
use crate::node::findings::Check;
use crate::node::metrics::transfers::Transfer;
use crate::node::status::{Retried, SnapshotCounters};
use crate::snapshot::{SnapshotHead, SnapshotOptions, StoredSnapshot};
use crate::state_machine::Unreadable;
use crate::types::{LogId, LogIndex, Micros, NodeId};
use crate::wal::{LogStorage, Medium};
use incoming::Incoming;
#[cfg(any(test, feature = "sim"))]
pub(super) use invariants::SnapshotObserver;
use receiving::Receiving;
use sending::Sending;
use store::StoreSnapshots;
use unreadable::UnreadableSnapshots;

/// Pause after a snapshot that could not be written.
const RETRY: Micros = 1_000_000;

/// Queues jobs for the snapshotter.
pub(crate) type SnapshotSink = Box<dyn FnMut(SnapshotJob) + Send>;

/// The parts of a driver for snapshots.
pub(crate) struct SnapshotParts {
    pub(crate) options: SnapshotOptions,
    /// The snapshot that the state was restored from.
    pub(crate) stored: Option<StoredSnapshot>,
    /// The other snapshots on the disk, newest first.
    pub(crate) unused: Vec<LogId>,
    pub(crate) jobs: SnapshotSink,
}

/// Tracks the snapshots that this node takes, keeps, sends and receives.
pub(super) struct Snapshots {
    node: NodeId,
    options: SnapshotOptions,
    jobs: SnapshotSink,
    /// The newest durable snapshot.
    stored: Option<StoredSnapshot>,
    /// Takes the place of snapshot files if the state machine is on disk.
    store: StoreSnapshots,
    /// The newest snapshot that the start could not use, as after a crash during its install. It stays until the state has
    /// passed it: after a loss of quorum it may be the best copy.
    unused: Option<LogId>,
    /// The snapshot from which the applier rebuilds its state after a panic. It stays until the next start.
    rebuilt_from: Option<LogId>,
    taking: Taking,
    unreadable: UnreadableSnapshots,
    /// Snapshots that are being removed. One that was taken and one that was received at the same entry have the same
    /// file name.
    removing: Vec<LogId>,
    /// The last entry of the latest snapshot, written or not.
    cut_at: LogIndex,
    /// Bytes of entries that went to the applier since, approximately and without their padding in the log.
    bytes_since: u64,
    /// The index of the newest snapshot, and the stored bytes of the entries that arrived while it was written.
    arrived: (LogIndex, u64),
    /// A snapshot was requested, regardless of the options.
    wanted: bool,
    sending: Sending,
    receiving: Receiving,
    /// Only a node with a store on disk reads this.
    incoming: Incoming,
    counters: SnapshotCounters,
}

enum Taking {
    /// None is being taken, and none will be before this time.
    Not(Micros),
    /// The applier was asked for a frozen state, or to sync its store.
    Cutting,
    /// The frozen state has entries that are not durable on this node. After a power cut the log would not continue from
    /// its snapshot.
    WaitsForTheLog(Box<FrozenState>),
    /// The snapshotter writes it, since this time.
    Writing(LogId, Micros),
}

impl Snapshots {
    pub(super) fn new(parts: SnapshotParts, node: NodeId, labels: NodeLabels) -> Self {
        let SnapshotParts {
            options,
            stored,
            unused,
            jobs,
        } = parts;
        let mut unused = unused.into_iter();
        let mut snapshots = Self {
            node,
            options,
            jobs,
            stored,
            store: StoreSnapshots::default(),
            unused: unused.next(),
            rebuilt_from: None,
            taking: Taking::Not(0),
            unreadable: UnreadableSnapshots::new(labels),
            removing: Vec::new(),
            cut_at: stored.map_or(0, |stored| stored.last.index),
            bytes_since: 0,
            arrived: (stored.map_or(0, |stored| stored.last.index), 0),
            wanted: false,
            sending: Sending::default(),
            receiving: Receiving::default(),
            incoming: Incoming::default(),
            counters: SnapshotCounters::default(),
        };
        unused.for_each(|last| snapshots.drop_unless_needed(last));
        snapshots
    }

    /// Counts `bytes` of entries that went to the applier.
    pub(super) fn note_applying(&mut self, bytes: usize) {
        self.bytes_since += bytes as u64;
        if let Some(exporting) = &mut self.store.exporting {
            exporting.bytes_since += bytes as u64;
        }
    }

    /// The entry up to which a start needs no log, and its log time.
    fn covered(&self) -> Option<(LogId, Micros)> {
        let in_file = self.stored.map(|stored| (stored.last, stored.time_us));
        in_file.or(self.store.durable)
    }

    /// Log time at the newest snapshot's last entry; 0 if there is none.
    pub(super) fn covered_us(&self) -> Micros {
        self.covered().map_or(0, |(_, time_us)| time_us)
    }

    /// The last entry of the newest durable snapshot.
    pub(super) fn newest(&self) -> Option<LogId> {
        self.covered().map(|(last, _)| last)
    }

    /// The size of the newest durable snapshot.
    pub(super) fn newest_bytes(&self) -> u64 {
        self.stored.map_or(0, |stored| stored.sum.len)
    }

    pub(super) fn counters(&self) -> SnapshotCounters {
        self.counters
    }

    /// Tells the leader why this node has no room for an export. The text is empty if it would take one.
    pub(super) fn export_refusal(&self) -> ForwardOutcome {
        self.incoming.answer()
    }

    pub(super) fn is_taking(&self) -> bool {
        !matches!(self.taking, Taking::Not(_))
    }

    /// Snapshots that are being taken, sent, received or removed.
    pub(super) fn under_way(&self) -> usize {
        let taken = usize::from(self.is_taking());
        taken + self.removing.len() + self.sending.len() + self.receiving.len()
    }

    pub(super) fn deadline(&self) -> Micros {
        self.sending.deadline()
    }

    /// A caller wants a snapshot that covers everything up to `index`. While one is being taken this does nothing: the
    /// caller asks again.
    pub(super) fn want(&mut self, index: LogIndex) {
        let newest = self.newest().map_or(0, |last| last.index);
        if newest < index && matches!(self.taking, Taking::Not(_)) {
            self.wanted = true;
            // A command may have removed the value that could not be read, so the caller need not wait out the pause.
            if self.unreadable.any() && index > self.cut_at {
                self.taking = Taking::Not(0);
            }
        }
    }

    fn is_due(&self, log: &LogStorage<impl Medium>, applied: LogIndex, skips: &Skips) -> bool {
        let options = &self.options;
        let new = applied.saturating_sub(self.cut_at);
        let due = || {
            let stored = log.stored_bytes(self.cut_at, applied);
            let many = options.every_entries > 0 && new >= options.every_entries
                || options.every_bytes > 0 && stored >= options.every_bytes;
            let worth = options.wait_bytes(self.newest_bytes(), self.node, self.cut_at);
            // Padding causes a snapshot only once the log has used up its share of the disk.
            many && (self.bytes_since >= worth || stored >= worth.max(options.every_bytes))
        };
        applied > 0 && skips.allow_snapshot(applied) && (self.wanted || new > 0 && due())
    }

    fn write(
        &mut self,
        core: &RaftCore,
        shared: &NodeContext,
        frozen: FrozenState,
        now: Now,
    ) -> Taking {
        let at = frozen.id;
        let known = core.configurations().iter();
        let Some((index, configuration)) = known.rev().find(|(index, _)| *index <= at.index) else {
            // A received snapshot was installed, and the log starts after this state.
            return Taking::Not(now.mono);
        };
        let head = SnapshotHead {
            cluster: shared.cluster,
            genesis: core.genesis(),
            last: frozen.id,
            time_us: frozen.time_us,
            digest: replica_digest(shared.machine, frozen.digest, &frozen.sessions),
            session_bytes: frozen.sessions.encoded_len(),
            configuration: (*index, configuration.encode()),
        };
        self.cut_at = at.index;
        (self.jobs)(SnapshotJob::Write(Box::new((frozen, head))));
        Taking::Writing(at, now.mono)
    }

    /// Removes a snapshot unless it is the newest, or is being written, read, sent or installed.
    fn drop_unless_needed(&mut self, last: LogId) {
        let newest = self.stored.is_some_and(|stored| stored.last == last);
        let written = matches!(self.taking, Taking::Writing(at, _) if at == last);
        let read = self.rebuilt_from == Some(last) || self.sending.is_sent(last);
        if !newest && !written && !read && !self.receiving.needs(last) {
            self.removing.push(last);
            (self.jobs)(SnapshotJob::Remove(last));
        }
    }
}

impl<M: Medium, N: RaftNetwork> Driver<M, N> {
    /// Does what is due, at the end of each turn.
    pub(super) fn drive_snapshots(&mut self, now: Now) {
        self.install_when_ready(now);
        self.take_snapshot(now);
        self.snapshots
            .send_waiting_chunks(now, self.shared.machine.on_disk);
        if now.mono >= self.next_status {
            self.end_transfers();
            let applied = self.shared.applied_index();
            if let Some(passed) = self.snapshots.unused.take_if(|last| last.index <= applied) {
                self.snapshots.drop_unless_needed(passed);
            }
            if self.shared.machine.on_disk {
                self.drive_export(now);
                let free = self.free_bytes();
                self.snapshots
                    .incoming
                    .update(now.mono, self.log.last().index, free);
                let mut published = self.shared.published();
                published.copy_troubles = self.snapshots.copy_troubles(now.mono);
                published.copy_progress = self.snapshots.copy_progress(now.mono);
            }
            self.compact(now);
        }
    }

    /// Gives the applier the newest snapshot and the entries after it, from which it can rebuild a state in memory.
    pub(super) fn request_rebuild(&mut self) {
        let stored = self.snapshots.stored;
        let first = stored.map_or(0, |stored| stored.last.index) + 1;
        self.snapshots.rebuilt_from = stored.map(|stored| stored.last);
        let snapshot = stored.map(|stored| {
            let shared = Arc::clone(&self.shared);
            let put = self.put_snapshot(stored.last, move || shared.is_halted());
            (stored.last, stored.time_us, put)
        });
        let runs = Box::new(self.log.read_later(first, self.applying.dispatched));
        (self.apply)(ApplyJob::Rebuild(History { snapshot, runs }));
    }

    pub(super) fn snapshot_event(&mut self, now: Now, event: SnapshotEvent) {
        match event {
            SnapshotEvent::Frozen(frozen) => {
                self.snapshots.bytes_since = 0;
                self.snapshots.taking = Taking::WaitsForTheLog(Box::new(frozen));
            }
            SnapshotEvent::Resting(state) => (self.snapshots.jobs)(SnapshotJob::Fingerprint(state)),
            SnapshotEvent::Fingerprinted(own) => self.health.fingerprints.finish(now.mono, own),
            SnapshotEvent::ReadBack(finding) => self.shared.advise(Check::ReadBack, finding),
            SnapshotEvent::Synced(last, time_us) => self.synced(now, last, time_us),
            SnapshotEvent::Cut(cut) => self.snapshots.export(&self.core, self.shared.me.node, cut),
            SnapshotEvent::Exported(export) => self.exported(now, export),
            SnapshotEvent::ExportFailed(why) => self.fail_store(now, &why),
            SnapshotEvent::StreamFailed(why) => self.postpone_export(now, &why),
            SnapshotEvent::NoRoom(no_room) => self.refuse_exports(now, no_room),
            SnapshotEvent::Written(written) => self.written(now, written),
            SnapshotEvent::Removed(last) => self.snapshots.removing.retain(|one| *one != last),
            SnapshotEvent::Read {
                to,
                id,
                offset,
                bytes,
            } => self.send_chunk(to, id, offset, bytes),
            SnapshotEvent::Checked { last, sum } => self.checked(now, last, sum),
            SnapshotEvent::Took {
                from,
                id,
                next_offset,
                status,
            } => {
                if status == SnapshotStatus::Damaged {
                    self.metrics.transfers.ended(Transfer::Damaged);
                }
                self.snapshots.incoming.note_received(now.mono, next_offset);
                let took = SnapshotInput::Took {
                    from,
                    id,
                    next_offset,
                    status,
                };
                self.step(now, Input::Snapshot(took), Cause::Other);
            }
            SnapshotEvent::Received { from, stored, head } => {
                self.received(now, from, stored, &head);
            }
            SnapshotEvent::Restored { last, result } if self.shared.machine.on_disk => {
                self.imported(now, last, result)
            }
            SnapshotEvent::Restored { last, result } => self.restored(now, last, result),
        }
    }

    fn take_snapshot(&mut self, now: Now) {
        if self.failure.is_some() || self.stopping || self.core.is_installing() {
            return;
        }
        let (applied, skips) = (self.shared.applied_index(), &self.applying.skips);
        match std::mem::replace(&mut self.snapshots.taking, Taking::Cutting) {
            Taking::Not(not_before)
                if now.mono >= not_before && self.snapshots.is_due(&self.log, applied, skips) =>
            {
                if self.shared.machine.on_disk {
                    // A request that comes during this sync is for the next one.
                    self.snapshots.wanted = false;
                    return (self.apply)(ApplyJob::Sync);
                }
                let inbox = std::sync::Arc::clone(&self.shared.inbox);
                let cut = move |frozen| {
                    let event = SnapshotEvent::Frozen(frozen);
                    inbox.enqueue(|queues| queues.snapshots.push(event));
                };
                (self.apply)(ApplyJob::Freeze(Box::new(cut)));
            }
            Taking::WaitsForTheLog(frozen)
                if frozen.id.index <= self.core.durable()
                    && !self.snapshots.removing.contains(&frozen.id) =>
            {
                self.snapshots.taking =
                    self.snapshots.write(&self.core, &self.shared, *frozen, now);
            }
            unchanged => self.snapshots.taking = unchanged,
        }
    }

    fn written(&mut self, now: Now, written: io::Result<StoredSnapshot>) {
        match written {
            Ok(stored) => {
                self.shared.clear_failure(Retried::Snapshot);
                self.snapshots.unreadable.clear();
                if let Taking::Writing(_, begun) = self.snapshots.taking {
                    let took = now.mono.saturating_sub(begun);
                    let snapshots = &self.shared.metrics.snapshots_took;
                    snapshots.record(took as f64 / 1e6);
                }
                self.snapshots.taking = Taking::Not(now.mono);
                let older = |newer: StoredSnapshot| newer.last.index > stored.last.index;
                if self.snapshots.stored.is_some_and(older) {
                    // A newer one was received and installed meanwhile.
                    return self.snapshots.drop_unless_needed(stored.last);
                }
                self.shared
                    .emit(NodeEvent::SnapshotTaken { last: stored.last });
                self.snapshots.wanted = false;
                self.snapshots.counters.taken += 1;
                self.store(now, stored);
            }
            Err(error) => {
                let cause = error
                    .get_ref()
                    .and_then(|cause| cause.downcast_ref::<Unreadable>());
                let (why, pause) = match cause {
                    Some(cause) => (
                        format!("the state cannot be read back, so correct its type: {cause}"),
                        self.snapshots.unreadable.add(&cause.field),
                    ),
                    None => (error.to_string(), RETRY),
                };
                self.shared.show_failure(Retried::Snapshot, &why);
                self.shared.emit(NodeEvent::SnapshotFailed { why });
                self.snapshots.taking = Taking::Not(now.mono + pause);
                self.snapshots.wanted = true;
            }
        }
    }

    /// Replaces the newest snapshot by this one, which is durable.
    fn store(&mut self, now: Now, stored: StoredSnapshot) {
        let before = self.snapshots.stored.replace(stored);
        let mark = SnapshotInput::Stored(Some(stored.mark()));
        self.step(now, Input::Snapshot(mark), Cause::Other);
        if let Some(before) = before {
            self.snapshots.drop_unless_needed(before.last);
        }
        self.compact(now);
    }
}
