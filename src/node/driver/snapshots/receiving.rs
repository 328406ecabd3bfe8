//! Receiving and installing a snapshot.
//!
//! First the file is durable under its name, then the state machine restores it, then the log starts after it. A crash
//! before the last step leaves the replica as it was.
//!
//! A store on disk cannot go back, so it comes last: it imports the file once the log starts after it, durably. After a
//! crash the start does that.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;

use crate::core::{
    Configuration, Input, Message, SnapshotChunk, SnapshotInput, SnapshotMark, SnapshotOffer,
    SnapshotStatus,
};
use crate::entry::EntryBatch;
use crate::network::RaftNetwork;
use crate::node::apply::applier::{ApplyJob, Restoring};
use crate::node::apply::replica_error::LoadError;
use crate::node::apply::replica_state::Put;
use crate::node::apply::snapshotter::{SnapshotEvent, SnapshotJob};
use crate::node::driver::{Cause, Driver, Now};
use crate::node::events::NodeEvent;
use crate::node::metrics::transfers::Transfer;
use crate::node::status::Retried;
use crate::node::versions::versions_in;
use crate::snapshot::{NoRoom, REPLICA_FORMAT, SnapshotFolder, SnapshotHead, StoredSnapshot};
use crate::types::{LogId, ReplicaId, WriteId};
use crate::wal::Medium;

/// Received snapshots.
#[derive(Debug, Default)]
pub(super) struct Receiving {
    /// An offer that waits for the leader's first heartbeat.
    early_offer: Option<(ReplicaId, SnapshotOffer)>,
    /// The complete snapshot that is being installed.
    pub(super) whole: Option<StoredSnapshot>,
    /// The state machine has restored it; the log is next.
    restored: bool,
    /// Snapshots that the old log needs until these writes are durable.
    old: Vec<(WriteId, StoredSnapshot)>,
    /// Snapshots that a store has yet to import, each with the write of the log that it still waits for.
    imports: Vec<(Option<WriteId>, StoredSnapshot)>,
    /// The bytes that the store has read of the first of `imports`.
    imported_bytes: Arc<AtomicU64>,
}

impl<M: Medium, N: RaftNetwork> Driver<M, N> {
    pub(in crate::node::driver) fn take_offer(
        &mut self,
        now: Now,
        from: ReplicaId,
        offer: SnapshotOffer,
    ) {
        if offer.format != REPLICA_FORMAT {
            self.refuse_transfer(now, from, offer.id);
        } else if self.core.may_have_lost_data() {
            self.snapshots.receiving.early_offer = Some((from, offer));
        } else if self.snapshots.incoming.refusal.is_some() {
            let busy = SnapshotInput::Took {
                from,
                id: offer.id,
                next_offset: 0,
                status: SnapshotStatus::Busy,
            };
            self.feed(now, Input::Snapshot(busy));
        } else {
            self.snapshots.incoming.note_offer(now.mono, offer.len);
            (self.snapshots.jobs)(SnapshotJob::Offer { from, offer });
        }
    }

    /// Takes no export for a while. The leader learns of that by a query, or when it repeats its offer.
    pub(super) fn refuse_exports(&mut self, now: Now, NoRoom { why, free }: NoRoom) {
        let pause = self.snapshots.incoming.refuse(now.mono, why.clone(), free);
        tracing::error!(
            node = self.shared.me.node,
            why,
            again_in_s = pause / 1_000_000,
            "this node has no room for an export"
        );
    }

    /// A heartbeat has arrived: handles the offer that came before it, as if the network had delayed it.
    pub(in crate::node::driver) fn resume_early_offer(&mut self, now: Now) {
        if let Some((from, offer)) = self.snapshots.receiving.early_offer.take() {
            let offer = Message::SnapshotOffer(offer);
            self.message(now, from, offer, &EntryBatch::default(), &[]);
        }
    }

    fn refuse_transfer(&mut self, now: Now, from: ReplicaId, id: u128) {
        self.metrics.transfers.ended(Transfer::Refused);
        tracing::error!(%from, "a snapshot of another cluster or a newer release is refused");
        let refused = SnapshotInput::Took {
            from,
            id,
            next_offset: 0,
            status: SnapshotStatus::Refused,
        };
        self.step(now, Input::Snapshot(refused), Cause::Other);
    }

