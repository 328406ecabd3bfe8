//! The applier answers proposals while the driver appends more, expires them, or loses leadership.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::oneshot;

use crate::concurrency::modelled as sync;
use crate::error::ProposeError;
use crate::node::proposal::{command_run, ordering, peer_reply, pipeline_reply, trace};
use crate::node::untyped::response::AnyResponse;
use crate::types::{EntryKind, LogId, LogIndex, Micros};
use sync::{check, thread};

#[allow(clippy::duplicate_mod, clippy::module_inception, dead_code, reason = "the node's own, with loom's primitives")]
#[path = "../../proposal/pending.rs"]
mod pending;

use pending::{PendingProposal, PendingProposals};

type Answer = oneshot::Receiver<Result<u8, ProposeError>>;

/// The driver appends entry `index`.
fn append(pending: &PendingProposals, index: LogIndex, deadline: Micros) -> Answer {
    let (reply, answer) = oneshot::channel();
    let (kind, payload) = (EntryKind::Command, Bytes::new());
    let mut proposal = PendingProposal::new(kind, payload, reply, deadline);
    proposal.id = LogId::new(1, index);
    pending.add(std::iter::once(proposal));
    answer
}

/// The applier applies everything up to entry `last`, and answers with 7.
fn apply(pending: &PendingProposals, last: LogIndex) {
    let mut applied = VecDeque::new();
    pending.take_through(last, &mut applied);
    for proposal in applied {
        proposal.answer(Ok(Some(AnyResponse::new(7_u8))));
    }
}

fn unknown(index: LogIndex) -> Result<u8, ProposeError> {
    Err(ProposeError::Unknown { index, term: 1 })
}

#[test]
fn an_entry_applied_at_its_deadline_has_one_answer() {
    check(|| {
        let pending = Arc::new(PendingProposals::default());
        let mut first = append(&pending, 1, 10);
        let theirs = Arc::clone(&pending);
        let applier = thread::spawn(move || apply(&theirs, 1));
        let mut second = append(&pending, 2, 20);
        pending.expire(10);
        assert_eq!(pending.next_deadline(), 20, "the driver wakes for the second");
        pending.expire(20);
        applier.join().expect("no panic");
        let answer = first.try_recv().expect("answered");
        assert!(answer == Ok(7) || answer == unknown(1), "{answer:?}");
        assert_eq!(second.try_recv(), Ok(unknown(2)));
    });
}

#[test]
fn losing_leadership_takes_no_answer_from_committed_entries() {
    check(|| {
        let pending = Arc::new(PendingProposals::default());
        let [mut committed, gone, mut lost] = [1, 2, 3].map(|index| append(&pending, index, Micros::MAX));
        let theirs = Arc::clone(&pending);
        let applier = thread::spawn(move || apply(&theirs, 2));
        let caller = thread::spawn(move || drop(gone));
        pending.abandon_after(2);
        assert_eq!(lost.try_recv(), Ok(unknown(3)));
        applier.join().expect("no panic");
        caller.join().expect("no panic");
        assert_eq!(committed.try_recv(), Ok(Ok(7)));
        assert!(pending.is_empty());
    });
}
