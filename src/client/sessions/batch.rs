//! Sends the commands of a session in order, several at a time.

use std::ops::Range;
use std::sync::Arc;

use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Request, Status};

use super::numbers::BATCH;
use super::position::{Position, request_with_founding};
use super::session::Session;
use crate::client::Client;
use crate::client::connections::leader::Connection;
use crate::client::error::ClientError;
use crate::client::failures::{CommandReply, is_missing_route};
use crate::client::hedge::OpenAttempts;
use crate::client::machine_attempts::EncodedCommand;
use crate::client::retry::{Attempt, Attempted, answer_by, error_after_attempts, pause, retry};
use crate::client::streams::call_stream::OutcomeReader;
use crate::client::streams::items::{MAX_ANSWER, MachineOutcomes, timeout_ms};
use crate::config::limits::MAX_LARGE_COMMAND;
use crate::grpc::details::{detail, is_final};
use crate::proto::machine_streams_client::MachineStreamsClient;
use crate::proto::propose_outcome::Outcome;
use crate::proto::router_client::RouterClient;
use crate::proto::{
    self, Certainty, InSession, MachineProposeResponse, ProposeBatchRequest, ProposeResponse, SubmitItem, SubmitItems,
};
use crate::router::RouterCommand;

/// The commands of one attempt.
pub(super) struct Sending<C> {
    commands: Vec<C>,
    /// The place of the first command. The others have consecutive numbers.
    first: InSession,
    forward: bool,
    until: Instant,
}

/// A command with the call that carries several in order.
pub(super) trait Batched: Clone + Send + Sync + 'static {
    type Response: Send + 'static;

    /// Whether a node appends no command after an invalid one, so that a batch may need an attempt for each.
    const STOPS_AT_INVALID: bool = false;

    /// The index at which the command was applied.
    fn index(response: &Self::Response) -> u64;

    /// Returns a reply for each command, in their order.
    fn send(
        channel: Channel,
        request: Request<Sending<Self>>,
    ) -> impl Future<Output = Result<Vec<CommandReply<Self::Response>>, Status>> + Send;
}

impl Session {
    /// Replicates up to [`BATCH`] commands in order, each exactly once, and returns their results in the same order.
    /// Faster than single calls; unlike concurrent calls, no command overtakes another, even during leader changes.
    ///
    /// # Errors
    /// If there are too many commands, or as [`number`](Self::number), before anything was sent.
    pub async fn propose_batch(
        &self,
        commands: Vec<RouterCommand>,
    ) -> Result<Vec<Result<ProposeResponse, ClientError>>, ClientError> {
        self.propose_router_batch(commands, OnRefusal::Continue).await
    }

    pub(crate) async fn propose_router_batch(
        &self,
        commands: Vec<RouterCommand>,
        on_refusal: OnRefusal,
    ) -> Result<Vec<Result<ProposeResponse, ClientError>>, ClientError> {
        self.propose_in_order(commands.into_iter().map(proto::RouterCommand::from), on_refusal).await
    }

    /// As [`propose_batch`](Self::propose_batch), with commands of a serde state that were converted from JSON. It is
    /// public for tests, and is no part of the API.
    #[doc(hidden)]
    pub async fn propose_batch_of_bytes(
        &self,
        commands: Vec<Vec<u8>>,
    ) -> Result<Vec<Result<MachineProposeResponse, ClientError>>, ClientError> {
        let commands = commands.into_iter().map(EncodedCommand::from_json).collect();
        self.propose_encoded_batch(commands, OnRefusal::Continue).await
    }

    /// The commands must have the same encoding, which the call states once.
    pub(crate) async fn propose_encoded_batch(
        &self,
        commands: Vec<EncodedCommand>,
        on_refusal: OnRefusal,
    ) -> Result<Vec<Result<MachineProposeResponse, ClientError>>, ClientError> {
        self.propose_in_order(commands.into_iter(), on_refusal).await
    }

    async fn propose_in_order<C: Batched>(
        &self,
        commands: impl ExactSizeIterator<Item = C>,
        on_refusal: OnRefusal,
    ) -> Result<Vec<Result<C::Response, ClientError>>, ClientError> {
        let count = commands.len();
        if count > BATCH {
            return Err(ClientError::Invalid {
                field: "commands".to_owned(),
                why: format!("are {count}, but a batch has at most {BATCH}"),
            });
        }

        let until = self.client.until();
        let batch = Batch::new(commands.collect(), on_refusal);
        let reserved = self.reserve(count as u64, until).await?;
        Ok(self.client.send_batch(batch, self.position(reserved.first), until).await)
    }
}

