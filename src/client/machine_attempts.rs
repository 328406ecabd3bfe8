//! Sends a command of any state machine until its outcome is known, or another attempt would be unsafe.
//!
//! Sessions and versions travel in the service `MachineCommands`, which nodes before 0.1.4 refuse as a whole. A command
//! of a session never takes another way. For any other command, the client checks the version in place of such a node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::Client;
use super::error::ClientError;
use super::leader::{Connection, is_final};
use super::propose::{GRACE, attempt_timeout, late, pause, refused, request, session_over};
use crate::grpc::{certainty, detail};
use crate::proto::cluster_client::ClusterClient;
use crate::proto::machine_client::MachineClient;
use crate::proto::machine_commands_client::MachineCommandsClient;
use crate::proto::{
    Certainty, InSession, Invalid, MachineProposeRequest, MachineProposeResponse,
    MachineSubmitRequest, Overloaded, StatusRequest,
};
use crate::state_machine::{CommandError, StateMachine};
use crate::types::LogIndex;

/// The largest response or answer that the client reads.
const MAX_ANSWER: usize = 256 << 20;
const NO_ANSWER: &str = "the node does not answer";

/// A command, and the version of the state machine that it needs.
#[derive(Debug)]
pub(super) struct Encoded {
    pub(super) bytes: Vec<u8>,
    pub(super) version: u16,
}

impl Encoded {
    pub(super) fn of<S: StateMachine>(command: &S::Command) -> Result<Self, ClientError> {
        let (mut bytes, version) = (Vec::new(), S::command_version(command));
        let invalid = |CommandError { field, why }| ClientError::Invalid { field, why };
        S::encode(command, &mut bytes).map_err(invalid)?;
        // A program that has dropped a version no longer tells which commands that one would misread.
        let version = version.max(*S::VERSIONS.start());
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
    let response = applied.response.and_then(|it| S::decode_response(&it));
    Ok((applied.index, response.ok_or(ClientError::AnswerNotKept)?))
}

pub(super) fn machine(channel: Channel) -> MachineClient<Channel> {
    MachineClient::new(channel).max_decoding_message_size(MAX_ANSWER)
}

impl Client {
    /// Replicates a command. `session` returns its current session fields, with which it is also repeated after an
    /// unknown outcome, recorded in `unknown`.
    pub(super) async fn submit(
        &self,
        command: &Encoded,
        session: impl Fn() -> Option<InSession>,
        unknown: &mut Option<String>,
    ) -> Result<MachineProposeResponse, ClientError> {
        match self.attempts(command, session, unknown).await {
            // The refusal of a later attempt does not decide the outcome of an earlier one.
            Err(error) if unknown.is_some() && error.certainty() == Certainty::NotApplied => {
                Err(late("", unknown))
            }
            outcome => outcome,
        }
    }

    async fn attempts(
        &self,
        command: &Encoded,
        session: impl Fn() -> Option<InSession>,
        unknown: &mut Option<String>,
    ) -> Result<MachineProposeResponse, ClientError> {
        let (leader, until, mut older) = (&self.inner.leader, self.until(), BTreeSet::new());
        let room = timeout_at(until, self.inner.room.acquire()).await;
        let _room = room.map_err(|_| late("too many commands are in flight", unknown))?;
        loop {
            let (connection, session) = (leader.connection(until).await?, session());
            let plain = session.is_none() && command.is_safe_at(&connection);
            let status = match self
                .attempt(&connection, command, session, plain, until)
                .await
            {
                Ok(applied) => {
                    leader.served();
                    return Ok(applied);
                }
                Err(status) => status,
            };
            if status.code() == Code::Unimplemented && !plain {
                match session {
                    Some(_) => leader.go_around(&connection, &mut older, &status).await?,
                    None => {
                        self.check_version(&connection, command.version, until)
                            .await?
                    }
                }
                continue;
            }
            if self.went_elsewhere(&connection, &status).await {
                continue;
            }
            if let Some(Invalid { field, why, .. }) = detail(&status) {
                return Err(ClientError::Invalid { field, why });
            }
            if is_final(&status) {
                return Err(ClientError::Refused(Box::new(status)));
            }
            if let Some(refusal) = refused(&status) {
                return Err(session_over(refusal, unknown.is_some()));
            }
            let why = status.message();
            if status.details().is_empty() {
                // A status without a detail means that the connection broke.
                leader.lost(&connection, why).await;
            }
            match certainty(&status) {
                Certainty::NotApplied => {}
                Certainty::Applied => return Err(ClientError::AnswerNotKept),
                _ if session.is_some() => *unknown = Some(why.into()),
                _ => return Err(ClientError::Unknown { why: why.into() }),
            }
            wait_to_retry(&status, until).await?;
        }
    }

    /// Sends a command once. A `plain` one takes the call that every release has.
    async fn attempt(
        &self,
        to: &Connection,
        command: &Encoded,
        session: Option<InSession>,
        plain: bool,
        until: Instant,
    ) -> Result<MachineProposeResponse, Status> {
        let timeout = match session {
            Some(_) => attempt_timeout(until),
            None => until.saturating_duration_since(Instant::now()),
        };
        let forward = self.inner.forward || to.is_detour;
        let (command, version) = (command.bytes.clone(), command.version.into());
        let call = async {
            if plain {
                let message = request(MachineProposeRequest { command, forward }, timeout);
                return machine(to.channel()).propose(message).await;
            }
            let message = MachineSubmitRequest {
                command,
                forward,
                session,
                version,
            };
            let mut service =
                MachineCommandsClient::new(to.channel()).max_decoding_message_size(MAX_ANSWER);
            service.submit(request(message, timeout)).await
        };
        let answer = tokio::time::timeout(timeout + GRACE, call).await;
        Ok(answer
            .map_err(|_| Status::deadline_exceeded(NO_ANSWER))??
            .into_inner())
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
        let (leader, timeout) = (&self.inner.leader, attempt_timeout(until));
        let mut cluster = ClusterClient::new(at.channel());
        let call = cluster.status(request(StatusRequest {}, timeout));
        let status = match tokio::time::timeout(timeout + GRACE, call).await {
            Ok(Ok(status)) => status.into_inner(),
            Ok(Err(status)) if is_final(&status) => {
                return Err(ClientError::Refused(Box::new(status)));
            }
            _ => {
                leader.lost(at, NO_ANSWER).await;
                return Ok(());
            }
        };
        // Releases before 0.1.3 report no version, and know only the first.
        let version = status.upgrade.map_or(1, |it| it.machine_version);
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
        false => Err(late(status.message(), &None)),
    }
}
