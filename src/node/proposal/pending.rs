//! Proposals between their caller and their answer.
//!
//! A [`PendingProposal`] is made for each call of `propose`, waits in the inbox, is appended to the log by the
//! driver and waits in [`PendingProposals`] until the applier answers it. Each is answered once: with the
//! response, with "unknown" if leadership or time ran out after the append, or with the reason why it was not
//! appended.

use std::collections::VecDeque;
use std::num::NonZero;

use bytes::Bytes;
use smallbox::space::S2;
use smallbox::{SmallBox, smallbox};
use tokio::sync::oneshot;

use super::ordering::StreamPosition;
use super::pipeline_reply::PipelineReply;
use super::sync::{AtomicU64, Mutex, MutexGuard, Ordering, PoisonError};
use super::trace::Trace;
use crate::error::ProposeError;
use crate::network::{ForwardOutcome, ForwardReply};
use crate::node::proposal::proposer::Proposer;
use crate::node::proposal::short_bytes::copy_if_short;
use crate::node::untyped::response::AnyResponse;
use crate::types::{EntryKind, LogId, LogIndex, Micros};

/// What became of a proposal. An entry that was applied has a response if it is a command.
pub(crate) type Outcome<R = AnyResponse> = Result<Option<R>, ProposeError>;

/// The answer to a proposal that another node forwarded, and where it goes.
pub(crate) type PeerAnswer = (ForwardReply, ForwardOutcome);

/// A command, or an entry of the crate's own, from the call to its answer.
pub(crate) struct PendingProposal {
    pub(crate) kind: EntryKind,
    /// The entry's payload; moved into the log when it is appended.
    pub(crate) payload: Bytes,
    /// When the caller stops waiting, on the driver's clock.
    pub(crate) deadline: Micros,
    /// The time that was left when an overloaded leader first checked it.
    pub(crate) patience: Option<NonZero<Micros>>,
    pub(crate) proposer: Proposer,
    /// Whether a node that does not lead forwards it to the leader, once.
    pub(crate) forward: bool,
    /// If it is forwarded: whether the answer waits until this node has applied it, so that its state has the command.
    pub(crate) awaits_local_apply: bool,
    /// Where it was appended; zero before.
    pub(crate) id: LogId,
    /// The position of the proposal in its sequence, if it must not overtake others.
    pub(crate) position: Option<StreamPosition>,
    /// The spans of a traced proposal. Boxed, since few proposals are traced and all are moved.
    pub(crate) trace: Option<Box<Trace>>,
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
    /// Another node forwarded the proposal; the function encodes the response for it.
    Peer(ForwardReply, fn(&AnyResponse) -> Vec<u8>),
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
            deadline,
            patience: None,
            proposer: Proposer::Submit,
            forward: false,
            awaits_local_apply: true,
            id: LogId::default(),
            position: None,
            trace: None,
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
        crate::entry::frame_len(self.payload.len())
    }

    /// Whether it is an entry of the crate's own, or a command that the state machine asked for.
    pub(crate) fn is_internal(&self) -> bool {
        self.kind != EntryKind::Command || matches!(self.reply, Reply::Callback(_))
    }

    /// Whether it may enter the log of this node now.
    pub(crate) fn may_append(&self) -> bool {
        self.position.as_ref().is_none_or(StreamPosition::may_append)
    }

    /// Whether its pipeline has waited for room to forward it, so that no other limit applies.
    pub(crate) fn has_room(&self) -> bool {
        matches!(&self.reply, Reply::Pipeline(reply) if reply.has_permit())
    }

    /// Answers the caller. After one that may not be in the log, none of its stream enters it.
    pub(crate) fn answer(self, outcome: Outcome) {
        self.answer_with(outcome, |(peer, outcome)| peer.answer(Ok(outcome)));
    }

    /// Answers the caller. An answer to another node is passed to `to_peer`, which sends it.
    pub(crate) fn answer_with(self, outcome: Outcome, to_peer: impl FnOnce(PeerAnswer)) {
        if let Some(position) = &self.position {
            position.settle(outcome.as_ref().err().is_none_or(ProposeError::keeps_order));
        }

        let id = self.id;
        let response = |outcome: Outcome| outcome.and_then(|response| response.ok_or_else(|| unknown(id)));
        match self.reply {
            Reply::Command(mut caller) => caller.send(response(outcome)),
            Reply::Indexed(caller) => {
                drop(caller.send(response(outcome).map(|response| (id.index, response))));
            }
            Reply::System(caller) => drop(caller.send(outcome.map(|_| id.index))),
            Reply::Pipeline(mut pipeline) => pipeline.send(id.index, response(outcome)),
            Reply::Peer(peer, encode) => to_peer((peer, forward_outcome(id, outcome, encode))),
            Reply::Callback(callback) => {
                if let Ok(Some(response)) = outcome {
                    callback(response);
                }
            }
        }
    }

    /// Answers that the outcome is unknown.
    pub(crate) fn abandon(self) {
        let error = unknown(self.id);
        self.answer(Err(error));
    }
}

fn unknown(id: LogId) -> ProposeError {
    ProposeError::Unknown { index: id.index, term: id.term }
}

fn forward_outcome(id: LogId, outcome: Outcome, encode: fn(&AnyResponse) -> Vec<u8>) -> ForwardOutcome {
    let response = match outcome {
        Ok(response) => response.map_or_else(Vec::new, |response| encode(&response)),
        Err(error) => return error.into(),
    };
    let response = copy_if_short(&response).unwrap_or_else(|| response.into());
    ForwardOutcome::Applied { index: id.index, term: id.term, response }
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
        let count = proposals.partition_point(|proposal| proposal.id.index <= last);
        into.extend(proposals.drain(..count));
    }

    /// Answers those above index `last` with "unknown": another leader decides about them now.
    pub(crate) fn abandon_after(&self, last: LogIndex) {
        let abandoned = {
            let mut proposals = self.lock();
            let keep = proposals.partition_point(|proposal| proposal.id.index <= last);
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
