//! Responses to forwarded commands that the leader cannot encode.
//!
//! Every node computes the same responses, so the leader only names the entry, and this node's applier supplies the
//! response. Either may be first: while commands are on their way, the applier's outcomes are kept.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use super::pending::{Outcome, PendingProposal};
use crate::concurrency::lock;
use crate::error::{ProposeError, SessionRefusal};
use crate::types::{LogId, LogIndex, Micros};

/// Outcomes that are kept at most, if the leader's answers are slow.
const KEPT: usize = 1 << 17;

/// The command was applied, but not in time on this node.
const NO_RESPONSE: ProposeError = ProposeError::Session(SessionRefusal::AnswerNotKept);

/// See the module.
pub(crate) struct ForwardedProposals<R> {
    inner: Mutex<Inner<R>>,
    /// Whether there are any. Changed with the lock held.
    any: AtomicBool,
}

struct Inner<R> {
    /// The number of proposals without the leader's answer, by `applied` when they were sent.
    sent: BTreeMap<LogIndex, usize>,
    /// Those that wait for the applier.
    waiting: BTreeMap<LogIndex, PendingProposal<R>>,
    outcomes: BTreeMap<LogIndex, Outcome<R>>,
    /// No more outcomes come up to this entry.
    applied: LogIndex,
}

impl<R> Default for ForwardedProposals<R> {
    fn default() -> Self {
        Self {
            inner: Mutex::new(Inner {
                sent: BTreeMap::new(),
                waiting: BTreeMap::new(),
                outcomes: BTreeMap::new(),
                applied: 0,
            }),
            any: AtomicBool::new(false),
        }
    }
}

impl<R> ForwardedProposals<R> {
    pub(crate) fn any(&self) -> bool {
        self.any.load(Ordering::Relaxed)
    }

    /// Makes a change, then answers what can be answered and drops the outcomes that no proposal can claim.
    fn change<T>(&self, change: impl FnOnce(&mut Inner<R>) -> T) -> T {
        let inner = &mut *lock(&self.inner);
        let result = change(inner);
        for (index, proposal) in inner.waiting.extract_if(..=inner.applied, |_, _| true) {
            proposal.answer(inner.outcomes.remove(&index).unwrap_or(Err(NO_RESPONSE)));
        }
        let oldest = inner.sent.keys().next().copied().unwrap_or(LogIndex::MAX);
        while let Some(index) = inner.outcomes.keys().next()
            && (*index <= oldest || inner.outcomes.len() > KEPT)
        {
            inner.outcomes.pop_first();
        }
        let any = !inner.sent.is_empty() || !inner.waiting.is_empty();
        self.any.store(any, Ordering::Relaxed);
        result
    }

    /// A proposal is about to be sent. Returns the ticket for [`answered`](Self::answered).
    pub(crate) fn sending(&self) -> LogIndex {
        self.change(|inner| {
            *inner.sent.entry(inner.applied).or_default() += 1;
            inner.applied
        })
    }

    /// The leader has answered. `lacking` is the proposal if it was applied and still needs its response.
    pub(crate) fn answered(&self, ticket: LogIndex, lacking: Option<PendingProposal<R>>) {
        self.change(|inner| {
            match inner.sent.get_mut(&ticket) {
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(inner.sent.remove(&ticket)),
            }
            let lacking = lacking.map(|proposal| (proposal.id.index, proposal));
            inner.waiting.extend(lacking);
        });
    }

    /// The applier is done with all entries up to `last`.
    pub(crate) fn applied(
        &self,
        last: LogIndex,
        outcomes: impl IntoIterator<Item = (LogId, Outcome<R>)>,
    ) {
        self.change(|inner| {
            inner.applied = inner.applied.max(last);
            let outcomes = outcomes.into_iter().map(|(id, it)| (id.index, it));
            inner.outcomes.extend(outcomes);
        });
    }

    /// Answers those whose deadline is over. Returns the next deadline.
    pub(crate) fn expire(&self, now: Micros) -> Micros {
        if !self.any() {
            return Micros::MAX;
        }
        self.change(|inner| {
            for (_, proposal) in inner.waiting.extract_if(.., |_, it| it.deadline <= now) {
                proposal.answer(Err(NO_RESPONSE));
            }
            let deadlines = inner.waiting.values().map(|proposal| proposal.deadline);
            deadlines.min().unwrap_or(Micros::MAX)
        })
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;
    use crate::types::EntryKind;

    #[test]
    fn the_leader_or_the_applier_may_be_first() {
        let all = ForwardedProposals::<u64>::default();
        let outcome = |index| (LogId::new(1, index), Ok(Some(index * 10)));
        let named = |ticket, index| {
            let (reply, answer) = oneshot::channel();
            let mut proposal = PendingProposal::new(EntryKind::Command, "".into(), reply, 100);
            proposal.id = LogId::new(1, index);
            all.answered(ticket, Some(proposal));
            answer
        };
        let tickets = [(); 4].map(|()| all.sending());
        all.applied(2, [1, 2].map(outcome));
        assert_eq!(named(tickets[0], 2).try_recv(), Ok(Ok(20)));
        let [mut in_snapshot, mut later, mut late] =
            [1, 2, 3].map(|n| named(tickets[n], n as u64 + 2));
        all.applied(4, [outcome(4)]);
        assert_eq!(in_snapshot.try_recv(), Ok(Err(NO_RESPONSE)));
        assert_eq!(later.try_recv(), Ok(Ok(40)));
        assert_eq!([all.expire(99), all.expire(100)], [100, Micros::MAX]);
        assert_eq!(late.try_recv(), Ok(Err(NO_RESPONSE)));
        assert!(!all.any() && lock(&all.inner).outcomes.is_empty());
    }

    #[test]
    fn h3_outcomes_are_kept_from_the_oldest_open_ticket_on_and_up_to_a_limit() {
        let all = ForwardedProposals::<u64>::default();
        let apply = |first, last| {
            let outcomes = (first..=last).map(|index| (LogId::new(1, index), Ok(None)));
            all.applied(last, outcomes);
        };
        let kept = || {
            let outcomes = &lock(&all.inner).outcomes;
            (outcomes.keys().next().copied(), outcomes.len())
        };
        let older = all.sending();
        apply(1, 3);
        let newer = all.sending();
        apply(4, 5);
        assert_eq!(kept(), (Some(1), 5));
        all.answered(older, None);
        assert_eq!(kept(), (Some(4), 2));
        apply(6, 4 + KEPT as u64);
        assert_eq!(kept(), (Some(5), KEPT));
        assert!(newer == 3 && all.any());
    }
}
