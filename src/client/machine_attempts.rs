//! Sends a command of any state machine until its outcome is known, or another attempt would be unsafe.
//!
//! A command without a session is a unary call, since it could not be repeated after a stream has broken. It takes that
//! risk only if half of its deadline has passed and its slot would come too late, as in a burst behind a proxy.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Code, ConnectError, Request, Status};
use tonic_prost::ProstCodec;

use super::Client;
use super::attempts::{Attempts, Command};
use super::connections::leader::Connection;
use super::error::ClientError;
use super::failures::is_missing_route;
use super::retry::{Attempt, Attempted, answer_by, time_left, why_unanswered};
use super::sessions::calls::Services;
use super::sessions::position::{Position, request_with_founding};
use super::streams::call_stream::StreamOutcome;
use super::streams::items::{MAX_ANSWER, MachineAnswer};
use super::streams::machine::{MachineResult, NewCall, Route};
use crate::grpc::{FROM_JSON, PROGRAM_VERSION, READS_MARKS, founding};
use crate::proto::{MachineProposeResponse, MachineSubmitRequest, ReadAt};
use crate::session::AttemptError;
use crate::state_machine::StateMachine;
use crate::types::LogIndex;

/// How often a command that waits for a slot looks for another way, at least.
const RECHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A command, and the version of the state machine that it needs.
#[derive(Clone, Debug)]
pub(crate) struct EncodedCommand {
    pub(crate) bytes: Vec<u8>,
    pub(crate) version: u16,
    pub(crate) encoding: Encoding,
}

impl EncodedCommand {
    pub(crate) fn of<S: StateMachine>(command: &S::Command) -> Result<Self, ClientError> {
        let mut bytes = Vec::new();
        let version = encode::<S>(command, &mut bytes)?;
        Ok(Self { bytes, version, encoding: Encoding::of::<S>() })
    }

    pub(super) fn untyped(bytes: Vec<u8>, version: u16) -> Self {
        Self { bytes, version, encoding: Encoding::default() }
    }

    #[cfg_attr(not(feature = "commands"), allow(dead_code, reason = "the commands use it"))]
    pub(crate) fn from_json(bytes: Vec<u8>) -> Self {
        Self { bytes, version: 1, encoding: Encoding::JSON }
    }

    /// Whether it may have fields of a later version than it needs. They have their defaults, so a node may drop them.
    pub(crate) fn may_have_newer_fields(&self) -> bool {
        self.encoding.program_version > self.version
    }
}

/// Encodes a command into an empty buffer, and returns the version that it needs.
pub(super) fn encode<S: StateMachine>(command: &S::Command, bytes: &mut Vec<u8>) -> Result<u16, ClientError> {
    S::encode(command, bytes).map_err(ClientError::invalid)?;
    // A program that has dropped a version no longer tells which commands that one would misread.
    Ok(S::command_version(command).max(*S::VERSIONS.start()))
}

impl Client {
    pub(super) fn decode<S: StateMachine>(
        &self,
        applied: MachineProposeResponse,
    ) -> Result<(LogIndex, S::Response), ClientError> {
        let response = applied.response.and_then(|bytes| self.decode_response::<S>(applied.index, &bytes));
        Ok((applied.index, response.ok_or(ClientError::AnswerNotKept)?))
    }

    pub(super) fn decode_response<S: StateMachine>(&self, index: LogIndex, bytes: &[u8]) -> Option<S::Response> {
        let response = S::decode_response(bytes);
        if response.is_none() && !self.inner.has_logged_undecodable.swap(true, Ordering::Relaxed) {
            warn_of_undecodable(index, (const { S::INTERNALS.response_error })(bytes));
        }
        response
    }
}

fn warn_of_undecodable(index: LogIndex, error: Option<String>) {
    let error = error.as_deref().unwrap_or("`decode_response` has returned `None`");
    // Serde's error may quote a value of any length.
    let error = &error[..error.floor_char_boundary(1_000)];
    tracing::warn!(
        index,
        error,
        "a command was applied, but this client cannot decode its response; the nodes may run a newer version of the \
         state machine, which the client then needs too (this is logged once)"
    );
}

/// What the metadata of a call says about how its commands or its query were encoded.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Encoding {
    /// The newest version of the program whose types have encoded it, or 0 if the caller has given bytes. A node of an
    /// older program then ignores the fields that it does not know.
    pub(super) program_version: u16,
    /// It was converted from JSON, and the node holds it to the rules of JSON. A shared stream has no room for this
    /// mark.
    pub(super) is_from_json: bool,
    /// It is a typed query, whose answer may have marks for `Some(None)`.
    pub(super) reads_marks: bool,
}