impl Client {
    /// Sends the commands of a batch, numbered from `first`, and returns a result for each.
    pub(super) async fn send_batch<C: Batched>(
        &self,
        mut batch: Batch<C>,
        first: Position<'_>,
        until: Instant,
    ) -> Vec<Result<C::Response, ClientError>> {
        let error = self.repeat_batch(&mut batch, first, until).await.err();
        // Without an error, only the commands behind a refusal can lack a result.
        let why = "an earlier command of the batch was refused";
        batch.finish(&error.unwrap_or_else(|| ClientError::Deadline { why: why.to_owned() }))
    }

    /// Sends all commands from the first one without a result, until none is open. Commands that were applied before
    /// return the same response again.
    async fn repeat_batch<C: Batched>(
        &self,
        batch: &mut Batch<C>,
        first: Position<'_>,
        mut until: Instant,
    ) -> Result<(), ClientError> {
        let leader = &self.inner.leader;
        while let Some(open) = batch.open() {
            let commands = &batch.commands[open.clone()];
            let position = Position { seq: first.seq + open.start as u64, ..first };
            let open_attempts = OpenAttempts::default();
            let attempt = || self.batch_attempt(commands, &position, &open_attempts, until);
            let mut unknown = None;
            let answered = retry(until, true, &mut unknown, attempt).await;
            if unknown.is_some() {
                batch.unknown[open.clone()].fill(unknown);
            }
            let (connection, replies) = answered?;

            let refusal = batch.settle(open.start, replies);
            let applied = batch.results[open.start..].iter().flatten().flatten();
            if let Some(index) = applied.map(C::index).max() {
                self.inner.foundings.note(first.session.founding, index);
            }

            let Some(still_open) = batch.open() else {
                leader.served();
                break;
            };

            if let Some(refusal) = refusal {
                leader.after_refusal::<()>(&connection, &refusal).await;
            }
            if C::STOPS_AT_INVALID && still_open.start > open.start {
                // Invalid or slow commands must not use up the time of the others.
                until = self.until();
            } else {
                pause(until).await;
            }
        }
        Ok(())
    }

    /// Sends commands once, numbered from `position`. Returns their replies, unless the node has taken none of them.
    async fn batch_attempt<C: Batched>(
        &self,
        commands: &[C],
        position: &Position<'_>,
        open_attempts: &OpenAttempts,
        until: Instant,
    ) -> Attempted<(Arc<Connection>, Vec<CommandReply<C::Response>>)> {
        let leader = &self.inner.leader;
        let connection = leader.connection(until).await?;

        let sending =
            Sending { commands: commands.to_vec(), first: position.fields(), forward: self.inner.forward, until };
        let request = request_with_founding(sending, position.session.founding, until);

        let client = self.clone();
        let to = Arc::clone(&connection);
        let attempt = async move {
            let leader = &client.inner.leader;
            let replies = match answer_by(until, C::send(to.channel(), request)).await {
                Ok(replies) => replies,
                Err(status) if is_missing_route(&status) => return leader.go_around(&to, &status).await,
                Err(status) if is_final(&status) => {
                    return Err(ClientError::Refused(Box::new(status)));
                }
                Err(status) => return leader.after_failure(&to, status).await,
            };

            if let Some(refusal) = refusal_of_all(&replies)
                && let Some(again) = leader.after_refusal(&to, refusal).await
            {
                return Ok(again);
            }
            Ok(Attempt::Answered((to, replies)))
        };

        leader.attempt_repeatable(&connection, open_attempts, Box::pin(attempt)).await
    }
}

impl Batched for proto::RouterCommand {
    type Response = ProposeResponse;

    fn index(response: &ProposeResponse) -> u64 {
        response.index
    }

    async fn send(
        channel: Channel,
        request: Request<Sending<Self>>,
    ) -> Result<Vec<CommandReply<ProposeResponse>>, Status> {
        let request = request.map(|sending| ProposeBatchRequest {
            commands: sending.commands,
            session: Some(sending.first),
            forward: sending.forward,
        });
        let answer = RouterClient::new(channel).propose_batch(request).await?;
        let outcomes = answer.into_inner().outcomes.into_iter();
        let reply = |outcome: proto::ProposeOutcome| match outcome.outcome {
            Some(Outcome::Response(response)) => CommandReply::Final(Ok(response)),
            outcome => CommandReply::of_failure(outcome),
        };
        Ok(outcomes.map(reply).collect())
    }
}

