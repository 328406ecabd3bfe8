//! Commands that keep their number in a session from one call to the next.

use std::marker::PhantomData;

use super::numbers::Reservation;
use super::session::Session;
use crate::client::attempts::Command;
use crate::client::error::ClientError;
use crate::client::machine_attempts::EncodedCommand;
use crate::client::retry::Single;
use crate::proto::MachineProposeResponse;
use crate::state_machine::StateMachine;
use crate::types::LogIndex;

/// A command of any state machine, with its number.
#[derive(Debug)]
pub(in crate::client) struct SequencedCommand<'a, C> {
    session: &'a Session,
    command: C,
    pub(in crate::client) reserved: Reservation,
    /// What the last call has shown.
    round: Single,
}

impl<'a, C: Command> SequencedCommand<'a, C> {
    pub(in crate::client) async fn new(session: &'a Session, command: C) -> Result<Self, ClientError> {
        let reserved = session.reserve(1, session.client.until()).await?;
        Ok(Self { session, command, reserved, round: session.client.single() })
    }

    pub(in crate::client) async fn send(&mut self) -> Result<C::Response, ClientError> {
        let client = &self.session.client;
        let position = self.session.position(self.reserved.first);
        self.round.restart(client.timeout());
        client.replicate(&self.command, Some(&position), &mut self.round).await
    }
}

/// # Your own state machine
impl Session {
    /// As [`TypedSession::propose`](crate::client::TypedSession::propose), for a program without the state machine's
    /// types. It takes what [`StateMachine::decode`] reads, and the [version](StateMachine::command_version) that the
    /// command needs.
    ///
    /// # Errors
    /// As that call.
    pub async fn propose_bytes(
        &self,
        command: impl Into<Vec<u8>>,
        version: u16,
    ) -> Result<MachineProposeResponse, ClientError> {
        SequencedCommand::new(self, EncodedCommand::untyped(command.into(), version)).await?.send().await
    }
}

/// A command of the state machine `S` with a sequence number, from
/// [`TypedSession::number`](crate::client::TypedSession::number). Once it is dropped, it is not sent again.
#[derive(Debug)]
pub struct NumberedCommand<'a, S>(
    pub(in crate::client) SequencedCommand<'a, EncodedCommand>,
    pub(in crate::client) PhantomData<fn() -> S>,
);

impl<S: StateMachine> NumberedCommand<'_, S> {
    /// Sends the command until its outcome is known or the deadline passes. Returns its response, and an index
    /// at which the state reflects it. It can be called again: the command is still applied once.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn send(&mut self) -> Result<(LogIndex, S::Response), ClientError> {
        let applied = self.0.send().await?;
        self.0.session.client.decode::<S>(applied)
    }
}
