//! Commands of your own state machine in a session.

use std::marker::PhantomData;

use super::numbered::{NumberedCommand, SequencedCommand};
use super::session::Session;
use crate::client::error::ClientError;
use crate::client::machine_attempts::EncodedCommand;
use crate::proto::MachineProposeResponse;
use crate::state_machine::StateMachine;

/// # Your own state machine
impl Session {
    /// Replicates a command of the state machine `S` exactly once, and returns its response.
    ///
    /// [`TypedSession::propose`](crate::client::TypedSession::propose) does the same, with the types named once.
    ///
    /// ```no_run
    /// # use conveyor_raft::{StateMachine, client::{Client, ClientError}};
    /// # async fn run<Counter: StateMachine<Command = u64>>(client: Client) -> Result<(), ClientError> {
    /// let session = client.open_session().await?;
    /// let total = session.propose_to::<Counter>(&1).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Client::propose_to`](crate::client::Client::propose_to). The outcome is `Unknown` only if no attempt could
    /// tell it before the deadline. Use [`number_to`](Self::number_to) to continue beyond that.
    pub async fn propose_to<S: StateMachine>(&self, command: &S::Command) -> Result<S::Response, ClientError> {
        Ok(self.number_to::<S>(command).await?.send().await?.1)
    }

    /// Assigns a sequence number to a command of `S`, which can then be sent until its outcome is known. The two errors
    /// in this loop come only at the deadline, and a refusal ends it.
    ///
    /// [`TypedSession::number`](crate::client::TypedSession::number) does the same, with the types named once.
    ///
    /// ```no_run
    /// # use conveyor_raft::{StateMachine, client::{Client, ClientError}};
    /// # async fn run<Counter: StateMachine<Command = u64>>(client: Client) -> Result<(), ClientError> {
    /// let session = client.open_session().await?;
    /// let mut command = session.number_to::<Counter>(&1).await?;
    /// let (index, total) = loop {
    ///     match command.send().await {
    ///         Err(ClientError::Unknown { .. } | ClientError::Deadline { .. }) => {}
    ///         outcome => break outcome?,
    ///     }
    /// };
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// If the command cannot be encoded, or too many commands of the session are in flight until the deadline.
    pub async fn number_to<S: StateMachine>(
        &self,
        command: &S::Command,
    ) -> Result<NumberedCommand<'_, S>, ClientError> {
        let command = SequencedCommand::new(self, EncodedCommand::of::<S>(command)?).await?;
        Ok(NumberedCommand(command, PhantomData))
    }

    /// As [`propose_to`](Self::propose_to), for a program without the state machine's types. It takes what
    /// [`StateMachine::decode`] reads, and the [version](StateMachine::command_version) that the command needs.
    ///
    /// ```no_run
    /// # use conveyor_raft::{StateMachine, client::{Client, ClientError}};
    /// # async fn run<Counter: StateMachine<Command = u64>>(client: Client) -> Result<(), ClientError> {
    /// let session = client.open_session().await?;
    /// let applied = session.propose_bytes([7], 1).await?;
    /// println!("{:?} at index {}", applied.response, applied.index);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As `propose_to`.
    pub async fn propose_bytes(
        &self,
        command: impl Into<Vec<u8>>,
        version: u16,
    ) -> Result<MachineProposeResponse, ClientError> {
        let command = EncodedCommand::untyped(command.into(), version);
        let mut command = SequencedCommand::new(self, command).await?;
        command.send().await
    }
}
