//! Sends the commands of a session in order, several at a time.

use std::sync::Arc;

use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Request, Status};

use super::numbers::BATCH;
use super::position::request_with_founding;
use super::session::Session;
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
    self, InSession, MachineProposeResponse, ProposeBatchRequest, ProposeResponse, SubmitItem, SubmitItems,
};
use crate::router::RouterCommand;

/// The commands of one attempt.
struct Sending<C> {
    commands: Vec<C>,
    /// The place of the first command. The others have consecutive numbers.
    first: InSession,
    forward: bool,
    until: Instant,
}

/// A command with the call that carries several in order.
trait Batched: Clone + Send + Sync + 'static {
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
        self.propose_in_order(commands.into_iter().map(proto::RouterCommand::from)).await
    }

    /// As [`propose_batch`](Self::propose_batch), with commands of a serde state that were converted from JSON. It is
    /// public for tests, and is no part of the API.
    #[doc(hidden)]
    pub async fn propose_batch_of_bytes(
        &self,
        commands: Vec<Vec<u8>>,
    ) -> Result<Vec<Result<MachineProposeResponse, ClientError>>, ClientError> {
        self.propose_encoded_batch(commands.into_iter().map(EncodedCommand::from_json).collect()).await
    }

    /// The commands must have the same encoding, which the call states once.
    pub(crate) async fn propose_encoded_batch(
        &self,
        commands: Vec<EncodedCommand>,
    ) -> Result<Vec<Result<MachineProposeResponse, ClientError>>, ClientError> {
        self.propose_in_order(commands.into_iter()).await
    }

    async fn propose_in_order<C: Batched>(
        &self,
        commands: impl ExactSizeIterator<Item = C>,
    ) -> Result<Vec<Result<C::Response, ClientError>>, ClientError> {
        let until = self.client.until();
        let mut batch = Batch::new(commands)?;
        let reserved = self.reserve(batch.commands.len() as u64, until).await?;
        if let Err(error) = self.send_batch(&mut batch, reserved.first, until).await {
            batch.give_up(&error);
        }
        Ok(batch.results.into_iter().flatten().collect())
    }

    /// Sends all commands from the first one without a result, until each has one. Commands that were applied before
    /// return the same response again.
    async fn send_batch<C: Batched>(
        &self,
        batch: &mut Batch<C>,
        first: u64,
        mut until: Instant,
    ) -> Result<(), ClientError> {
        let leader = &self.client.inner.leader;
        while let Some(open) = batch.first_open() {
            let commands = &batch.commands[open..];
            let open_attempts = OpenAttempts::default();
            let attempt = || self.batch_attempt(commands, first + open as u64, &open_attempts, until);
            let mut unknown = None;
            let answered = retry(until, true, &mut unknown, attempt).await;
            if unknown.is_some() {
                batch.unknown[open..].fill(unknown);
            }
            let (connection, replies) = answered?;

            let refusal = batch.settle(open, replies);
            let applied = batch.results[open..].iter().flatten().flatten();
            if let Some(index) = applied.map(C::index).max() {
                let founding = self.position(first).session.founding;
                self.client.inner.foundings.note(founding, index);
            }

            if batch.first_open().is_none() {
                leader.served();
                break;
            }

            if let Some(refusal) = refusal {
                leader.after_refusal::<()>(&connection, &refusal).await;
            }
            if C::STOPS_AT_INVALID && batch.first_open() > Some(open) {
                // Invalid commands must not use up the time of the others.
                until = self.client.until();
            } else {
                pause(until).await;
            }
        }
        Ok(())
    }

    /// Sends commands once, numbered from `first`. Returns their replies, unless the node has taken none of them.
    async fn batch_attempt<C: Batched>(
        &self,
        commands: &[C],
        first: u64,
        open_attempts: &OpenAttempts,
        until: Instant,
    ) -> Attempted<(Arc<Connection>, Vec<CommandReply<C::Response>>)> {
        let leader = &self.client.inner.leader;
        let connection = leader.connection(until).await?;

        let position = self.position(first);
        let sending = Sending {
            commands: commands.to_vec(),
            first: position.fields(),
            forward: self.client.inner.forward,
            until,
        };
        let request = request_with_founding(sending, position.session.founding, until);

        let client = self.client.clone();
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

/// A batch and the results so far. The three vectors have the same length.
struct Batch<C: Batched> {
    commands: Vec<C>,
    results: Vec<Option<Result<C::Response, ClientError>>>,
    /// Why an attempt may have applied the command.
    unknown: Vec<Option<String>>,
}

impl<C: Batched> Batch<C> {
    fn new(commands: impl ExactSizeIterator<Item = C>) -> Result<Self, ClientError> {
        let count = commands.len();
        if count > BATCH {
            return Err(ClientError::Invalid {
                field: "commands".to_owned(),
                why: format!("are {count}, but a batch has at most {BATCH}"),
            });
        }
        Ok(Self {
            commands: commands.collect(),
            results: (0..count).map(|_| None).collect(),
            unknown: vec![None; count],
        })
    }

    fn first_open(&self) -> Option<usize> {
        self.results.iter().position(Option::is_none)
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

    /// Ends all commands without a result.
    fn give_up(&mut self, error: &ClientError) {
        for (result, unknown) in self.results.iter_mut().zip(&self.unknown) {
            result.get_or_insert_with(|| Err(error_after_attempts(unknown.as_deref(), error.clone())));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_continues_from_its_first_open_command() {
        let response = |index| CommandReply::Final(Ok(ProposeResponse { index, ..ProposeResponse::default() }));
        let unknown = || CommandReply::of_failure(Some(Outcome::Unknown(Default::default())));
        let lost = || CommandReply::of_failure(Some(Outcome::NotLeader(Default::default())));
        let commands = vec![proto::RouterCommand::default(); 4];
        let mut batch = Batch::new(commands.into_iter()).expect("a small batch");
        let refusal = batch.settle(0, vec![response(5), unknown(), response(7), lost()]);
        assert!(refusal.is_none());
        assert_eq!(batch.first_open(), Some(1));
        let refusal = batch.settle(1, vec![response(6), response(9), lost()]);
        assert!(matches!(refusal, Some(Outcome::NotLeader(_))));
        assert_eq!(batch.first_open(), Some(3));
        let indexes: Vec<_> = batch.results[..3].iter().flatten().flatten().map(|response| response.index).collect();
        assert_eq!(indexes, [5, 6, 7]);
        assert!(batch.unknown[1].is_some() && batch.unknown[3].is_none());
    }
}
