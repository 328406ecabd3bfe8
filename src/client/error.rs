//! Errors of the client.

use tonic::Status;

use crate::grpc::certainty;
use crate::grpc::details::made_uncertain;
use crate::proto::{Certainty, Rejected};
use crate::session::{AttemptError, Cure, Failed, Failure};
use crate::state_machine::CommandError;

pub(super) const NO_ANSWER: &str = "the node does not answer";

/// Why a call failed. [`certainty`](Self::certainty) says whether a command may have taken effect.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// The command was committed, and rejected by the state machine.
    #[error("{}: {}", .0.reason, .0.message)]
    Rejected(Rejected),
    /// The command is malformed or too large, and entered no log. Or a typed query or its answer does not fit its type.
    #[error("{field}: {why}")]
    Invalid {
        /// Name of the field.
        field: String,
        /// What is wrong with it.
        why: String,
    },
    /// The deadline passed or the leader was lost before the outcome of the command was known.
    #[error("outcome unknown: {why}")]
    Unknown {
        /// What happened.
        why: String,
    },
    /// The deadline passed, and nothing entered a log.
    #[error("timed out, and nothing was applied: {why}")]
    Deadline {
        /// The last error.
        why: String,
    },
    /// The command was applied exactly once, but its response is no longer available, or this client cannot decode it.
    /// The latter happens if the nodes run a newer version of the state machine, and the client logs the first such
    /// error as a warning.
    #[error("the command was applied, but its response was not kept or this client cannot decode it")]
    AnswerNotKept,
    /// The session does not accept the command, usually because it has expired. Open another one.
    ///
    /// A refusal of the caller that follows an attempt with an unknown outcome also ends this way, with its reason and
    /// the certainty `Unknown`.
    #[error("{why}")]
    SessionOver {
        /// Why the session is over.
        why: String,
        /// Certainty of the command.
        certainty: Certainty,
    },
    /// The node that a list is read from is gone, or no longer has the state of the list. Begin again.
    #[error("cannot continue listing: {why}")]
    PagesGone {
        /// What happened.
        why: String,
    },
    /// No endpoint accepts the client's certificate, or has a certificate that the client accepts
    /// ([`ConnectError::Certificate`](crate::grpc::ConnectError::Certificate)). A certificate must be replaced.
    #[error("{why}")]
    Certificate {
        /// The last error.
        why: String,
    },
    /// A node refuses the call: the certificate or its role does not allow it, or the node's release does not
    /// support it. [`detail`](crate::grpc::detail) returns the reason.
    ///
    /// A command that is found invalid after an attempt with an unknown outcome also ends this way, with the code
    /// `InvalidArgument` and the certainty `Unknown`.
    #[error("{:?}: {}", .0.code(), .0.message())]
    Refused(Box<Status>),
}

impl ClientError {
    /// Whether the command may have taken effect, considering all attempts of the call.
    ///
    /// It compares with the [`Certainty`](crate::Certainty) of the crate's root, and converts into it. Only the
    /// router's rejections have `NoEffect`, which is `NotApplied` there.
    pub fn certainty(&self) -> Certainty {
        match self {
            Self::Rejected(_) => Certainty::NoEffect,
            Self::Refused(status) => certainty(status),
            Self::Invalid { .. } | Self::Deadline { .. } | Self::PagesGone { .. } | Self::Certificate { .. } => {
                Certainty::NotApplied
            }
            Self::Unknown { .. } => Certainty::Unknown,
            Self::AnswerNotKept => Certainty::Applied,
            Self::SessionOver { certainty, .. } => *certainty,
        }
    }

    /// Judges the error of an attempt that is not worth repeating in its session.
    pub(super) fn into_failure(self) -> Failure<Self> {
        let certainty = match self {
            // The command is in the log, and this is its response.
            Self::Rejected(_) => crate::error::Certainty::Applied,
            _ => self.certainty().into(),
        };
        let cure = if matches!(self, Self::SessionOver { .. }) { Cure::NewSession } else { Cure::None };
        Failure { error: self, certainty, cure }
    }

    /// The error for all attempts at a command.
    pub(super) fn of(failed: Failed<Self>) -> Self {
        let earlier = match failed.unknown {
            None => return failed.last.error,
            Some(Self::Unknown { why }) => why,
            Some(error) => error.to_string(),
        };
        let both = |refusal: &Self| format!("{refusal}; the outcome of an earlier attempt is unknown: {earlier}");
        match failed.last.error {
            Self::Deadline { why } if why == earlier => Self::Unknown { why },
            Self::Deadline { why } => Self::Unknown { why: format!("{earlier}; after that: {why}") },
            // These are not `Unknown`, after which callers send the command again, only to be refused at once.
            invalid @ Self::Invalid { .. } => {
                Self::Refused(Box::new(made_uncertain(&Status::invalid_argument(both(&invalid)))))
            }
            refusal => Self::SessionOver { why: both(&refusal), certainty: Certainty::Unknown },
        }
    }
}

impl AttemptError for ClientError {
    fn unanswered() -> Self {
        Self::Unknown { why: "an earlier call or attempt may have applied the command".to_owned() }
    }

    fn unsent() -> Self {
        Self::Deadline { why: "the command was not sent".to_owned() }
    }

    fn invalid(CommandError { field, why }: CommandError) -> Self {
        Self::Invalid { field, why }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Certainty::{Applied, NotApplied, Unknown};

    #[test]
    fn the_certainty_compares_with_that_of_an_embedded_node() {
        for (error, expected) in [
            (ClientError::Deadline { why: String::new() }, NotApplied),
            (ClientError::Rejected(Rejected::default()), NotApplied),
            (ClientError::Unknown { why: String::new() }, Unknown),
            (ClientError::SessionOver { why: String::new(), certainty: Certainty::Unspecified }, Unknown),
            (ClientError::AnswerNotKept, Applied),
        ] {
            for certainty in [NotApplied, Unknown, Applied] {
                assert_eq!(error.certainty() == certainty, certainty == expected, "{error}");
            }
        }
    }
}
