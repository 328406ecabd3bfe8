//! Proposals that a follower forwards to the leader.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use smallbox::{SmallBox, smallbox};

use crate::types::{EntryKind, LogIndex, NodeId, Term, run};

/// The leader's answer to a forwarded proposal. Only after `Applied`, `AnswerNotKept` and `Unknown` it may have
/// entered the log. The answer to a run holds for each of its commands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ForwardOutcome {
    /// The proposal was applied.
    Applied {
        /// The index of the command's entry. Further commands of a run have the next indexes.
        index: LogIndex,
        /// The term of the command's entry.
        term: Term,
        /// The state machine's response, encoded for peers, or those of a run; empty for entries without one.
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

impl ForwardOutcome {
    /// The answer to a query. Some answers have a `number` beside their bytes.
    pub(crate) fn of_query(number: u64, response: impl Into<Bytes>) -> Self {
        Self::Applied { index: number, term: 0, response: response.into() }
    }
}

/// A proposal never left this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unsent;

/// The result of forwarding a proposal.
pub type Forwarded = Result<ForwardOutcome, Unsent>;

/// Receives the answer to a [`Forward`]. If it is dropped without one, the outcome is unknown.
pub struct ForwardReply {
    /// The commands that it stands for.
    count: usize,
    /// The box has room for the recipients of forwarded commands, which therefore need no allocation.
    recipient: Option<SmallBox<dyn Recipient, [usize; 5]>>,
}

/// Where the answer to a run of commands goes.
pub(crate) trait Recipient: Send {
    /// Takes the answer to its `count` commands. It is called once, from any thread, and must not block.
    fn answer(&mut self, count: usize, answer: Forwarded);

    /// Passes its first `front` commands to a new reply. At least one remains.
    fn split_to(&mut self, front: usize) -> ForwardReply;
}

struct Callback<F>(Option<F>);

impl<F: FnOnce(Forwarded) + Send> Recipient for Callback<F> {
    fn answer(&mut self, _: usize, answer: Forwarded) {
        if let Some(callback) = self.0.take() {
            callback(answer);
        }
    }

    fn split_to(&mut self, _: usize) -> ForwardReply {
        unreachable!("a callback stands for one proposal")
    }
}

// The recipient is never pinned.
impl Unpin for ForwardReply {}

impl ForwardReply {
    const EMPTY: Self = Self { count: 0, recipient: None };

    /// The reply to one proposal. `callback` is called once, from any thread; it must not block.
    pub fn new(callback: impl FnOnce(Forwarded) + Send + 'static) -> Self {
        Self::to(Callback(Some(callback)), 1)
    }

    /// The reply to a run of `count` commands.
    pub(crate) fn to(recipient: impl Recipient + 'static, count: usize) -> Self {
        Self { count, recipient: Some(smallbox!(recipient)) }
    }

    pub(crate) fn count(&self) -> usize {
        self.count
    }

    /// Removes the first `front` commands, and returns the reply to them. Either part may be empty.
    pub(crate) fn split_to(&mut self, front: usize) -> Self {
        match &mut self.recipient {
            Some(recipient) if (1..self.count).contains(&front) => {
                self.count -= front;
                recipient.split_to(front)
            }
            _ if front == 0 => Self::EMPTY,
            _ => std::mem::replace(self, Self::EMPTY),
        }
    }

    /// Cuts a reply whose commands are numbered from `first` on. Returns the parts before `numbers` and for them, and
    /// keeps the rest.
    pub(crate) fn cut(&mut self, first: u64, numbers: &Range<u64>) -> [Self; 2] {
        [numbers.start - first, numbers.end - numbers.start].map(|count| self.split_to(count as usize))
    }

    /// Answers.
    pub fn answer(mut self, answer: Forwarded) {
        self.send(answer);
    }

    fn send(&mut self, answer: Forwarded) {
        if let Some(mut recipient) = self.recipient.take() {
            recipient.answer(self.count, answer);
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
        f.debug_tuple("ForwardReply").field(&self.count).finish()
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

/// A proposal on its way from a follower to the leader. It is a run of as many commands as its reply stands for.
#[derive(Debug)]
pub struct Forward {
    /// Always 0, which tells a leader of 0.1.13 that the sender takes its own response where the answer has none.
    pub term: Term,
    /// A command or a system entry.
    pub kind: EntryKind,
    /// The entry's payload, or those of a run.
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

    /// Returns its commands one by one.
    pub(crate) fn singles(mut self) -> impl Iterator<Item = Self> {
        let payloads = Vec::from_iter(run::singles(&self.payload, self.reply.count));
        (0..).zip(payloads).map(move |(nth, payload)| Self {
            payload,
            line: self.line.map(|line| InLine { place: line.place.saturating_add(nth), ..line }),
            reply: self.reply.split_to(1),
            ..self
        })
    }
}
