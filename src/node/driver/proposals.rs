//! Proposals from the inbox into the log: which are appended, which wait and which are refused.

pub(super) mod admission;
pub(super) mod decoding;
mod forwarding;
mod ordering_labels;
mod passing;
mod queue;
mod traces;

use std::collections::VecDeque;

use super::{Cause, Driver, Now};
use crate::config::Budgets;
use crate::core::Input;
use crate::error::ProposeError;
use crate::in_use::Used;
use crate::network::RaftNetwork;
use crate::node::context::NodeContext;
use crate::node::health::SlowCommits;
use crate::node::proposal::envelope::is_large;
use crate::node::proposal::ordering::PeerStreams;
use crate::node::proposal::pending::PendingProposal;
use crate::node::status::leader_hint;
use crate::types::{Limit, LogId, LogIndex, Micros};
use crate::wal::{Medium, NewEntry};
use admission::Admission;
use decoding::Decoding;
use ordering_labels::Labels;
use queue::Queue;
use traces::Traces;

/// The proposals that the driver holds, from the inbox until they are committed.
pub(super) struct Proposals {
    /// Proposals that were decoded in this turn. They come before this node's new ones.
    decoded: Vec<PendingProposal>,
    pub(super) queued: Queue,
    /// No deadline of the queued proposals, or of those being decoded, is earlier.
    pub(super) queued_deadline: Micros,
    /// The longest queue of proposals since the metrics were updated.
    pub(super) most_queued: usize,
    pub(super) admission: Admission,
    decoding: Decoding,
    peer_streams: PeerStreams,
    labels: Labels,
    /// The last entry that a leader reported as applied, in its answer to a forwarded proposal.
    leader_applied: LogId,
    /// Own proposals that are not committed.
    pub(super) uncommitted: VecDeque<Uncommitted>,
    pub(super) uncommitted_bytes: usize,
    pub(super) traces: Traces,
}

/// Proposals that were appended together.
pub(super) struct Uncommitted {
    pub(super) last: LogIndex,
    pub(super) bytes: usize,
    /// When they were appended, monotonic time.
    appended: Micros,
}

impl Proposals {
    pub(super) fn new(budgets: &Budgets) -> Self {
        Self {
            decoded: Vec::new(),
            queued: Queue::new(budgets),
            queued_deadline: Micros::MAX,
            most_queued: 0,
            admission: Admission::default(),
            decoding: Decoding::new(),
            peer_streams: PeerStreams::default(),
            labels: Labels::default(),
            leader_applied: LogId::default(),
            uncommitted: VecDeque::new(),
            uncommitted_bytes: 0,
            traces: Traces::default(),
        }
    }

    /// What is in use, by name. The pattern has no `..`, so that a new field has to be considered here.
    pub(super) fn in_use(&self) -> [Used; 7] {
        let Self {
            decoded,
            queued,
            queued_deadline: _,
            most_queued: _,
            admission: _,
            decoding,
            peer_streams,
            labels,
            leader_applied: _,
            uncommitted,
            uncommitted_bytes,
            traces,
        } = self;
        let sequences = peer_streams.held();
        [
            ("proposals that wait for room", decoded.len() + queued.len()),
            ("proposals that wait to be decoded", decoding.held()),
            ("sequences of other nodes that proposals wait in", sequences),
            ("records of forwarded commands", labels.held()),
            ("uncommitted proposals", uncommitted.len()),
            ("uncommitted bytes", *uncommitted_bytes),
            ("spans of syncs", traces.syncing()),
        ]
    }

    fn queue_all(&mut self, proposals: &mut Vec<PendingProposal>) {
        proposals.drain(..).for_each(|proposal| self.queue(proposal));
    }

    fn queue(&mut self, proposal: PendingProposal) {
        self.queued_deadline = self.queued_deadline.min(proposal.deadline);
        self.queued.push(proposal);
    }

    /// Refuses queued proposals whose deadline is over.
    pub(super) fn expire_queued(&mut self, now: Micros, disk_stalls: bool) {
        if now < self.queued_deadline {
            return;
        }
        self.queued_deadline = self.decoding.refuse_until(now, &ProposeError::Deadline);
        for proposal in self.queued.take_all() {
            if proposal.deadline > now {
                self.queue(proposal);
            } else {
                proposal.answer(Err(if disk_stalls { Limit::StalledDisk.reached() } else { ProposeError::Deadline }));
            }
        }
    }

