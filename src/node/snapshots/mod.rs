//! Snapshots: when one is taken, stored and removed. The core decides which peers receive one; the snapshotter does
//! everything that waits for a disk.
//!
//! [`Snapshots`] takes events and [facts](Facts), and collects the [actions](Action) that the driver is to carry out.

mod action;
mod backing;
mod compaction;
mod incoming;
#[cfg(any(test, feature = "sim"))]
mod invariants;
mod peers;
mod receiving;
mod recipients;
mod replay_time;
mod report;
mod retention;
mod sending;
mod store;
mod unreadable;

use std::io;
use std::sync::Arc;

use super::apply::applier::ApplyJob;
use super::apply::rebuild::History;
use super::apply::replica_state::{FrozenState, replica_digest};
use super::apply::snapshotter::{SnapshotEvent, SnapshotJob};
use super::context::NodeContext;
use super::events::NodeEvent;
use super::facts::Facts;
use super::metrics::transfers::TransferMetrics;
use super::status::SnapshotCounters;
use crate::core::{RaftCore, SnapshotInput};
use crate::network::ForwardOutcome;
use crate::snapshot::{SnapshotHead, SnapshotOptions, StoredSnapshot};
use crate::state_machine::Unreadable;
use crate::types::{AdviceKind, LogId, LogIndex, Micros, NodeId};
use crate::wal::{LogStorage, Medium};
pub(super) use action::Action;
use backing::Backing;
use incoming::Incoming;
#[cfg(any(test, feature = "sim"))]
pub(super) use invariants::SnapshotObserver;
use receiving::Receiving;
use retention::{RecentEntries, Retention};
use sending::Sending;
use unreadable::UnreadableSnapshots;

/// Pause after a snapshot that could not be written.
const RETRY: Micros = 1_000_000;

/// Tracks the snapshots that this node takes, keeps, sends and receives.
pub(super) struct Snapshots {
    node: NodeId,
    options: SnapshotOptions,
    retention: Retention,
    backing: Backing,
    /// What the driver has yet to carry out, in this order.
    actions: Vec<Action>,
    /// The newest snapshot that the start could not use, as after a crash during its install. It stays until the state
    /// has passed it: after a loss of quorum it may be the best copy.
    unused: Option<LogId>,
    taking: Taking,
    unreadable: UnreadableSnapshots,
    /// Snapshots that are being removed. One that was taken and one that was received at the same entry have the same
    /// file name.
    removing: Vec<LogId>,
    /// The last entry of the latest snapshot, written or not.
    cut_at: LogIndex,
    /// Until this time, the number of entries causes no snapshot.
    counts_entries_from: Micros,
    recent: RecentEntries,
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
    transfers: TransferMetrics,
}

enum Taking {
    /// None is being taken, and none will be before this time.
    Not(Micros),
    /// The applier was asked for a frozen state, or to sync its store.
    Cutting,
    /// The frozen state has entries that are not durable on this node.
    /// After a power cut the log would not continue from its snapshot.
    WaitsForTheLog(Box<FrozenState>),
    /// The snapshotter writes it, since this time.
    Writing(LogId, Micros),
}

impl Snapshots {
    /// The state was restored from `stored`. The other snapshots on the disk are `unused`, newest first.
    pub(super) fn new(context: &NodeContext, stored: Option<StoredSnapshot>, unused: Vec<LogId>) -> Self {
        let options = context.options.snapshots.clone();
        let backing = Backing::new(context, stored);
        let mut unused = unused.into_iter();
        let mut snapshots = Self {
            node: context.me.node,
            retention: Retention::new(&options),
            options,
            cut_at: backing.covered().map_or(0, |(last, _)| last.index),
            counts_entries_from: 0,
            recent: RecentEntries::default(),
            backing,
            actions: Vec::new(),
            unused: unused.next(),
            taking: Taking::Not(0),
            unreadable: UnreadableSnapshots::new(context.labels()),
            removing: Vec::new(),
            bytes_since: 0,
            arrived: (stored.map_or(0, |stored| stored.last.index), 0),
            wanted: false,
            sending: Sending::default(),
            receiving: Receiving::default(),
            incoming: Incoming::default(),
            counters: SnapshotCounters::default(),
            transfers: TransferMetrics::new(context.labels()),
        };

        unused.for_each(|last| snapshots.drop_unless_needed(last));
        snapshots
    }

