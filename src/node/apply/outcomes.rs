//! The outcomes of applied entries, until readers can see the state that they are about.

use std::collections::VecDeque;

use crate::error::ProposeError;
use crate::node::proposal::peer_reply::PeerAnswer;
use crate::node::proposal::pending::{Outcome, PendingProposal, Reply, unknown};
use crate::node::untyped::response::AnyResponse;
use crate::types::{LogId, LogIndex};

/// An error is rare and large, so it is boxed.
type Kept<R> = (LogId, Result<Option<R>, Box<ProposeError>>);

/// Outcomes in the order of the log. `R` is the state machine's response.
pub(super) struct Outcomes<R> {
    kept: VecDeque<Kept<R>>,
    /// Earlier ones whose proposals have expired, or were forwarded.
    unclaimed: Vec<Kept<R>>,
}

impl<R: Send + 'static> Outcomes<R> {
    pub(super) fn new() -> Self {
        Self { kept: VecDeque::new(), unclaimed: Vec::new() }
    }

    #[inline]
    pub(super) fn push(&mut self, id: LogId, outcome: Outcome<R>) {
        self.kept.push_back((id, outcome.map_err(Box::new)));
    }

    pub(super) fn len(&self) -> usize {
        self.kept.len()
    }

    pub(super) fn truncate(&mut self, len: usize) {
        self.kept.truncate(len);
    }

    /// Answers a proposal; "unknown" if its entry was not applied, or is another one. Proposals come in the order of
    /// the log.
    pub(super) fn answer(&mut self, proposal: PendingProposal, to_peer: impl FnMut(PeerAnswer)) {
        if matches!(proposal.reply, Reply::Run(_))
            && let Some(responses) = self.take_responses(proposal.id, proposal.count)
        {
            return proposal.answer_run(AnyResponse::new(responses));
        }

        let outcome_of = |at: LogId| {
            self.pass_until(at.index);
            self.kept.pop_front_if(|(id, _)| *id == at).map_or_else(|| Err(unknown(at)), |kept| untyped(kept).1)
        };
        proposal.answer_with(outcome_of, to_peer);
    }

    /// Takes the responses of `count` commands from `first` on, if each has one.
    fn take_responses(&mut self, first: LogId, count: usize) -> Option<Vec<R>> {
        self.pass_until(first.index);
        let last = LogId::new(first.term, first.index + count as u64 - 1);
        let is_whole = self.kept.front()?.0 == first
            && self.kept.get(count - 1)?.0 == last
            && self.kept.range(..count).all(|(_, outcome)| matches!(outcome, Ok(Some(_))));
        let response = |(_, outcome): Kept<R>| outcome.ok().flatten().expect("each has a response");
        is_whole.then(|| self.kept.drain(..count).map(response).collect())
    }

    #[inline]
    fn pass_until(&mut self, index: LogIndex) {
        while let Some(earlier) = self.kept.pop_front_if(|(id, _)| id.index < index) {
            self.unclaimed.push(earlier);
        }
    }

    /// Removes the outcomes that no proposal has taken.
    pub(super) fn take_rest(&mut self) -> impl Iterator<Item = (LogId, Outcome)> {
        self.unclaimed.drain(..).chain(self.kept.drain(..)).map(untyped)
    }
}

#[inline]
fn untyped<R: Send + 'static>((id, outcome): Kept<R>) -> (LogId, Outcome) {
    (id, outcome.map(|response| response.map(AnyResponse::new)).map_err(|error| *error))
}
