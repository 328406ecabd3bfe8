//! Proposes commands, and retries them until the outcome is known.

use std::collections::BTreeSet;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use tokio::time::{Instant, timeout_at};
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

use super::Client;
use super::error::ClientError;
use super::leader::{Connection, is_final};
use super::propose_codec::Item;
use super::propose_stream::StreamOutcome;
use crate::grpc::detail;
use crate::proto::propose_outcome::Outcome;
use crate::proto::{
    Certainty, InSession, NotLeader, ProposeResponse, ReplicaFailed, SessionRefused,
};
use crate::router::RouterCommand;

/// Timeout of one attempt that can be repeated: longer than an election, and short enough that a node that hangs does
/// not use up the deadline.
const TRY: Duration = Duration::from_secs(2);
/// Time for the response of a node to arrive after its own timeout.
pub(super) const GRACE: Duration = Duration::from_millis(250);
/// Pause before a command of a session is retried after an unknown outcome.
const PAUSE: Duration = Duration::from_millis(5);

impl Client {
    /// Replicates a command and returns its response. The command is applied at most once.
    ///
    /// # Errors
    /// See [`ClientError`]; its [`certainty`](ClientError::certainty) says whether the command may have taken effect.
    /// Use a [`Session`](super::Session) to avoid unknown outcomes.
    pub async fn propose(&self, command: RouterCommand) -> Result<ProposeResponse, ClientError> {
        let mut unknown = None;
        self.settle(&command, || None, self.until(), &mut unknown)
            .await
    }