    /// Returns what has been decided since the last call.
    #[inline]
    pub(super) fn take_actions(&mut self) -> Vec<Action> {
        std::mem::take(&mut self.actions)
    }

    /// Counts `bytes` of entries that went to the applier.
    pub(super) fn note_applying(&mut self, bytes: usize) {
        self.bytes_since += bytes as u64;
        if let Backing::Store(store) = &mut self.backing {
            store.note_applying(bytes as u64);
        }
    }

    /// Log time at the newest snapshot's last entry; 0 if there is none.
    pub(super) fn covered_us(&self) -> Micros {
        self.backing.covered().map_or(0, |(_, time_us)| time_us)
    }

    /// The last entry of the newest durable snapshot.
    pub(super) fn newest(&self) -> Option<LogId> {
        self.backing.covered().map(|(last, _)| last)
    }

    /// The size of the newest durable snapshot.
    pub(super) fn newest_bytes(&self) -> u64 {
        self.backing.newest_file().map_or(0, |stored| stored.sum.len)
    }

    pub(super) fn counters(&self) -> SnapshotCounters {
        self.counters
    }

    /// Tells the leader why this node has no room for an export. The text is empty if it would take one.
    pub(super) fn export_refusal(&self) -> ForwardOutcome {
        ForwardOutcome::of_query(0, self.incoming.refusal.clone().unwrap_or_default())
    }

    pub(super) fn is_taking(&self) -> bool {
        !matches!(self.taking, Taking::Not(_))
    }

