//! The calls that carry one attempt at several commands, so that none is appended after one that was not.

use std::ops::Range;
use std::sync::Arc;

use tokio::time::Instant;
use tonic::{Request, Status};

use super::position::request_with_founding;
use crate::client::connections::link::Link;
use crate::client::failures::CommandReply;
use crate::client::machine_attempts::{EncodedCommand, submit};
use crate::client::retry::{GRACE, answer_by};
use crate::client::streams::call_stream::{OutcomeReader, SentCall, StreamOutcome};
use crate::client::streams::codec::BYTES;
use crate::client::streams::items::{CommandFields, MAX_ANSWER, MachineOutcomes, timeout_ms};
use crate::client::streams::machine::{MachineResult, NewCall, Route};
use crate::grpc::detail;
use crate::in_use::InUse;
use crate::proto::machine_streams_client::MachineStreamsClient;
use crate::proto::propose_outcome::Outcome;
use crate::proto::router_client::RouterClient;
use crate::proto::{
    self, InSession, Invalid, MachineProposeResponse, MachineSubmitRequest, NotAppended, Overloaded,
    ProposeBatchRequest, ProposeResponse, SubmitItem, SubmitItems,
};
use crate::types::Incarnation;

/// For more commands than these, a stream of their own costs little, and they would hold up single calls.
const MAX_SHARING: usize = 32;

pub(super) const BEHIND: &str = "an earlier command of the batch is not known to be applied";

type Replies<R = MachineProposeResponse> = Vec<CommandReply<R>>;

/// One attempt.
pub(super) struct Sending<C> {
    pub(super) round: Arc<[C]>,
    /// The commands of the round that it carries.
    pub(super) open: Range<usize>,
    /// The place of the first of those. The others have consecutive numbers.
    pub(super) first: InSession,
    pub(super) founding: Option<Incarnation>,
    pub(super) forward: bool,
    pub(super) until: Instant,
    /// Only the first attempt may share a stream. A balancer gives each later one to another node.
    pub(super) is_first: bool,
}

impl<C> Sending<C> {
    fn commands(&self) -> &[C] {
        &self.round[self.open.clone()]
    }

    fn request<T>(&self, message: T) -> Request<T> {
        request_with_founding(message, self.founding, self.until)
    }
}

/// A command with the calls that carry several in order.
pub(super) trait Batched: Send + Sync + Sized + 'static {
    type Response: Send + 'static;

    /// The index at which the command was applied.
    fn index(response: &Self::Response) -> u64;

    /// Returns the replies in the order of the commands, soon after the deadline at the latest.
    fn send(
        link: &Link,
        in_use: &InUse,
        sending: Sending<Self>,
    ) -> impl Future<Output = Result<Replies<Self::Response>, Status>> + Send;
}

impl Batched for proto::RouterCommand {
    type Response = ProposeResponse;

    fn index(response: &ProposeResponse) -> u64 {
        response.index
    }

    async fn send(link: &Link, _: &InUse, sending: Sending<Self>) -> Result<Replies<ProposeResponse>, Status> {
        let request = sending.request(ProposeBatchRequest {
            commands: sending.commands().to_vec(),
            session: Some(sending.first),
            forward: sending.forward,
        });
        let answer = answer_by(sending.until, RouterClient::new(link.channel()).propose_batch(request)).await?;
        let reply = |outcome: proto::ProposeOutcome| match outcome.outcome {
            Some(Outcome::Response(response)) => CommandReply::Final(Ok(response)),
            outcome => CommandReply::of_failure(outcome),
        };
        Ok(answer.into_inner().outcomes.into_iter().map(reply).collect())
    }
}

impl Batched for EncodedCommand {
    type Response = MachineProposeResponse;

    fn index(response: &MachineProposeResponse) -> u64 {
        response.index
    }

    async fn send(link: &Link, in_use: &InUse, sending: Sending<Self>) -> Result<Replies, Status> {
        let _in_progress = match sending.route(link, in_use) {
            Some(Route::Stream(calls)) => return Ok(shared_replies(link, calls, sending.until).await),
            unshared => unshared,
        };
        // Boxed, since the batches on a shared stream would otherwise each keep room for it.
        Box::pin(sending.on_own_stream(link)).await
    }
}

impl Sending<EncodedCommand> {
    fn position(&self, nth: usize) -> Option<InSession> {
        Some(InSession { seq: self.first.seq + nth as u64, ..self.first })
    }

    /// Sends a few commands on the stream of concurrent calls, if there is one.
    fn route(&self, link: &Link, in_use: &InUse) -> Option<Route<Vec<SentCall<MachineResult>>>> {
        let commands = self.commands();
        if !self.is_first || commands.len() > MAX_SHARING || commands[0].encoding.is_from_json {
            return None;
        }

        let payload = commands.iter().map(|command| command.bytes.len()).sum();
        let call = NewCall { channel: &link.channel, in_use, payload, overdue: None, until: self.until + GRACE };
        let timeout_ms = timeout_ms(Instant::now(), self.until);
        Some(link.commands.route_in_order(call, commands.len(), |nth, item| {
            let fields =
                CommandFields { session: self.position(nth), timeout_ms, forward: self.forward, is_ordered: true };
            fields.write_machine(item, &commands[nth].bytes, commands[nth].version, self.founding);
        }))
    }

