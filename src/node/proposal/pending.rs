//! Proposals between their caller and their answer.
//!
//! A [`PendingProposal`] is made for each call of `propose`, waits in the inbox, is appended to the log by the
//! driver and waits in [`PendingProposals`] until the applier answers it. Each is answered once: with the
//! response, with "unknown" if leadership or time ran out after the append, or with the reason why it was not
//! appended.
//!
//! A proposal is a [`run`] of commands, which share its bookkeeping but each get an entry and an outcome. Only
//! pipelines and batches make runs of more than one. A run is split where its commands fare differently.

use std::collections::VecDeque;
use std::num::NonZero;

use bytes::Bytes;
use smallbox::space::S2;
use smallbox::{SmallBox, smallbox};
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::command_run::{RunOutcomes, RunReply};
use super::ordering::StreamPosition;
use super::peer_reply::{self, PeerAnswer};
use super::pipeline_reply::PipelineReply;
use super::sync::{AtomicU64, Mutex, MutexGuard, Ordering, PoisonError};
use super::trace::Trace;
use crate::error::ProposeError;
use crate::network::ForwardReply;
use crate::node::proposal::proposer::Proposer;
use crate::node::untyped::response::AnyResponse;
use crate::types::{EntryKind, LogId, LogIndex, Micros, run};

/// What became of a proposal. An entry that was applied has a response if it is a command.
pub(crate) type Outcome<R = AnyResponse> = Result<Option<R>, ProposeError>;

/// A run of commands, or an entry of the crate's own, from the call to its answer.
pub(crate) struct PendingProposal {
    pub(crate) kind: EntryKind,
    /// The payloads of its entries; moved into the log when they are appended.
    pub(crate) payload: Bytes,
    /// How many entries it has.
    pub(crate) count: usize,
    /// When the caller stops waiting, on the driver's clock.
    pub(crate) deadline: Micros,
    /// The time that was left when an overloaded leader first checked it.
    pub(crate) patience: Option<NonZero<Micros>>,
    pub(crate) proposer: Proposer,
    /// Whether a node that does not lead forwards it to the leader, once.
    pub(crate) forward: bool,
    /// If it is forwarded: whether the answer waits until this node has applied it, so that its state has the command.
    pub(crate) awaits_local_apply: bool,
    /// Where its first entry was appended; zero before.
    pub(crate) id: LogId,
    /// The position of the proposal in its sequence, if it must not overtake others.
    pub(crate) position: Option<StreamPosition>,
    /// The spans of a traced proposal. Boxed, since few proposals are traced and all are moved.
    pub(crate) trace: Option<Box<Trace>>,
    /// The room that it has waited for in order to be forwarded, so that no other limit applies. It is free again
    /// before the caller hears.
    pub(crate) permit: Option<OwnedSemaphorePermit>,
    pub(crate) reply: Reply,
}

/// Where the answer to a proposal goes. A caller may have stopped listening.
pub(crate) enum Reply {
    /// The caller waits for a command's response in the state machine's own type.
    Command(SmallBox<dyn Caller, S2>),
    /// The caller waits for a command's index and response.
    Indexed(oneshot::Sender<Result<(LogIndex, AnyResponse), ProposeError>>),
    /// The caller waits for the index of an entry of the crate's own.
    System(oneshot::Sender<Result<LogIndex, ProposeError>>),
    /// The proposal is one of a pipeline.
    Pipeline(PipelineReply),
    /// The proposal is a run of a batch.
    Run(RunReply),
    /// Another node forwarded the proposal; the function encodes the response for it, if it needs one.
    Peer(ForwardReply, Option<fn(&AnyResponse) -> Vec<u8>>),
    /// No caller waits; this takes the response.
    Callback(Box<dyn FnOnce(AnyResponse) + Send>),
}

/// The channel to the caller of one command, for any type of response.
pub(crate) trait Caller: Send {
    fn send(&mut self, result: Result<AnyResponse, ProposeError>);
}

