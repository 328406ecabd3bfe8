//! Sends a command of any state machine until its outcome is known, or another attempt would be unsafe.
//!
//! Sessions and versions travel in the service `MachineCommands`, which nodes before 0.1.4 refuse as a whole. A command
//! of a session never takes another way. For any other command, the client checks the version in place of such a node.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use super::Client;
use super::error::ClientError;
use super::hedge::OpenAttempts;
use super::leader::{Connection, OlderNodes, is_final};
use super::link::PATIENCE;
use super::position::{Command, Position, session_request};
use super::retry::{
    Attempt, Attempted, NO_ANSWER, answer_by, considering, request, retry, time_left,
};
use crate::proto::cluster_client::ClusterClient;
use crate::proto::machine_client::MachineClient;
use crate::proto::machine_commands_client::MachineCommandsClient;
use crate::proto::{
    MachineProposeRequest, MachineProposeResponse, MachineSubmitRequest, StatusRequest,
};
use crate::state_machine::{CommandError, StateMachine};
use crate::types::LogIndex;

/// The largest response or answer that the client reads.
pub(super) const MAX_ANSWER: usize = 256 << 20;

/// A command, and the version of the state machine that it needs.
#[derive(Clone, Debug)]
pub(super) struct EncodedCommand {
    pub(super) bytes: Vec<u8>,
    pub(super) version: u16,
}

impl EncodedCommand {
    pub(super) fn of<S: StateMachine>(command: &S::Command) -> Result<Self, ClientError> {
        let mut bytes = Vec::new();
        let invalid = |CommandError { field, why }| ClientError::Invalid { field, why };
        S::encode(command, &mut bytes).map_err(invalid)?;
        // A program that has dropped a version no longer tells which commands that one would misread.
        let version = S::command_version(command).max(*S::VERSIONS.start());
        Ok(Self { bytes, version })
    }

    /// Whether the node need not check the version.
    fn is_safe_at(&self, connection: &Connection) -> bool {
        u32::from(self.version) <= connection.reported_version.load(Ordering::Relaxed).max(1)
    }
}

pub(super) fn decode<S: StateMachine>(
    applied: MachineProposeResponse,
) -> Result<(LogIndex, S::Response), ClientError> {
    let response = applied
        .response
        .and_then(|bytes| S::decode_response(&bytes));
    Ok((applied.index, response.ok_or(ClientError::AnswerNotKept)?))
}

pub(super) fn machine(channel: Channel) -> MachineClient<Channel> {
    MachineClient::new(channel).max_decoding_message_size(MAX_ANSWER)
}

impl Command for EncodedCommand {
    type Response = MachineProposeResponse;

    async fn replicate(
        &self,
        client: &Client,
        position: Option<&Position<'_>>,
        until: Instant,
        unknown: &mut Option<String>,
    ) -> Result<MachineProposeResponse, ClientError> {
        let room = client.room(until).await;
        let _room = room.map_err(|error| considering(unknown.as_deref(), error))?;
        let open_attempts = OpenAttempts::default();
        let older = OlderNodes::default();
        let attempt =
            || client.machine_attempt(self, position, &open_attempts, older.clone(), until);
        let result = retry(until, position.is_some(), unknown, attempt).await;
        result.map_err(|error| considering(unknown.as_deref(), error))
    }
}

impl Client {
    /// Sends a command once.
    async fn machine_attempt(
        &self,
        command: &EncodedCommand,
        position: Option<&Position<'_>>,
        open_attempts: &OpenAttempts,
        older: OlderNodes,
        until: Instant,
    ) -> Attempted<MachineProposeResponse> {
        let leader = &self.inner.leader;
        let connection = leader.connection(until).await?;
        let session = position.map(Position::fields);
        let founding = position.and_then(|position| position.session.founding);
        let plain = session.is_none() && command.is_safe_at(&connection);
        let client = self.clone();
        let to = Arc::clone(&connection);
        let version = command.version;
        let message = MachineSubmitRequest {
            command: command.bytes.clone(),
            forward: self.inner.forward || connection.is_detour,
            session,
            version: version.into(),
        };
        let attempt = Box::pin(async move {
            let leader = &client.inner.leader;
            let request = session_request(message, founding, until);
            match answer_by(until, send(to.channel(), request, plain)).await {
                Ok(applied) => {
                    leader.served();
                    Ok(Attempt::Answered(applied))
                }
                Err(status) if status.code() != Code::Unimplemented || plain => {
                    leader.after_failure(&to, status).await
                }
                Err(status) if session.is_some() => leader.go_around(&to, &older, &status).await,
                Err(status) => {
                    client.check_version(&to, version, until).await?;
                    Ok(Attempt::elsewhere(status.message()))
                }
            }
        });
        match session {
            Some(_) => {
                leader
                    .attempt_repeatable(&connection, open_attempts, attempt)
                    .await
            }
            None => attempt.await,
        }
    }

    /// Notes the committed version from a node's status, or leaves a node that cannot tell it. Versions never fall, so
    /// the answer stays true.
    ///
    /// # Errors
    /// If the cluster has not reached `needed`.
    async fn check_version(
        &self,
        at: &Arc<Connection>,
        needed: u16,
        until: Instant,
    ) -> Result<(), ClientError> {
        let leader = &self.inner.leader;
        let until = until.min(Instant::now() + PATIENCE);
        let mut cluster = ClusterClient::new(at.channel());
        let call = cluster.status(request(StatusRequest {}, time_left(until)));
        let status = match answer_by(until, call).await {
            Ok(status) => status.into_inner(),
            Err(status) if is_final(&status) => {
                return Err(ClientError::Refused(Box::new(status)));
            }
            Err(_) => {
                leader.lost(at, NO_ANSWER).await;
                return Ok(());
            }
        };
        // Releases before 0.1.3 report no version, and know only the first.
        let version = status.upgrade.map_or(1, |upgrade| upgrade.machine_version);
        at.reported_version.store(version, Ordering::Relaxed);
        if version >= u32::from(needed) {
            return Ok(());
        }
        let why = format!("needs version {needed}, and the cluster is at {version}");
        let forwards = self.inner.forward && status.leader_id != 0;
        if version > 0 && (forwards || status.leader_id == status.node_id) {
            let field = "command".to_owned();
            return Err(ClientError::Invalid { field, why });
        }
        let why = "the cluster's version is not known without a leader";
        leader.leave(at, &status.leader_endpoint, why).await;
        Ok(())
    }
}

/// Makes the call. A `plain` command takes the one that every release has.
async fn send(
    channel: Channel,
    request: Request<MachineSubmitRequest>,
    plain: bool,
) -> Result<MachineProposeResponse, Status> {
    let answer = if plain {
        let request = request.map(|submit| MachineProposeRequest {
            command: submit.command,
            forward: submit.forward,
        });
        machine(channel).propose(request).await?
    } else {
        let mut service = MachineCommandsClient::new(channel).max_decoding_message_size(MAX_ANSWER);
        service.submit(request).await?
    };
    Ok(answer.into_inner())
}
