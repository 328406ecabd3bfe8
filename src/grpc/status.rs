//! The gRPC status of each failure, with a typed detail that says whether the command took effect.

use prost::Name;
use tonic::{Code, Status};

use crate::core::FEATURES;
use crate::error::{LeaderHint, ProposeError, ReadError, SessionRefusal, WaitError};
use crate::node::{RaftNode, Stale};
use crate::proto::propose_outcome::Outcome;
use crate::proto::{
    Certainty, DeadlinePassed, Invalid, NotAppended, NotLeader, OutcomeUnknown, Overloaded, Rejected, ReplicaFailed,
    RoleRequired, SessionRefused, Unsupported,
};
use crate::types::Limit;

use super::details::{Any, with_detail, with_details};
use super::identity::Role;
use super::redaction::{is_disk_full, without_cause};
use super::refusal_size::shorten_text;

/// Why a follower that lags has no answer to a command.
pub(crate) const BEHIND: &str = "the command is committed, but this node is behind the leader and did not reach it \
                                 before the deadline; continue at another node";

/// Converts the error to the code and detail that this crate's client edge returns, for servers of your own. The
/// edge also knows whether the caller's deadline has passed, and the leader when this node stops. The cause of a failed
/// replica is left out, since it can quote any value of the state.
impl From<ProposeError> for Status {
    fn from(error: ProposeError) -> Self {
        let text = error.to_string();
        match failure(error, LeaderHint::default) {
            // The error does not say whether time or leadership ran out.
            Outcome::Unknown(detail) => with_detail(Code::Unknown, text, &detail),
            outcome => status(outcome, false),
        }
    }
}

/// The status with which a stream ends, or is refused, on a node that cannot keep it current.
impl From<Stale> for Status {
    fn from(stale: Stale) -> Self {
        Self::unavailable(format!("{stale}; continue at another node"))
    }
}

/// The outcome of a command that has no response.
pub(crate) fn failure(error: ProposeError, leader: impl FnOnce() -> LeaderHint) -> Outcome {
    let not_applied = Certainty::NotApplied as i32;
    match error {
        ProposeError::NotLeader(hint) => Outcome::NotLeader(not_leader(hint)),
        ProposeError::Overloaded { limit, retry_after_ms } => Outcome::Overloaded(overload(limit, retry_after_ms)),
        ProposeError::Invalid(error) => {
            Outcome::Invalid(Invalid { field: error.field, why: error.why, item: None, certainty: not_applied })
        }
        ProposeError::Unknown { index, term } => {
            Outcome::Unknown(OutcomeUnknown { index, term, certainty: Certainty::Unknown as i32 })
        }
        ProposeError::Deadline | ProposeError::Overtaking => {
            Outcome::NotAppended(NotAppended { why: error.to_string(), certainty: not_applied })
        }
        ProposeError::Session(refusal) => Outcome::SessionRefused(session_refused(refusal)),
        ProposeError::AnswerNotKept => Outcome::SessionRefused(SessionRefused {
            reason: "AnswerNotKept".to_owned(),
            certainty: Certainty::Applied as i32,
            message: error.to_string(),
            ..SessionRefused::default()
        }),
        ProposeError::ShuttingDown => not_served("the node is shutting down; ask another one".to_owned(), leader()),
        ProposeError::Failed(why) => replica_failed(&without_cause(&why), leader()),
    }
}

fn replica_failed(why: &str, leader: LeaderHint) -> Outcome {
    not_served(format!("the replica has failed: {why}; fix the cause, then restart the node"), leader)
}

/// A refusal after which a client connects again, and repeats the calls that have no outcome.
pub(crate) fn not_served(what_to_do: String, leader: LeaderHint) -> Outcome {
    Outcome::ReplicaFailed(ReplicaFailed {
        what_to_do,
        leader_id: leader.node.unwrap_or_default(),
        leader_endpoint: leader.endpoint,
        certainty: Certainty::NotApplied as i32,
    })
}

/// Describes a command without a response, using the leader and the failure that `node` knows.
pub(crate) fn failure_at<S>(node: &RaftNode<S>, error: ProposeError) -> Outcome {
    let error = match error {
        ProposeError::ShuttingDown => node.status().failure.map_or(ProposeError::ShuttingDown, ProposeError::Failed),
        error => error,
    };
    failure(error, || node.leader())
}

/// The node has failed or was closed.
pub(crate) fn gone<S>(node: &RaftNode<S>) -> Status {
    status(failure_at(node, ProposeError::ShuttingDown), false)
}

/// As [`gone`], with the cause of a failure, for the calls of operators.
pub(crate) fn gone_with_cause<S>(node: &RaftNode<S>) -> Status {
    match node.status().failure {
        Some(why) => status(replica_failed(&why, node.leader()), false),
        None => stopping(node.leader()),
    }
}

