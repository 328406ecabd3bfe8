//! Appended proposals: each is answered once, and in time.

use std::collections::VecDeque;

use bytes::Bytes;
use tokio::sync::oneshot;

use crate::error::ProposeError;
use crate::node::proposal::pending::{PendingProposal, PendingProposals};
use crate::node::untyped::response::AnyResponse;
use crate::types::{EntryKind, LogId, Micros};

type Answer = oneshot::Receiver<Result<u8, ProposeError>>;

/// Proposals with these deadlines, appended from index 10 on in term 3.
fn pending(deadlines: &[Micros]) -> (PendingProposals, Vec<Answer>) {
    let pending = PendingProposals::default();
    let (senders, receivers): (Vec<_>, Vec<_>) = deadlines.iter().map(|_| oneshot::channel()).unzip();
    let appended = senders.into_iter().zip(deadlines).zip(10..);
    pending.add(appended.map(|((reply, &deadline), index)| {
        let (kind, payload) = (EntryKind::Command, Bytes::new());
        let mut proposal = PendingProposal::new(kind, payload, reply, deadline);
        proposal.id = LogId::new(3, index);
        proposal
    }));
    (pending, receivers)
}

#[test]
fn every_proposal_is_answered() {
    let (pending, mut receivers) = pending(&[50, 20, 90, 90]);
    pending.expire(30);
    let unknown = |index| Ok(Err(ProposeError::Unknown { index, term: 3 }));
    assert_eq!(receivers[1].try_recv(), unknown(11));
    let mut taken = VecDeque::new();
    pending.take_through(11, &mut taken);
    assert_eq!(taken.len(), 1, "the other has expired");
    taken.pop_front().expect("one").answer(Ok(Some(AnyResponse::new(7_u8))));
    assert_eq!(receivers[0].try_recv(), Ok(Ok(7)));
    pending.abandon_after(12);
    assert_eq!(receivers[3].try_recv(), unknown(13));
    assert!(receivers[2].try_recv().is_err(), "still waiting");
    pending.expire(1000);
    assert_eq!(receivers[2].try_recv(), unknown(12));
    assert!(pending.is_empty());
}

#[test]
fn the_next_deadline_is_known() {
    assert_eq!(PendingProposals::default().next_deadline(), Micros::MAX);
    let (pending, mut receivers) = pending(&[50, 20, 90]);
    assert_eq!(pending.next_deadline(), 20);
    pending.expire(19);
    assert!(receivers[1].try_recv().is_err(), "still waiting");
    pending.expire(20);
    assert!(receivers[1].try_recv().is_ok());
    assert_eq!(pending.next_deadline(), 50);
    // An answered proposal counts until the next check.
    pending.take_through(10, &mut VecDeque::new());
    pending.expire(50);
    assert_eq!(pending.next_deadline(), 90);
    pending.expire(90);
    assert_eq!(pending.next_deadline(), Micros::MAX);
}

/// The driver sleeps until the deadline that it is told, in any order of arrival.
#[test]
fn no_deadline_passes_between_two_that_the_driver_is_told() {
    let (pending, mut receivers) = pending(&[50]);
    for (index, deadline) in [(11, 90), (12, 20), (13, 70)] {
        let (reply, answer) = oneshot::channel();
        let (kind, payload) = (EntryKind::Command, Bytes::new());
        let mut proposal = PendingProposal::new(kind, payload, reply, deadline);
        proposal.id = LogId::new(3, index);
        pending.add(std::iter::once(proposal));
        receivers.push(answer);
    }
    for (due, nth) in [(20, 2), (50, 0), (70, 3), (90, 1)] {
        assert_eq!(pending.next_deadline(), due);
        pending.expire(due);
        assert!(receivers[nth].try_recv().is_ok(), "at {due}");
    }
    assert!(pending.is_empty());
}