    /// Calls the leader, for methods of the generated clients. Another node is tried if the node is not the leader,
    /// refuses calls, or is unreachable.
    ///
    /// # Errors
    /// The status of the call as [`ClientError::Refused`], also if the connection broke and the outcome is unknown; or
    /// that no node accepted the call before the deadline.
    pub async fn at_leader<T, F>(
        &self,
        mut call: impl FnMut(Channel) -> F,
    ) -> Result<T, ClientError>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let until = self.until();
        loop {
            let connection = self.inner.leader.connection(until).await?;
            let called = call(connection.channel());
            let Ok(called) = timeout_at(until + GRACE, called).await else {
                let why = "the node does not answer";
                self.inner.leader.lost(&connection, why).await;
                return Err(ClientError::Unknown { why: why.into() });
            };
            match called {
                Ok(answer) => {
                    self.inner.leader.served();
                    return Ok(answer);
                }
                Err(status) if self.went_elsewhere(&connection, &status).await => {}
                Err(status) => {
                    if status.details().is_empty() {
                        // A status without a detail means that the connection broke.
                        let leader = &self.inner.leader;
                        leader.lost(&connection, status.message()).await;
                    }
                    return Err(ClientError::Refused(Box::new(status)));
                }
            }
        }
    }

    /// Gives up the connection if the node refuses such calls. Returns whether the call certainly had no effect.
    pub(super) async fn went_elsewhere(
        &self,
        connection: &Arc<Connection>,
        status: &Status,
    ) -> bool {
        let leader = &self.inner.leader;
        if let Some(hint) = detail::<NotLeader>(status) {
            let endpoint = &hint.leader_endpoint;
            leader.leave(connection, endpoint, &hint.why).await;
            return true;
        }
        if let Some(failed) = detail::<ReplicaFailed>(status) {
            let endpoint = &failed.leader_endpoint;
            leader.leave(connection, endpoint, &failed.what_to_do).await;
            return failed.certainty() == Certainty::NotApplied;
        }
        false
    }

    /// Opens, renews or closes a session, all of which are safe to repeat. `message` is told whether to ask for forwarding.
    pub(super) async fn session_call<Q, A>(
        &self,
        method: &str,
        message: impl Fn(bool) -> Q,
    ) -> Result<A, ClientError>
    where
        Q: Message + Copy + 'static,
        A: Message + Default + 'static,
    {
        let (leader, until, mut older) = (&self.inner.leader, self.until(), BTreeSet::new());
        loop {
            let connection = leader.connection(until).await?;
            let timeout = attempt_timeout(until);
            let message = message(self.inner.forward || connection.is_detour);
            let call = |service| {
                unary(
                    connection.channel(),
                    service,
                    method,
                    request(message, timeout),
                )
            };
            // A node has one of these two services.
            let called = async {
                match call("Router").await {
                    Err(status) if status.code() == Code::Unimplemented => {
                        call("MachineCommands").await
                    }
                    answer => answer,
                }
            };
            match tokio::time::timeout(timeout + GRACE, called).await {
                Ok(Ok(answer)) => {
                    leader.served();
                    return Ok(answer);
                }
                Ok(Err(status)) if self.went_elsewhere(&connection, &status).await => {}
                Ok(Err(status)) if status.code() == Code::Unimplemented => {
                    leader.go_around(&connection, &mut older, &status).await?;
                }
                Ok(Err(status)) if is_final(&status) || refused(&status).is_some() => {
                    return Err(ClientError::Refused(Box::new(status)));
                }
                Ok(Err(status)) if status.code() == Code::ResourceExhausted => pause(until).await,
                Ok(Err(status)) => leader.lost(&connection, status.message()).await,
                Err(_) => leader.lost(&connection, "the node does not answer").await,
            }
        }
    }

    /// Sends a command until its outcome is known. `session` returns its current session fields, with which it is also
    /// retried after an unknown outcome, recorded in `unknown`. Every command in flight keeps this future, so futures
    /// that are rarely needed are boxed.
    pub(super) async fn settle(
        &self,
        command: &RouterCommand,
        session: impl Fn() -> Option<InSession>,
        until: Instant,
        unknown: &mut Option<String>,
    ) -> Result<ProposeResponse, ClientError> {
        let _room = match self.inner.room.try_acquire() {
            Ok(room) => Ok(room),
            // Only a call that has to wait needs a timer.
            Err(_) => Box::pin(timeout_at(until, self.inner.room.acquire()))
                .await
                .map_err(|_| late("too many commands are in flight", unknown))?,
        };
        loop {
            let session = session();
            let repeatable = session.is_some();
            match self.try_once(command, session, until).await {
                Ok(Attempt::Applied(response)) => return Ok(response),
                Ok(Attempt::Decided(outcome)) => return decided(*outcome, unknown.is_some()),
                Ok(Attempt::Again) => {}
                Ok(Attempt::Unknown(why)) => {
                    *unknown = Some(why);
                    if !repeatable {
                        return Err(late("", unknown));
                    }
                    Box::pin(pause(until)).await;
                }
                // An error of a later attempt does not decide the outcome of an earlier one.
                Err(_) if unknown.is_some() => return Err(late("", unknown)),
                Err(error) => return Err(error),
            }
        }
    }

    /// Sends a command once.
    async fn try_once(
        &self,
        command: &RouterCommand,
        session: Option<InSession>,
        until: Instant,
    ) -> Result<Attempt, ClientError> {
        let leader = &self.inner.leader;
        let (connection, stream) = leader.stream(until).await?;
        let now = Instant::now();
        if now >= until {
            return Err(leader.late());
        }
        let left = until - now;
        let timeout = match session {
            Some(_) => left.min(TRY),
            None => left,
        };
        let item = Item {
            command,
            session,
            timeout_ms: timeout.as_millis().try_into().unwrap_or(u32::MAX).max(1),
            forward: self.inner.forward,
        };
        Ok(match stream.send(item, now + timeout + GRACE).await {
            StreamOutcome::Applied(response) => {
                leader.served();
                Attempt::Applied(response)
            }
            outcome => Box::pin(self.after_attempt(outcome, &connection, until)).await,
        })
    }

    /// Evaluates an attempt.
    async fn after_attempt(
        &self,
        outcome: StreamOutcome,
        to: &Arc<Connection>,
        until: Instant,
    ) -> Attempt {
        let leader = &self.inner.leader;
        let outcome = match outcome {
            StreamOutcome::Applied(response) => return Attempt::Applied(response),
            StreamOutcome::Other(outcome) => outcome,
            StreamOutcome::NotSent(why) => {
                leader.lost(to, &why).await;
                return Attempt::Again;
            }
            StreamOutcome::Lost(why) => {
                leader.lost(to, &why).await;
                return Attempt::Unknown(why);
            }
        };
        if leader.redirected(to, &outcome).await {
            return Attempt::Again;
        }
        match outcome.as_ref() {
            Outcome::Overloaded(overloaded) => {
                let wait = Duration::from_millis(overloaded.retry_after_ms);
                let _ = timeout_at(until, tokio::time::sleep(wait)).await;
                Attempt::Again
            }
            Outcome::NotAppended(_) => Attempt::Again,
            Outcome::Unknown(entry) => Attempt::Unknown(format!(
                "appended at index {} in term {}",
                entry.index, entry.term
            )),
            _ => {
                leader.served();
                Attempt::Decided(outcome)
            }
        }
    }
}

