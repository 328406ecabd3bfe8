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
    pub(in crate::client) async fn number_typed<S: StateMachine>(
        &self,
        command: &S::Command,
    ) -> Result<NumberedCommand<'_, S>, ClientError> {
        let command = SequencedCommand::new(self, EncodedCommand::of::<S>(command)?).await?;
        Ok(NumberedCommand(command, PhantomData))
    }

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
        let command = EncodedCommand::untyped(command.into(), version);
        let mut command = SequencedCommand::new(self, command).await?;
        command.send().await
    }
}