    pub(in crate::node::driver) fn take_chunk(
        &mut self,
        from: ReplicaId,
        chunk: SnapshotChunk,
        bytes: &[Bytes],
    ) {
        if self.snapshots.incoming.refusal.is_some() {
            return;
        }
        let bytes = bytes.to_vec();
        (self.snapshots.jobs)(SnapshotJob::Chunk { from, chunk, bytes });
    }

    pub(super) fn received(
        &mut self,
        now: Now,
        from: ReplicaId,
        stored: StoredSnapshot,
        head: &SnapshotHead,
    ) {
        let (index, payload) = &head.configuration;
        let supported = self
            .shared
            .machine
            .check_versions(versions_in(payload), self.core.packed_support());
        if let Err(why) = supported {
            self.shared.show_failure(Retried::Restore, &why.to_string());
        }
        match Configuration::decode(payload) {
            Ok(read) if head.cluster == self.shared.cluster && supported.is_ok() => {
                self.metrics.transfers.ended(Transfer::Received);
                let whole = &mut self.snapshots.receiving.whole;
                *whole = whole.or(Some(stored));
                let received = SnapshotInput::Received {
                    from,
                    mark: stored.mark(),
                    genesis: head.genesis,
                    configuration: (*index, Arc::new(read)),
                };
                self.step(now, Input::Snapshot(received), Cause::Other);
            }
            _ => self.refuse_transfer(now, from, stored.sum.id()),
        }
        if !self.core.is_installing() {
            // The core does not want it any more.
            self.snapshots.receiving.whole = None;
        }
        self.snapshots.drop_unless_needed(stored.last);
    }

    /// Restores the state machine. Nothing is applied until it has answered.
    pub(in crate::node::driver) fn restore(&mut self, now: Now, mark: SnapshotMark) {
        let whole = self.snapshots.receiving.whole;
        let Some(stored) = whole.filter(|stored| stored.mark() == mark) else {
            return self.refuse(now, mark);
        };
        if self.shared.machine.on_disk {
            self.snapshots.receiving.restored = true
        } else {
            self.request_restore(stored)
        }
    }

    /// Puts the snapshot of `last` into a state, unless `cancels` says otherwise while it is read.
    pub(super) fn put_snapshot(
        &self,
        last: LogId,
        cancels: impl Fn() -> bool + Send + 'static,
    ) -> Put {
        let folder = SnapshotFolder::new(self.log.files());
        let progress = Arc::clone(&self.snapshots.receiving.imported_bytes);
        let open =
            move || Ok::<_, LoadError>(folder.open(last)?.until(cancels).reporting_to(progress));
        Box::new(move |state| match open() {
            file if state.machine.info().on_disk => state.import(&mut file?).map(Ok),
            Ok(mut file) => state.restore(&mut file),
            Err(why) => Ok(Err(why)),
        })
    }

    fn request_restore(&mut self, stored: StoredSnapshot) {
        let last = stored.last;
        let inbox = Arc::clone(&self.shared.inbox);
        let shared = Arc::clone(&self.shared);
        let put = self.put_snapshot(last, move || shared.is_halted());
        let done = move |result| {
            let event = SnapshotEvent::Restored { last, result };
            inbox.enqueue(|queues| queues.snapshots.push(event));
        };
        (self.apply)(ApplyJob::Restore(Restoring {
            last,
            time_us: stored.time_us,
            put,
            done: Box::new(done),
        }));
    }

    fn refuse(&mut self, now: Now, mark: SnapshotMark) {
        let refused = SnapshotInput::Restored { mark, done: false };
        self.feed(now, Input::Snapshot(refused));
    }

    pub(super) fn restored(&mut self, now: Now, last: LogId, result: Result<(), LoadError>) {
        let whole = self.snapshots.receiving.whole;
        let Some(stored) = whole.filter(|stored| stored.last == last) else {
            return;
        };
        let Err(why) = result else {
            self.snapshots.receiving.restored = true;
            return self.install_when_ready(now);
        };
        let why = why.to_string();
        tracing::error!(node = self.shared.me.node, %last, why, "a snapshot is refused");
        self.shared.show_failure(Retried::Restore, &why);
        self.snapshots.receiving.whole = None;
        self.snapshots.drop_unless_needed(stored.last);
        self.refuse(now, stored.mark());
        self.execute_all(now, &mut Cause::Other);
    }