    /// Removes the oldest batch if it is committed at `commit`.
    fn pop_committed(&mut self, commit: LogIndex) -> Option<Uncommitted> {
        let batch = self.uncommitted.pop_front_if(|batch| batch.last <= commit)?;
        self.uncommitted_bytes -= batch.bytes;
        Some(batch)
    }

    /// Stops counting the uncommitted entries, which are another leader's to commit or to drop.
    pub(super) fn forget_uncommitted(&mut self) {
        self.uncommitted.clear();
        self.uncommitted_bytes = 0;
    }

    pub(super) fn committed(&mut self, context: &NodeContext, slow: &mut SlowCommits, now: Now, index: LogIndex) {
        self.traces.committed(&context.pending, index);
        while let Some(batch) = self.pop_committed(index) {
            let took = now.mono.saturating_sub(batch.appended);
            context.metrics.commits.record(took as f64 / 1e6);
            slow.note_commit(took, batch.bytes);
        }
    }

    /// Moves the payloads of the proposals into `entries`, and the proposals to those that wait for their commit.
    pub(super) fn take_appended(
        &mut self,
        context: &NodeContext,
        now: Now,
        LogId { term, index: first }: LogId,
        time_us: Micros,
        proposals: &mut Vec<PendingProposal>,
        entries: &mut Vec<NewEntry>,
    ) {
        let count = entries_of(proposals) as u64;
        context.metrics.batches.record(count as f64);

        let mut bytes = 0;
        let mut index = first;
        let traces = &mut self.traces;
        let appended = proposals.drain(..).map(|mut proposal| {
            proposal.id = LogId::new(term, index);
            if let Some(trace) = &mut proposal.trace {
                traces.appending(trace, term, index);
            }
            index += proposal.count as u64;
            bytes += proposal.frame_len();
            let payload = std::mem::take(&mut proposal.payload);
            entries.push(NewEntry { kind: proposal.kind, time_us, payload, count: proposal.count });
            proposal
        });
        context.pending.add(appended);

        self.uncommitted.push_back(Uncommitted { last: first + count - 1, bytes, appended: now.mono });
        self.uncommitted_bytes += bytes;
    }
}

fn entries_of(proposals: &[PendingProposal]) -> usize {
    proposals.iter().map(|proposal| proposal.count).sum()
}

impl<M: Medium, N: RaftNetwork> Driver<M, N> {
    pub(super) fn propose(&mut self, now: Now, proposals: &mut Vec<PendingProposal>) {
        let applied = self.context.applied_index();
        let work = self.context.apply_time.take();
        let idle = applied >= self.core.commit();
        self.proposals.admission.measure(now.mono, work, idle);
        if let Some(work) = work {
            self.snapshots.note_apply_time(work.took, applied);
        }

        let decoded = &mut self.proposals.decoded;
        if !decoded.is_empty() {
            decoded.append(proposals);
            std::mem::swap(decoded, proposals);
        }
        let holds = self.route_proposals(now, applied, proposals);
        self.proposals.admission.set_hold(holds, applied);
    }

    /// Appends, queues, forwards or refuses each proposal. Returns whether commands wait for the state machine.
    fn route_proposals(&mut self, now: Now, applied: LogIndex, proposals: &mut Vec<PendingProposal>) -> bool {
        if proposals.is_empty() && self.proposals.queued.is_empty() {
            return false;
        }

        let waiting = self.proposals.queued.len() + entries_of(proposals);
        self.proposals.most_queued = self.proposals.most_queued.max(waiting);

        if !self.core.is_leader() || self.stopping || self.failure.is_some() {
            self.pass_on(now, proposals);
            return false;
        }
        if self.core.is_transferring() {
            // An entry that is appended now would delay the successor.
            self.proposals.queue_all(proposals);
            return false;
        }
        if self.context.store_is_failing() || self.log_time.is_start_slow(now) {
            self.proposals.queue_all(proposals);
            self.shed_proposals();
            return false;
        }

        // While nothing is queued and all is admitted, the proposals need not pass through the queue.
        let unapplied = self.core.last().index.saturating_sub(applied);
        if self.proposals.queued.is_empty()
            && self.all_fit(proposals)
            && self.proposals.admission.admitted(now.mono, unapplied, proposals.iter()) == entries_of(proposals)
        {
            self.append(now, proposals);
            return false;
        }

        // One more than the admitted is tried, which tells whether room or admission holds the rest back.
        self.proposals.queue_all(proposals);
        self.proposals.admission.check_late(now.mono, unapplied, &mut self.proposals.queued);
        let admitted = self.proposals.admission.admitted(now.mono, unapplied, self.proposals.queued.iter());
        let fitting = self.proposals.queued.fitting(admitted + 1, self.room());
        self.proposals.queued.take_front(admitted.min(fitting), proposals);
        self.append(now, proposals);
        if fitting <= admitted {
            self.shed_proposals();
        }
        fitting > admitted
    }

