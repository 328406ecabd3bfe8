//! The applier: applies committed entries in order, on a thread of its own, so that a slow state machine does not
//! delay heartbeats.

mod retry;
mod stretches;
mod transactions;

use std::collections::{BTreeSet, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;

use self::retry::Retry;
use super::apply_time::{Slice, Work};
use super::copy_policy::{CopyPolicy, Treatment, pause};
use super::memory_views::View;
use super::rebuild::{History, rebuild};
use super::replica_error::{ApplyError, EntryError, LoadError};
use super::replica_state::{FrozenState, Put, following, frozen_for};
use super::snapshotter::{RestingState, SnapshotEvent};
use super::state_view::{self, CurrentState, StateView};
use crate::entry::{EntryRef, entries_in, frames_in, unpack, unpack_in_pieces, unpacked_len};
use crate::node::context::NodeContext;
use crate::node::panics::{guarded, panic_text};
use crate::node::proposal::outcomes::Outcomes;
use crate::node::proposal::pending::PendingProposal;
use crate::node::proposal::trace::{self, Trace};
use crate::state_machine::{Changes, Frozen, StateMachine, StoreError, replaying};
use crate::types::{AdviceKind, EntryKind, LogId, LogIndex, Micros};

/// Capacity for changes that is kept for the next entries, bytes. It holds a batch of large commands, for each of which
/// the buffers would otherwise grow again.
const KEPT_CHANGES: usize = 16 << 20;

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
    /// Pass the command that is due at a log time to a test, which knows its type.
    #[cfg(feature = "testing")]
    AskDue { time_us: Micros, reply: tokio::sync::oneshot::Sender<AnyDue> },
    /// Note the digest of the state, at whichever index it is.
    Digest,
    /// Pass a serde state on for its fingerprint.
    Fingerprint,
    /// Do no more work, as after a failure: the state differs from a quorum's.
    Quarantine,
    /// Rebuild the state for readers, if a panic has made that necessary.
    Rebuild(History),
    /// End the thread.
    Stop,
}

/// What a state machine has returned from `due`.
#[cfg(feature = "testing")]
pub(crate) type AnyDue = Result<Option<Box<dyn std::any::Any + Send>>, StoreError>;

/// A snapshot that is about to replace the state.
pub(crate) struct Restoring {
    /// The last entry that it covers.
    pub(crate) last: LogId,
    /// Log time there, microseconds.
    pub(crate) time_us: Micros,
    /// Replaces the state.
    pub(crate) put: Put,
    /// Receives the result.
    pub(crate) done: Box<dyn FnOnce(Result<(), LoadError>) + Send>,
}

/// Any [`Applier`], which describes the methods.
pub(crate) trait DynApplier: Send {
    fn run(&mut self, job: ApplyJob) -> Result<(), ApplyError>;
    fn close(self: Box<Self>);
}

/// Makes the applier for the state machine of a node.
pub(crate) type NewApplier = fn(Arc<NodeContext>) -> Box<dyn DynApplier>;

/// Applies committed entries to the state machine and answers their proposals.
pub(crate) struct Applier<S: StateMachine> {
    context: Arc<NodeContext>,
    view: Arc<StateView<S>>,
    /// The first entry of the batch that a proposer may wait for.
    first_pending: Option<LogIndex>,
    /// Outcomes of the batch; sent once readers can see the state that they are about.
    outcomes: Outcomes<S::Response>,
    /// A buffer for the proposals that are being answered, reused to avoid an allocation.
    answered: VecDeque<PendingProposal>,
    skips: BTreeSet<LogIndex>,
    /// With `None` the applier shares its thread with readers, and nothing depends on the time that work takes.
    policy: Option<CopyPolicy>,
    /// A view from before the entries that were just applied.
    /// Freeing it may take long, so that waits for their answers.
    outdated: Option<View<S::View>>,
    /// Cancels the fingerprint that shares the state, and is alive as long as it does.
    fingerprint: Weak<AtomicBool>,
    /// The entries since the last answers.
    slice: Slice,
    /// What the last transaction took besides its commands.
    overhead: Duration,
    /// The retry is set only within a job, from a temporary error of the store until its next success.
    retry: Option<Retry>,
    /// The state machine has failed and may be inconsistent.
    quarantined: bool,
    /// Changes that were not published yet.
    changes: Changes,
    /// A snapshot has replaced the state, which was not published yet.
    restored: bool,
    /// The state before the first entry, which a rebuild needs until there is a snapshot.
    initial: Option<Box<dyn Frozen>>,
    /// The node has not caught up since its start, so its entries may be those of another program.
    is_replaying: bool,
}

