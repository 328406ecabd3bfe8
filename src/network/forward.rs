//! Proposals that a follower forwards to the leader.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use smallbox::{SmallBox, smallbox};

use crate::types::{EntryKind, LogIndex, NodeId, Term};

/// The leader's answer to a forwarded proposal. Only after `Applied`, `AnswerNotKept` and `Unknown` it may have
/// entered the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ForwardOutcome {
    /// The proposal was applied.
    Applied {
        /// The index of the command's entry.
        index: LogIndex,
        /// The term of the command's entry.
        term: Term,
        /// The state machine's response, encoded for peers; empty for entries without one.
        response: Bytes,
    },
    /// The receiver does not lead. It does not forward the proposal again.
    NotLeader {
        /// The leader that it knows, 0 if none.
        leader: NodeId,
        /// The term of the node that refused.
        term: Term,
        /// The leader's endpoint for clients; empty if unknown.
        endpoint: String,
    },
    /// The leader is overloaded.
    Overloaded {
        /// When to retry, milliseconds.
        retry_after_ms: u64,
    },
    /// The entry must not be forwarded, or the leader's release cannot read it.
    Invalid {
        /// The invalid field.
        field: String,
        /// Why the field is invalid.
        why: String,
    },
    /// The proposal entered the log, and its outcome is unknown.
    Unknown {
        /// The index of the entry, or 0 if that is unknown too.
        index: LogIndex,
        /// The term of the command's entry.
        term: Term,
    },
    /// The deadline passed before it entered the log.
    Deadline,
    /// The leader shuts down.
    ShuttingDown,
    /// The leader's replica has failed.
    Failed(String),
    /// The session does not exist.
    SessionExpired,
    /// The session's floor is above the command's number.
    SessionStale {
        /// The lowest number that the session accepts.
        floor: u64,
    },
    /// The command's number is too far above the session's floor.
    SessionFull {
        /// The lowest number that the session accepts.
        floor: u64,
        /// How many numbers it accepts from there on.
        window: u64,
    },
    /// The proposal was applied, and its response is not available.
    AnswerNotKept,
    /// An earlier proposal of its stream did not enter the log, or was lost on the way.
    Overtaking,
}

/// A proposal never left this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unsent;

/// The result of forwarding a proposal.
pub type Forwarded = Result<ForwardOutcome, Unsent>;

/// Receives the answer to a [`Forward`]. If it is dropped without one, the outcome is unknown.
pub struct ForwardReply(Option<Callback>);

/// A box with room for the callbacks of forwarded commands, which therefore need no allocation. A callback is called
/// only once, but a `SmallBox` cannot call an `FnOnce`.
type Callback = SmallBox<dyn FnMut(Forwarded) + Send, [usize; 5]>;

// The callback is never pinned.
impl Unpin for ForwardReply {}

impl ForwardReply {
    /// `callback` is called once, from any thread; it must not block.
    pub fn new(callback: impl FnOnce(Forwarded) + Send + 'static) -> Self {
        let mut callback = Some(callback);
        Self(Some(smallbox!(move |answer| {
            if let Some(callback) = callback.take() {
                callback(answer);
            }
        })))
    }

    /// Answers.
    pub fn answer(mut self, answer: Forwarded) {
        self.send(answer);
    }

    fn send(&mut self, answer: Forwarded) {
        if let Some(mut callback) = self.0.take() {
            callback(answer);
        }
    }
}

impl Drop for ForwardReply {
    fn drop(&mut self) {
        self.send(Ok(ForwardOutcome::Unknown { index: 0, term: 0 }));
    }
}

impl fmt::Debug for ForwardReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ForwardReply").field(&self.0.is_some()).finish()
    }
}

/// The position in a stream of proposals, of which none enters the log after one that did not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InLine {
    /// The stream's number on the node that forwards it; never 0.
    pub number: u64,
    /// The position in the stream, from 0 on, without gaps.
    pub place: u64,
}

/// Whether a payload is a query, which the receiver answers itself and which never enters a log. It is
/// a system entry of version 0. A release that knows no queries refuses it as an entry that it cannot
/// read ([`ForwardOutcome::Invalid`]).
pub(crate) fn is_question(kind: EntryKind, payload: &[u8]) -> bool {
    kind == EntryKind::System && payload.first() == Some(&0)
}

/// A proposal on its way from a follower to the leader.
#[derive(Debug)]
pub struct Forward {
    /// Always 0, which tells a leader of 0.1.13 that the sender takes its own response where the answer has none.
    pub term: Term,
    /// A command or a system entry.
    pub kind: EntryKind,
    /// The entry's payload.
    pub payload: Bytes,
    /// How long the caller still waits.
    pub patience: Duration,
    /// The position of the proposal in its sequence, if it must not overtake others.
    pub line: Option<InLine>,
    /// Whether the proposal waits for room instead of being refused; the sender limits how many do.
    pub waits: bool,
    /// Receives the answer.
    pub reply: ForwardReply,
}

impl Forward {
    /// A query. `callback` is called once, as in [`ForwardReply::new`].
    pub(crate) fn query(
        query: impl Into<Bytes>,
        timeout: Duration,
        callback: impl FnOnce(Forwarded) + Send + 'static,
    ) -> Self {
        Self {
            term: 0,
            kind: EntryKind::System,
            payload: query.into(),
            patience: timeout,
            line: None,
            waits: false,
            reply: ForwardReply::new(callback),
        }
    }

    /// Whether it is a query. Queries do not wait behind proposals.
    pub fn is_question(&self) -> bool {
        is_question(self.kind, &self.payload)
    }
}