impl<T: Send + 'static> Caller for Option<oneshot::Sender<Result<T, ProposeError>>> {
    fn send(&mut self, result: Result<AnyResponse, ProposeError>) {
        if let Some(sender) = self.take() {
            drop(sender.send(result.map(AnyResponse::into_typed)));
        }
    }
}

impl<T: Send + 'static> From<oneshot::Sender<Result<T, ProposeError>>> for Reply {
    fn from(sender: oneshot::Sender<Result<T, ProposeError>>) -> Self {
        Self::Command(smallbox!(Some(sender)))
    }
}

impl PendingProposal {
    /// A proposal that is neither forwarded, ordered nor traced.
    pub(crate) fn new(kind: EntryKind, payload: Bytes, reply: impl Into<Reply>, deadline: Micros) -> Self {
        Self {
            kind,
            payload,
            count: 1,
            deadline,
            patience: None,
            proposer: Proposer::Submit,
            forward: false,
            awaits_local_apply: true,
            id: LogId::default(),
            position: None,
            trace: None,
            permit: None,
            reply: reply.into(),
        }
    }

    pub(crate) fn time_left(&self, now: Micros) -> Micros {
        self.deadline.saturating_sub(now)
    }

    /// How long it may wait for the state machine. A quarter of its time is left for the commit and for an
    /// estimate that is too low.
    pub(crate) fn time_to_apply(&self, now: Micros) -> Micros {
        self.time_left(now) / 4 * 3
    }

    /// Bytes that it takes in the log.
    pub(crate) fn frame_len(&self) -> usize {
        run::single_lens(&self.payload, self.count).map(crate::entry::frame_len).sum()
    }

    /// Removes the first `front` commands of a run, and returns them. At least one remains.
    pub(crate) fn split_to(&mut self, front: usize) -> Self {
        let reply = match &mut self.reply {
            Reply::Pipeline(reply) => Reply::Pipeline(reply.split_to(front)),
            Reply::Run(reply) => Reply::Run(reply.split_to(front)),
            Reply::Peer(reply, encode) => Reply::Peer(reply.split_to(front), *encode),
            _ => unreachable!("other replies stand for one entry"),
        };
        let first = Self {
            payload: run::split_to(&mut self.payload, self.count, front),
            count: front,
            position: self.position.as_mut().map(|position| position.split_to(front)),
            trace: None,
            permit: self.permit.as_mut().and_then(|permit| permit.split(permit.num_permits() * front / self.count)),
            reply,
            ..*self
        };

        self.id = nth_entry(self.id, front as u64);
        self.count -= front;
        first
    }

    /// Splits off the entries up to index `last`, if the run has some of those and later ones too.
    pub(crate) fn split_through(&mut self, last: LogIndex) -> Option<Self> {
        let further = last.checked_sub(self.id.index)?;
        (further < self.count as u64 - 1).then(|| self.split_to(further as usize + 1))
    }

    /// Returns its commands one by one.
    pub(crate) fn singles(mut self) -> impl Iterator<Item = Self> {
        let payloads = Vec::from_iter(run::singles(&std::mem::take(&mut self.payload), self.count));
        let mut rest = Some(self);
        payloads.into_iter().filter_map(move |payload| {
            let single = match &mut rest {
                Some(run) if run.count > 1 => run.split_to(1),
                _ => rest.take()?,
            };
            Some(Self { payload, ..single })
        })
    }

    /// Whether it is an entry of the crate's own, or a command that the state machine asked for.
    pub(crate) fn is_internal(&self) -> bool {
        self.kind != EntryKind::Command || matches!(self.reply, Reply::Callback(_))
    }

    /// Whether it may enter the log of this node now.
    pub(crate) fn may_append(&self) -> bool {
        self.position.as_ref().is_none_or(StreamPosition::may_append)
    }

    /// Answers the caller. An error holds for all commands of a run.
    pub(crate) fn answer(self, mut outcome: Outcome) {
        self.answer_each(|_| outcome.as_mut().map(Option::take).map_err(|error| error.clone()));
    }

