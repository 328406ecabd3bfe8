//! [Batches](Batch) of any length, in sessions that the client keeps.

use tokio::time::Instant;

use super::batch_calls::Applied;
use super::encoded_round::EncodedRound;
use super::position::Position;
use crate::client::Client;
use crate::client::attempts::Command;
use crate::client::error::ClientError;
use crate::client::machine_attempts::EncodedCommand;
use crate::client::retry::pause;
use crate::session::Batch;
use crate::session::batch::BatchError;
use crate::session::round_size::{FIRST_WINDOW, next_window};
use crate::state_machine::StateMachine;

impl Client {
    /// Applies the commands of a batch in order, from where it stands.
    pub(in crate::client) async fn run_batch<S: StateMachine>(
        &self,
        commands: &[S::Command],
        mut batch: Batch<S::Response>,
    ) -> Result<Vec<Option<S::Response>>, BatchError<S::Response, ClientError>> {
        let ended = self.propose_rounds::<S>(commands, &mut batch).await;
        batch.finish(ended)
    }

    async fn propose_rounds<S: StateMachine>(
        &self,
        commands: &[S::Command],
        batch: &mut Batch<S::Response>,
    ) -> Result<(), ClientError> {
        let under_way = self.inner.under_way;
        let mut window = FIRST_WINDOW;
        while let Some(next) = batch.next_command() {
            let until = Instant::from_std(batch.timeout().end);
            let most = if under_way > FIRST_WINDOW { window } else { under_way };
            let encoded = EncodedRound::next::<S>(&commands[next..], most)?;
            let first = Position::first_of(match batch.session() {
                Some(session) => session,
                none => none.insert(self.pooled_session(EncodedCommand::SERVICES, until).await?),
            });

            let mut round = batch.begin_round(encoded.len());
            // A longer round would keep the client's other calls from their room, and the node bounds it.
            match self.room(encoded.len().min(FIRST_WINDOW) as u32, until).await {
                Ok(_room) => {
                    let began = Instant::now();
                    let allowed = self.repeat_round(encoded, first, &mut round).await;
                    window = next_window(round.applied(), began.elapsed(), allowed);
                }
                Err(error) => round.refuse(error),
            }
            let decode = |applied: Applied| self.decode_response::<S>(applied.index, &applied.response?);
            batch.end_round(round, decode).map_err(ClientError::of)?;

            if batch.next_command() == Some(next) {
                pause(until).await;
            }
        }
        Ok(())
    }
}