impl<S: StateMachine> Applier<S> {
    pub(crate) fn new(context: Arc<NodeContext>) -> Self {
        Self::with_thread(context, true)
    }

    fn with_thread(context: Arc<NodeContext>, has_own_thread: bool) -> Self {
        let view = context.typed_view_handle::<S>();
        if let Some(views) = view.memory_views() {
            views.set_has_applier(has_own_thread);
        }
        let policy = has_own_thread.then(|| new_policy(&view.current()));

        Self {
            context,
            view,
            first_pending: None,
            outcomes: Outcomes::new(),
            answered: VecDeque::new(),
            skips: BTreeSet::new(),
            policy,
            outdated: None,
            fingerprint: Weak::new(),
            slice: Slice::begin(Duration::ZERO),
            overhead: Duration::ZERO,
            retry: None,
            quarantined: false,
            changes: Changes::disabled(),
            restored: false,
            initial: None,
            is_replaying: true,
        }
    }

    /// An applier for a thread that does not know its type.
    pub(crate) fn boxed(context: Arc<NodeContext>) -> Box<dyn DynApplier> {
        Box::new(Self::new(context))
    }

    /// An applier without readers on other threads, whose work does not depend on the time that it takes.
    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn alone(context: Arc<NodeContext>) -> Self {
        Self::with_thread(context, false)
    }

    /// Does one job. Readers always see the state at an entry together with that entry's index.
    ///
    /// # Errors
    /// If the state machine panicked, or this release cannot read an entry: the replica has to be
    /// quarantined. Later jobs are not done, but their callers are answered.
    pub(crate) fn run(&mut self, job: ApplyJob) -> Result<(), ApplyError> {
        if const { S::INTERNALS.on_disk } { self.run_with_retries(job) } else { self.attempt(job) }
    }

    fn attempt(&mut self, job: ApplyJob) -> Result<(), ApplyError> {
        let last = match &job {
            ApplyJob::Entries { last, .. } => Some(*last),
            _ => None,
        };
        if let Some(last) = last {
            self.first_pending = self.context.pending.first(last);
            if self.first_pending.is_some() && trace::is_enabled() {
                self.context.pending.trace(0, last, Trace::applying);
            }
            if self.context.forwarded.any() {
                self.first_pending = Some(0);
            }
        }

        // A snapshot is still taken: the leader may have dropped the entries that this replica lacks, and a restart
        // then continues after the entry that stopped the state machine. A store has rolled that entry back, and is
        // sent to peers, which a skip may need.
        let stopped = self.quarantined && !matches!(job, ApplyJob::Restore(_) | ApplyJob::Cut);
        let is_rebuild = matches!(job, ApplyJob::Rebuild(_));
        let done = if !is_rebuild && (stopped || self.context.is_halted()) {
            Ok(())
        } else {
            let view = Arc::clone(&self.view);
            let mut current = view.current();
            let work = catch_unwind(AssertUnwindSafe(|| self.work(&mut current, job)));
            let work = work.unwrap_or_else(|panic| {
                current.hidden = true;
                Err(state_view::failed_after(current.at.index, &panic))
            });
            if let (Err(why), true) = (&work, current.hidden) {
                view.fail(why);
            }
            work
        };

        let unviewed = self.view.release();
        self.quarantined |= done.is_err();
        if self.quarantined {
            self.outcomes.truncate(0);
        }

        if let Some(last) = last {
            let is_postponed = const { S::INTERNALS.on_disk } && self.is_postponed();
            self.answer_through(if is_postponed { self.view.index() } else { last });
            self.free_outdated();
        }

        self.quarantined |= unviewed.is_some();
        done.and(unviewed.map_or(Ok(()), Err))
    }

