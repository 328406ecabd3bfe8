//! Commands and queries for a cluster of your own state machine, through the service `Machine`.

use std::error::Error as _;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::Client;
use super::error::ClientError;
use super::leader::is_final;
use super::propose::{GRACE, pause, request};
use super::reads::asked;
use crate::grpc::{certainty, detail};
use crate::node::ReadConsistency;
use crate::proto::machine_client::MachineClient;
use crate::proto::{
    Certainty, Invalid, MachineProposeRequest, MachineProposeResponse, MachineReadRequest,
    MachineReadResponse, Overloaded, ReadOptions,
};
use crate::state_machine::{CommandError, StateMachine};
use crate::types::LogIndex;

/// The largest response or answer that the client reads.
const MAX_ANSWER: usize = 256 << 20;

impl Client {
    /// Replicates a command of the state machine `S`, whose nodes serve it with `EdgeBuilder::serve_machine`, and
    /// returns its response. The command is applied at most once.
    ///
    /// # Errors
    /// See [`ClientError`]; its [`certainty`](ClientError::certainty) says whether the command may have taken effect.
    /// If `S` does not encode and decode its responses, an applied command ends as [`ClientError::AnswerNotKept`].
    pub async fn propose_to<S: StateMachine>(
        &self,
        command: &S::Command,
    ) -> Result<S::Response, ClientError> {
        Ok(self.propose_indexed_to::<S>(command).await?.1)
    }

    /// As [`propose_to`](Self::propose_to), and also returns the command's index in the log. A [`query`](Self::query)
    /// with [`AtLeast(index)`](ReadConsistency::AtLeast) reflects the command on any node. A node of an earlier release
    /// answers with index 0, which promises nothing.
    ///
    /// # Errors
    /// As `propose_to`.
    pub async fn propose_indexed_to<S: StateMachine>(
        &self,
        command: &S::Command,
    ) -> Result<(LogIndex, S::Response), ClientError> {
        let mut payload = Vec::new();
        let invalid = |CommandError { field, why }| ClientError::Invalid { field, why };
        S::encode(command, &mut payload).map_err(invalid)?;
        let MachineProposeResponse { response, index } = self.propose_bytes(payload).await?;
        let response = response.and_then(|bytes| S::decode_response(&bytes));
        Ok((index, response.ok_or(ClientError::AnswerNotKept)?))
    }

    /// As [`propose_to`](Self::propose_to), for a program without the state machine's types. It takes what
    /// [`StateMachine::decode`] reads, and returns the index and what [`StateMachine::encode_response`] returned.
    ///
    /// # Errors
    /// As `propose_to`.
    pub async fn propose_bytes(
        &self,
        command: impl Into<Vec<u8>>,
    ) -> Result<MachineProposeResponse, ClientError> {
        let message = MachineProposeRequest {
            command: command.into(),
            forward: self.inner.forward,
        };
        let (leader, until) = (&self.inner.leader, self.until());
        let room = timeout_at(until, self.inner.room.acquire()).await;
        let _room = room.map_err(|_| late("too many commands are in flight"))?;
        loop {
            let connection = leader.connection(until).await?;
            let left = until.saturating_duration_since(Instant::now());
            let mut machine = machine(connection.channel());
            let call = machine.propose(request(message.clone(), left));
            let status = match timeout_at(until + GRACE, call).await {
                Ok(Ok(applied)) => {
                    leader.served();
                    return Ok(applied.into_inner());
                }
                Ok(Err(status)) => status,
                Err(_) => Status::deadline_exceeded("the node does not answer"),
            };
            if self.went_elsewhere(&connection, &status).await {
                continue;
            }
            if let Some(Invalid { field, why, .. }) = detail(&status) {
                return Err(ClientError::Invalid { field, why });
            }
            if is_final(&status) {
                return Err(ClientError::Refused(Box::new(status)));
            }
            let why = status.message();
            if status.details().is_empty() {
                // A status without a detail means that the connection broke.
                leader.lost(&connection, why).await;
            }
            match certainty(&status) {
                Certainty::NotApplied => wait_to_retry(&status, until).await?,
                Certainty::Applied => return Err(ClientError::AnswerNotKept),
                _ => return Err(ClientError::Unknown { why: why.into() }),
            }
        }
    }

    /// Asks any node a query, which the function that was given to `EdgeBuilder::serve_machine` answers. The result
    /// has the index of the state that it reflects.
    ///
    /// # Errors
    /// If no node answered in time. An error of that function is returned as [`ClientError::Refused`], unless its
    /// code is `Unavailable`, `Cancelled` or `DeadlineExceeded`: then another node is asked.
    pub async fn query(
        &self,
        query: impl Into<Vec<u8>>,
        consistency: ReadConsistency,
    ) -> Result<MachineReadResponse, ClientError> {
        let (consistency, at_least_index) = asked(consistency);
        let message = &MachineReadRequest {
            query: query.into(),
            read: Some(ReadOptions {
                consistency: consistency as i32,
                at_least_index,
            }),
        };
        let answered = self.at_any(|channel, timeout| async move {
            match machine(channel)
                .read(request(message.clone(), timeout))
                .await
            {
                Err(status) if is_about_the_query(&status) => Ok(Err(status)),
                answer => answer.map(|answer| Ok(answer.into_inner())),
            }
        });
        let refused = |status| ClientError::Refused(Box::new(status));
        answered.await?.map_err(refused)
    }
}

fn machine(channel: Channel) -> MachineClient<Channel> {
    MachineClient::new(channel).max_decoding_message_size(MAX_ANSWER)
}

/// The node's own refusals have a detail, and errors of the connection have a source.
fn is_about_the_query(status: &Status) -> bool {
    let passing = [Code::Unavailable, Code::Cancelled, Code::DeadlineExceeded];
    status.details().is_empty() && status.source().is_none() && !passing.contains(&status.code())
}

async fn wait_to_retry(status: &Status, until: Instant) -> Result<(), ClientError> {
    match detail::<Overloaded>(status) {
        Some(overloaded) => {
            let wait = tokio::time::sleep(Duration::from_millis(overloaded.retry_after_ms));
            let _ = timeout_at(until, wait).await;
        }
        None => pause(until).await,
    }
    match Instant::now() < until {
        true => Ok(()),
        false => Err(late(status.message())),
    }
}

fn late(why: &str) -> ClientError {
    ClientError::Deadline { why: why.into() }
}
