//! Repeats the work of a store after an error that it has marked as temporary, with exponential backoff.
//!
//! The state is unlocked between two attempts, so readers are served. Later jobs wait.
//!
//! An attempt must not apply an entry that the cluster skips. A node that still tries does not count as stopped, and
//! a leader that has given up refuses the skip while it hears such a node. After a start or a time without a leader,
//! that node makes no attempt until its log is current. It gives up if it finds a skip there.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::{Applier, ApplyJob};
use crate::node::apply::replica_error::{ApplyError, EntryError};
use crate::node::context::NodeContext;
use crate::state_machine::StateMachine;
use crate::types::{AdviceKind, LogIndex};

/// The first pause. It is also the step in which a pause notices a shutdown.
const MIN_PAUSE: Duration = Duration::from_millis(20);
/// The limit of the backoff, and so the time in which a node notices that there is room again.
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// A failure that passes within this time only delays commands, and moves neither clients nor leadership.
const GRACE_PERIOD: Duration = Duration::from_millis(200);
/// This leaves an operator the time to make room, and bounds the wait until an entry can be skipped.
const RETRY_PERIOD: Duration = Duration::from_secs(600);

/// A series of failed attempts without a success between them.
#[derive(Default)]
pub(super) struct Retry {
    /// The job of the next attempt. It is set from a failure until the pause that follows it.
    job: Option<ApplyJob>,
    /// The last error.
    why: String,
    /// The time from the first failure to the end of the last pause.
    lasted: Duration,
}

impl<S: StateMachine> Applier<S> {
    /// Attempts `job` until it succeeds or fails for good, or the node stops.
    pub(super) fn run_with_retries(&mut self, mut job: ApplyJob) -> Result<(), ApplyError> {
        loop {
            let begun = Instant::now();
            let done = self.attempt(job);
            match self.retry.as_mut().and_then(|retry| retry.job.take()) {
                Some(next) if done.is_ok() => job = next,
                _ => {
                    self.end_retries();
                    return done;
                }
            }
            self.back_off(begun.elapsed(), &job);
        }
    }

    /// Whether the job that was just attempted will be attempted again.
    pub(super) fn is_postponed(&self) -> bool {
        !self.quarantined && self.retry.as_ref().is_some_and(|retry| retry.job.is_some())
    }

    pub(super) fn is_retry_period_over(&self) -> bool {
        self.retry.as_ref().is_some_and(|retry| retry.lasted >= RETRY_PERIOD)
    }

    /// Notes a temporary error of `job`.
    pub(super) fn postpone(&mut self, job: ApplyJob, why: &str) {
        let retry = self.retry.get_or_insert_default();
        retry.job = Some(job);
        why.clone_into(&mut retry.why);
    }

    /// Call this before callers are answered, so that their next commands are not refused.
    pub(super) fn note_store_works(&mut self) {
        if self.end_retries() {
            tracing::info!(node = self.context.me.node, "the store works again");
        }
    }

    /// Returns whether the status has shown a failure.
    fn end_retries(&mut self) -> bool {
        if self.retry.take().is_none() {
            return false;
        }
        self.context.advise(AdviceKind::StoreFails, None);
        self.context.store_is_failing.swap(false, Ordering::Relaxed)
    }

    /// Stops the state machine if the time is over, or the log has come to skip an entry after `applied` and up to
    /// `last`. The [`ApplyJob::Skip`] would come too late, since it waits behind the job that is being repeated.
    pub(super) fn give_up_if_due(&self, applied: LogIndex, last: LogIndex) -> Result<(), ApplyError> {
        let Some(retry) = &self.retry else {
            return Ok(());
        };
        let newest = self.context.published().configuration.clone();
        let skipped = newest.iter().flat_map(|newest| &newest.skipped).copied();
        let is_news = |index: &LogIndex| (applied + 1..=last).contains(index) && !self.skips.contains(index);
        let overdue = self.is_retry_period_over().then_some(applied + 1);
        match skipped.filter(is_news).min().or(overdue) {
            Some(index) => Err(self.stop_at(index, EntryError::GaveUp(retry.why.clone()))),
            None => Ok(()),
        }
    }

    /// Pauses for at least the time that the attempt `took`, since a large one fills the disk while it runs.
    fn back_off(&mut self, took: Duration, next: &ApplyJob) {
        let retry = self.retry.get_or_insert_default();
        // However long the first attempt took, a second one has to find the entry that fails.
        let took = if retry.lasted.is_zero() { Duration::ZERO } else { took };
        let pause = retry.lasted.clamp(MIN_PAUSE, MAX_PAUSE).max(took);
        retry.lasted += took;
        let end = retry.lasted + pause;

        let context = &self.context;
        let may_miss_skip = || matches!(next, ApplyJob::Entries { .. }) && !context.published().standing.log_is_current;
        while retry.lasted < RETRY_PERIOD && !context.is_halted() && (retry.lasted < end || may_miss_skip()) {
            if retry.lasted >= GRACE_PERIOD {
                show_failure(context, &retry.why);
            }

            // This clock also counts the time for which the machine was suspended.
            let before = context.clock.now();
            // Without a thread of its own, the applier has nothing to wait for.
            if self.policy.is_some() {
                std::thread::sleep(MIN_PAUSE);
            }
            retry.lasted += MIN_PAUSE.max(Duration::from_micros(context.clock.now() - before));
        }
    }
}

fn show_failure(context: &NodeContext, why: &str) {
    let what = "the store cannot write, and this node tries again for up to ten minutes";
    if !context.store_is_failing.swap(true, Ordering::Relaxed) {
        tracing::error!(node = context.me.node, why, "{what}");
    }
    context.advise(AdviceKind::StoreFails, format!("{what}: {why}"));
}