    /// Tells the core to continue once the log has a free segment.
    pub(super) fn install_when_ready(&mut self, now: Now) {
        let receiving = &self.snapshots.receiving;
        let Some(stored) = receiving.whole.filter(|_| receiving.restored) else {
            return;
        };
        if !self.log.can_install() {
            return;
        }
        let mark = stored.mark();
        let restored = SnapshotInput::Restored { mark, done: true };
        self.step(now, Input::Snapshot(restored), Cause::Other);
        let receiving = &mut self.snapshots.receiving;
        (receiving.whole, receiving.restored) = (None, false);
    }

    /// Starts the log after the snapshot.
    pub(in crate::node::driver) fn install(&mut self, now: Now, id: WriteId, last: LogId) {
        if let Err(error) = self.log.install_snapshot(id, now.mono, last) {
            return self.fail(now, error.to_string());
        }
        self.note_first_configuration(id);
        // The outcomes of entries that the snapshot covers are not known here.
        self.shared.pending.abandon_after(self.applying.dispatched);
        self.applying.backlog.clear();
        self.applying.dispatched = last.index;
        self.applying.skips.restore(&self.core);
        let snapshots = &mut self.snapshots;
        (snapshots.cut_at, snapshots.bytes_since) = (last.index, 0);
        snapshots.counters.installed += 1;
        let whole = snapshots.receiving.whole;
        if let Some(whole) = whole.filter(|_| self.shared.machine.on_disk) {
            snapshots.store.durable = Some((last, whole.time_us));
            snapshots.receiving.imports.push((Some(id), whole));
            self.core.begin_import(now.mono);
            // The file is not kept for peers.
            return self.feed(now, Input::Snapshot(SnapshotInput::Stored(None)));
        }
        if let Some(before) = std::mem::replace(&mut snapshots.stored, whole) {
            // After a power cut now, the log would continue from the old one.
            snapshots.receiving.old.push((id, before));
        }
        self.shared.emit(NodeEvent::SnapshotInstalled { last });
        (self.apply)(ApplyJob::Show);
    }

    /// Has the store import the snapshots that the durable log starts after.
    pub(in crate::node::driver) fn import_installed(&mut self, durable: WriteId) {
        let due = |(write, stored): &mut (Option<WriteId>, _)| {
            write.take_if(|write| *write <= durable).map(|_| *stored)
        };
        while let Some(stored) = self.snapshots.receiving.imports.iter_mut().find_map(due) {
            self.request_restore(stored);
            (self.apply)(ApplyJob::Show);
        }
    }

    pub(super) fn imported(&mut self, now: Now, last: LogId, result: Result<(), LoadError>) {
        if let Err(why) = result {
            return self.fail_store(now, &format!("importing the snapshot of {last}: {why}"));
        }
        let imports = &mut self.snapshots.receiving.imports;
        if let Some(nth) = imports.iter().position(|(_, stored)| stored.last == last) {
            let (_, stored) = imports.remove(nth);
            self.snapshots
                .receiving
                .imported_bytes
                .store(0, Ordering::Relaxed);
            self.snapshots.drop_unless_needed(stored.last);
            self.shared.emit(NodeEvent::SnapshotInstalled { last });
        }
    }

    pub(in crate::node::driver) fn forget_old_snapshots(&mut self, durable: WriteId) {
        let old = std::mem::take(&mut self.snapshots.receiving.old);
        let (gone, kept) = old.into_iter().partition(|(write, _)| *write <= durable);
        self.snapshots.receiving.old = kept;
        let gone: Vec<_> = gone;
        for (_, stored) in gone {
            self.snapshots.drop_unless_needed(stored.last);
        }
    }
}

impl Receiving {
    pub(super) fn len(&self) -> usize {
        usize::from(self.whole.is_some()) + self.old.len() + self.imports.len()
    }

    /// The bytes that the store has read of the export that it imports, and the size of that export.
    pub(super) fn import_progress(&self) -> Option<(u64, u64)> {
        let (_, export) = self.imports.first()?;
        Some((self.imported_bytes.load(Ordering::Relaxed), export.sum.len))
    }

    pub(super) fn needs(&self, last: LogId) -> bool {
        let whole = self.whole.is_some_and(|whole| whole.last == last);
        let imported = self.imports.iter().any(|(_, export)| export.last == last);
        whole || imported || self.old.iter().any(|(_, old)| old.last == last)
    }
}