/// The node is shutting down.
pub(crate) fn stopping(leader: LeaderHint) -> Status {
    status(failure(ProposeError::ShuttingDown, || leader), false)
}

/// The status of a call with this outcome. `late`: whether the caller's deadline has passed, which is then the reason
/// for an unknown outcome.
pub(crate) fn status(outcome: Outcome, late: bool) -> Status {
    match outcome {
        Outcome::Response(_) => Status::ok(""),
        Outcome::Rejected(detail) => rejected(&detail),
        Outcome::NotLeader(detail) => not_leader_status(&detail),
        Outcome::Overloaded(detail) => overloaded_status(&detail),
        Outcome::Unknown(detail) => {
            let progress = match detail.index {
                0 => "left this node".to_owned(),
                index => format!("was appended at index {index} in term {}", detail.term),
            };
            let what = format!(
                "after the command {progress}; it may still be applied, so do not send it again outside a session"
            );
            if detail.index == 0 && !late {
                let text = format!("contact with the leader was lost {what}");
                return with_detail(Code::Unknown, text, &detail);
            }
            unknown(late, &detail, &what)
        }
        Outcome::Invalid(detail) => invalid_status(&detail),
        Outcome::NotAppended(detail) => with_detail(Code::DeadlineExceeded, detail.why.clone(), &detail),
        Outcome::SessionRefused(detail) if late && detail.certainty() == Certainty::Applied => {
            with_detail(Code::DeadlineExceeded, BEHIND.to_owned(), &detail)
        }
        Outcome::SessionRefused(detail) => with_detail(Code::FailedPrecondition, detail.message.clone(), &detail),
        Outcome::ReplicaFailed(detail) => {
            let code = if is_disk_full(&detail.what_to_do) { Code::ResourceExhausted } else { Code::Unavailable };
            with_detail(code, detail.what_to_do.clone(), &detail)
        }
    }
}

/// The certainty is that of the whole command. This node cannot know the outcome of earlier attempts, except when the
/// session has no room yet.
fn session_refused(refusal: SessionRefusal) -> SessionRefused {
    let (reason, floor, window, certainty) = match refusal {
        SessionRefusal::Expired => ("Expired", 0, 0, Certainty::Unknown),
        SessionRefusal::Stale { floor } => ("Stale", floor, 0, Certainty::Unknown),
        SessionRefusal::TooFarAhead { floor, window } => ("TooFarAhead", floor, window, Certainty::NotApplied),
    };
    SessionRefused {
        reason: reason.to_owned(),
        floor,
        window,
        certainty: certainty as i32,
        message: refusal.to_string(),
    }
}

fn not_leader(hint: LeaderHint) -> NotLeader {
    let why = match hint.node {
        Some(node) => format!("this node follows node {node}"),
        None => "no leader is known at the moment".to_owned(),
    };
    NotLeader {
        leader_id: hint.node.unwrap_or_default(),
        leader_endpoint: hint.endpoint,
        term: hint.term,
        why,
        certainty: Certainty::NotApplied as i32,
    }
}

fn not_leader_status(detail: &NotLeader) -> Status {
    let todo = match (detail.leader_id, detail.leader_endpoint.as_str()) {
        (0, _) => "try again in a moment".to_owned(),
        (_, "") => "ask that node".to_owned(),
        (_, endpoint) => format!("ask {endpoint}"),
    };
    let text = format!("not the leader: {}; {todo}", detail.why);
    let mut status = with_detail(Code::Unavailable, text, detail);

    // Also as trailers, for clients that do not decode details.
    let trailers = [
        ("conveyor-raft-leader-id", detail.leader_id.to_string()),
        ("conveyor-raft-leader-endpoint", detail.leader_endpoint.clone()),
    ];
    for (key, value) in trailers {
        if let Ok(value) = value.parse() {
            status.metadata_mut().insert(key, value);
        }
    }
    status
}

/// The node is not the leader, so it can neither change members nor transfer leadership.
pub(crate) fn not_leader_now(hint: LeaderHint) -> Status {
    not_leader_status(&not_leader(hint))
}

/// A local read after a crash, before a leader has confirmed the state.
pub(crate) fn unconfirmed(hint: LeaderHint, began_empty: bool) -> Status {
    let cause = if began_empty { "began with an empty data directory" } else { "was not shut down cleanly" };
    not_leader_status(&NotLeader {
        why: format!("this node {cause} and waits for a leader to confirm its state"),
        ..not_leader(hint)
    })
}

/// The outcome is unknown because the caller's deadline has passed, or because leadership was lost.
pub(crate) fn unknown(late: bool, detail: &OutcomeUnknown, what: &str) -> Status {
    let (code, why) =
        if late { (Code::DeadlineExceeded, "the deadline passed") } else { (Code::Unknown, "leadership was lost") };
    with_detail(code, format!("{why} {what}"), detail)
}

