//! What failed attempts show of their command, each by itself and all together.

use std::time::Duration;

use crate::error::{Certainty, ProposeError, SessionRefusal};
use crate::state_machine::CommandError;

/// The pause between two attempts at a node.
const PAUSE: Duration = Duration::from_millis(10);

/// The errors that arise without a reply.
pub(crate) trait AttemptError: Clone {
    /// The command may have been sent.
    fn unanswered() -> Self;
    /// The command was never sent.
    fn unsent() -> Self;
    fn invalid(error: CommandError) -> Self;
}

/// Why one attempt has brought no response.
#[derive(Clone, Debug)]
pub(crate) struct Failure<E> {
    pub(crate) error: E,
    /// That of this attempt alone.
    pub(crate) certainty: Certainty,
    pub(crate) cure: Cure,
}

/// What can still get the command its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cure {
    /// Another attempt, after this pause.
    Repeat(Duration),
    NewSession,
    None,
}

impl<E: AttemptError> Failure<E> {
    pub(super) fn unanswered() -> Self {
        Self { error: E::unanswered(), certainty: Certainty::Unknown, cure: Cure::Repeat(PAUSE) }
    }

    pub(super) fn refusal(error: E) -> Self {
        Self { error, certainty: Certainty::NotApplied, cure: Cure::None }
    }
}

impl Failure<ProposeError> {
    /// Judges the error of a node. `may_pass` says whether it is worth waiting for a leader or for a place in the log.
    pub(crate) fn at_node(error: ProposeError, may_pass: bool) -> Self {
        use ProposeError::{Deadline, Failed, NotLeader, Overloaded, Overtaking, Session, ShuttingDown, Unknown};

        let cure = match error {
            Unknown { .. } => Cure::Repeat(PAUSE),
            Overloaded { retry_after_ms, .. } => Cure::Repeat(Duration::from_millis(retry_after_ms)),
            NotLeader(_) | ShuttingDown | Failed(_) | Deadline | Overtaking if may_pass => Cure::Repeat(PAUSE),
            Session(SessionRefusal::Expired | SessionRefusal::Stale { .. }) => Cure::NewSession,
            _ => Cure::None,
        };
        Self { certainty: error.certainty_of_attempt(), error, cure }
    }
}

/// What all attempts have shown of a command that has no response.
#[derive(Clone, Debug)]
pub(crate) struct Failed<E> {
    pub(crate) last: Failure<E>,
    /// If `last` is a refusal: the error of the latest attempt whose outcome is unknown.
    pub(crate) unknown: Option<E>,
}

impl<E> Failed<E> {
    pub(super) fn new(last: Failure<E>) -> Self {
        Self { last, unknown: None }
    }

    pub(crate) fn certainty(&self) -> Certainty {
        if self.unknown.is_some() { Certainty::Unknown } else { self.last.certainty }
    }

    /// The error whose own certainty covers all attempts.
    pub(crate) fn into_error(self) -> E {
        self.unknown.unwrap_or(self.last.error)
    }

    /// Adds the failure of a later attempt.
    pub(super) fn add(&mut self, later: Failure<E>) {
        match (self.certainty(), later.certainty) {
            (Certainty::Applied, _) => {}
            // A refusal says nothing about an earlier attempt.
            (Certainty::Unknown, Certainty::NotApplied) => {
                let earlier = std::mem::replace(&mut self.last, later);
                self.unknown.get_or_insert(earlier.error);
            }
            _ => *self = Self::new(later),
        }
    }
}

impl AttemptError for ProposeError {
    fn unanswered() -> Self {
        Self::Unknown { index: 0, term: 0 }
    }

    fn unsent() -> Self {
        Self::Deadline
    }

    fn invalid(error: CommandError) -> Self {
        Self::Invalid(error)
    }
}