impl Batched for EncodedCommand {
    type Response = MachineProposeResponse;

    const STOPS_AT_INVALID: bool = true;

    fn index(response: &MachineProposeResponse) -> u64 {
        response.index
    }

    /// Each attempt has a stream of its own, since a stream appends nothing after a command that has failed.
    async fn send(
        channel: Channel,
        request: Request<Sending<Self>>,
    ) -> Result<Vec<CommandReply<MachineProposeResponse>>, Status> {
        let mut replies: Vec<_> = request.get_ref().commands.iter().map(|_| None).collect();
        let encoding = request.get_ref().commands.first().map(|command| command.encoding).unwrap_or_default();
        let request = encoding.mark(request).map(|sending| tokio_stream::iter(sending.into_messages()));
        let mut service = MachineStreamsClient::new(channel).max_decoding_message_size(MAX_ANSWER);
        let mut incoming = service.submit(request).await?.into_inner();

        let mut reader = MachineOutcomes::default();
        let why = loop {
            let message = match incoming.message().await {
                Ok(Some(message)) => message,
                Ok(None) => break "the node returned no outcome".to_owned(),
                // The status says nothing about the commands that have an outcome.
                Err(status) if replies.iter().any(Option::is_some) => {
                    break status.message().to_owned();
                }
                // A lone command above the node's limit for a message is invalid, and later ones may still follow.
                Err(status) if replies.len() == 1 && detail::<proto::Invalid>(&status).is_some() => {
                    return Ok(vec![CommandReply::of_status(status)]);
                }
                Err(status) => return Err(status),
            };

            for (id, outcome) in reader.read(message, None) {
                let at = usize::try_from(id).ok();
                let Some(reply) = at.and_then(|at| replies.get_mut(at)) else {
                    continue;
                };
                *reply = Some(match outcome {
                    Ok(applied) => CommandReply::Final(Ok(MachineProposeResponse {
                        response: applied.data,
                        index: applied.at.index,
                    })),
                    Err(status) => CommandReply::of_status(status),
                });
            }
        };

        let or_unknown = |reply: Option<_>| reply.unwrap_or_else(|| CommandReply::Unknown(why.clone()));
        Ok(replies.into_iter().map(or_unknown).collect())
    }
}

impl Sending<EncodedCommand> {
    /// The id of each item is its position. No message carries more than the largest command.
    fn into_messages(self) -> Vec<SubmitItems> {
        let timeout_ms = timeout_ms(Instant::now(), self.until);
        let items = (0..).zip(self.commands).map(|(id, command)| SubmitItem {
            id,
            command: command.bytes,
            session: Some(InSession { seq: self.first.seq + id, ..self.first }),
            timeout_ms,
            forward: self.forward,
            version: command.version.into(),
            ..SubmitItem::default()
        });

        let mut messages: Vec<SubmitItems> = Vec::new();
        let mut bytes = 0;
        for item in items {
            bytes += item.command.len();
            match messages.last_mut() {
                Some(message) if bytes <= MAX_LARGE_COMMAND => message.items.push(item),
                _ => {
                    bytes = item.command.len();
                    messages.push(SubmitItems { items: vec![item], cancelled: Vec::new() });
                }
            }
        }
        messages
    }
}

/// The first outcome of a batch, if all of them are transient.
fn refusal_of_all<R>(replies: &[CommandReply<R>]) -> Option<&Outcome> {
    let is_transient = |reply| matches!(reply, &CommandReply::Transient(_));
    match replies.first() {
        Some(CommandReply::Transient(first)) if replies.iter().all(is_transient) => Some(first),
        _ => None,
    }
}

/// What becomes of the commands behind one that is refused for good, such as an invalid one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnRefusal {
    Continue,
    Stop,
}

/// A batch and the results so far. The three vectors have the same length.
pub(super) struct Batch<C: Batched> {
    on_refusal: OnRefusal,
    commands: Vec<C>,
    results: Vec<Option<Result<C::Response, ClientError>>>,
    /// Why an attempt may have applied the command.
    unknown: Vec<Option<String>>,
}

