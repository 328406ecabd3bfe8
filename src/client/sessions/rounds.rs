//! Batches of any length, as [rounds](crate::node::handle::rounds) in sessions that the client keeps.

use std::sync::atomic::Ordering;

use super::batch::{Batch, OnRefusal};
use super::position::Position;
use crate::client::Client;
use crate::client::error::ClientError;
use crate::client::machine_attempts::EncodedCommand;
use crate::client::retry::pause;
use crate::node::handle::rounds::{BatchError, MAX_ROUND, next_round, record_round};
use crate::state_machine::StateMachine;

/// A round is one message, and every node accepts 256 KiB. The fields beside a command have less than 128 bytes.
const ROUND_BYTES: usize = (256 << 10) - 128 * MAX_ROUND;

impl Client {
    /// Applies the commands in order, and adds their outcomes to `outcomes`.
    pub(in crate::client) async fn propose_rounds<S: StateMachine>(
        &self,
        commands: &[S::Command],
        outcomes: &mut Vec<Option<S::Response>>,
    ) -> Result<(), BatchError<S::Response, ClientError>> {
        self.inner.has_own_machine.store(true, Ordering::Relaxed);
        let mut until = self.until();
        while outcomes.len() < commands.len() {
            let done = outcomes.len();
            let round = self.encode_round::<S>(&commands[done..]).map_err(BatchError::unsent)?;
            let session = self.pooled_session(until).await.map_err(BatchError::unsent)?;
            let _room = self.room(round.len() as u32, until).await.map_err(BatchError::unsent)?;

            let first = Position { session: session.id(), seq: session.at().seq, numbers: None };
            let results = self.send_batch(Batch::new(round, OnRefusal::Stop), first, until).await;
            let responses = results.into_iter().map(|result| Ok(self.decode::<S>(result?)?.1));
            match record_round(outcomes, responses, |error: &ClientError| error.certainty().into()) {
                Ok(()) => session.renew(),
                // The rest was certainly not applied, so it can go on in another session.
                Err(BatchError { unknown: 0, cause: ClientError::SessionOver { .. }, .. }) => session.discard(),
                Err(error) => return Err(error),
            }

            if outcomes.len() > done {
                until = self.until();
            } else {
                pause(until).await;
            }
        }
        Ok(())
    }

    fn encode_round<S: StateMachine>(&self, commands: &[S::Command]) -> Result<Vec<EncodedCommand>, ClientError> {
        let encoded = commands.iter().take(self.inner.under_way).map(EncodedCommand::of::<S>);
        next_round(encoded, |command: &EncodedCommand| command.bytes.len(), ROUND_BYTES)
    }
}
