//! The outcomes of applied entries, until their proposals take them. The applier keeps them until readers can see the
//! state that they are about, and a follower until the leader has named the entries of its proposals.

use std::any::Any;
use std::collections::VecDeque;

use super::peer_reply::PeerAnswer;
use super::pending::{Outcome, PendingProposal, unknown};
use crate::error::ProposeError;
use crate::node::untyped::response::AnyResponse;
use crate::types::{LogId, LogIndex};

enum Kept<R> {
    Response(R),
    /// The entry is no command.
    Done,
    /// An error is rare and large, so it is boxed.
    Failed(Box<ProposeError>),
    Taken,
}

/// Outcomes in the order of the log. `R` is the state machine's response.
pub(crate) struct Outcomes<R>(VecDeque<(LogId, Kept<R>)>);

/// The [`Outcomes`] of any state machine.
pub(crate) trait AnyOutcomes: Any + Send {
    /// Answers a proposal; with what `missing` returns for an entry that was not applied, or is another one.
    fn answer_or(&mut self, proposal: PendingProposal, missing: &mut dyn FnMut(LogId) -> Outcome);

    /// Drops the outcomes up to index `last`, and the oldest ones beyond `most`.
    fn trim(&mut self, last: LogIndex, most: usize);
}

impl<R: Send + 'static> Outcomes<R> {
    pub(crate) fn new() -> Self {
        Self(VecDeque::new())
    }

    #[inline]
    pub(crate) fn push(&mut self, id: LogId, outcome: Outcome<R>) {
        let kept = match outcome {
            Ok(Some(response)) => Kept::Response(response),
            Ok(None) => Kept::Done,
            Err(error) => Kept::Failed(Box::new(error)),
        };
        self.0.push_back((id, kept));
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn truncate(&mut self, len: usize) {
        self.0.truncate(len);
    }

    /// Moves all outcomes of `later` behind these.
    pub(super) fn append(&mut self, later: &mut Self) {
        self.0.append(&mut later.0);
    }

    /// Answers a proposal; "unknown" if its entry was not applied, or is another one.
    pub(crate) fn answer(&mut self, proposal: PendingProposal, to_peer: impl FnMut(PeerAnswer)) {
        self.answer_with(proposal, |id| Err(unknown(id)), to_peer);
    }

    fn answer_with(
        &mut self,
        proposal: PendingProposal,
        mut missing: impl FnMut(LogId) -> Outcome,
        to_peer: impl FnMut(PeerAnswer),
    ) {
        if proposal.takes_whole_answer()
            && let Some(responses) = self.take_responses(proposal.id, proposal.count)
        {
            return proposal.answer_whole(responses, to_peer);
        }
        proposal.answer_with(|id| self.take(id).unwrap_or_else(|| missing(id)), to_peer);
    }

    /// Takes the responses of `count` commands from `first` on, if each has one.
    fn take_responses(&mut self, first: LogId, count: usize) -> Option<impl Iterator<Item = R>> {
        let start = self.position(first)?;
        let last = LogId::new(first.term, first.index + count as u64 - 1);
        let is_whole = self.0.get(start + count - 1)?.0 == last
            && self.0.range(start..start + count).all(|(_, kept)| matches!(kept, Kept::Response(_)));
        let response = |(_, kept): &mut (LogId, Kept<R>)| match std::mem::replace(kept, Kept::Taken) {
            Kept::Response(response) => response,
            _ => unreachable!("each has a response"),
        };
        is_whole.then_some(self.0.range_mut(start..start + count).map(response))
    }

    #[inline]
    fn take(&mut self, id: LogId) -> Option<Outcome> {
        let position = self.position(id)?;
        match std::mem::replace(&mut self.0[position].1, Kept::Taken) {
            Kept::Response(response) => Some(Ok(Some(AnyResponse::new(response)))),
            Kept::Done => Some(Ok(None)),
            Kept::Failed(error) => Some(Err(*error)),
            Kept::Taken => None,
        }
    }

    #[inline]
    fn position(&self, id: LogId) -> Option<usize> {
        // The outcomes are mostly those of consecutive entries.
        let likely = id.index.checked_sub(self.0.front()?.0.index)? as usize;
        let is_at = |position: &usize| self.0.get(*position).is_some_and(|(found, _)| *found == id);
        let search = || Some(self.0.partition_point(|(found, _)| found.index < id.index)).filter(is_at);
        Some(likely).filter(is_at).or_else(search)
    }
}

impl<R: Send + 'static> AnyOutcomes for Outcomes<R> {
    fn answer_or(&mut self, proposal: PendingProposal, missing: &mut dyn FnMut(LogId) -> Outcome) {
        self.answer_with(proposal, missing, |(peer, outcome)| peer.answer(Ok(outcome)));
    }

    fn trim(&mut self, last: LogIndex, most: usize) {
        let earlier = self.0.partition_point(|(id, _)| id.index <= last);
        self.0.drain(..earlier.max(self.0.len().saturating_sub(most)));
    }
}