impl<C: Batched> Batch<C> {
    pub(super) fn new(commands: Vec<C>, on_refusal: OnRefusal) -> Self {
        let count = commands.len();
        Self { on_refusal, commands, results: (0..count).map(|_| None).collect(), unknown: vec![None; count] }
    }

    /// The commands of the next attempt, if one is needed.
    fn open(&self) -> Option<Range<usize>> {
        let stops = |result: &Option<Result<C::Response, ClientError>>| match result {
            // A command that the router has rejected is in the log.
            Some(Err(error)) if matches!(error.certainty(), Certainty::Applied | Certainty::NoEffect) => false,
            Some(Err(_)) => self.on_refusal == OnRefusal::Stop,
            _ => false,
        };
        let end = self.results.iter().position(stops).unwrap_or(self.results.len());
        Some(self.results[..end].iter().position(Option::is_none)?..end)
    }

    /// Stores the replies from command `open` on. Returns the first reply that is not final, if it is a refusal.
    fn settle(&mut self, open: usize, replies: Vec<CommandReply<C::Response>>) -> Option<Outcome> {
        let mut first_not_final = None;
        for (at, reply) in (open..self.results.len()).zip(replies) {
            match reply {
                CommandReply::Unknown(why) => {
                    self.unknown[at] = Some(why);
                    first_not_final.get_or_insert(None);
                }
                CommandReply::Transient(refusal) => {
                    first_not_final.get_or_insert(Some(refusal));
                }
                // One node may accept a command that another has refused, as during an upgrade.
                CommandReply::Final(Ok(response)) if matches!(self.results[at], Some(Err(_))) => {
                    self.results[at] = Some(Ok(response));
                }
                CommandReply::Final(result) if self.results[at].is_none() => {
                    let unknown = self.unknown[at].as_deref();
                    self.results[at] = Some(result.map_err(|error| error_after_attempts(unknown, error)));
                }
                CommandReply::Final(_) => {}
            }
        }
        first_not_final.flatten()
    }

    /// Returns the results, with `error` for the commands that have none.
    fn finish(self, error: &ClientError) -> Vec<Result<C::Response, ClientError>> {
        let results = self.results.into_iter().zip(self.unknown);
        let failed = |unknown: Option<String>| error_after_attempts(unknown.as_deref(), error.clone());
        results.map(|(result, unknown)| result.unwrap_or_else(|| Err(failed(unknown)))).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_batch_continues_from_its_first_open_command() {
        let response = |index| CommandReply::Final(Ok(ProposeResponse { index, ..ProposeResponse::default() }));
        let unknown = || CommandReply::of_failure(Some(Outcome::Unknown(Default::default())));
        let lost = || CommandReply::of_failure(Some(Outcome::NotLeader(Default::default())));
        let commands = vec![proto::RouterCommand::default(); 4];
        let mut batch = Batch::new(commands, OnRefusal::Continue);
        let refusal = batch.settle(0, vec![response(5), unknown(), response(7), lost()]);
        assert!(refusal.is_none());
        assert_eq!(batch.open(), Some(1..4));
        let refusal = batch.settle(1, vec![response(6), response(9), lost()]);
        assert_matches!(refusal, Some(Outcome::NotLeader(_)));
        assert_eq!(batch.open(), Some(3..4));
        let indexes: Vec<_> = batch.results[..3].iter().flatten().flatten().map(|response| response.index).collect();
        assert_eq!(indexes, [5, 6, 7]);
        assert!(batch.unknown[1].is_some() && batch.unknown[3].is_none());
    }

    #[test]
    fn a_batch_that_stops_at_a_refusal_repeats_only_the_commands_before_it() {
        let failure = |outcome| CommandReply::of_failure(Some(outcome));
        let mut batch = Batch::new(vec![proto::RouterCommand::default(); 5], OnRefusal::Stop);
        let replies = vec![
            CommandReply::Final(Err(ClientError::AnswerNotKept)),
            failure(Outcome::Rejected(Default::default())),
            failure(Outcome::Unknown(Default::default())),
            failure(Outcome::Invalid(Default::default())),
            failure(Outcome::NotAppended(Default::default())),
        ];

        batch.settle(0, replies);
        assert_eq!(batch.open(), Some(2..3));
        batch.settle(2, vec![CommandReply::Final(Ok(ProposeResponse::default()))]);
        assert_eq!(batch.open(), None);
    }
}
