//! The router's commands in sessions.

use tonic::Status;

use crate::client::connections::link::Link;
use crate::client::error::ClientError;
use crate::client::failures::CommandReply;
use crate::client::retry::answer_by;
use crate::client::sessions::batch_calls::{Batched, Sending};
use crate::client::sessions::numbered::SequencedCommand;
use crate::client::{Client, Session};
use crate::in_use::InUse;
use crate::proto::router_client::RouterClient;
use crate::proto::{self, ProposeBatchRequest, ProposeResponse};
use crate::router::RouterCommand;
use crate::session::OnRefusal;

impl Client {
    /// Applies a command of the router exactly once, and returns its response. The call repeats the command through
    /// elections and lost answers, until the deadline. For your own state machine, use
    /// [`TypedClient::propose_once`](crate::client::TypedClient::propose_once).
    ///
    /// The client and its clones keep a session for each call in progress, and beyond 1,024 further calls wait.
    /// [`close`](Self::close) ends them. If you drop the future, the command is applied once or not at all.
    ///
    /// # Errors
    /// See [`ClientError`]. Its [`certainty`](ClientError::certainty) is `Unknown` only if no attempt could tell the
    /// outcome; another call would then be another command. [`Session::number`](crate::client::Session::number) lets
    /// you go on asking.
    pub async fn propose_once(&self, command: RouterCommand) -> Result<ProposeResponse, ClientError> {
        self.in_pooled_session(&command).await
    }
}

impl Session {
    /// Replicates a command of the router exactly once and returns its response.
    ///
    /// # Errors
    /// See [`ClientError`]. After `Unknown` the command is not sent again: it was applied once, or never will be. Use
    /// [`number`](Self::number) to continue until the outcome is known.
    pub async fn propose(&self, command: RouterCommand) -> Result<ProposeResponse, ClientError> {
        self.number(command).await?.send().await
    }

    /// Replicates up to [`BATCH`](crate::client::BATCH) commands in order, each exactly once, and returns their
    /// results in the same order. Faster than single calls; unlike concurrent calls, no command overtakes another, even
    /// during leader changes.
    ///
    /// # Errors
    /// If there are too many commands, or as [`number`](Self::number), before anything was sent.
    pub async fn propose_batch(
        &self,
        commands: Vec<RouterCommand>,
    ) -> Result<Vec<Result<ProposeResponse, ClientError>>, ClientError> {
        self.propose_router_batch(commands, OnRefusal::Continue).await
    }

    pub(crate) async fn propose_router_batch(
        &self,
        commands: Vec<RouterCommand>,
        on_refusal: OnRefusal,
    ) -> Result<Vec<Result<ProposeResponse, ClientError>>, ClientError> {
        self.propose_in_order(Vec::from_iter(commands.into_iter().map(proto::RouterCommand::from)), on_refusal).await
    }

    /// Assigns a sequence number to a command of the router, which can then be sent until its outcome is known.
    ///
    /// # Errors
    /// If too many commands of the session are in flight until the deadline.
    pub async fn number(&self, command: RouterCommand) -> Result<Numbered<'_>, ClientError> {
        SequencedCommand::new(self, command).await.map(Numbered)
    }
}

/// A command of the router with a sequence number, from [`Session::number`]. Once it is dropped, it is not sent again.
#[derive(Debug)]
pub struct Numbered<'a>(SequencedCommand<'a, RouterCommand>);

impl Numbered<'_> {
    /// The sequence number in the session.
    pub fn seq(&self) -> u64 {
        self.0.reserved.first
    }

    /// Sends the command until its outcome is known or the deadline passes. Can be called again: the command is still
    /// applied only once, and returns the same response.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn send(&mut self) -> Result<ProposeResponse, ClientError> {
        self.0.send().await
    }
}

impl Batched for Vec<proto::RouterCommand> {
    type Response = ProposeResponse;

    fn count(&self) -> usize {
        self.len()
    }

    fn index(response: &ProposeResponse) -> u64 {
        response.index
    }

    async fn send(
        link: &Link,
        _: &InUse,
        sending: Sending<Self>,
    ) -> Result<Vec<CommandReply<ProposeResponse>>, Status> {
        let request = sending.request(ProposeBatchRequest {
            commands: sending.commands()[sending.open.clone()].to_vec(),
            session: Some(sending.first),
            forward: sending.forward,
        });
        let answer = answer_by(sending.until, RouterClient::new(link.channel()).propose_batch(request)).await?;
        Ok(answer.into_inner().outcomes.into_iter().map(|reply| CommandReply::of_router(reply.outcome)).collect())
    }
}
