//! The applier: applies committed entries in order, on a thread of its own, so that a slow state machine does not
//! delay heartbeats.

use std::cell::Cell;
use std::collections::{BTreeSet, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::apply_time::{Slice, Work};
use super::recovery_point::RecoveryPoint;
use super::replica_error::{ApplyError, EntryError, LoadError};
use super::replica_state::{FrozenState, ReplicaState};
use super::snapshotter::{RestingState, SnapshotEvent};
use super::state_view::{self, CurrentState, StateView};
use crate::entry::{EntryRef, FrameError, entries_in};
use crate::node::context::NodeContext;
use crate::node::findings::{Check, Finding};
use crate::node::panics::{guarded, panic_text};
use crate::node::proposal::pending::{Outcome, PendingProposal};
use crate::node::proposal::trace::{self, Trace};
use crate::node::status::Retried;
use crate::node::untyped::machine::DynMachine;
use crate::node::untyped::response::AnyResponse;
use crate::state_machine::{Changes, StateMachine, StoreError};
use crate::types::{LogId, LogIndex, Micros};

/// Bytes of entries after which there is a new [`RecoveryPoint`]. Each makes the next changes of the state more
/// expensive, see [`state_view`].
const RECOVERY_BYTES: usize = 8 << 20;

/// Capacity for changes that is kept for the next entries, bytes. It holds a batch of large commands, for each of which
/// the buffers would otherwise grow again.
const KEPT_CHANGES: usize = 16 << 20;

/// If an entry takes longer than this on average, a view is offered after each batch, so that readers need not wait
/// for the next slow command.
const SLOW_ENTRY: Duration = Duration::from_millis(1);

/// A piece of work for the applier.
pub(crate) enum ApplyJob {
    /// Apply these runs of whole entry frames, up to `last`.
    Entries { runs: Vec<Bytes>, last: LogIndex },
    /// Pass a consistent copy of the state on.
    Freeze(Box<dyn FnOnce(FrozenState) + Send>),
    /// Replace the state by that of a snapshot.
    Restore(Restoring),
    /// Make the store on disk durable.
    Sync,
    /// Pass a view of the store on disk to the driver, for a peer.
    Cut,
    /// Never apply this entry.
    Skip(LogIndex),
    /// Show the restored state to readers.
    Show,
    /// Propose the command that is due at a log time.
    Due { time_us: Micros },
    /// Note the digest of the state, at whichever index it is.
    Digest,
    /// Pass a serde state on for its fingerprint. Unlike `Freeze`, this does not make a later command copy the state.
    Fingerprint,
    /// End the thread.
    Stop,
}

/// A snapshot that is about to replace the state.
pub(crate) struct Restoring {
    /// The last entry that it covers.
    pub(crate) last: LogId,
    /// Log time there, microseconds.
    pub(crate) time_us: Micros,
    /// Replaces the state, as [`ReplicaState::restore`] does.
    pub(crate) put: Put,
    /// Receives the result.
    pub(crate) done: Box<dyn FnOnce(Result<(), LoadError>) + Send>,
}

/// The function that puts a received snapshot into the state, as in [`Restoring::put`].
pub(crate) type Put = Box<
    dyn FnOnce(&mut ReplicaState<dyn DynMachine>) -> Result<Result<(), LoadError>, LoadError>
        + Send,
>;

/// Any [`Applier`], which describes the methods.
pub(crate) trait DynApplier: Send {
    fn run(&mut self, job: ApplyJob) -> Result<(), ApplyError>;
    fn close(self: Box<Self>);
}

/// Makes the applier for the state machine of a node.
pub(crate) type NewApplier = fn(Arc<NodeContext>) -> Box<dyn DynApplier>;

/// Applies committed entries to the state machine and answers their proposals.
pub(crate) struct Applier<S: StateMachine> {
    shared: Arc<NodeContext>,
    view: Arc<StateView<S>>,
    /// The first entry of the batch that a proposer may wait for.
    first_pending: Option<LogIndex>,
    /// Outcomes of the batch; sent once readers can see the state that they are about.
    outcomes: VecDeque<(LogId, Outcome)>,
    /// A buffer for the proposals that are being answered, reused to avoid an allocation.
    answered: VecDeque<PendingProposal>,
    skips: BTreeSet<LogIndex>,
    /// The average time per entry above which each batch gets a view ([`SLOW_ENTRY`]). With `None`, nothing depends
    /// on the time that work takes.
    slow: Option<Duration>,
    /// The entries since the last answers.
    slice: Slice,
    /// What the last transaction took besides its commands.
    overhead: Duration,
    /// The state machine has failed and may be inconsistent.
    quarantined: bool,
    /// Changes that were not published yet.
    changes: Changes,
    /// A snapshot has replaced the state, which was not published yet.
    restored: bool,
    recovery: Option<RecoveryPoint>,
}

impl<S: StateMachine> Applier<S> {
    pub(crate) fn new(shared: Arc<NodeContext>) -> Self {
        let view = shared.typed_view_handle::<S>();
        advise_of_ignored_fields(&shared, &view.current().state.machine);
        Self {
            shared,
            view,
            first_pending: None,
            outcomes: VecDeque::new(),
            answered: VecDeque::new(),
            skips: BTreeSet::new(),
            slow: Some(SLOW_ENTRY),
            slice: Slice::begin(Duration::ZERO),
            overhead: Duration::ZERO,
            quarantined: false,
            changes: Changes::disabled(),
            restored: false,
            recovery: None,
        }
    }

    /// An applier for a thread that does not know its type.
    pub(crate) fn boxed(shared: Arc<NodeContext>) -> Box<dyn DynApplier> {
        Box::new(Self::new(shared))
    }

    /// An applier without readers on other threads, whose work does not depend on the time that it takes.
    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn alone(shared: Arc<NodeContext>) -> Self {
        Self {
            slow: None,
            ..Self::new(shared)
        }
    }

    /// Does one job. Readers always see the state at an entry together with that entry's index.
    ///
    /// # Errors
    /// If the state machine panicked, or this release cannot read an entry: the replica has to be
    /// quarantined. Later jobs are not done, but their callers are answered.
    pub(crate) fn run(&mut self, job: ApplyJob) -> Result<(), ApplyError> {
        let last = match &job {
            ApplyJob::Entries { last, .. } => Some(*last),
            _ => None,
        };
        if let Some(last) = last {
            self.first_pending = self.shared.pending.first(last);
            if self.first_pending.is_some() && trace::is_enabled() {
                self.shared.pending.trace(0, last, Trace::applying);
            }
            if self.shared.forwarded.any() {
                self.first_pending = Some(0);
            }
        }
        // A snapshot is still taken: the leader may have dropped the entries that this replica lacks, and a restart
        // then continues after the entry that stopped the state machine. A store has rolled that entry back, and is
        // sent to peers, which a skip may need.
        let stopped = self.quarantined && !matches!(job, ApplyJob::Restore(_) | ApplyJob::Cut);
        let done = if stopped || self.shared.is_halted() {
            Ok(())
        } else {
            let view = Arc::clone(&self.view);
            let mut current = view.current();
            let work = catch_unwind(AssertUnwindSafe(|| self.work(&mut current, job)));
            work.unwrap_or_else(|panic| {
                current.hidden = true;
                Err(state_view::failed_after(current.at.index, &panic))
            })
        };
        self.view.release();
        self.quarantined |= done.is_err();
        if self.quarantined {
            self.outcomes.clear();
        }
        if let Some(last) = last {
            self.answer_through(last);
        }
        done
    }

    /// Answers the proposals up to entry `last`; "unknown" if their entry was not applied, or is another one.
    fn answer_through(&mut self, last: LogIndex) {
        self.shared.pending.take_through(last, &mut self.answered);
        let (mut others, mut to_peers) = (Vec::new(), Vec::new());
        // An outcome is large, and `Peekable` would copy each several times.
        let outcomes = &mut self.outcomes;
        for proposal in self.answered.drain(..) {
            let at = proposal.id;
            // Their proposals have expired, or were forwarded.
            while let Some(other) = outcomes.pop_front_if(|(id, _)| id.index < at.index) {
                others.push(other);
            }
            match outcomes.pop_front_if(|(id, _)| *id == at) {
                Some((_, outcome)) => proposal.answer_with(outcome, |it| to_peers.push(it)),
                None => proposal.abandon(),
            }
        }
        if !to_peers.is_empty() {
            let inbox = &self.shared.inbox;
            inbox.put(|queues| queues.peer_answers.append(&mut to_peers));
        }
        let (forwarded, later) = (&self.shared.forwarded, self.outcomes.drain(..));
        if self.quarantined {
            forwarded.stop();
        } else if forwarded.any() {
            let applied = self.shared.applied_index();
            forwarded.applied(applied, others.into_iter().chain(later));
        }
    }

    fn work(&mut self, current: &mut CurrentState<S>, job: ApplyJob) -> Result<(), ApplyError> {
        match job {
            ApplyJob::Entries { runs, .. } => {
                let (begun, before) = (Instant::now(), current.at.index);
                if S::TELLS_CHANGES {
                    self.changes.record(self.shared.feed.hears_renewals());
                }
                if S::ON_DISK {
                    self.apply_to_store(current, &runs)?;
                } else {
                    self.prepare_recovery(current);
                    self.slice = Slice::begin(Duration::ZERO);
                    runs.into_iter()
                        .try_for_each(|run| self.apply_run(current, run))?;
                    self.report_work(self.slice.work());
                }
                let (count, took) = (current.at.index - before, begun.elapsed());
                if self.slow.is_some_and(|slow| took >= slow * count as u32) {
                    self.view.offer(current);
                }
                self.publish(current);
                let metrics = &self.shared.metrics;
                metrics.applies_took.record(took.as_secs_f64());
                metrics.applied_entries.record(count as f64);
            }
            ApplyJob::Freeze(reply) => {
                // The log keeps all entries after the newest snapshot, and maybe no earlier ones.
                self.recovery = None;
                let frozen = FrozenState {
                    id: current.at,
                    time_us: current.time_us,
                    digest: current.state.machine.digest(),
                    frozen: current.state.machine.freeze(),
                    sessions: current.state.sessions.clone(),
                    version: current.state.version,
                };
                reply(frozen);
            }
            ApplyJob::Sync => {
                let begun = Instant::now();
                current.state.untyped().sync_store()?;
                let took = begun.elapsed().as_secs_f64();
                self.shared.metrics.snapshots_took.record(took);
                self.report(SnapshotEvent::Synced(current.at, current.time_us));
            }
            // After a failed import the state is incomplete.
            ApplyJob::Cut if current.hidden => {}
            ApplyJob::Cut => {
                let cut = current.state.untyped().cut()?;
                self.report(SnapshotEvent::Cut(Box::new(cut)));
            }
            ApplyJob::Restore(restoring) => self.restore(current, restoring)?,
            ApplyJob::Skip(index) if current.state.progress.skipped.contains(&index) => {}
            ApplyJob::Skip(index) => self.skip(current.at.index, index)?,
            ApplyJob::Show => {
                current.hidden = false;
                self.recovery = None;
                self.view.update(current);
                self.publish(current);
                self.shared.forwarded.applied(current.at.index, []);
            }
            ApplyJob::Due { .. } | ApplyJob::Digest if current.hidden => {}
            ApplyJob::Digest => self.note_digest(current),
            ApplyJob::Fingerprint => self.report(resting(current)),
            ApplyJob::Due { time_us } => self.run_timers(&mut current.state.machine, time_us),
            ApplyJob::Stop => {}
        }
        Ok(())
    }

    fn note_digest(&self, current: &CurrentState<S>) {
        let (begun, digests) = (Instant::now(), &self.shared.digests);
        digests.note(current.at.index, current.state.digest());
        if self.slow.is_some() {
            digests.set_took(begun.elapsed());
        }
    }

    /// A failure does not end the replica: the state is intact, and each new leader would fail in the same way.
    fn run_timers(&self, machine: &mut S, time_us: Micros) {
        let Err(why) = self.propose_due(machine, time_us) else {
            return self.shared.clear_failure(Retried::Timers);
        };
        tracing::error!(node = self.shared.me.node, %why, "{}", Retried::Timers);
        self.shared.show_failure(Retried::Timers, &why.to_string());
    }

    fn propose_due(&self, machine: &mut S, time_us: Micros) -> Result<(), StoreError> {
        let due = guarded("due", || match machine.disk_store() {
            Some(store) => store.due_command(time_us),
            None => Ok(machine.due(time_us)),
        });
        if let Some(command) = due?? {
            self.shared.propose_due::<S>(&command)?;
        }
        Ok(())
    }

    fn report_work(&self, work: Work) {
        if self.slow.is_some() {
            self.shared.apply_time.add(work);
        }
    }

    /// Shows and answers what is applied so far, in the middle of a job that takes long.
    fn answer_so_far(&mut self, current: &mut CurrentState<S>) {
        self.view.offer(current);
        self.publish(current);
        if S::TELLS_CHANGES {
            self.changes.record(self.shared.feed.hears_renewals());
        }
        self.answer_through(current.at.index);
    }

    fn report(&self, event: SnapshotEvent) {
        self.shared.inbox.put(|queues| queues.snapshots.push(event));
    }

    /// Syncs and releases a store on disk, so that the next start has nothing to replay.
    pub(crate) fn close(self) {
        if !S::ON_DISK {
            return;
        }
        let sync = !self.shared.killed.load(Ordering::Relaxed);
        let closed = self.view.current().state.untyped().close_store(sync);
        self.view.release();
        if let (Err(why), false) = (closed, self.quarantined) {
            tracing::error!(
                node = self.shared.me.node,
                why = why.to_string(),
                "the store did not close cleanly"
            );
        }
    }

    /// A replica that has applied the entry has another state than those that skip it.
    fn skip(&mut self, applied: LogIndex, index: LogIndex) -> Result<(), ApplyError> {
        if index <= applied {
            return Err(ApplyError::AppliedSkipped(index));
        }
        self.skips.insert(index);
        Ok(())
    }

    /// Readers see the previous state until [`ApplyJob::Show`], when the log starts at the restored one. The driver
    /// changes its log only after the answer, so there is one even if the state machine fails.
    fn restore(
        &mut self,
        current: &mut CurrentState<S>,
        restoring: Restoring,
    ) -> Result<(), ApplyError> {
        let Restoring {
            last,
            time_us,
            put,
            done,
        } = restoring;
        let hidden = current.hidden;
        let put = catch_unwind(AssertUnwindSafe(|| {
            if !hidden {
                self.view.keep(current);
            }
            put(&mut current.state)
        }));
        current.hidden = true;
        let put = put.unwrap_or_else(|panic| Err(LoadError::Machine(panic_text(&panic))));
        let restored = match &put {
            Ok(Ok(())) => {
                (current.at, current.time_us) = (last, time_us);
                self.restored = true;
                advise_of_ignored_fields(&self.shared, &current.state.machine);
                Ok(())
            }
            Ok(Err(_)) => {
                current.hidden = hidden;
                Ok(())
            }
            Err(why) => Err(ApplyError::Snapshot {
                last,
                why: why.clone(),
            }),
        };
        done(put.unwrap_or_else(Err));
        restored
    }

    /// Applies entries in one transaction, or in more where a digest is due between them or they take long.
    fn apply_to_store(
        &mut self,
        current: &mut CurrentState<S>,
        runs: &[Bytes],
    ) -> Result<(), ApplyError> {
        let entries = runs.iter().flat_map(|run| entries_in(run));
        let entries = (current.at.index..)
            .zip(entries)
            .map(|(at, it)| following(at, it));
        let entries = entries.collect::<Result<Vec<_>, _>>()?;
        let shared = Arc::clone(&self.shared);
        let digests = &shared.digests;
        let mut rest = &entries[..];
        while let Some(batch) = (rest.split_inclusive(|it| digests.wants(it.id.index))).next() {
            let before = current.at.index;
            let took_long = self.transact(current, batch)?;
            if digests.wants(current.at.index) {
                digests.note(current.at.index, current.state.digest());
            }
            if shared.is_halted() {
                break;
            }
            rest = &rest[(current.at.index - before) as usize..];
            if took_long && !rest.is_empty() {
                self.answer_so_far(current);
            }
        }
        self.view.update(current);
        Ok(())
    }

    /// Applies entries in one transaction, until its time is over. Returns whether it is.
    fn transact(
        &mut self,
        current: &mut CurrentState<S>,
        entries: &[EntryRef<'_>],
    ) -> Result<bool, ApplyError> {
        let (slice, work) = (Slice::begin(self.overhead), Cell::new(Work::default()));
        let is_over = || self.slow.is_some() && slice.ends_with(work.get());
        let enough = || {
            let entries = work.get().entries + 1;
            work.set(Work {
                entries,
                ..slice.work()
            });
            is_over() || self.shared.is_halted()
        };
        let (state, changes) = (&mut current.state, &mut self.changes);
        let done = state.transact(entries, &self.skips, changes, enough, |id, outcome| {
            if self.first_pending.is_some_and(|first| first <= id.index) {
                self.outcomes.push_back((id, untyped(outcome)));
            }
        });
        done.map_err(|error| match error {
            ApplyError::Entry { index, why } => self.stop_at(index, why),
            other => other,
        })?;
        let progress = &current.state.progress;
        (current.at, current.time_us) = (progress.last, progress.time_us);
        // The commit does not count: its cost is shared by more entries the more are admitted.
        self.overhead = slice.work().took.saturating_sub(work.get().took);
        self.report_work(work.get());
        Ok(is_over())
    }

    /// Notes that the state machine has stopped at an entry, and returns the reason.
    fn stop_at(&self, index: LogIndex, why: EntryError) -> ApplyError {
        let unread = !matches!(why, EntryError::Machine(_));
        self.shared.stopped_unread.store(unread, Ordering::SeqCst);
        self.shared.set_stopped_at(index);
        ApplyError::Entry { index, why }
    }

    fn apply_run(&mut self, current: &mut CurrentState<S>, run: Bytes) -> Result<(), ApplyError> {
        if let Some(recovery) = &mut self.recovery {
            recovery.add(run.clone());
        }
        for entry in entries_in(&run) {
            if self.shared.is_halted() {
                break;
            }
            let entry = following(current.at.index, entry)?;
            let (id, time_us) = (entry.id, entry.time_us);
            if !self.skips.contains(&id.index) {
                let applied = catch_unwind(AssertUnwindSafe(|| self.apply(current, entry)));
                let applied = applied.unwrap_or_else(|panic| {
                    self.rebuild(current);
                    Err(EntryError::Machine(panic_text(&panic)))
                });
                applied.map_err(|why| self.stop_at(id.index, why))?;
            }
            (current.at, current.time_us) = (id, time_us);
            if self.shared.digests.wants(id.index) {
                self.shared.digests.note(id.index, current.state.digest());
            }
            if self.slice.count() && self.slow.is_some() {
                self.report_work(self.slice.work());
                self.answer_so_far(current);
                self.slice = Slice::begin(Duration::ZERO);
            } else if self.view.is_wanted() {
                self.view.update(current);
            }
        }
        Ok(())
    }

    fn apply(
        &mut self,
        current: &mut CurrentState<S>,
        entry: EntryRef<'_>,
    ) -> Result<(), EntryError> {
        let id = entry.id;
        let outcome = current
            .state
            .apply(entry, current.time_us, &mut self.changes)?;
        if self.first_pending.is_some_and(|first| first <= id.index) {
            self.outcomes.push_back((id, untyped(outcome)));
        }
        Ok(())
    }

    /// Makes sure that there is a recent recovery point before more is applied.
    fn prepare_recovery(&mut self, current: &CurrentState<S>) {
        let recent = |point: &RecoveryPoint| point.bytes() < RECOVERY_BYTES;
        if !self.recovery.as_ref().is_some_and(recent) {
            self.recovery = Some(RecoveryPoint::new(current));
        }
    }

    /// The state machine panicked within an entry: rebuilds the state that was acknowledged, for readers.
    fn rebuild(&mut self, current: &mut CurrentState<S>) {
        current.hidden = true;
        let Some(recovery) = self.recovery.take() else {
            return;
        };
        let (last, skips) = (self.shared.applied_index(), &self.skips);
        let rebuilt = catch_unwind(AssertUnwindSafe(|| {
            recovery.rebuild(current, last, |index| skips.contains(&index))
        }));
        let why = match rebuilt {
            Ok(Ok(())) => return current.hidden = false,
            Ok(Err(why)) => why.to_string(),
            Err(panic) => panic_text(&panic),
        };
        let node = self.shared.me.node;
        tracing::error!(node, why, "published state lags acknowledged commands");
    }

    /// Publishes the index, the changes and the number of sessions. Readers see the state from now on.
    fn publish(&mut self, current: &CurrentState<S>) {
        let (index, time_us) = (current.at.index, current.time_us);
        self.shared.set_sessions(current.state.sessions.len());
        self.shared.publish_applied(index, time_us);
        let restored = std::mem::take(&mut self.restored);
        if S::TELLS_CHANGES {
            let feed = &self.shared.feed;
            if restored {
                feed.restored(index, time_us);
            }
            feed.publish(&mut self.changes, index, time_us);
            self.changes.clear();
            if self.changes.size() > KEPT_CHANGES {
                self.changes = Changes::disabled();
            }
        }
    }
}

impl<S: StateMachine> DynApplier for Applier<S> {
    fn run(&mut self, job: ApplyJob) -> Result<(), ApplyError> {
        Applier::run(self, job)
    }

    fn close(self: Box<Self>) {
        Applier::close(*self);
    }
}

#[inline]
fn untyped<R: Send + 'static>(outcome: Outcome<R>) -> Outcome {
    outcome.map(|response| response.map(AnyResponse::new))
}

fn advise_of_ignored_fields<S: StateMachine>(shared: &NodeContext, restored: &S) {
    let fields = restored.fields_ignored_by_restore();
    let finding = (!fields.is_empty()).then(|| Finding::Ignored(fields.to_vec()));
    shared.advise(Check::Restore, finding);
}

/// The answer to [`ApplyJob::Fingerprint`].
fn resting<S: StateMachine>(current: &CurrentState<S>) -> SnapshotEvent {
    let frozen = (!current.hidden).then(|| current.state.machine.freeze());
    match frozen.and_then(|it| it.as_serde_state()) {
        Some(state) => SnapshotEvent::Resting(RestingState {
            index: current.at.index,
            digest: current.state.digest(),
            state,
        }),
        None => SnapshotEvent::Fingerprinted(None),
    }
}

/// The entry, if it is intact and the next after `applied`.
#[inline]
fn following(
    applied: LogIndex,
    entry: Result<EntryRef<'_>, FrameError>,
) -> Result<EntryRef<'_>, ApplyError> {
    let entry = entry.map_err(|why| ApplyError::Frame {
        after: applied,
        why,
    })?;
    if entry.id.index != applied + 1 {
        let (index, after) = (entry.id.index, applied);
        return Err(ApplyError::OutOfOrder { index, after });
    }
    Ok(entry)
}