    async fn on_own_stream(&self, link: &Link) -> Result<Replies, Status> {
        let request = self.commands()[0].encoding.mark(self.request(tokio_stream::iter(self.messages())));
        let mut service = MachineStreamsClient::new(link.channel()).max_decoding_message_size(MAX_ANSWER);
        let mut incoming = match answer_by(self.until, service.submit(request)).await {
            Ok(response) => response.into_inner(),
            Err(status) if detail::<Overloaded>(&status).is_some() => return Ok(self.first_alone(link).await),
            Err(status) => return Err(status),
        };

        let mut replies: Vec<_> = self.commands().iter().map(|_| None).collect();
        let mut reader = MachineOutcomes::default();
        let end = loop {
            let message = match answer_by(self.until, incoming.message()).await {
                Ok(Some(message)) => message,
                Ok(None) => break Status::unknown("the node returned no outcome"),
                // The status says nothing about the commands that have an outcome.
                Err(status) if replies.iter().any(Option::is_some) || is_too_large(&status) => break status,
                Err(status) => return Err(status),
            };
            for (id, outcome) in reader.read(message, None) {
                if let Some(reply) = usize::try_from(id).ok().and_then(|nth| replies.get_mut(nth)) {
                    *reply = Some(reply_of(outcome));
                }
            }
        };

        // Such a message has one command, and the node has started none from there on.
        let is_refused = is_too_large(&end);
        let why = end.message().to_owned();
        let mut refusal = is_refused.then_some(end);
        let mut missing = || match refusal.take() {
            Some(refusal) => CommandReply::of_status(refusal),
            None if is_refused => not_appended(BEHIND.to_owned()),
            None => CommandReply::Unknown(why.clone()),
        };
        Ok(replies.into_iter().map(|reply| reply.unwrap_or_else(&mut missing)).collect())
    }

    /// The id of each item is its position. Every node accepts a message that has several.
    fn messages(&self) -> Vec<SubmitItems> {
        let timeout_ms = timeout_ms(Instant::now(), self.until);
        let mut messages: Vec<SubmitItems> = Vec::new();
        let mut bytes = 0;
        for (nth, command) in self.commands().iter().enumerate() {
            let item = SubmitItem {
                id: nth as u64,
                command: command.bytes.clone(),
                session: self.position(nth),
                timeout_ms,
                forward: self.forward,
                version: command.version.into(),
                ..SubmitItem::default()
            };

            bytes += item.command.len();
            match messages.last_mut() {
                Some(message) if bytes <= BYTES => message.items.push(item),
                _ => {
                    bytes = item.command.len();
                    messages.push(SubmitItems { items: vec![item], cancelled: Vec::new() });
                }
            }
        }
        messages
    }

    /// Sends only the first command, for a node that has no stream left. Unary calls keep no order among themselves.
    async fn first_alone(&self, link: &Link) -> Replies {
        let command = &self.commands()[0];
        let request = command.encoding.mark(self.request(MachineSubmitRequest {
            command: command.bytes.clone(),
            forward: self.forward,
            session: Some(self.first),
            version: command.version.into(),
        }));

        let first = reply_of(answer_by(self.until, submit(link.channel(), request)).await);
        let rest = self.commands()[1..].iter().map(|_| not_appended(BEHIND.to_owned()));
        std::iter::once(first).chain(rest).collect()
    }
}

/// Waits for the outcomes of commands that have shared a stream.
async fn shared_replies(link: &Link, calls: Vec<SentCall<MachineResult>>, until: Instant) -> Replies {
    let mut replies = Vec::with_capacity(calls.len());
    for call in calls {
        replies.push(match call.outcome_by(until + GRACE).await {
            // Only a stream of its own names the client's program, without which an older node refuses new fields.
            StreamOutcome::Answered(Err(status)) if detail::<Invalid>(&status).is_some() => {
                not_appended(status.message().to_owned())
            }
            StreamOutcome::Answered(outcome) => reply_of(outcome),
            StreamOutcome::NotStarted(why) => not_appended(why),
            StreamOutcome::Lost(why) => CommandReply::Unknown(why),
            StreamOutcome::Overdue(_) => unreachable!("the call has asked for no such notice"),
        });
    }

    if !matches!(replies.last(), Some(CommandReply::Final(Ok(_)))) {
        link.commands.note_broken_order();
    }
    replies
}

fn reply_of(outcome: MachineResult) -> CommandReply<MachineProposeResponse> {
    match outcome {
        Ok(applied) => {
            CommandReply::Final(Ok(MachineProposeResponse { response: applied.data, index: applied.at.index }))
        }
        Err(status) => CommandReply::of_status(status),
    }
}

fn not_appended<R>(why: String) -> CommandReply<R> {
    CommandReply::Transient(Outcome::NotAppended(NotAppended { why, ..Default::default() }))
}

/// Whether the node has ended a stream at a message above its limit.
fn is_too_large(status: &Status) -> bool {
    detail::<Invalid>(status).is_some()
}
