//! Committed entries on their way to the applier, and those that the cluster skips.
//!
//! The configuration lists the entries that no state machine applies, so a node knows them before it
//! reaches them: from the log, or from a snapshot. While a skip is in the log and not known to be committed, the node
//! does not apply the entry.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;

use super::{APPLY_BACKLOG, APPLY_PIECE, BACKLOG_INTERVAL, Cause, DUE_INTERVAL, Driver, Now};
use crate::core::{ChangeError, Input};
use crate::network::RaftNetwork;
use crate::node::apply::applier::ApplyJob;
use crate::node::apply::full_disk::names_full_disk;
use crate::node::apply::replica_error::MAKE_ROOM;
use crate::node::apply::skips::Skips;
use crate::node::events::NodeEvent;
use crate::types::{LogIndex, Micros};
use crate::wal::Medium;

/// The memory of the log that a state in memory may pin. It suffices for the job in progress and the next one.
const PINNED_BYTES: u64 = 2 * APPLY_PIECE as u64;
/// The most entries of a job. Bytes alone would allow millions of short commands, and the applier keeps an outcome for
/// each. It gets no further job while twice as many wait.
const JOB_ENTRIES: u64 = 1 << 16;

/// What the applier has been given.
#[derive(Debug, Default)]
pub(super) struct Applying {
    /// The last entry handed to the applier.
    pub(super) dispatched: LogIndex,
    /// The last entry and the bytes of each job that the applier has not finished.
    pub(super) backlog: VecDeque<(LogIndex, usize)>,
    /// [`JOB_ENTRIES`], unless a test has lowered it.
    job_entries: u64,
    pub(super) skips: Skips,
    /// When the leader calls `due` again at the latest, whatever has become of the last command.
    pub(super) next_due: Micros,
    /// A command of `due` was applied since the last call, so another may be waiting.
    pub(super) more_may_be_due: bool,
}

impl Applying {
    pub(super) fn after(applied: LogIndex) -> Self {
        Self { dispatched: applied, job_entries: JOB_ENTRIES, ..Self::default() }
    }

    /// When to call `due` ahead of the usual interval.
    pub(super) fn early_due(&self) -> Micros {
        let last_call = self.next_due.saturating_sub(DUE_INTERVAL);
        if self.more_may_be_due { last_call + BACKLOG_INTERVAL } else { Micros::MAX }
    }
}

impl<M: Medium, N: RaftNetwork> Driver<M, N> {
    /// Hands committed entries to the applier, within the limit of its backlog.
    pub(super) fn dispatch(&mut self, now: Now) {
        let applied = self.context.applied_index();
        while self.applying.backlog.pop_front_if(|(last, _)| *last <= applied).is_some() {}
        let mut bytes: usize = self.applying.backlog.iter().map(|(_, bytes)| bytes).sum();

        let end = self.core.last_applicable(&self.applying.skips.known);
        // A store is never ahead of the durable log. It gets one job at a time, so that all that is
        // committed meanwhile shares a transaction. A bound on pinned pages would limit its rate.
        let (end, most_bytes) = if self.context.machine.on_disk {
            (end.min(self.core.durable()), 1)
        } else {
            (self.log.end_to_hold(applied, end, PINNED_BYTES), APPLY_BACKLOG)
        };

        while self.applying.dispatched < end
            && bytes < most_bytes
            && self.applying.dispatched < applied + 2 * self.applying.job_entries
            && self.failure.is_none()
            && !self.core.is_installing()
        {
            let me = self.context.me.node;
            let first = self.applying.dispatched + 1;
            let last = end.min(self.applying.dispatched + self.applying.job_entries);
            match self.log.try_read(me, first, last, APPLY_PIECE) {
                Ok(None) => {
                    // The log's event causes the next turn.
                    if self.context.machine.on_disk {
                        self.log.fetch_for_store(me, first);
                    } else {
                        self.log.fetch(me, first, || ());
                    }
                    break;
                }
                Ok(Some(read)) => {
                    self.applying.dispatched = read.last;
                    self.applying.backlog.push_back((read.last, read.bytes));
                    bytes += read.bytes;
                    self.snapshots.note_applying(read.bytes);
                    (self.apply)(ApplyJob::Entries { runs: read.runs, last: read.last });
                }
                Err(error) => {
                    self.fail(now, format!("cannot read committed entries: {error}"));
                    self.execute_all(now, &mut Cause::Other);
                }
            }
        }

        let behind = self.applying.dispatched < self.core.commit() || self.readiness.is_catching_up(&self.core);
        let held_at = self.proposals.admission.held_at();
        self.context.set_apply_is_behind(behind || held_at.is_some(), held_at.unwrap_or(applied));
    }

    /// Gives the applier only few entries in each job, so that it also rests within frames; 0 = as usual.
    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn set_job_entries(&mut self, entries: u64) {
        self.applying.job_entries = if entries == 0 { JOB_ENTRIES } else { entries };
    }