    /// Forwards or refuses the proposals of a node that appends nothing.
    fn pass_on(&mut self, now: Now, proposals: &mut Vec<PendingProposal>) {
        if self.awaits_successor() {
            return self.proposals.queue_all(proposals);
        }

        let queued = self.proposals.queued.take_all().into_iter();
        self.forward_or_reject(now, queued.chain(proposals.drain(..)));
    }

    /// Why this node appends nothing.
    pub(super) fn refusal(&self) -> ProposeError {
        match &self.failure {
            Some(why) => ProposeError::Failed(why.clone()),
            None if self.stopping => ProposeError::ShuttingDown,
            // The published status may still name this node.
            None => {
                ProposeError::NotLeader(leader_hint(self.core.leader(), self.core.configuration(), self.core.term()))
            }
        }
    }

    /// Leadership was transferred and the new leader is not known yet. Callers wait for its ID.
    fn awaits_successor(&self) -> bool {
        let runs = !self.stopping && self.failure.is_none();
        runs && self.transfer.begun && self.core.leader().is_none()
    }

    pub(super) fn room(&self) -> usize {
        let limit = self.context.options.budgets.uncommitted_bytes;
        let budget = match self.proposals.uncommitted_bytes {
            // A command above the whole budget would otherwise never be appended.
            0 => limit.max(self.proposals.queued.first_bytes()),
            used => limit.saturating_sub(used),
        };
        self.log.ready_bytes().min(budget)
    }

    pub(super) fn all_fit(&self, proposals: &[PendingProposal]) -> bool {
        let bytes: usize = proposals.iter().map(PendingProposal::frame_len).sum();
        bytes <= self.room()
    }

    /// Proposals that do not fit wait until the log has prepared more room. If the disk is full, or much is
    /// uncommitted and they seem to exceed the rest of that budget, they are refused instead,
    /// so that they do not pile up in memory.
    pub(super) fn shed_proposals(&mut self) {
        let used = self.proposals.uncommitted_bytes;
        let limit = self.context.options.budgets.uncommitted_bytes;
        let much = used >= limit / 2;
        // The first stands for all, since a sum over a long queue would slow down every turn.
        let queued = &self.proposals.queued;
        let exceed_budget = if queued.iter().next().is_some_and(|first| is_large(&first.payload)) {
            // A large command says nothing about those behind it, and `queue` admits only a few of its kind.
            queued.bytes() > 2 * limit
        } else {
            queued.first_bytes().saturating_mul(queued.len()) > limit.saturating_sub(used)
        };

        let limit = match (self.log.disk_full(), self.health.disk.stalls()) {
            (true, _) => Limit::Disk,
            _ if self.context.store_is_failing() => Limit::Store,
            (_, true) if much => Limit::StalledDisk,
            _ if much && exceed_budget => Limit::Uncommitted,
            _ if self.core.is_out_of_room() && self.log.has_shortage() => Limit::Shortage,
            _ if self.core.is_out_of_room() => Limit::StalledDisk,
            _ => return,
        };

        for proposal in self.proposals.queued.take_all() {
            proposal.answer(Err(limit.reached()));
        }
    }

    pub(super) fn append(&mut self, now: Now, proposals: &mut Vec<PendingProposal>) {
        // A refusal breaks its stream, so this comes first.
        let has_large = proposals.iter().any(|proposal| is_large(&proposal.payload));
        if has_large && self.bars_large_commands() {
            for large in proposals.extract_if(.., |proposal| is_large(&proposal.payload)) {
                large.answer(Err(self.large_command_refusal()));
            }
        }

        let overtaking = |proposal: &mut PendingProposal| !proposal.may_append();
        for proposal in proposals.extract_if(.., overtaking) {
            proposal.answer(Err(ProposeError::Overtaking));
        }

        if !proposals.is_empty() {
            let count = entries_of(proposals) as u32;
            self.step(now, Input::Propose { count }, Cause::Proposals(proposals));
        }
    }
}
