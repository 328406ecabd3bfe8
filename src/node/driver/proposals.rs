//! Proposals from the inbox into the log: which are appended, which wait and which are refused.

pub(super) mod admission;
mod forwarding;
pub(super) mod traces;

use std::sync::Arc;

use super::{Cause, Driver, Now, Uncommitted};
use crate::core::Input;
use crate::error::{Budget, ProposeError};
use crate::network::RaftNetwork;
use crate::node::proposal::pending::PendingProposal;
use crate::node::status::leader_hint;
use crate::state_machine::StateMachine;
use crate::types::{LogId, LogIndex, Micros, Term};
use crate::wal::{Medium, NewEntry};

impl<S: StateMachine, M: Medium, N: RaftNetwork> Driver<S, M, N> {
    pub(super) fn propose(&mut self, now: Now, proposals: &mut Vec<PendingProposal<S::Response>>) {
        let applied = self.shared.applied_index();
        let (work, idle) = (self.shared.apply_time.take(), applied >= self.core.commit());
        self.admission.measure(now.mono, work, idle);
        let holds = self.place(now, applied, proposals);
        self.admission.set_hold(holds, applied);
    }

    /// Appends, queues, forwards or refuses each proposal. Returns whether commands wait for the state machine.
    fn place(
        &mut self,
        now: Now,
        applied: LogIndex,
        proposals: &mut Vec<PendingProposal<S::Response>>,
    ) -> bool {
        if proposals.is_empty() && self.queued.is_empty() {
            return false;
        }
        let waiting = self.queued.len() + proposals.len();
        self.most_queued = self.most_queued.max(waiting);
        if !self.core.is_leader() || self.stopping || self.failure.is_some() {
            self.pass_on(now, proposals);
            return false;
        }
        if self.core.is_transferring() {
            // An entry that is appended now would delay the successor.
            self.queue_all(proposals);
            return false;
        }
        let unapplied = self.core.last().index.saturating_sub(applied);
        if self.queued.is_empty()
            && self.all_fit(proposals)
            && (self.admission).admitted(now.mono, unapplied, proposals.iter()) == proposals.len()
        {
            self.append(now, proposals);
            return false;
        }
        self.queue_all(proposals);
        (self.admission).refuse_late(now.mono, unapplied, &mut self.queued);
        let admitted = (self.admission).admitted(now.mono, unapplied, self.queued.iter());
        let fitting = self.fitting(admitted + 1);
        proposals.extend(self.queued.drain(..admitted.min(fitting)));
        self.append(now, proposals);
        if fitting <= admitted {
            self.shed();
        }
        fitting > admitted
    }

    /// Forwards or refuses the proposals of a node that appends nothing.
    fn pass_on(&mut self, now: Now, proposals: &mut Vec<PendingProposal<S::Response>>) {
        if self.awaits_successor() {
            return self.queue_all(proposals);
        }
        let error = Arc::new(self.refusal());
        let queued = std::mem::take(&mut self.queued).into_iter();
        for proposal in queued.chain(proposals.drain(..)) {
            self.forward_or_reject(now, proposal, &error);
        }
    }

    /// Why this node appends nothing.
    pub(super) fn refusal(&self) -> ProposeError {
        match &self.failure {
            Some(why) => ProposeError::Failed(why.clone()),
            None if self.stopping => ProposeError::ShuttingDown,
            // The published status may still name this node.
            None => ProposeError::NotLeader(leader_hint(
                self.core.leader(),
                self.core.configuration(),
                self.core.term(),
            )),
        }
    }

    /// Leadership was transferred and the new leader is not known yet. Callers wait for its ID.
    fn awaits_successor(&self) -> bool {
        let runs = !self.stopping && self.failure.is_none();
        runs && self.transferring && self.core.leader().is_none()
    }

    pub(super) fn room(&self) -> usize {
        let budget = (self.shared.budgets.uncommitted_bytes).saturating_sub(self.uncommitted_bytes);
        self.log.ready_bytes().min(budget)
    }

    pub(super) fn all_fit(&self, proposals: &[PendingProposal<S::Response>]) -> bool {
        let bytes: usize = proposals.iter().map(PendingProposal::frame_len).sum();
        bytes <= self.room()
    }

