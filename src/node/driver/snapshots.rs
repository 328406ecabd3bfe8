//! Passes events to `snapshots`, and carries out its actions on the core, the log, the network and the workers.

use super::{Cause, Driver, Now};
use crate::core::{Input, Message, SnapshotInput, SnapshotMark};
use crate::entry::EntryBatch;
use crate::network::RaftNetwork;
use crate::node::apply::replica_error::StoreFailure;
use crate::node::apply::snapshotter::{SnapshotEvent, SnapshotJob};
use crate::node::facts::Facts;
use crate::node::snapshots::{Action, Snapshots};
use crate::snapshot::StoredSnapshot;
use crate::types::{LogId, NodeId, WriteId};
use crate::wal::Medium;

/// Queues jobs for the snapshotter.
pub(crate) type SnapshotSink = Box<dyn FnMut(SnapshotJob) + Send>;

/// The parts of a driver for snapshots.
pub(crate) struct SnapshotParts {
    /// The snapshot that the state was restored from.
    pub(crate) stored: Option<StoredSnapshot>,
    /// The other snapshots on the disk, newest first.
    pub(crate) unused: Vec<LogId>,
    pub(crate) jobs: SnapshotSink,
}

impl<M: Medium, N: RaftNetwork> Driver<M, N> {
    /// Lets the snapshots decide, and carries out their actions.
    pub(super) fn with_snapshots(&mut self, now: Now, decide: impl FnOnce(&mut Snapshots, &Facts<'_, M>)) {
        decide(&mut self.snapshots, &facts!(self, now));
        self.carry_out_all(now);
    }

    pub(super) fn carry_out_all(&mut self, now: Now) {
        for action in self.snapshots.take_actions() {
            self.carry_out(now, action);
        }
    }

    fn carry_out(&mut self, now: Now, action: Action) {
        match action {
            Action::Step(input) => self.step(now, Input::Snapshot(input), Cause::Other),
            Action::Feed(input) => self.feed(now, Input::Snapshot(input)),
            Action::BeginImport => self.core.begin_import(now.mono),
            Action::Job(job) => (self.snapshot_jobs)(job),
            Action::Apply(job) => (self.apply)(job),
            Action::Send(to, message, chunk) => self.send(to, &message, chunk.as_slice()),
            Action::Query(to, query) => self.query(to, query),
            Action::WantBulk(to, wanted) => self.network.want_bulk(to, wanted),
            Action::FailStore(why) => {
                self.fail(now, StoreFailure::Failed(why).to_string());
                self.execute_all(now, &mut Cause::Other);
            }
            Action::Install => self.install_when_ready(now),
            Action::Compact => self.compact(now),
            Action::Release(last) => {
                self.with_snapshots(now, |snapshots, _| snapshots.drop_unless_needed(last));
            }
            Action::ForgetUnwanted => self.snapshots.forget_unwanted(&self.core),
        }
    }

    /// Does what is due, at the end of each turn.
    pub(super) fn drive_snapshots(&mut self, now: Now) {
        self.install_when_ready(now);
        self.with_snapshots(now, |snapshots, facts| snapshots.turn(facts));
        if now.mono >= self.next_status {
            self.with_snapshots(now, |snapshots, facts| snapshots.review(facts));
            self.snapshots.report_copies(&facts!(self, now));
            self.compact(now);
        }
    }

    pub(super) fn snapshot_event(&mut self, now: Now, event: SnapshotEvent) {
        match event {
            SnapshotEvent::Fingerprinted(own) => self.health.fingerprints.finish(now.mono, own),
            event => self.with_snapshots(now, |snapshots, facts| snapshots.event(facts, event)),
        }
    }

    pub(super) fn request_rebuild(&mut self) {
        let job = self.snapshots.rebuild(&self.log, &self.context, self.applying.dispatched);
        (self.apply)(job);
    }

    pub(super) fn offer_snapshot(&mut self, now: Now, to: NodeId, mark: SnapshotMark) {
        self.with_snapshots(now, |snapshots, facts| snapshots.offer(facts.core, facts.now, to, mark));
    }

    /// The bulk connection to a peer is open.
    pub(super) fn bulk_is_up(&mut self, now: Now, to: NodeId) {
        if let Some(mark) = self.core.snapshot_for(to) {
            self.offer_snapshot(now, to, mark);
        }
    }

    /// A heartbeat has arrived: handles the offer that came before it, as if the network had delayed it.
    pub(super) fn resume_early_offer(&mut self, now: Now) {
        if let Some((from, offer)) = self.snapshots.take_early_offer() {
            let offer = Message::SnapshotOffer(offer);
            self.message(now, from, offer, &EntryBatch::default(), &[]);
        }
    }

    /// Tells the core to continue once the log has a free segment.
    fn install_when_ready(&mut self, now: Now) {
        if let Some(mark) = self.snapshots.ready_to_install()
            && self.log.can_install()
        {
            let restored = SnapshotInput::Restored { mark, done: true };
            self.step(now, Input::Snapshot(restored), Cause::Other);
            self.snapshots.end_install();
        }
    }

    /// Starts the log after the snapshot.
    pub(super) fn install(&mut self, now: Now, id: WriteId, last: LogId) {
        if let Err(error) = self.log.install_snapshot(id, now.mono, last) {
            return self.fail(now, error.to_string());
        }
        self.note_first_configuration(id);
        // The outcomes of entries that the snapshot covers are not known here.
        self.context.pending.abandon_after(self.applying.dispatched);
        self.applying.backlog.clear();
        self.applying.dispatched = last.index;
        self.applying.skips.restore(&self.core);
        self.with_snapshots(now, |snapshots, facts| snapshots.install(facts.context, id, last));
    }

    /// Raises the log's start.
    fn compact(&mut self, now: Now) {
        if let Some(log_bytes) = self.snapshots.log_budget(&self.log) {
            self.log.set_space_budget(log_bytes, self.snapshots.newest_bytes());
        }
        let Some(start) = self.snapshots.next_log_start(&facts!(self, now)) else {
            return;
        };
        if let Err(error) = self.log.compact(start) {
            return self.fail(now, error.to_string());
        }
        let compacted = SnapshotInput::Compacted(start);
        self.step(now, Input::Snapshot(compacted), Cause::Other);
    }
}