    /// Snapshots that are being taken, sent, received or removed.
    pub(super) fn in_flight(&self) -> usize {
        let own = usize::from(self.is_taking()) + self.removing.len();
        let received = usize::from(self.receiving.whole.is_some()) + self.backing.installs();
        own + self.sending.len() + received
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

    /// Does what cannot wait for more than a turn.
    pub(super) fn turn(&mut self, facts: &Facts<'_, impl Medium>) {
        self.recent.note(facts.now, facts.log.last().index);
        self.take_if_due(facts);
        self.send_waiting_chunks(facts.now);
    }

    /// Ends what is no longer needed, and begins an export that is. A few calls a second are enough.
    pub(super) fn review(&mut self, facts: &Facts<'_, impl Medium>) {
        self.end_transfers(facts.core);
        let applied = facts.context.applied_index();
        if let Some(passed) = self.unused.take_if(|last| last.index <= applied) {
            self.drop_unless_needed(passed);
        }
        if let Backing::Store(store) = &mut self.backing {
            // While a view of an unsynced transaction is held, redb reuses no page at all.
            self.wanted |= store.drive_export(facts, &self.options, &mut self.actions);
        }
    }

    /// The job that gives the applier the newest snapshot and the entries up to `dispatched`, from which it can rebuild
    /// a state in memory.
    pub(super) fn rebuild(
        &mut self,
        log: &LogStorage<impl Medium>,
        context: &Arc<NodeContext>,
        dispatched: LogIndex,
    ) -> ApplyJob {
        let stored = self.backing.keep_for_rebuild();
        let first = stored.map_or(0, |stored| stored.last.index) + 1;
        let snapshot = stored.map(|stored| {
            let put = self.put_snapshot(log, context, stored.last);
            (stored.last, stored.time_us, put)
        });
        let runs = Box::new(log.read_later(first, dispatched));
        ApplyJob::Rebuild(History { snapshot, runs })
    }

    /// Takes an event of the snapshotter or the applier.
    pub(super) fn event(&mut self, facts: &Facts<'_, impl Medium>, event: SnapshotEvent) {
        match event {
            SnapshotEvent::Frozen(frozen) => {
                self.bytes_since = 0;
                self.taking = Taking::WaitsForTheLog(frozen);
            }
            SnapshotEvent::Resting(state) => self.queue(SnapshotJob::Fingerprint(state)),
            // The driver passes this to `health`.
            SnapshotEvent::Fingerprinted(_) => {}
            SnapshotEvent::ReadBack(skipped) => {
                facts.context.advise(AdviceKind::SnapshotUnchecked, skipped.map(|why| why.to_string()));
            }
            SnapshotEvent::Synced(last, time_us) => self.synced(facts, last, time_us),
            SnapshotEvent::Cut(cut) => {
                if let Backing::Store(store) = &self.backing {
                    store.read_view(facts.core, cut, &mut self.actions);
                }
            }
            SnapshotEvent::Exported(export) => {
                if let Backing::Store(store) = &mut self.backing {
                    store.exported(facts, export, &mut self.actions);
                }
            }
            SnapshotEvent::ExportFailed(why) => self.actions.push(Action::FailStore(why)),
            SnapshotEvent::StreamFailed(why) => {
                if let Backing::Store(store) = &mut self.backing {
                    store.postpone_export(facts, &why, &mut self.actions);
                }
            }
            SnapshotEvent::NoRoom(no_room) => self.refuse_exports(facts.now, no_room),
            SnapshotEvent::Written(written) => self.written(facts, written),
            SnapshotEvent::Removed(last) => self.removing.retain(|id| *id != last),
            SnapshotEvent::Read { to, id, offset, bytes } => self.send_chunk(facts.core, to, id, offset, bytes),
            SnapshotEvent::Checked { last, sum } => self.checked(last, sum),
            SnapshotEvent::Took { from, id, next_offset, status } => {
                self.took(facts.now, from, id, next_offset, status)
            }
            SnapshotEvent::Received { from, stored, head } => {
                self.received(facts, from, stored, &head);
            }
            SnapshotEvent::Restored { last, result } => self.restored(facts.context, last, result),
        }
    }

    fn queue(&mut self, job: SnapshotJob) {
        self.actions.push(Action::Job(job));
    }

    fn is_due(&self, facts: &Facts<'_, impl Medium>) -> bool {
        let options = &self.options;
        let applied = facts.context.applied_index();
        let new = applied.saturating_sub(self.cut_at);
        let due = || {
            let stored = facts.log.stored_bytes(self.cut_at, applied);
            let many =
                options.every_entries > 0 && new >= options.every_entries && facts.now >= self.counts_entries_from
                    || options.every_bytes > 0 && stored >= options.every_bytes;
            let worth = options.wait_bytes(self.newest_bytes(), self.node, self.cut_at);
            // Padding causes a snapshot only once the log has used up its share of the disk.
            many && (self.bytes_since >= worth || stored >= worth.max(options.every_bytes))
        };
        applied > 0 && facts.skips.allow_snapshot(applied) && (self.wanted || new > 0 && due())
    }

    fn take_if_due(&mut self, facts: &Facts<'_, impl Medium>) {
        if facts.has_failed || facts.is_stopping || facts.core.is_installing() {
            return;
        }

        match std::mem::replace(&mut self.taking, Taking::Cutting) {
            Taking::Not(not_before) if facts.now >= not_before && self.is_due(facts) => {
                self.counts_entries_from = facts.now + self.options.pause_by_entries();
                let job = self.backing.job_to_take(facts.context);
                // A request that comes during a sync is for the next one.
                self.wanted &= !matches!(job, ApplyJob::Sync);
                self.actions.push(Action::Apply(job));
            }
            Taking::WaitsForTheLog(frozen)
                if frozen.id.index <= facts.core.durable() && !self.removing.contains(&frozen.id) =>
            {
                self.taking = self.write(facts.core, facts.context, *frozen, facts.now);
            }
            unchanged => self.taking = unchanged,
        }
    }

    fn write(&mut self, core: &RaftCore, context: &NodeContext, frozen: FrozenState, now: Micros) -> Taking {
        let at = frozen.id;
        let known = core.configurations().iter();
        let Some((index, configuration)) = known.rev().find(|(index, _)| *index <= at.index) else {
            // A received snapshot was installed, and the log starts after this state.
            return Taking::Not(now);
        };

        let head = SnapshotHead {
            cluster: context.cluster,
            genesis: core.genesis(),
            last: frozen.id,
            time_us: frozen.time_us,
            digest: replica_digest(context.machine, frozen.digest, &frozen.sessions),
            session_bytes: frozen.sessions.encoded_len(),
            configuration: (*index, configuration.encode()),
        };

        self.cut_at = at.index;
        self.queue(SnapshotJob::Write(Box::new((frozen, head))));
        Taking::Writing(at, now)
    }

    fn written(&mut self, facts: &Facts<'_, impl Medium>, written: io::Result<StoredSnapshot>) {
        let now = facts.now;
        let context = facts.context;
        match written {
            Ok(stored) => {
                context.advise(AdviceKind::SnapshotFails, None);
                self.unreadable.clear();
                if let Taking::Writing(_, begun) = self.taking {
                    let took = now.saturating_sub(begun);
                    context.metrics.snapshots_took.record(took as f64 / 1e6);
                }
                self.taking = Taking::Not(now);

                let before = self.backing.newest_file();
                if before.is_some_and(|newer| newer.last.index > stored.last.index) {
                    // A newer one was received and installed meanwhile.
                    return self.drop_unless_needed(stored.last);
                }

                context.emit(NodeEvent::SnapshotTaken { last: stored.last });
                self.wanted = false;
                self.counters.taken += 1;
                if let Backing::Files(files) = &mut self.backing {
                    files.newest = Some(stored);
                }

                let mark = SnapshotInput::Stored(Some(stored.mark()));
                self.actions.push(Action::Step(mark));
                self.actions.extend(before.map(|before| Action::Release(before.last)));
                self.actions.push(Action::Compact);
            }
            Err(error) => {
                let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<Unreadable>());
                let (why, pause) = match cause {
                    Some(cause) => (
                        format!("the state cannot be read back, so correct its type: {cause}"),
                        self.unreadable.add(&cause.field),
                    ),
                    None => (error.to_string(), RETRY),
                };

                // Release 0.2.0 looks for these words.
                context
                    .advise(AdviceKind::SnapshotFails, format!("no snapshot can be written, so the log grows: {why}"));
                context.emit(NodeEvent::SnapshotFailed { why });
                self.taking = Taking::Not(now + pause);
                self.wanted = true;
            }
        }
    }

    fn synced(&mut self, facts: &Facts<'_, impl Medium>, last: LogId, time_us: Micros) {
        self.taking = Taking::Not(facts.now);
        // A received snapshot may have been installed meanwhile.
        if last.index > self.cut_at
            && let Backing::Store(store) = &mut self.backing
        {
            self.cut_at = last.index;
            self.bytes_since = 0;
            store.durable = Some((last, time_us));
            self.counters.taken += 1;
            facts.context.emit(NodeEvent::SnapshotTaken { last });
            self.actions.push(Action::Step(SnapshotInput::StoreSynced));
            self.actions.push(Action::Compact);
        }
    }

    /// Removes a snapshot unless it is the newest, or is being written, read, sent or installed.
    pub(super) fn drop_unless_needed(&mut self, last: LogId) {
        let written = matches!(self.taking, Taking::Writing(at, _) if at == last);
        let received = self.receiving.whole.is_some_and(|whole| whole.last == last);
        let needed = self.backing.needs_file(last) || self.sending.is_sent(last);
        if !needed && !written && !received {
            self.removing.push(last);
            self.queue(SnapshotJob::Remove(last));
        }
    }
}
