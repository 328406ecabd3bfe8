//! Receiving and installing a snapshot.
//!
//! First the file is durable under its name, then the state machine restores it, then the log starts after it. A crash
//! before the last step leaves the replica as it was.
//!
//! A store on disk cannot go back, so it comes last: it imports the file once the log starts after it, durably. After a
//! crash the start does that.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::Snapshots;
use super::action::Action;
use super::backing::Backing;
use crate::core::{Configuration, RaftCore, SnapshotChunk, SnapshotInput, SnapshotMark, SnapshotOffer, SnapshotStatus};
use crate::node::apply::applier::{ApplyJob, Restoring};
use crate::node::apply::replica_error::LoadError;
use crate::node::apply::replica_state::Put;
use crate::node::apply::snapshotter::{SnapshotEvent, SnapshotJob};
use crate::node::context::NodeContext;
use crate::node::events::NodeEvent;
use crate::node::facts::Facts;
use crate::node::metrics::transfers::Transfer;
use crate::node::versions::versions_in;
use crate::snapshot::{NoRoom, REPLICA_FORMAT, SnapshotFolder, SnapshotHead, StoredSnapshot};
use crate::types::{AdviceKind, LogId, Micros, ReplicaId, WriteId};
use crate::wal::{LogStorage, Medium};

const NOT_RESTORED: &str = "the leader's snapshot could not be restored";

/// The snapshot that is being received.
#[derive(Debug, Default)]
pub(super) struct Receiving {
    /// An offer that waits for the leader's first heartbeat.
    early_offer: Option<(ReplicaId, SnapshotOffer)>,
    /// The complete snapshot that is being installed.
    pub(super) whole: Option<StoredSnapshot>,
    /// The state machine has restored it; the log is next.
    restored: bool,
}

impl Snapshots {
    pub(crate) fn take_offer(&mut self, facts: &Facts<'_, impl Medium>, from: ReplicaId, offer: SnapshotOffer) {
        if offer.format != REPLICA_FORMAT {
            self.refuse_transfer(from, offer.id);
        } else if facts.core.may_have_lost_data() {
            self.receiving.early_offer = Some((from, offer));
        } else if self.incoming.refusal.is_some() {
            self.actions.push(Action::Feed(SnapshotInput::Took {
                from,
                id: offer.id,
                next_offset: 0,
                status: SnapshotStatus::Busy,
            }));
        } else {
            self.incoming.note_offer(facts.now, offer.len);
            self.queue(SnapshotJob::Offer { from, offer });
        }
    }

    /// The offer that came before the leader's first heartbeat.
    pub(crate) fn take_early_offer(&mut self) -> Option<(ReplicaId, SnapshotOffer)> {
        self.receiving.early_offer.take()
    }

    /// Takes no export for a while. The leader learns of that by a query, or when it repeats its offer.
    pub(super) fn refuse_exports(&mut self, now: Micros, NoRoom { why, free }: NoRoom) {
        let pause = self.incoming.refuse(now, why.clone(), free);
        tracing::error!(node = self.node, why, again_in_s = pause / 1_000_000, "this node has no room for an export");
    }

    fn refuse_transfer(&mut self, from: ReplicaId, id: u128) {
        self.transfers.ended(Transfer::Refused);
        tracing::error!(%from, "a snapshot of another cluster or a newer release is refused");
        self.actions.push(Action::Step(SnapshotInput::Took {
            from,
            id,
            next_offset: 0,
            status: SnapshotStatus::Refused,
        }));
    }

    pub(crate) fn take_chunk(&mut self, from: ReplicaId, chunk: SnapshotChunk, bytes: &[Bytes]) {
        if self.incoming.refusal.is_none() {
            let bytes = bytes.to_vec();
            self.queue(SnapshotJob::Chunk { from, chunk, bytes });
        }
    }

    /// The snapshotter has handled an offer or a chunk.
    pub(super) fn took(&mut self, now: Micros, from: ReplicaId, id: u128, next_offset: u64, status: SnapshotStatus) {
        if status == SnapshotStatus::Damaged {
            self.transfers.ended(Transfer::Damaged);
        }
        self.incoming.note_received(now, next_offset);
        self.actions.push(Action::Step(SnapshotInput::Took { from, id, next_offset, status }));
    }

    pub(super) fn received(
        &mut self,
        facts: &Facts<'_, impl Medium>,
        from: ReplicaId,
        stored: StoredSnapshot,
        head: &SnapshotHead,
    ) {
        let (index, payload) = &head.configuration;
        let context = facts.context;
        let supported = context.machine.check_versions(versions_in(payload), facts.core.packed_support());
        if let Err(why) = supported {
            context.advise(AdviceKind::RestoreFails, format!("{NOT_RESTORED}: {why}"));
        }

        match Configuration::decode(payload) {
            Ok(read) if head.cluster == context.cluster && supported.is_ok() => {
                self.transfers.ended(Transfer::Received);
                self.receiving.whole.get_or_insert(stored);
                self.actions.push(Action::Step(SnapshotInput::Received {
                    from,
                    mark: stored.mark(),
                    genesis: head.genesis,
                    configuration: (*index, Arc::new(read)),
                }));
            }
            _ => self.refuse_transfer(from, stored.sum.id()),
        }

        self.actions.push(Action::ForgetUnwanted);
        self.actions.push(Action::Release(stored.last));
    }

