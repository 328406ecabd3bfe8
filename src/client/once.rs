//! Exactly once, in sessions that the client keeps.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::Client;
use super::error::ClientError;
use super::machine_attempts::{Encoded, decode};
use super::retry::pause;
use super::session_calls::OnOverload;
use crate::grpc::detail;
use crate::node::handle::session_pool::PooledSession;
use crate::proto::{Certainty, InSession, MachineProposeResponse, Overloaded, ProposeResponse};
use crate::router::RouterCommand;
use crate::state_machine::StateMachine;

/// # Exactly once
impl Client {
    /// Applies a command of the router exactly once, and returns its response. The call repeats the command through
    /// elections and lost answers, until the deadline. The [module](super) has an example.
    ///
    /// The client and its clones keep a session for each call in progress, and beyond 1,024 further calls wait. The
    /// sessions outlast the client by ten minutes, so do not make a client for each command. If you drop the future, the
    /// command is applied once or not at all.
    ///
    /// # Errors
    /// See [`ClientError`]. Its [`certainty`](ClientError::certainty) is `Unknown` only if no attempt could tell the
    /// outcome; another call would then be another command. [`Session::number`](super::Session::number) lets you go on
    /// asking.
    pub async fn propose_once(
        &self,
        command: RouterCommand,
    ) -> Result<ProposeResponse, ClientError> {
        let command = &command;
        self.in_pooled_session(|at, until| async move {
            self.settle(command, || Some(at), until, &mut None).await
        })
        .await
    }

    /// As [`propose_once`](Self::propose_once), for a command of the state machine `S`.
    ///
    /// ```no_run
    /// # use conveyor_raft::{StateMachine, client::{Client, ClientError}};
    /// # async fn run<Counter: StateMachine<Command = u64>>(client: Client) -> Result<(), ClientError> {
    /// let total = client.propose_once_to::<Counter>(&1).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As `propose_once` and [`propose_to`](Self::propose_to). If a response of more than 16 KiB is lost on its way, the
    /// error is [`ClientError::AnswerNotKept`]. The call is refused if every endpoint runs a release before 0.1.4.
    pub async fn propose_once_to<S: StateMachine>(
        &self,
        command: &S::Command,
    ) -> Result<S::Response, ClientError> {
        let command = Encoded::of::<S>(command)?;
        Ok(decode::<S>(self.submit_once(&command).await?)?.1)
    }

    async fn submit_once(&self, command: &Encoded) -> Result<MachineProposeResponse, ClientError> {
        self.in_pooled_session(|at, until| async move {
            self.submit(command, || Some(at), until, &mut None).await
        })
        .await
    }

    async fn in_pooled_session<T, F: Future<Output = Result<T, ClientError>>>(
        &self,
        send: impl Fn(InSession, Instant) -> F,
    ) -> Result<T, ClientError> {
        let until = self.until();
        loop {
            let session = self.pooled_session(until).await?;
            let at = InSession {
                session: session.at().session,
                seq: session.at().seq,
                floor: session.at().floor,
            };
            let result = send(at, until).await;
            match &result {
                Ok(_) => session.renew(),
                Err(ClientError::SessionOver { certainty, .. }) => {
                    session.discard();
                    if *certainty == Certainty::NotApplied {
                        pause(until).await;
                        continue;
                    }
                }
                Err(_) => {}
            }
            return result;
        }
    }

    async fn pooled_session(&self, until: Instant) -> Result<PooledSession, ClientError> {
        let open = || {
            let client = self.clone();
            async move { client.open_session_id(until, OnOverload::Fail).await }
        };
        let mut overload = None;
        let pause_after = |error: &ClientError| {
            let ClientError::Refused(status) = error else {
                return None;
            };
            let overloaded = detail::<Overloaded>(status)?;
            overload = Some(status.message().to_owned());
            Some(Duration::from_millis(overloaded.retry_after_ms))
        };
        let taken = timeout_at(until, self.inner.sessions.take(open, pause_after)).await;
        match (taken, overload) {
            (Err(_) | Ok(Err(ClientError::Deadline { .. })), Some(why)) => {
                Err(ClientError::Deadline { why })
            }
            (Err(_), None) => Err(self.inner.leader.deadline_error()),
            (Ok(taken), _) => taken,
        }
    }
}
