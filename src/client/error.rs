//! Errors of the client.

use tonic::Status;

use crate::grpc::certainty;
use crate::proto::{Certainty, Rejected};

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
    /// Any refusal that follows an attempt with an unknown outcome also ends this way, with its reason and the
    /// certainty `Unknown`.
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