    /// Answers the caller with the outcome of each entry, for which it asks in their order.
    pub(crate) fn answer_each(self, outcome_of: impl FnMut(LogId) -> Outcome) {
        self.answer_with(outcome_of, |(peer, outcome)| peer.answer(Ok(outcome)));
    }

    /// As [`answer_each`](Self::answer_each). Answers to another node are passed to `to_peer`, which sends them.
    ///
    /// After a command that may not be in the log, none of its stream enters it. That holds before the caller hears.
    pub(crate) fn answer_with(self, mut outcome_of: impl FnMut(LogId) -> Outcome, to_peer: impl FnMut(PeerAnswer)) {
        drop(self.permit);

        let mut asked = 0;
        let mut appended = 0;
        let mut next = || {
            let id = nth_entry(self.id, asked);
            let outcome = outcome_of(id);
            if let Some(position) = &self.position {
                let keeps_order = appended == asked && outcome.as_ref().err().is_none_or(ProposeError::keeps_order);
                appended += u64::from(keeps_order);
                if asked + 1 == self.count as u64 {
                    position.settle_first(appended);
                }
            }
            asked += 1;
            (id, outcome)
        };

        match self.reply {
            Reply::Command(mut caller) => caller.send(response(next())),
            Reply::Indexed(caller) => drop(caller.send(indexed(next()))),
            Reply::System(caller) => drop(caller.send(next().1.map(|_| self.id.index))),
            Reply::Pipeline(mut pipeline) => pipeline.send(|| indexed(next())),
            Reply::Run(mut run) => run.send_each(|| indexed(next())),
            Reply::Peer(peer, encode) => {
                let bytes = |response: Option<AnyResponse>| Some(encode?(&response?));
                let encoded =
                    |(id, outcome): (LogId, Outcome)| (id, outcome.map(|response| bytes(response).unwrap_or_default()));
                peer_reply::answer(peer, || encoded(next()), to_peer);
            }
            Reply::Callback(callback) => {
                if let (_, Ok(Some(response))) = next() {
                    callback(response);
                }
            }
        }
    }

    /// Whether [`answer_whole`](Self::answer_whole) can answer it.
    pub(crate) fn takes_whole_answer(&self) -> bool {
        matches!(self.reply, Reply::Run(_) | Reply::Peer(_, None))
    }

    /// Answers a run of a batch whose commands were all applied. `responses` has one for each.
    pub(crate) fn answer_whole<R: Send + 'static>(
        self,
        responses: impl Iterator<Item = R>,
        to_peer: impl FnOnce(PeerAnswer),
    ) {
        drop(self.permit);
        if let Some(position) = &self.position {
            position.settle(true);
        }
        match self.reply {
            Reply::Run(mut run) => run.send(RunOutcomes::Applied(self.id.index, Box::new(Vec::from_iter(responses)))),
            Reply::Peer(peer, None) => to_peer((peer, peer_reply::applied(self.id, Bytes::new()))),
            _ => unreachable!("other replies take each outcome by itself"),
        }
    }

    /// Answers that the outcome is unknown.
    pub(crate) fn abandon(self) {
        self.answer_each(|id| Err(unknown(id)));
    }
}

/// The entry of a run's `nth` command. It is zero too if the run is not appended.
#[inline]
fn nth_entry(first: LogId, nth: u64) -> LogId {
    LogId::new(first.term, if first.index == 0 { 0 } else { first.index + nth })
}

pub(crate) fn unknown(id: LogId) -> ProposeError {
    ProposeError::Unknown { index: id.index, term: id.term }
}

#[inline]
fn response((id, outcome): (LogId, Outcome)) -> Result<AnyResponse, ProposeError> {
    outcome?.ok_or_else(|| unknown(id))
}

#[inline]
fn indexed((id, outcome): (LogId, Outcome)) -> Result<(LogIndex, AnyResponse), ProposeError> {
    Ok((id.index, response((id, outcome))?))
}