impl Encoding {
    pub(super) const JSON: Self = Self { program_version: 0, is_from_json: true, reads_marks: false };

    pub(super) fn of<S: StateMachine>() -> Self {
        Self { program_version: *S::VERSIONS.end(), is_from_json: false, reads_marks: false }
    }

    /// Whether a node can have an older program.
    pub(super) fn may_be_newer(self) -> bool {
        self.program_version > 1
    }

    pub(super) fn mark<T>(self, mut request: Request<T>) -> Request<T> {
        if self.may_be_newer() {
            request.metadata_mut().insert(PROGRAM_VERSION, self.program_version.into());
        }
        if self.is_from_json {
            request.metadata_mut().insert(FROM_JSON, 1_u16.into());
        }
        if self.reads_marks {
            request.metadata_mut().insert(READS_MARKS, 1_u16.into());
        }
        request
    }
}

impl Command for EncodedCommand {
    type Response = MachineProposeResponse;

    const SERVICES: Services = &["MachineCommands"];

    async fn attempt(&self, attempts: &Attempts<'_>) -> Attempted<MachineProposeResponse> {
        let connection = attempts.client.inner.leader.connection(attempts.until).await?;
        connection.link.catch_up().await;
        if attempts.position.is_none() {
            return Box::pin(attempts.without_session(self, connection)).await;
        }
        if self.encoding.is_from_json || !attempts.may_stream.swap(false, Ordering::Relaxed) {
            return Box::pin(attempts.unary(self, connection)).await;
        }

        let written = connection.link.bytes_written();
        let sent = match attempts.route(self, &connection) {
            Route::Stream(sent) => sent,
            Route::Unary(_in_progress) => return Box::pin(attempts.unary(self, connection)).await,
        };

        let evaluating = match sent.outcome_by(attempts.until).await {
            StreamOutcome::Answered(Ok(reply)) => return Ok(attempts.client.applied(reply)),
            outcome => Box::pin(attempts.after_stream(self, outcome, connection, written)),
        };
        evaluating.await
    }
}