#[derive(prost::Message)]
struct RetryInfo {
    #[prost(message, optional, tag = "1")]
    retry_delay: Option<prost_types::Duration>,
}

fn overloaded_status(detail: &Overloaded) -> Status {
    let delay = prost_types::Duration {
        seconds: (detail.retry_after_ms / 1000) as i64,
        nanos: (detail.retry_after_ms % 1000) as i32 * 1_000_000,
    };
    let retry = RetryInfo { retry_delay: Some(delay) };
    let text = format!("overloaded: {}; try again in {} ms", detail.why, detail.retry_after_ms);
    with_details(
        Code::ResourceExhausted,
        text,
        vec![Any::new(&Overloaded::full_name(), detail), Any::new("google.rpc.RetryInfo", &retry)],
    )
}

fn invalid_status(detail: &Invalid) -> Status {
    let text = match detail.item {
        Some(item) => format!("item {item}: {}: {}", detail.field, detail.why),
        None => format!("{}: {}", detail.field, detail.why),
    };
    with_detail(Code::InvalidArgument, text, detail)
}

/// The state machine rejected the command: it was committed and had no effect.
pub(crate) fn rejected(detail: &Rejected) -> Status {
    let code = match detail.reason.as_str() {
        "NotFound" => Code::NotFound,
        "AlreadyExists" => Code::AlreadyExists,
        _ => Code::FailedPrecondition,
    };
    let text = format!("{}: {}", detail.reason, detail.message);
    with_detail(code, text, detail)
}

/// Names the item in the outcome of an invalid command. Its texts are bounded, since thousands of outcomes
/// share a message.
pub(crate) fn of_item(item: u32, mut outcome: Outcome) -> Outcome {
    if let Outcome::Invalid(detail) = &mut outcome {
        detail.item = Some(item);
        shorten_text(&mut detail.field);
        shorten_text(&mut detail.why);
    }
    outcome
}

/// An invalid request.
pub(crate) fn invalid(field: &str, why: impl Into<String>) -> Status {
    invalid_status(&Invalid {
        field: field.to_owned(),
        why: why.into(),
        item: None,
        certainty: Certainty::NotApplied as i32,
    })
}

/// The caller has no valid certificate.
pub(crate) fn unauthenticated(needed: Role, why: &str) -> Status {
    let text = format!("this call needs a client certificate with the role {needed}: {why}");
    role_required(Code::Unauthenticated, text, needed, "")
}

/// The caller's role is too low.
pub(crate) fn permission_denied(needed: Role, has: Role) -> Status {
    let text = format!("this call needs the role {needed}, the caller has {has}");
    role_required(Code::PermissionDenied, text, needed, has.name())
}

fn role_required(code: Code, text: String, needed: Role, has: &str) -> Status {
    let detail =
        RoleRequired { needed: needed.name().to_owned(), has: has.to_owned(), certainty: Certainty::NotApplied as i32 };
    with_detail(code, text, &detail)
}

/// A read failed.
pub(crate) fn unread<S>(error: &ReadError, node: &RaftNode<S>) -> Status {
    match error {
        ReadError::Deadline => deadline_passed(error.to_string(), Certainty::NotApplied),
        ReadError::Overloaded { retry_after_ms } => overloaded_status(&overload(Limit::Reads, *retry_after_ms)),
        ReadError::Stopped => gone(node),
        ReadError::Failed(why) => {
            let failed = ProposeError::Failed(why.clone());
            status(failure_at(node, failed), false)
        }
    }
}

/// A call has reached this limit.
pub(crate) fn overloaded(limit: Limit) -> Status {
    overloaded_status(&overload(limit, limit.retry_after_ms()))
}

fn overload(limit: Limit, retry_after_ms: u64) -> Overloaded {
    let certainty = Certainty::NotApplied as i32;
    Overloaded { budget: format!("{limit:?}"), why: limit.to_string(), retry_after_ms, certainty }
}

/// The caller's deadline has passed. `certainty` is that of the request.
pub(crate) fn deadline_passed(why: impl Into<String>, certainty: Certainty) -> Status {
    let detail = DeadlinePassed { why: why.into(), certainty: certainty as i32 };
    with_detail(Code::DeadlineExceeded, detail.why.clone(), &detail)
}

/// This release does not support the request.
pub(crate) fn unsupported(what: impl Into<String>) -> Status {
    let detail = Unsupported { what: what.into(), feature_level: FEATURES.1, certainty: Certainty::NotApplied as i32 };
    with_detail(Code::Unimplemented, detail.what.clone(), &detail)
}

/// Waiting for an index failed.
pub(crate) fn wait(error: &WaitError) -> Status {
    match error {
        WaitError::Deadline { .. } => deadline_passed(error.to_string(), Certainty::NotApplied),
        WaitError::Stopped => stopping(LeaderHint::default()),
    }
}

#[cfg(test)]
mod tests;