    pub(crate) fn forget_unwanted(&mut self, core: &RaftCore) {
        if !core.is_installing() {
            self.receiving.whole = None;
        }
    }

    /// Restores the state machine. Nothing is applied until it has answered.
    pub(crate) fn restore(&mut self, facts: &Facts<'_, impl Medium>, mark: SnapshotMark) {
        let Some(stored) = self.receiving.whole.filter(|stored| stored.mark() == mark) else {
            let refused = SnapshotInput::Restored { mark, done: false };
            return self.actions.push(Action::Feed(refused));
        };
        match self.backing {
            Backing::Files(_) => self.request_restore(facts, stored),
            Backing::Store(_) => self.receiving.restored = true,
        }
    }

    /// Puts the snapshot of `last` into a state, unless the node halts while it is read.
    pub(super) fn put_snapshot(&self, log: &LogStorage<impl Medium>, context: &Arc<NodeContext>, last: LogId) -> Put {
        let folder = SnapshotFolder::new(log.files());
        let context = Arc::clone(context);
        let cancels = move || context.is_halted();
        let store = self.backing.store();
        let progress = store.map_or_else(Arc::default, |store| Arc::clone(&store.imported_bytes));
        let open = move || Ok::<_, LoadError>(folder.open(last)?.until(cancels).reporting_to(progress));
        Box::new(move |state| match open() {
            file if state.machine.info().on_disk => state.import(&mut file?).map(Ok),
            Ok(mut file) => state.restore(&mut file),
            Err(why) => Ok(Err(why)),
        })
    }

    fn request_restore(&mut self, facts: &Facts<'_, impl Medium>, stored: StoredSnapshot) {
        let last = stored.last;
        let inbox = Arc::clone(&facts.context.inbox);
        let done = move |result| {
            let event = SnapshotEvent::Restored { last, result };
            inbox.enqueue(|queues| queues.snapshots.push(event));
        };
        let restoring = Restoring {
            last,
            time_us: stored.time_us,
            put: self.put_snapshot(facts.log, facts.context, last),
            done: Box::new(done),
        };
        self.actions.push(Action::Apply(ApplyJob::Restore(restoring)));
    }

    /// The applier has restored or imported the snapshot of `last`, or has failed to.
    pub(super) fn restored(&mut self, context: &NodeContext, last: LogId, result: Result<(), LoadError>) {
        match (&mut self.backing, result) {
            (Backing::Files(_), result) => self.restored_in_memory(context, last, result),
            (Backing::Store(_), Err(why)) => {
                let why = format!("importing the snapshot of {last}: {why}");
                self.actions.push(Action::FailStore(why));
            }
            (Backing::Store(store), Ok(())) => {
                let imported = store.imports.iter().position(|(_, stored)| stored.last == last);
                if let Some(nth) = imported {
                    store.imports.remove(nth);
                    store.imported_bytes.store(0, Ordering::Relaxed);
                    self.drop_unless_needed(last);
                    context.emit(NodeEvent::SnapshotInstalled { last });
                }
            }
        }
    }

    fn restored_in_memory(&mut self, context: &NodeContext, last: LogId, result: Result<(), LoadError>) {
        let Some(stored) = self.receiving.whole.filter(|stored| stored.last == last) else {
            return;
        };
        let Err(why) = result else {
            self.receiving.restored = true;
            return self.actions.push(Action::Install);
        };
        let why = why.to_string();
        tracing::error!(node = self.node, %last, why, "a snapshot is refused");
        context.advise(AdviceKind::RestoreFails, format!("{NOT_RESTORED}: {why}"));
        self.receiving.whole = None;
        self.drop_unless_needed(last);
        let mark = stored.mark();
        self.actions.push(Action::Step(SnapshotInput::Restored { mark, done: false }));
    }

    /// The snapshot that only waits for the log.
    pub(crate) fn ready_to_install(&self) -> Option<SnapshotMark> {
        self.receiving.whole.filter(|_| self.receiving.restored).map(|stored| stored.mark())
    }

    /// The log starts after the received snapshot once `write` is durable.
    pub(crate) fn install(&mut self, context: &NodeContext, write: WriteId, last: LogId) {
        self.cut_at = last.index;
        self.bytes_since = 0;
        self.counters.installed += 1;
        if let Some(whole) = self.receiving.whole {
            self.backing.install(context, write, whole, &mut self.actions);
        }
    }

    /// The core has installed the received snapshot, or has given it up.
    pub(crate) fn end_install(&mut self) {
        self.receiving.whole = None;
        self.receiving.restored = false;
    }

    /// Continues the installs that have waited for the log's writes up to `durable`.
    pub(crate) fn log_is_durable(&mut self, facts: &Facts<'_, impl Medium>, durable: WriteId) {
        match &mut self.backing {
            Backing::Files(files) => {
                let gone = files.old.extract_if(.., |(write, _)| *write <= durable);
                for (_, last) in Vec::from_iter(gone) {
                    self.drop_unless_needed(last);
                }
            }
            Backing::Store(store) => {
                let due = store
                    .imports
                    .iter_mut()
                    .filter_map(|(write, stored)| write.take_if(|write| *write <= durable).map(|_| *stored));
                for stored in Vec::from_iter(due) {
                    self.request_restore(facts, stored);
                    self.actions.push(Action::Apply(ApplyJob::Show));
                }
            }
        }
    }
}