/// The appended proposals in the order of the log. The driver adds and expires them, the applier answers them.
pub(crate) struct PendingProposals {
    proposals: Mutex<VecDeque<PendingProposal>>,
    /// A lower bound of all deadlines. Changed with the lock held.
    next_deadline: AtomicU64,
}

impl Default for PendingProposals {
    fn default() -> Self {
        Self { proposals: Mutex::default(), next_deadline: AtomicU64::new(Micros::MAX) }
    }
}

impl PendingProposals {
    fn lock(&self) -> MutexGuard<'_, VecDeque<PendingProposal>> {
        self.proposals.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// When [`expire`](Self::expire) is to be called at the latest.
    pub(crate) fn next_deadline(&self) -> Micros {
        self.next_deadline.load(Ordering::Relaxed)
    }

    /// Adds proposals that were appended behind all others.
    pub(crate) fn add(&self, appended: impl Iterator<Item = PendingProposal>) {
        let mut proposals = self.lock();
        let mut next = self.next_deadline();
        proposals.extend(appended.inspect(|proposal| next = next.min(proposal.deadline)));
        self.next_deadline.store(next, Ordering::Relaxed);
    }

    pub(crate) fn len(&self) -> usize {
        self.lock().len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.lock().is_empty()
    }

    /// The index of the first, if it is not above `last`. The proposals stay here while they are applied, so that
    /// they can expire meanwhile.
    pub(crate) fn first(&self, last: LogIndex) -> Option<LogIndex> {
        let first = self.lock().front()?.id.index;
        (first <= last).then_some(first)
    }

    /// Calls `update` for each traced proposal from index `first` to `last`.
    pub(crate) fn trace(&self, first: LogIndex, last: LogIndex, mut update: impl FnMut(&mut Trace)) {
        let mut proposals = self.lock();
        let before = proposals.partition_point(|proposal| proposal.id.index < first);
        for proposal in proposals.range_mut(before..).take_while(|proposal| proposal.id.index <= last) {
            if let Some(trace) = &mut proposal.trace {
                update(trace);
            }
        }
    }

    /// Moves those up to index `last` to the end of `into`.
    pub(crate) fn take_through(&self, last: LogIndex, into: &mut VecDeque<PendingProposal>) {
        let mut proposals = self.lock();
        let count = split_after(&mut proposals, last);
        into.extend(proposals.drain(..count));
    }

    /// Answers those above index `last` with "unknown": another leader decides about them now.
    pub(crate) fn abandon_after(&self, last: LogIndex) {
        let abandoned = {
            let mut proposals = self.lock();
            let keep = split_after(&mut proposals, last);
            proposals.split_off(keep)
        };
        abandoned.into_iter().for_each(PendingProposal::abandon);
    }

    /// Answers those whose deadline is over with "unknown".
    pub(crate) fn expire(&self, now: Micros) {
        if now < self.next_deadline() {
            return;
        }

        let mut expired = Vec::new();
        {
            let mut proposals = self.lock();
            let mut next = Micros::MAX;
            for _ in 0..proposals.len() {
                let Some(proposal) = proposals.pop_front() else {
                    break;
                };
                if proposal.deadline > now {
                    next = next.min(proposal.deadline);
                    proposals.push_back(proposal);
                } else {
                    expired.push(proposal);
                }
            }
            self.next_deadline.store(next, Ordering::Relaxed);
        }

        expired.into_iter().for_each(PendingProposal::abandon);
    }
}

/// Makes a run end at index `last`, and returns the number of proposals up to there.
fn split_after(proposals: &mut VecDeque<PendingProposal>, last: LogIndex) -> usize {
    let count = proposals.partition_point(|proposal| proposal.id.index <= last);
    if let Some(front) = count.checked_sub(1).and_then(|nth| proposals[nth].split_through(last)) {
        proposals.insert(count - 1, front);
    }
    count
}
