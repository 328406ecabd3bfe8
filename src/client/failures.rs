//! Evaluates how a command has failed: whether it may be sent again, where, and with which error it ends.
//!
//! The router reports a failure as an [`Outcome`], and a unary call or an item of `MachineStreams` as a [`Status`].

use std::sync::Arc;
use std::time::Duration;

use tonic::{Code, Status};

use super::connections::leader::{Connection, Leader};
use super::error::ClientError;
use super::retry::{Attempt, Attempted, PAUSE};
use crate::error::unknown_text;
use crate::grpc::details::is_final;
use crate::grpc::{certainty, detail};
use crate::proto::propose_outcome::Outcome;
use crate::proto::{Certainty, Invalid, NotLeader, Overloaded, ReplicaFailed, SessionRefused};

pub(super) const NO_OUTCOME: &str = "the node returned no outcome";

impl Leader {
    /// Leaves the node if the refusal says so.
    pub(super) async fn after_refusal(&self, connection: &Arc<Connection>, refusal: &Refusal) {
        if let Some(endpoint) = &refusal.hint {
            self.leave(connection, endpoint, &refusal.why).await;
        }
    }

    /// Gives up the connection if the node refuses such calls. Returns whether the call certainly had no effect.
    pub(super) async fn follow_redirect(&self, connection: &Arc<Connection>, status: &Status) -> bool {
        if let Some(hint) = detail::<NotLeader>(status) {
            let endpoint = &hint.leader_endpoint;
            self.leave(connection, endpoint, &hint.why).await;
            return true;
        }
        if let Some(failed) = detail::<ReplicaFailed>(status) {
            let endpoint = &failed.leader_endpoint;
            self.leave(connection, endpoint, &failed.what_to_do).await;
            return failed.certainty() == Certainty::NotApplied;
        }
        false
    }

    /// Has a call that is safe to repeat go on at another endpoint, since this one [has no route](is_missing_route).
    pub(super) async fn go_around<T>(&self, connection: &Arc<Connection>, status: &Status) -> Attempted<T> {
        self.leave(connection, "", status.message()).await;
        Ok(Attempt::Unknown(status.message().to_owned()))
    }

    /// Evaluates the error of a call that proposes something.
    pub(super) async fn after_failure<T>(&self, connection: &Arc<Connection>, status: Status) -> Attempted<T> {
        if self.follow_redirect(connection, &status).await {
            return Ok(Attempt::elsewhere(status.message()));
        }
        if let Some(Invalid { field, why, .. }) = detail(&status) {
            return Err(ClientError::Invalid { field, why });
        }
        if is_final(&status) {
            return Err(ClientError::Refused(Box::new(status)));
        }
        if let Some(refusal) = detail::<SessionRefused>(&status) {
            return Err(refusal_of_session(refusal));
        }

        let why = status.message();
        if status.details().is_empty() {
            // A status without a detail means that the connection broke.
            self.lost(connection, why).await;
        }

        match certainty(&status) {
            Certainty::NotApplied => {
                let overloaded = detail::<Overloaded>(&status).unwrap_or_default();
                Ok(Attempt::again(why, overloaded.retry_after_ms))
            }
            Certainty::Applied => Err(ClientError::AnswerNotKept),
            _ => Ok(Attempt::Unknown(why.to_owned())),
        }
    }
}

/// Whether this is a proxy's page 404. It may come while the node is away, even for a call that was passed on.
pub(super) fn is_missing_route(status: &Status) -> bool {
    status.code() == Code::Unimplemented && certainty(status) == Certainty::Unknown
}

/// Why a command has entered no log, and when it may be sent again.
#[derive(Clone)]
pub(super) struct Refusal {
    pub(super) why: String,
    pub(super) pause: Duration,
    /// If the command has to go to another node: the leader's endpoint, which may be empty.
    hint: Option<String>,
}

/// What a node has replied to one command of a batch, or to one of the router.
#[derive(Clone)]
pub(super) enum CommandReply<R> {
    Final(Result<R, ClientError>),
    Transient(Refusal),
    /// The command may have been applied.
    Unknown(String),
}

