//! Proposes the router's commands on a stream, and retries them until the outcome is known.

use std::sync::Arc;

use tokio::time::Instant;

use crate::client::Client;
use crate::client::connections::leader::{Connection, ProposeStream};
use crate::client::connections::link::NODE_TIMEOUT;
use crate::client::error::ClientError;
use crate::client::failures::final_result;
use crate::client::hedge::OpenAttempts;
use crate::client::retry::{Attempt, Attempted, GRACE, Single, retry};
use crate::client::sessions::position::{Command, Position};
use crate::client::streams::call_stream::StreamOutcome;
use crate::client::streams::items::{CommandFields, timeout_ms};
use crate::error::{SessionRefusal, unknown_text};
use crate::proto::propose_outcome::Outcome;
use crate::proto::{Certainty, ProposeResponse};
use crate::router::RouterCommand;
use crate::types::Incarnation;

impl Command for RouterCommand {
    type Response = ProposeResponse;

    // Every command in flight keeps this future, so futures that are rarely needed are boxed.
    async fn replicate(
        &self,
        client: &Client,
        position: Option<&Position<'_>>,
        round: &mut Single,
    ) -> Result<ProposeResponse, ClientError> {
        let _room = client.room_for_one(round).await?;
        let open_attempts = OpenAttempts::default();
        let attempt = |_, until| client.stream_attempt(self, position, &open_attempts, until);
        let response = retry(round, position.is_some(), attempt).await;
        response.ok_or_else(|| ClientError::of(round.failure(0)))
    }
}

impl Client {
    /// Replicates a command of the router and returns its response. The command is applied at most once. For your own
    /// state machine, use [`TypedClient::propose`](crate::client::TypedClient::propose).
    ///
    /// # Errors
    /// See [`ClientError`]; its [`certainty`](ClientError::certainty) says whether the command may have taken effect.
    /// Use [`propose_once`](Self::propose_once) to avoid unknown outcomes.
    pub async fn propose(&self, command: RouterCommand) -> Result<ProposeResponse, ClientError> {
        command.replicate(self, None, &mut self.single()).await
    }

    /// Sends a command once.
    async fn stream_attempt(
        &self,
        command: &RouterCommand,
        position: Option<&Position<'_>>,
        open_attempts: &OpenAttempts,
        until: Instant,
    ) -> Attempted<ProposeResponse> {
        let leader = &self.inner.leader;
        let (connection, stream) = self.stream(until).await?;
        if let Some(position) = position {
            if let Some(founding) = other_founding(&stream, position) {
                return Box::pin(self.leave_other_cluster(&connection, founding)).await;
            }
            if open_attempts.block_hedge_at(&connection) {
                return Ok(Box::pin(leader.skip_attempt(&connection)).await);
            }
        }

        let written = connection.link.bytes_written();
        let sent = {
            let now = Instant::now();
            if now >= until {
                return Err(leader.deadline_error());
            }
            let fields = CommandFields {
                session: position.map(Position::fields),
                timeout_ms: timeout_ms(now, until),
                forward: self.inner.forward,
            };
            let overdue = position.map(|_| now + NODE_TIMEOUT);
            stream.send(|item| fields.write_router(item, command), overdue, until + GRACE)
        };

        let evaluating = match sent.outcome().await {
            StreamOutcome::Answered(Some(Outcome::Response(response))) => {
                leader.served();
                self.inner.foundings.note(stream.founding(), response.index);
                return Ok(Attempt::Answered(response));
            }
            outcome => Box::pin(self.after_stream_attempt(
                outcome,
                stream.founding(),
                connection,
                open_attempts,
                written,
                until,
            )),
        };
        evaluating.await
    }

    /// Takes the place of an attempt on a stream that does not belong to the session's cluster.
    async fn leave_other_cluster(
        &self,
        connection: &Arc<Connection>,
        founding: Incarnation,
    ) -> Attempted<ProposeResponse> {
        let why = "the node is not a member of the session's cluster";
        self.inner.leader.leave(connection, "", why).await;
        if founding.is_none() {
            // The node may have joined that cluster since it opened the stream.
            return Ok(Attempt::elsewhere(why));
        }
        Err(ClientError::SessionOver { why: SessionRefusal::Expired.to_string(), certainty: Certainty::NotApplied })
    }

    async fn after_stream_attempt(
        &self,
        outcome: StreamOutcome<Option<Outcome>>,
        founding: Option<Incarnation>,
        to: Arc<Connection>,
        open_attempts: &OpenAttempts,
        written: u64,
        until: Instant,
    ) -> Attempted<ProposeResponse> {
        if !matches!(outcome, StreamOutcome::Overdue(_)) {
            return self.clone().evaluate(outcome, founding, to, until).await;
        }
        let attempt = Box::pin(self.clone().evaluate(outcome, founding, Arc::clone(&to), until));
        self.inner.leader.await_overdue(&to, open_attempts, written, attempt).await
    }

    /// Evaluates the outcome of an attempt, and first waits for it if it is overdue.
    async fn evaluate(
        self,
        outcome: StreamOutcome<Option<Outcome>>,
        founding: Option<Incarnation>,
        to: Arc<Connection>,
        until: Instant,
    ) -> Attempted<ProposeResponse> {
        let leader = &self.inner.leader;
        let outcome = match leader.streamed_answer(outcome, &to, until + GRACE).await {
            Ok(Some(outcome)) => outcome,
            Ok(None) => {
                let why = "the node returned no outcome";
                leader.lost(&to, why).await;
                return Ok(Attempt::Unknown(why.to_owned()));
            }
            Err(attempt) => return Ok(attempt),
        };

        if let Some(again) = leader.after_refusal(&to, &outcome).await {
            return Ok(again);
        }
        if let Outcome::Unknown(entry) = outcome {
            return Ok(Attempt::Unknown(unknown_text(entry.index, entry.term)));
        }

        leader.served();
        let response = final_result(outcome)?;
        self.inner.foundings.note(founding, response.index);
        Ok(Attempt::Answered(response))
    }
}

/// The founding of the stream, if it is known to differ from that of the session.
fn other_founding(stream: &ProposeStream, position: &Position<'_>) -> Option<Incarnation> {
    let own = position.session.founding?;
    stream.founding().filter(|theirs| *theirs != own)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::ClientOptions;

    /// Thousands of callers may each keep such a future.
    #[test]
    fn the_future_of_a_command_is_small() {
        let options = ClientOptions::new(["http://127.0.0.1:1"], None);
        let client = Client::new(options).expect("a client");
        let size = size_of_val(&client.propose(RouterCommand::Noop));
        assert!(size <= 1024, "{size} bytes");
    }
}