    /// Asks the leader's state machine for a command that is due: once a second, and after each such command.
    pub(super) fn request_due_command(&mut self, now: Now) {
        if now.mono < self.applying.next_due.min(self.applying.early_due()) {
            return;
        }
        self.applying.next_due = now.mono + DUE_INTERVAL;
        self.applying.more_may_be_due = false;

        if self.core.is_leader() && !self.stopping && self.log_time.is_running() {
            (self.apply)(ApplyJob::Due { time_us: self.log_time.at(now) });
        }
    }

    /// Answers [`Request::AdvanceTime`](crate::node::inbox::Request::AdvanceTime).
    #[cfg(feature = "testing")]
    pub(super) fn advance_time(&mut self, now: Now, total: Micros) -> Option<Micros> {
        self.log_time.advance_to(total);
        // The test asks the state machine itself, and each command would otherwise be likely to come twice.
        self.applying.next_due = now.mono + DUE_INTERVAL;
        self.applying.more_may_be_due = false;

        (self.core.is_leader() && self.log_time.is_running()).then(|| self.log_time.at(now))
    }

    /// Hands newly committed skips to the applier, before any entry.
    pub(super) fn dispatch_skips(&mut self) {
        if self.core.is_installing() {
            // The snapshot has its own list.
            return;
        }
        let Some((index, committed)) = self.core.committed_configuration().cloned() else {
            return;
        };

        for skipped in &committed.skipped {
            if !self.applying.skips.known.contains(skipped) {
                self.applying.skips.known.push(*skipped);
                self.applying.skips.settled_at = index;
                (self.apply)(ApplyJob::Skip(*skipped));
                if self.core.quarantined() == Some(*skipped) {
                    self.failure = Some(skipped_now(*skipped));
                }
            }
        }
    }

    /// The state machine stopped at an entry; replication continues (see the core's `quarantine`).
    pub(super) fn quarantine(&mut self, now: Now, index: LogIndex, reason: String) {
        if self.failure.is_some() {
            return;
        }
        let failure = self.with_remedy(index, &reason);
        self.stop_state_machine(now, index, reason, failure);
    }

    /// Stops a state machine whose state differs from a quorum's. It stops behind the entries that the applier already
    /// has, since a skip relies on a stopped replica never applying the entry that it names.
    pub(super) fn stop_for_difference(&mut self, now: Now, why: String) {
        self.context.metrics.digest_mismatches.increment(1);
        (self.apply)(ApplyJob::Quarantine);
        self.context.forwarded.stop();
        self.stop_state_machine(now, self.applying.dispatched + 1, why.clone(), why);
        // A leader hands over at once.
        self.step(now, Input::Tick, Cause::Other);
    }

    fn stop_state_machine(&mut self, now: Now, index: LogIndex, why: String, failure: String) {
        self.context.emit(NodeEvent::StateMachineStopped { index, why });
        self.context.pending.abandon_after(self.applying.dispatched);
        self.applying.backlog.clear();
        self.failure = Some(failure);
        self.feed(now, Input::Quarantine { index });
    }

    /// Adds to the reason for a stop at entry `index` what the operator has to do.
    fn with_remedy(&self, index: LogIndex, reason: &str) -> String {
        if self.applying.skips.known.contains(&index) {
            return skipped_now(index);
        }

        // An entry that does not decode is almost always that of a newer program.
        let is_unread = self.context.stopped_unread.load(Ordering::SeqCst);
        let has_retried = self.context.stopped_retrying.load(Ordering::SeqCst);
        let is_full = self.context.machine.on_disk && names_full_disk(reason);
        let (remedy, skip_if) = if !is_unread && is_full {
            (MAKE_ROOM, has_retried.then_some("If the command can never fit"))
        } else if has_retried {
            let remedy = "; nothing is lost: correct the cause, and restart this node";
            (remedy, Some("If the command can never succeed"))
        } else {
            let remedy = "; nothing is lost: restart this node with a program that can apply the entry";
            (remedy, (!is_unread).then_some("If there can be none"))
        };

        let is_upgrade = self.core.configurations().iter().any(|(at, _)| *at == index);
        match skip_if.filter(|_| !is_upgrade) {
            Some(condition) => format!(
                "{reason}{remedy}. {condition}, `members skip {index}` \
                 (`RaftNode::skip_entry`) discards it, which may undo an acknowledged command"
            ),
            None => format!("{reason}{remedy}"),
        }
    }

    /// Refuses to skip an entry that this leader has given up, while another member's next attempt could apply it.
    pub(super) fn refuse_early_skip(&self, now: Now) -> Option<ChangeError> {
        let has_retried = self.context.stopped_retrying.load(Ordering::SeqCst);
        (has_retried && self.core.is_stop_pending_at_a_peer(now.mono)).then_some(ChangeError::Invalid(
            "a member is still trying to apply that entry: wait until it has stopped too, or shut it down",
        ))
    }
}

fn skipped_now(index: LogIndex) -> String {
    format!("the state machine stopped at entry {index}, which the cluster skips now: restart this node")
}