impl<R> CommandReply<R> {
    /// The reply for the status of a single call, whose detail is its outcome.
    pub(super) fn of_status(status: Status) -> Self {
        let outcome = detail(&status)
            .map(Outcome::NotAppended)
            .or_else(|| detail(&status).map(Outcome::NotLeader))
            .or_else(|| detail(&status).map(Outcome::Overloaded))
            .or_else(|| detail(&status).map(Outcome::ReplicaFailed))
            .or_else(|| detail(&status).map(Outcome::Invalid))
            .or_else(|| detail(&status).map(Outcome::SessionRefused));
        match outcome {
            Some(_) => Self::of_failure(outcome),
            None if is_final(&status) => Self::Final(Err(ClientError::Refused(Box::new(status)))),
            None => Self::Unknown(status.message().to_owned()),
        }
    }

    /// The reply for any outcome but a response. `None` is a kind of outcome that this release does not know.
    pub(super) fn of_failure(outcome: Option<Outcome>) -> Self {
        let elsewhere = |why, hint| Self::Transient(Refusal { why, pause: Duration::ZERO, hint: Some(hint) });
        match outcome {
            Some(Outcome::NotLeader(hint)) => elsewhere(hint.why, hint.leader_endpoint),
            Some(Outcome::ReplicaFailed(failed)) => elsewhere(failed.what_to_do, failed.leader_endpoint),
            Some(Outcome::Overloaded(load)) => Self::again(format!("overloaded: {}", load.why), load.retry_after_ms),
            Some(Outcome::NotAppended(refusal)) => Self::again(refusal.why, 0),
            Some(Outcome::Rejected(rejection)) => Self::Final(Err(ClientError::Rejected(rejection))),
            Some(Outcome::Invalid(Invalid { field, why, .. })) => Self::Final(Err(ClientError::Invalid { field, why })),
            Some(Outcome::SessionRefused(refusal)) => Self::Final(Err(refusal_of_session(refusal))),
            Some(Outcome::Unknown(entry)) => Self::Unknown(unknown_text(entry.index, entry.term)),
            Some(Outcome::Response(_)) | None => Self::Unknown(NO_OUTCOME.to_owned()),
        }
    }

    /// The same node may take the command after `millis`, or after the shortest pause.
    pub(super) fn again(why: String, millis: u64) -> Self {
        Self::Transient(Refusal { why, pause: Duration::from_millis(millis).max(PAUSE), hint: None })
    }
}

/// The error of one attempt that a session refuses. The node's certainty allows for earlier attempts, of which only the
/// client knows.
fn refusal_of_session(refusal: SessionRefused) -> ClientError {
    match refusal.certainty() {
        Certainty::Applied => ClientError::AnswerNotKept,
        _ => ClientError::SessionOver { why: refusal.message, certainty: Certainty::NotApplied },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::retry::now;
    use crate::session::{Round, Timeout};

    #[test]
    fn a_refusal_does_not_settle_an_earlier_attempt() {
        let certainty = |outcome, unknown: bool| {
            let mut round = Round::single(Timeout::new(now(), Duration::ZERO)).resumed(unknown.into());
            round.next(now());
            let CommandReply::Final(Err(error)) = CommandReply::<()>::of_failure(Some(outcome)) else {
                panic!("it ends the call");
            };
            round.record([Err(error.into_failure())]);
            ClientError::of(round.failure(0)).certainty()
        };
        let refused = |reason: &str, certainty: Certainty| {
            Outcome::SessionRefused(SessionRefused {
                reason: reason.into(),
                certainty: certainty as i32,
                ..SessionRefused::default()
            })
        };

        let expired = || refused("Expired", Certainty::Unknown);
        assert_eq!(certainty(expired(), false), Certainty::NotApplied);
        assert_eq!(certainty(expired(), true), Certainty::Unknown);

        let invalid = || Outcome::Invalid(Invalid::default());
        assert_eq!(certainty(invalid(), false), Certainty::NotApplied);
        assert_eq!(certainty(invalid(), true), Certainty::Unknown);

        for unknown in [false, true] {
            let kept = refused("AnswerNotKept", Certainty::Applied);
            assert_eq!(certainty(kept, unknown), Certainty::Applied);
            let rejected = Outcome::Rejected(crate::proto::Rejected::default());
            assert_eq!(certainty(rejected, unknown), Certainty::NoEffect);
        }
    }
}