impl Attempts<'_> {
    async fn without_session(
        &self,
        command: &EncodedCommand,
        connection: Arc<Connection>,
    ) -> Attempted<MachineProposeResponse> {
        let Self { client, until, .. } = *self;
        let limit = connection.link.call_limit();
        if let Some(_slot) = limit.try_slot() {
            return self.unary(command, Arc::clone(&connection)).await;
        }

        let patience = client.inner.deadline / 2;
        // One round opens a stream and the next uses it, so a short deadline needs short rounds.
        let round = RECHECK_INTERVAL.min(patience / 8);
        let mut ticket = limit.ticket();
        let mut waiting = Box::pin(limit.slot(ticket.number));
        let mut _in_progress = None;
        let sent = loop {
            let slot = timeout_at(until.min(Instant::now() + round), &mut waiting).await;
            if Instant::now() >= until {
                let why = "the node takes no more commands at a time".to_owned();
                let why = why_unanswered(why, until);
                return Err(ClientError::Deadline { why });
            }

            if !Arc::ptr_eq(&client.inner.leader.connection(until).await?, &connection) {
                return Ok(Attempt::elsewhere("the client has left the node"));
            }
            if let Ok(_slot) = slot {
                return self.unary(command, Arc::clone(&connection)).await;
            }

            // An overloaded node has lowered its limit in order to get fewer commands.
            let may_stream =
                !command.encoding.is_from_json && self.may_stream.load(Ordering::Relaxed) && !limit.is_lowered();
            let left = time_left(until);
            // A sixth of that time is a margin, since the pace varies.
            if limit.takes_longer(&mut ticket, left * 5 / 6) && left <= patience && may_stream {
                match self.route(command, &connection) {
                    Route::Stream(sent) => break sent,
                    Route::Unary(call) => _in_progress = Some(call),
                }
            }
        };
        drop(waiting);

        // If the node refuses such fields, only a unary call can name the program.
        let is_newer = command.may_have_newer_fields();
        self.may_stream.store(!is_newer, Ordering::Relaxed);
        let outcome = sent.outcome_by(until).await;
        Box::pin(client.clone().evaluate_streamed(outcome, connection, is_newer, until)).await
    }

    fn route(&self, command: &EncodedCommand, connection: &Connection) -> Route {
        let EncodedCommand { bytes, version, .. } = command;
        let Self { client, until, .. } = *self;
        let link = &connection.link;
        let (fields, overdue) = self.item(Instant::now());
        let call =
            NewCall { channel: &link.channel, in_use: &client.inner.in_use, payload: bytes.len(), overdue, until };
        let founding = self.position.and_then(|position| position.session.founding);
        link.commands.route(call, |item| fields.write_machine(item, bytes, *version, founding))
    }

    /// `written` is the link's count of bytes before the attempt.
    async fn after_stream(
        &self,
        command: &EncodedCommand,
        outcome: StreamOutcome<MachineResult>,
        connection: Arc<Connection>,
        written: u64,
    ) -> Attempted<MachineProposeResponse> {
        if Instant::now() < self.until {
            match outcome {
                StreamOutcome::NotStarted(_) => return self.unary(command, connection).await,
                // A proxy may have cut only the stream. The next attempt is unary, and shows whether the node is lost.
                StreamOutcome::Lost(why) if connection.link.is_connected() => {
                    return Ok(Attempt::Unknown(why));
                }
                _ => {}
            }
        }

        let is_overdue = matches!(outcome, StreamOutcome::Overdue(_));
        let is_newer = command.may_have_newer_fields();
        let attempt = self.client.clone().evaluate_streamed(outcome, Arc::clone(&connection), is_newer, self.until);
        if !is_overdue {
            return attempt.await;
        }
        self.client.inner.leader.await_overdue(&connection, &self.open, written, Box::pin(attempt)).await
    }

    async fn unary(&self, command: &EncodedCommand, connection: Arc<Connection>) -> Attempted<MachineProposeResponse> {
        let session = self.position.map(Position::fields);
        let founding = self.position.and_then(|position| position.session.founding);
        let client = self.client.clone();
        let to = Arc::clone(&connection);
        let encoding = command.encoding;
        let until = self.until;

        let message = MachineSubmitRequest {
            command: command.bytes.clone(),
            forward: client.inner.forward,
            session,
            version: command.version.into(),
        };

        let attempt = Box::pin(async move {
            let leader = &client.inner.leader;
            let request = encoding.mark(request_with_founding(message, founding, until));

            match answer_by(until, submit(to.channel(), request)).await {
                Ok(reply) => Ok(client.applied(reply)),
                Err(status) if session.is_some() && is_missing_route(&status) => leader.go_around(&to, &status).await,
                Err(status) => leader.after_failure(&to, status).await,
            }
        });

        let leader = &self.client.inner.leader;
        match session {
            Some(_) => leader.attempt_repeatable(&connection, &self.open, attempt).await,
            None => attempt.await,
        }
    }
}

impl Client {
    fn applied(&self, reply: MachineAnswer) -> Attempt<MachineProposeResponse> {
        self.inner.leader.served();
        self.inner.foundings.note(reply.founding, reply.at.index);
        Attempt::Answered(MachineProposeResponse { response: reply.data, index: reply.at.index })
    }

    /// Evaluates the outcome of an attempt on a stream, and first waits for it if it is overdue.
    async fn evaluate_streamed(
        self,
        outcome: StreamOutcome<MachineResult>,
        to: Arc<Connection>,
        may_have_newer_fields: bool,
        until: Instant,
    ) -> Attempted<MachineProposeResponse> {
        let leader = &self.inner.leader;
        match leader.streamed_answer(outcome, &to, until).await {
            Ok(Ok(reply)) => Ok(self.applied(reply)),
            // A node that denies unknown fields accepts newer ones only if it is told the program. The next attempt is
            // unary and does that, so it needs no pause.
            Ok(Err(status)) if may_have_newer_fields && status.code() == Code::InvalidArgument => {
                Ok(Attempt::Again { why: status.message().to_owned(), pause: Duration::ZERO })
            }
            Ok(Err(status)) => leader.after_failure(&to, status).await,
            Err(attempt) => Ok(attempt),
        }
    }
}

/// The generated client would report a channel that is not ready as an unknown outcome.
pub(super) async fn submit(channel: Channel, request: Request<MachineSubmitRequest>) -> MachineResult {
    let mut grpc = Grpc::new(channel).max_decoding_message_size(MAX_ANSWER);
    grpc.ready().await.map_err(|error| Status::from_error(Box::new(ConnectError(error.into()))))?;

    let path = PathAndQuery::from_static("/conveyor.raft.v1.MachineCommands/Submit");
    let called = grpc.unary(request, path, ProstCodec::default()).await?;
    let (metadata, MachineProposeResponse { response, index }, _) = called.into_parts();
    Ok(MachineAnswer {
        data: response,
        at: ReadAt { index, ..Default::default() },
        founding: founding::read(&metadata),
        run: None,
    })
}
