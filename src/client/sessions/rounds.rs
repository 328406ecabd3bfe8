//! [Batches](Batch) of any length, in sessions that the client keeps.

use std::sync::atomic::Ordering;

use tokio::time::Instant;

use super::position::Position;
use crate::client::Client;
use crate::client::error::ClientError;
use crate::client::machine_attempts::EncodedCommand;
use crate::client::retry::pause;
use crate::session::Batch;
use crate::session::batch::BatchError;
use crate::session::round_size::{FIRST_WINDOW, next_round};
use crate::state_machine::StateMachine;

/// The fields beside a command have less than 128 bytes, so a round has 256 KiB unless it is one command.
const ROUND_BYTES: usize = (256 << 10) - 128 * FIRST_WINDOW;

impl Client {
    /// Applies the commands of a batch in order, from where it stands.
    pub(in crate::client) async fn run_batch<S: StateMachine>(
        &self,
        commands: &[S::Command],
        mut batch: Batch<S::Response>,
    ) -> Result<Vec<Option<S::Response>>, BatchError<S::Response, ClientError>> {
        self.inner.has_own_machine.store(true, Ordering::Relaxed);
        let ended = self.propose_rounds::<S>(commands, &mut batch).await;
        batch.finish(ended)
    }

    async fn propose_rounds<S: StateMachine>(
        &self,
        commands: &[S::Command],
        batch: &mut Batch<S::Response>,
    ) -> Result<(), ClientError> {
        while let Some(next) = batch.next_command() {
            let until = Instant::from_std(batch.timeout().end);
            let encoded = self.encode_round::<S>(&commands[next..])?;
            let first = Position::first_of(match batch.session() {
                Some(session) => session,
                none => none.insert(self.pooled_session(until).await?),
            });

            let mut round = batch.begin_round(encoded.len());
            match self.room(encoded.len() as u32, until).await {
                Ok(_room) => self.repeat_round(encoded.into(), first, &mut round).await,
                Err(error) => round.refuse(error),
            }
            batch.end_round(round, |applied| Some(self.decode::<S>(applied).ok()?.1)).map_err(ClientError::of)?;

            if batch.next_command() == Some(next) {
                pause(until).await;
            }
        }
        Ok(())
    }

    fn encode_round<S: StateMachine>(&self, commands: &[S::Command]) -> Result<Vec<EncodedCommand>, ClientError> {
        let encoded = commands.iter().take(self.inner.under_way).map(EncodedCommand::of::<S>);
        let mut round = Vec::new();
        next_round(encoded, |command| command.bytes.len(), (FIRST_WINDOW, ROUND_BYTES), |command| round.push(command))?;
        Ok(round)
    }
}