    /// Answers the proposals up to entry `last`; "unknown" if their entry was not applied, or is another one.
    fn answer_through(&mut self, last: LogIndex) {
        self.context.pending.take_through(last, &mut self.answered);
        let mut to_peers = Vec::new();
        for proposal in self.answered.drain(..) {
            self.outcomes.answer(proposal, |answer| to_peers.push(answer));
        }

        if !to_peers.is_empty() {
            self.context.inbox.enqueue(|queues| queues.peer_answers.append(&mut to_peers));
        }
        let forwarded = &self.context.forwarded;
        if self.quarantined {
            forwarded.stop();
        } else if forwarded.any() {
            forwarded.applied(self.context.applied_index(), &mut self.outcomes);
        }
        self.outcomes.truncate(0);
    }

    fn work(&mut self, current: &mut CurrentState<S>, job: ApplyJob) -> Result<(), ApplyError> {
        match job {
            ApplyJob::Entries { runs, last } => {
                let begun = Instant::now();
                let before = current.at.index;
                if S::TELLS_CHANGES {
                    self.changes.record(self.context.feed.hears_renewals());
                }
                let waited = if const { S::INTERNALS.on_disk } {
                    let runs = Vec::from_iter(runs.into_iter().map(unpack));
                    self.context.batch_window.note_entries(&runs);
                    self.apply_to_store(current, &runs, last)?;
                    Duration::ZERO
                } else {
                    self.apply_in_memory(current, runs, last)?
                };

                let count = current.at.index - before;
                let took = begun.elapsed().saturating_sub(waited);
                self.publish(current);

                let metrics = &self.context.metrics;
                metrics.applies_took.record(took.as_secs_f64());
                metrics.applied_entries.record(count as f64);
            }
            ApplyJob::Freeze(reply) => {
                self.note_snapshot();
                let frozen = FrozenState {
                    id: current.at,
                    time_us: current.time_us,
                    digest: current.state.machine.digest(),
                    frozen: frozen_for(current.state.level, current.state.machine.freeze()),
                    sessions: current.state.sessions.clone(),
                    version: current.state.version,
                    feature_level: current.state.level,
                };
                reply(frozen);
            }
            ApplyJob::Sync => self.sync_store(current)?,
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
                self.view.update(current);
                self.publish(current);
                self.context.forwarded.applied(current.at.index, &mut self.outcomes);
            }
            ApplyJob::Due { .. } | ApplyJob::Digest if current.hidden => {}
            ApplyJob::Digest => self.note_digest(current),
            ApplyJob::Fingerprint => {
                let cancelled = Arc::default();
                self.fingerprint = Arc::downgrade(&cancelled);
                self.report(resting(current, cancelled));
            }
            ApplyJob::Quarantine => self.quarantined = true,
            ApplyJob::Rebuild(history) => self.rebuild(current, history),
            ApplyJob::Due { time_us } => self.run_timers(&mut current.state.machine, time_us),
            #[cfg(feature = "testing")]
            ApplyJob::AskDue { .. } if current.hidden => {}
            #[cfg(feature = "testing")]
            ApplyJob::AskDue { time_us, reply } => {
                let due = Self::due(&mut current.state.machine, time_us);
                let _ = reply.send(due.map(|due| due.map(|command| Box::new(command) as _)));
            }
            ApplyJob::Stop => {}
        }
        Ok(())
    }

    fn note_digest(&self, current: &CurrentState<S>) {
        let begun = Instant::now();
        let digests = &self.context.digests;
        digests.note(current.at.index, current.state.digest());
        if self.policy.is_some() {
            digests.set_took(begun.elapsed());
        }
    }

    /// A failure does not end the replica: the state is intact, and each new leader would fail in the same way.
    fn run_timers(&self, machine: &mut S, time_us: Micros) {
        let Err(why) = self.propose_due(machine, time_us) else {
            return self.context.advise(AdviceKind::TimersFail, None);
        };
        tracing::error!(node = self.context.me.node, %why, "the state machine's timers do not run");
        self.context.advise(AdviceKind::TimersFail, format!("the state machine's timers do not run: {why}"));
    }

    fn propose_due(&self, machine: &mut S, time_us: Micros) -> Result<(), StoreError> {
        if let Some(command) = Self::due(machine, time_us)? {
            self.context.propose_due::<S>(&command)?;
        }
        Ok(())
    }

    fn due(machine: &mut S, time_us: Micros) -> Result<Option<S::Command>, StoreError> {
        guarded("due", || match (S::INTERNALS.disk_store)(machine) {
            Some(store) => store.due_command(time_us),
            None => Ok(machine.due(time_us)),
        })?
    }

    fn report_work(&self, work: Work) {
        if self.policy.is_some() {
            self.context.apply_time.add(work);
            self.context.batch_window.measure(work);
        }
    }

    /// Shows and answers what is applied so far, in the middle of a job that takes long.
    fn answer_so_far(&mut self, current: &mut CurrentState<S>) {
        self.publish(current);
        if S::TELLS_CHANGES {
            self.changes.record(self.context.feed.hears_renewals());
        }
        self.answer_through(current.at.index);
        self.free_outdated();
    }

    fn report(&self, event: SnapshotEvent) {
        self.context.inbox.enqueue(|queues| queues.snapshots.push(event));
    }

    /// Syncs and releases a store on disk, so that the next start has nothing to replay.
    pub(crate) fn close(self) {
        if let Some(views) = self.view.memory_views() {
            views.set_has_applier(false);
            if views.is_rebuilding() {
                self.view.end_rebuild(None, self.view.current().try_view().ok());
            }
            return;
        }
        let sync = !self.context.killed.load(Ordering::Relaxed);
        let closed = self.view.current().state.untyped().close_store(sync);
        self.view.resume_readers();
        self.view.release();
        if let (Err(why), false) = (closed, self.quarantined) {
            tracing::error!(node = self.context.me.node, why = why.to_string(), "the store did not close cleanly");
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

    /// Readers see the previous state, or wait, until [`ApplyJob::Show`], when the log starts at the restored one. The
    /// driver changes its log only after the answer, so there is one even if the state machine fails.
    fn restore(&mut self, current: &mut CurrentState<S>, restoring: Restoring) -> Result<(), ApplyError> {
        let Restoring { last, time_us, put, done } = restoring;
        let hidden = current.hidden;

        let put = catch_unwind(AssertUnwindSafe(|| {
            // A state machine that has stopped is not shown again, so its readers would wait in vain.
            if !S::INTERNALS.keeps_view_during_import && !self.quarantined {
                self.view.suspend_readers();
            } else if !hidden {
                self.view.keep(current);
            }
            put(&mut current.state)
        }));
        current.hidden = true;
        let put = put.unwrap_or_else(|panic| Err(LoadError::Machine(panic_text(&panic))));

        let restored = match &put {
            Ok(Ok(())) => {
                current.at = last;
                current.time_us = time_us;
                if let Some(policy) = &mut self.policy {
                    *policy = new_policy(current);
                }
                self.restored = true;
                if self.view.is_rebuilding() {
                    // The restored state is whole and committed, and the log is about to lose what a rebuild would
                    // need.
                    self.view.end_rebuild(current.try_view().ok(), None);
                }
                Ok(())
            }
            Ok(Err(_)) => {
                current.hidden = hidden;
                Ok(())
            }
            Err(why) => Err(ApplyError::Snapshot { last, why: why.clone() }),
        };

        done(put.unwrap_or_else(Err));
        restored
    }

    /// Notes that the state machine has stopped at an entry, and returns the reason.
    fn stop_at(&self, index: LogIndex, why: EntryError) -> ApplyError {
        let gave_up = matches!(why, EntryError::GaveUp(_));
        let unread = !gave_up && !matches!(why, EntryError::Machine(_));
        self.context.stopped_retrying.store(gave_up, Ordering::SeqCst);
        self.context.stopped_unread.store(unread, Ordering::SeqCst);
        self.context.set_stopped_at(index);
        ApplyError::Entry { index, why }
    }

    /// Applies the entries up to `last` to a state in memory. Returns how long it has waited for readers.
    fn apply_in_memory(
        &mut self,
        current: &mut CurrentState<S>,
        runs: Vec<Bytes>,
        last: LogIndex,
    ) -> Result<Duration, ApplyError> {
        let queued = last.saturating_sub(current.at.index);
        if let Some(policy) = &mut self.policy {
            let frames = runs.iter().flat_map(|run| frames_in(run)).flatten();
            policy.begin_job(queued, frames.map(|(header, payload)| unpacked_len(header, payload) as u64).sum());
        }
        self.begin_slice(queued);
        self.keep_initial(current);
        self.is_replaying = self.is_replaying && !self.context.published().standing.caught_up;

        let mut waited = self.cancel_fingerprint();
        waited += self.withdraw_view(Duration::ZERO);

        for frames in runs.into_iter().flat_map(unpack_in_pieces) {
            self.context.batch_window.note_entries(std::slice::from_ref(&frames));
            let mut entries = entries_in(&frames);
            while !self.context.is_halted()
                && let Some(entry) = entries.next()
            {
                waited += self.attend_to_readers(current);
                self.apply_next(current, following(current.at.index, entry)?)?;
                self.slice.add(1);
                self.apply_stretch(current, &mut entries.run)?;

                if self.policy.is_some() && self.slice.ends_after(0) {
                    self.end_slice(current, true);
                    self.answer_so_far(current);
                    self.begin_slice(last.saturating_sub(current.at.index));
                    // The slice may have ended with an offer, which is wrong if its copy has turned out to be costly.
                    waited += self.withdraw_view(Duration::ZERO);
                }
            }
        }

        self.end_slice(current, false);
        Ok(waited)
    }

    fn begin_slice(&mut self, queued: u64) {
        self.slice = Slice::begin(Duration::ZERO);
        if let Some(policy) = &mut self.policy {
            policy.begin_slice(queued);
        }
    }

    /// Serves the readers that wait, between two entries. Returns how long it has waited for readers.
    #[inline]
    fn attend_to_readers(&mut self, current: &CurrentState<S>) -> Duration {
        if self.view.is_wanted() && self.policy.as_ref().is_none_or(CopyPolicy::is_view_due) {
            let begun = Instant::now();
            self.view.update(current);
            self.withdraw_view(begun.elapsed())
        } else {
            Duration::ZERO
        }
    }

    /// Treats the view, which took `making` to make, as the policy says. Returns how long it has waited for readers.
    fn withdraw_view(&mut self, making: Duration) -> Duration {
        let (Some(policy), Some(views)) = (&mut self.policy, self.view.memory_views()) else {
            return Duration::ZERO;
        };
        let before = policy.waited();
        let withdrawal = views.withdraw(policy.treatment(), || policy.wait_for_readers());
        policy.note_withdrawal(withdrawal, making);
        if policy.expects_copy() && !policy.is_copy_cheap() {
            merge_freed_blocks();
        }
        let waited = policy.waited() - before;
        self.slice.exclude(waited);
        waited
    }

    /// Ends a fingerprint for which the next command would make a costly copy. Returns how long that took.
    fn cancel_fingerprint(&mut self) -> Duration {
        let mut waited = Duration::ZERO;
        let Some(limit) = self.policy.as_ref().and_then(CopyPolicy::fingerprint_wait) else {
            return waited;
        };

        // Only one command waits for it, even if `Serialize` hangs.
        let fingerprint = std::mem::take(&mut self.fingerprint);
        if let Some(cancelled) = fingerprint.upgrade() {
            cancelled.store(true, Ordering::Relaxed);
        }

        while fingerprint.strong_count() > 0
            && let Some(slept) = pause(waited, limit.saturating_sub(waited))
        {
            waited += slept;
        }

        self.slice.exclude(waited);
        waited
    }

    fn end_slice(&mut self, current: &CurrentState<S>, job_goes_on: bool) {
        let (Some(policy), Some(views)) = (&mut self.policy, self.view.memory_views()) else {
            return;
        };
        let work = self.slice.work();
        self.context.apply_time.add(work);
        self.context.batch_window.measure(work);
        policy.end_slice(work);
        // The answers outdate a kept view, and readers have no pause in which to make the next one.
        let renews_view = job_goes_on && policy.treatment() == Treatment::Keep;
        let offers =
            (renews_view || CopyPolicy::is_slow(work)) && !current.hidden && views.is_offer_due(policy.is_copy_cheap());
        if offers {
            self.outdated = views.serve(current.view());
        }
    }

    fn free_outdated(&mut self) {
        let outdated = self.outdated.take();
        if let Some(policy) = &mut self.policy {
            policy.free_view(|| outdated.and_then(View::free));
        }
    }

    #[inline]
    fn apply_next(&mut self, current: &mut CurrentState<S>, entry: EntryRef<'_>) -> Result<(), ApplyError> {
        let id = entry.id;
        let time_us = entry.time_us;
        if self.skips.contains(&id.index) {
            current.state.skip(&entry);
        } else {
            let copies = entry.kind == EntryKind::Command && self.policy.as_ref().is_some_and(CopyPolicy::expects_copy);
            let begun = copies.then(Instant::now);
            let applied = catch_unwind(AssertUnwindSafe(|| self.apply(current, entry)));
            let applied = applied.unwrap_or_else(|panic| {
                current.hidden = true;
                Err(EntryError::Machine(panic_text(&panic)))
            });
            applied.map_err(|why| self.stop_at(id.index, why))?;
            if let (Some(begun), Some(policy)) = (begun, &mut self.policy) {
                policy.note_command(begun.elapsed());
            }
        }

        current.at = id;
        current.time_us = time_us;
        if self.context.digests.wants(id.index) {
            self.context.digests.note(id.index, current.state.digest());
        }
        Ok(())
    }

    fn apply(&mut self, current: &mut CurrentState<S>, entry: EntryRef<'_>) -> Result<(), EntryError> {
        let id = entry.id;
        let mut apply = || {
            let outcome = current.state.apply(entry, current.time_us, &mut self.changes)?;
            if self.first_pending.is_some_and(|first| first <= id.index) {
                self.outcomes.push(id, outcome);
            }
            Ok(())
        };
        if self.is_replaying { replaying(apply) } else { apply() }
    }

    /// Freezes the state before the first entry, and drops that once a snapshot is durable.
    fn keep_initial(&mut self, current: &CurrentState<S>) {
        if current.at.index == 0 {
            self.initial = Some(current.state.machine.freeze());
            self.note_snapshot();
        } else if self.initial.is_some() && self.context.published().snapshot.is_some() {
            self.initial = None;
        }
    }

    fn note_snapshot(&mut self) {
        if let Some(policy) = &mut self.policy {
            policy.note_snapshot();
        }
    }

    fn rebuild(&mut self, current: &mut CurrentState<S>, history: History) {
        if !self.view.is_rebuilding() {
            return;
        }
        self.quarantined = true;
        let initial = self.initial.take();
        let is_cancelled = || self.context.is_halted();
        if let Err(why) = rebuild(&self.view, current, history, initial, &self.skips, is_cancelled) {
            let node = self.context.me.node;
            tracing::error!(node, %why, "the acknowledged state cannot be rebuilt, so reads fail");
        }
    }

    /// Publishes the index, the changes and the number of sessions. Readers see the state from now on.
    fn publish(&mut self, current: &CurrentState<S>) {
        let index = current.at.index;
        let time_us = current.time_us;
        self.context.set_sessions(current.state.sessions.summary(current.state.level));
        self.context.publish_applied(index, time_us);

        // While the state is locked, no reader can replace the old view and so be the one that frees it.
        if let (Some(_), Some(views)) = (&self.policy, self.view.memory_views())
            && let Some(outdated) = views.retire(index)
        {
            self.outdated = Some(outdated);
        }

        let restored = std::mem::take(&mut self.restored);
        if S::TELLS_CHANGES {
            let feed = &self.context.feed;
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

fn new_policy<S: StateMachine>(current: &CurrentState<S>) -> CopyPolicy {
    // Only an `InMemory` tags its digests.
    CopyPolicy::new(S::INTERNALS.is_serde_state, current.state.restored_bytes)
}

/// glibc merges small freed blocks only when it is asked for a large one. Otherwise each copy of a tree fills the holes
/// that the last one has left, ever more scattered, and takes twice as long to make and to free.
fn merge_freed_blocks() {
    drop(std::hint::black_box(Vec::<u8>::with_capacity(4096)));
}

/// The answer to [`ApplyJob::Fingerprint`].
fn resting<S: StateMachine>(current: &CurrentState<S>, cancelled: Arc<AtomicBool>) -> SnapshotEvent {
    let frozen = (!current.hidden).then(|| current.state.machine.freeze());
    match frozen.and_then(|frozen| frozen.as_serde_state()) {
        Some(state) => SnapshotEvent::Resting(RestingState {
            index: current.at.index,
            digest: current.state.digest(),
            state,
            cancelled,
        }),
        None => SnapshotEvent::Fingerprinted(None),
    }
}
