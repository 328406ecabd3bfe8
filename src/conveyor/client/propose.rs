//! Proposes the router's commands on a stream, and retries them until the outcome is known.

use std::sync::Arc;

use tokio::time::Instant;

use crate::client::Client;
use crate::client::attempts::{Attempts, Command};
use crate::client::connections::leader::Connection;
use crate::client::error::ClientError;
use crate::client::failures::{CommandReply, NO_OUTCOME};
use crate::client::retry::{Attempt, Attempted, GRACE};
use crate::client::sessions::calls::Services;
use crate::client::streams::call_stream::StreamOutcome;
use crate::error::SessionRefusal;
use crate::proto::propose_outcome::Outcome;
use crate::proto::{Certainty, ProposeResponse};
use crate::router::RouterCommand;
use crate::types::Incarnation;

impl Command for RouterCommand {
    type Response = ProposeResponse;

    const SERVICES: Services = &["Router"];

    async fn attempt(&self, attempts: &Attempts<'_>) -> Attempted<ProposeResponse> {
        let client = attempts.client;
        let leader = &client.inner.leader;
        let (connection, stream) = client.stream(attempts.until).await?;
        if let Some(position) = attempts.position {
            if let (Some(own), Some(theirs)) = (position.session.founding, stream.founding())
                && own != theirs
            {
                return Box::pin(client.leave_other_cluster(&connection, theirs)).await;
            }
            if attempts.open.block_hedge_at(&connection) {
                return Ok(Box::pin(leader.skip_attempt(&connection)).await);
            }
        }

        let written = connection.link.bytes_written();
        let sent = {
            let now = Instant::now();
            if now >= attempts.until {
                return Err(leader.deadline_error());
            }
            let (fields, overdue) = attempts.item(now);
            stream.send(|item| fields.write_router(item, self), overdue, attempts.until + GRACE)
        };

        let evaluating = match sent.outcome().await {
            StreamOutcome::Answered(Some(Outcome::Response(response))) => {
                leader.served();
                client.inner.foundings.note(stream.founding(), response.index);
                return Ok(Attempt::Answered(response));
            }
            outcome => Box::pin(after_stream(attempts, outcome, stream.founding(), connection, written)),
        };
        evaluating.await
    }
}

/// `written` is the link's count of bytes before the attempt.
async fn after_stream(
    attempts: &Attempts<'_>,
    outcome: StreamOutcome<Option<Outcome>>,
    founding: Option<Incarnation>,
    to: Arc<Connection>,
    written: u64,
) -> Attempted<ProposeResponse> {
    let is_overdue = matches!(outcome, StreamOutcome::Overdue(_));
    let attempt = attempts.client.clone().evaluate(outcome, founding, Arc::clone(&to), attempts.until);
    if !is_overdue {
        return attempt.await;
    }
    attempts.client.inner.leader.await_overdue(&to, &attempts.open, written, Box::pin(attempt)).await
}

impl Client {
    /// Replicates a command of the router and returns its response. The command is applied at most once. For your own
    /// state machine, use [`TypedClient::propose`](crate::client::TypedClient::propose).
    ///
    /// # Errors
    /// See [`ClientError`]; its [`certainty`](ClientError::certainty) says whether the command may have taken effect.
    /// Use [`propose_once`](Self::propose_once) to avoid unknown outcomes.
    pub async fn propose(&self, command: RouterCommand) -> Result<ProposeResponse, ClientError> {
        self.replicate(&command, None, &mut self.single()).await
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
                leader.lost(&to, NO_OUTCOME).await;
                return Ok(Attempt::Unknown(NO_OUTCOME.to_owned()));
            }
            Err(attempt) => return Ok(attempt),
        };

        match CommandReply::of_router(Some(outcome)) {
            CommandReply::Transient(refusal) => {
                leader.after_refusal(&to, &refusal).await;
                Ok(Attempt::Again { why: refusal.why, pause: refusal.pause })
            }
            CommandReply::Unknown(why) => Ok(Attempt::Unknown(why)),
            CommandReply::Final(result) => {
                leader.served();
                let response = result?;
                self.inner.foundings.note(founding, response.index);
                Ok(Attempt::Answered(response))
            }
        }
    }
}

impl CommandReply<ProposeResponse> {
    pub(super) fn of_router(outcome: Option<Outcome>) -> Self {
        match outcome {
            Some(Outcome::Response(response)) => Self::Final(Ok(response)),
            failure => Self::of_failure(failure),
        }
    }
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