async fn unary<Q: Message + 'static, A: Message + Default + 'static>(
    channel: Channel,
    service: &str,
    method: &str,
    request: Request<Q>,
) -> Result<A, Status> {
    let path = format!("/conveyor.raft.v1.{service}/{method}");
    let path = path
        .try_into()
        .expect("names of methods are valid in a path");
    let mut grpc = tonic::client::Grpc::new(channel);
    grpc.ready()
        .await
        .map_err(|error| Status::unavailable(error.to_string()))?;
    Ok(grpc
        .unary(request, path, ProstCodec::default())
        .await?
        .into_inner())
}

/// The error at the deadline, which depends on earlier attempts.
pub(super) fn late(why: &str, unknown: &Option<String>) -> ClientError {
    match unknown {
        Some(why) => ClientError::Unknown { why: why.clone() },
        None => ClientError::Deadline {
            why: why.to_owned(),
        },
    }
}

enum Attempt {
    Applied(ProposeResponse),
    Decided(Box<Outcome>),
    /// Retry: the command entered no log.
    Again,
    Unknown(String),
}

/// The result of a command by a final outcome. `unknown`: whether an earlier attempt may have been applied.
pub(super) fn decided(outcome: Outcome, unknown: bool) -> Result<ProposeResponse, ClientError> {
    match outcome {
        Outcome::Response(response) => Ok(response),
        Outcome::Rejected(refusal) => Err(ClientError::Rejected(refusal)),
        // Checked before proposing, so it does not decide the outcome of an earlier attempt.
        Outcome::Invalid(invalid) if unknown => Err(ClientError::Unknown {
            why: format!("{}: {}", invalid.field, invalid.why),
        }),
        Outcome::Invalid(invalid) => Err(ClientError::Invalid {
            field: invalid.field,
            why: invalid.why,
        }),
        Outcome::SessionRefused(refused) => Err(session_over(refused, unknown)),
        // Not final: callers retry after these.
        Outcome::NotLeader(_)
        | Outcome::Overloaded(_)
        | Outcome::NotAppended(_)
        | Outcome::ReplicaFailed(_)
        | Outcome::Unknown(_) => Err(ClientError::Unknown {
            why: "the node reported no final outcome".to_owned(),
        }),
    }
}

/// Only the client knows about earlier attempts.
pub(super) fn session_over(refused: SessionRefused, unknown: bool) -> ClientError {
    match (refused.certainty(), unknown) {
        (Certainty::Applied, _) => ClientError::AnswerNotKept,
        (_, true) => ClientError::SessionOver {
            why: refused.message,
            certainty: Certainty::Unknown,
        },
        (_, false) => ClientError::SessionOver {
            why: refused.message,
            certainty: Certainty::NotApplied,
        },
    }
}

pub(super) fn refused(status: &Status) -> Option<SessionRefused> {
    detail(status)
}

/// Timeout of one attempt that can be repeated.
pub(super) fn attempt_timeout(until: Instant) -> Duration {
    until.saturating_duration_since(Instant::now()).min(TRY)
}

pub(super) async fn pause(until: Instant) {
    let _ = timeout_at(until, tokio::time::sleep(PAUSE)).await;
}

pub(super) fn request<T>(message: T, timeout: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(timeout);
    request
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::ClientOptions;
    use crate::proto::Invalid;

    /// Thousands of callers may each keep such a future.
    #[test]
    fn the_future_of_a_command_is_small() {
        let options = ClientOptions::new(["http://127.0.0.1:1"], None);
        let client = Client::new(options).expect("a client");
        let size = size_of_val(&client.propose(RouterCommand::Noop));
        assert!(size <= 1024, "{size} bytes");
    }

    #[test]
    fn the_longest_deadline_is_valid() {
        let mut options = ClientOptions::new(["http://127.0.0.1:1"], None);
        options.deadline = Duration::MAX;
        let client = Client::new(options).expect("a client");
        assert!(client.until() > Instant::now());
    }

    #[test]
    fn a_refusal_does_not_settle_an_earlier_attempt() {
        let certainty = |outcome, unknown| match decided(outcome, unknown) {
            Ok(_) => panic!("no response"),
            Err(error) => error.certainty(),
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
