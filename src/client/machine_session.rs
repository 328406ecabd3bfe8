//! Commands of your own state machine in a session.

use std::marker::PhantomData;

use super::error::ClientError;
use super::machine_attempts::{Encoded, decode};
use super::numbers::Reservation;
use super::session::Session;
use crate::proto::{Certainty, MachineProposeResponse};
use crate::state_machine::StateMachine;
use crate::types::LogIndex;

/// # Your own state machine
impl Session {
    /// Replicates a command of the state machine `S` exactly once, and returns its response.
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
    /// As [`Client::propose_to`](super::Client::propose_to). The outcome is `Unknown` only if no attempt could tell it
    /// before the deadline. Use [`number_to`](Self::number_to) to continue beyond that.
    pub async fn propose_to<S: StateMachine>(
        &self,
        command: &S::Command,
    ) -> Result<S::Response, ClientError> {
        Ok(self.number_to::<S>(command).await?.send().await?.1)
    }

    /// Assigns a sequence number to a command of `S`, which can then be sent until its outcome is known. The two errors in
    /// this loop come only at the deadline, and a refusal ends it.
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
        Ok(NumberedCommand {
            session: self,
            command: Encoded::of::<S>(command)?,
            reserved: self.reserve(1, self.client.until()).await?,
            maybe_applied: false,
            machine: PhantomData,
        })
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
        let bytes = command.into();
        let reserved = self.reserve(1, self.client.until()).await?;
        let at = || Some(self.at(reserved.first));
        self.client
            .submit(
                &Encoded { bytes, version },
                at,
                self.client.until(),
                &mut None,
            )
            .await
    }
}

/// A command of the state machine `S` with a sequence number, from [`Session::number_to`]. Once it is dropped, it is not
/// sent again.
#[derive(Debug)]
pub struct NumberedCommand<'a, S> {
    session: &'a Session,
    command: Encoded,
    reserved: Reservation,
    /// An earlier call was cancelled, or did not end with the command certainly not applied.
    maybe_applied: bool,
    machine: PhantomData<fn() -> S>,
}

impl<S: StateMachine> NumberedCommand<'_, S> {
    /// Sends the command until its outcome is known or the deadline passes. Returns its response, and an index at which
    /// the state reflects it. It can be called again, as [`Session::number_to`] shows: the command is still applied once.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn send(&mut self) -> Result<(LogIndex, S::Response), ClientError> {
        // Set before the first await, because a cancelled call may leave its command in flight.
        let earlier = std::mem::replace(&mut self.maybe_applied, true);
        let mut unknown =
            earlier.then(|| "an earlier call may have applied the command".to_owned());
        let at = || Some(self.session.at(self.reserved.first));
        let client = &self.session.client;
        let result = client
            .submit(&self.command, at, client.until(), &mut unknown)
            .await;
        self.maybe_applied = !matches!(&result, Err(it) if it.certainty() == Certainty::NotApplied);
        decode::<S>(result?)
    }
}