    /// How many of the first `most` queued proposals fit the prepared part of the log and the limit of uncommitted
    /// bytes.
    pub(super) fn fitting(&self, most: usize) -> usize {
        let mut room = self.room();
        let fits = self.queued.iter().take(most).take_while(|proposal| {
            let left = room.checked_sub(proposal.frame_len());
            room = left.unwrap_or(0);
            left.is_some()
        });
        fits.count()
    }

    fn queue_all(&mut self, proposals: &mut Vec<PendingProposal<S::Response>>) {
        for proposal in proposals.drain(..) {
            self.queue(proposal);
        }
    }

    pub(super) fn queue(&mut self, proposal: PendingProposal<S::Response>) {
        if self.queued.len() >= self.shared.budgets.queued {
            return proposal.answer(Err(Budget::QUEUE.used_up()));
        }
        self.queued_deadline = self.queued_deadline.min(proposal.deadline);
        self.queued.push_back(proposal);
    }

    /// Refuses queued proposals whose deadline is over.
    pub(super) fn expire_queued(&mut self, now: Micros) {
        if now < self.queued_deadline {
            return;
        }
        self.queued_deadline = Micros::MAX;
        for proposal in std::mem::take(&mut self.queued) {
            if proposal.deadline > now {
                self.queue(proposal);
            } else {
                proposal.answer(Err(match self.disk_stalls {
                    true => Budget::STALLED_DISK.used_up(),
                    false => ProposeError::Deadline,
                }));
            }
        }
    }

    /// Proposals that do not fit wait until the log has prepared more room. If the disk is full or too much is
    /// uncommitted they are refused instead, so that they do not pile up in memory.
    pub(super) fn shed(&mut self) {
        let much = self.uncommitted_bytes >= self.shared.budgets.uncommitted_bytes / 2;
        let budget = match (self.log.disk_full(), self.disk_stalls) {
            (true, _) => Budget::DISK,
            (_, true) if much => Budget::STALLED_DISK,
            _ if much => Budget::UNCOMMITTED,
            _ if self.core.is_out_of_room() && self.log.has_shortage() => Budget::SHORTAGE,
            _ if self.core.is_out_of_room() => Budget::STALLED_DISK,
            _ => return,
        };
        for proposal in self.queued.drain(..) {
            proposal.answer(Err(budget.used_up()));
        }
    }

    pub(super) fn append(&mut self, now: Now, proposals: &mut Vec<PendingProposal<S::Response>>) {
        let overtaking = |proposal: &mut PendingProposal<_>| !proposal.may_append();
        for proposal in proposals.extract_if(.., overtaking) {
            proposal.answer(Err(ProposeError::Overtaking));
        }
        if !proposals.is_empty() {
            let count = proposals.len() as u32;
            self.step(now, Input::Propose { count }, Cause::Proposals(proposals));
        }
    }

    /// Moves the payloads of the proposals into `entries`, and the proposals to those that wait for their commit.
    pub(super) fn take_proposals(
        &mut self,
        now: Now,
        first: LogIndex,
        term: Term,
        entries: &mut Vec<NewEntry>,
        cause: &mut Cause<'_, S::Response>,
    ) {
        let Cause::Proposals(proposals) = cause else {
            return;
        };
        let count = proposals.len() as u64;
        self.shared.metrics.batches.record(count as f64);
        let time_us = self.log_time.at(now);
        let mut bytes = 0;
        let mut index = first;
        let traces = &mut self.traces;
        let appended = proposals.drain(..).map(|mut proposal| {
            proposal.id = LogId::new(term, index);
            if let Some(trace) = &mut proposal.trace {
                traces.appending(trace, term, index);
            }
            index += 1;
            bytes += proposal.frame_len();
            entries.push(NewEntry {
                kind: proposal.kind,
                time_us,
                payload: std::mem::take(&mut proposal.payload),
            });
            proposal
        });
        self.shared.pending.add(appended);
        self.uncommitted.push_back(Uncommitted {
            last: first + count - 1,
            bytes,
            appended: now.mono,
        });
        self.uncommitted_bytes += bytes;
    }
}
