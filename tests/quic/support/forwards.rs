//! Proposals that one transport forwards to another, and their answers.

use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use bytes::Bytes;
use conveyor_raft::network::{Forward, ForwardOutcome, ForwardReply, Forwarded, NetworkEvent, RaftNetwork};
use conveyor_raft::types::EntryKind;

use super::{Node, WAIT};

pub(crate) type Told = Receiver<Forwarded>;

/// Passes `payload` on from one transport to another node.
pub(crate) fn pass_on(from: &mut Node, to: u64, payload: impl Into<Bytes>, timeout: Duration) -> Told {
    send(from, to, EntryKind::Command, payload, timeout)
}

pub(crate) fn send(from: &mut Node, to: u64, kind: EntryKind, payload: impl Into<Bytes>, timeout: Duration) -> Told {
    let (forward, answer) = proposal(kind, payload, timeout);
    from.transport.forward(to, forward);
    answer
}

pub(crate) fn proposal(kind: EntryKind, payload: impl Into<Bytes>, timeout: Duration) -> (Forward, Told) {
    let (told, answer) = channel();
    let forward = Forward {
        term: 3,
        kind,
        payload: payload.into(),
        patience: timeout,
        line: None,
        waits: false,
        reply: ForwardReply::new(move |answer| drop(told.send(answer))),
    };
    (forward, answer)
}

pub(crate) fn told(answer: &Told) -> Forwarded {
    answer.recv_timeout(WAIT).expect("it is answered in time")
}

/// The next proposal that was passed on to this node.
pub(crate) fn asked(node: &Node) -> (u64, Forward) {
    node.wait(|event| match event {
        NetworkEvent::Forward { from, forward } => Some((from.node, forward)),
        _ => None,
    })
}

pub(crate) fn applied(index: u64, response: &'static [u8]) -> ForwardOutcome {
    ForwardOutcome::Applied { index, term: 3, response: Bytes::from_static(response) }
}
