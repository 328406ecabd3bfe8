//! The calls that carry one attempt at several commands, so that none is appended after one that was not.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use prost::Message;
use tokio::time::Instant;
use tonic::{Request, Status, Streaming};

use super::encoded_round::EncodedRound;
use super::heard::{Heard, Hearing};
use super::position::request_with_founding;
use crate::client::connections::link::Link;
use crate::client::failures::{CommandReply, NO_OUTCOME};
use crate::client::machine_attempts::submit;
use crate::client::retry::{GRACE, answer_by};
use crate::client::streams::call_stream::{OutcomeReader, SentCall, StreamOutcome};
use crate::client::streams::codec::{BYTES, ITEMS};
use crate::client::streams::items::{MAX_ANSWER, MachineAnswer, MachineOutcomes, timeout_ms};
use crate::client::streams::machine::{MachineResult, NewCall, Route};
use crate::grpc::details::is_final;
use crate::grpc::{TAKES_RUNS, certainty, detail};
use crate::in_use::InUse;
use crate::proto::machine_streams_client::MachineStreamsClient;
use crate::proto::{
    CallOutcomes, Certainty, InSession, Invalid, MachineSubmitRequest, Overloaded, RunItem, RunItems, SubmitItem,
    SubmitItems,
};
use crate::types::{Incarnation, LogIndex};

pub(super) const BEHIND: &str = "an earlier command of the batch is not known to be applied";

type Replies<R = Applied> = Vec<CommandReply<R>>;

/// The index of a command of any state machine, and its encoded response.
#[derive(Clone)]
pub(in crate::client) struct Applied {
    pub(super) index: LogIndex,
    pub(super) response: Option<Bytes>,
}

/// One attempt.
pub(in crate::client) struct Sending<C: Batched> {
    pub(super) round: Arc<(C, Heard<C::Response>)>,
    /// The commands of the round that it carries.
    pub(in crate::client) open: Range<usize>,
    /// The place of the first of those. The others have consecutive numbers.
    pub(in crate::client) first: InSession,
    pub(super) founding: Option<Incarnation>,
    pub(in crate::client) forward: bool,
    pub(in crate::client) until: Instant,
    /// Only the first attempt may share a stream. A balancer gives each later one to another node.
    pub(super) is_first: bool,
}

impl<C: Batched> Sending<C> {
    pub(in crate::client) fn commands(&self) -> &C {
        &self.round.0
    }

    pub(in crate::client) fn request<T>(&self, message: T) -> Request<T> {
        request_with_founding(message, self.founding, self.until)
    }
}

/// The commands of a round, with the calls that carry them in order.
pub(in crate::client) trait Batched: Send + Sync + Sized + 'static {
    type Response: Send + Sync + 'static;

    fn count(&self) -> usize;

    /// The index at which a command was applied.
    fn index(response: &Self::Response) -> u64;

    /// Returns the replies in the order of the commands, soon after the deadline at the latest.
    fn send(
        link: &Link,
        in_use: &InUse,
        sending: Sending<Self>,
    ) -> impl Future<Output = Result<Replies<Self::Response>, Status>> + Send;
}

impl Batched for EncodedRound {
    type Response = Applied;

    fn count(&self) -> usize {
        self.len()
    }

    fn index(response: &Applied) -> u64 {
        response.index
    }

    async fn send(link: &Link, in_use: &InUse, sending: Sending<Self>) -> Result<Replies, Status> {
        let began = Instant::now();
        let replies = match sending.as_run(link, in_use).await {
            Some(replies) => replies,
            // Boxed, since the batches on a shared stream would otherwise each keep room for it.
            None => Box::pin(sending.as_items(link)).await,
        };
        link.runs.note_time(sending.open.len(), began, sending.until);
        replies
    }
}

impl Sending<EncodedRound> {
    fn hearing(&self) -> Hearing<'_, Applied> {
        Hearing::new(&self.round.1, self.open.start, self.open.len())
    }

    /// Sends the commands as one run. `None` means that nothing was started, and that they have to go as items.
    async fn as_run(&self, link: &Link, in_use: &InUse) -> Option<Result<Replies, Status>> {
        if !link.runs.are_offered() {
            return None;
        }
        let run = RunItem {
            session: Some(self.first),
            timeout_ms: timeout_ms(Instant::now(), self.until),
            forward: self.forward,
            founding: self.founding.map(|founding| founding.0.to_vec()).unwrap_or_default(),
            ..self.commands().run(self.open.clone())?
        };

        let route = (self.is_first && link.runs.may_share(self.open.len())).then(|| {
            let until = self.until + GRACE;
            let call = NewCall { channel: &link.channel, in_use, payload: run.encoded_len(), overdue: None, until };
            link.runs.lane.route(call, |item| run.encode_raw(item.0))
        });
        let _in_progress = match route {
            Some(Route::Stream(call)) => match self.shared_replies(call).await {
                Some(replies) => return Some(Ok(replies)),
                None => None,
            },
            unshared => unshared,
        };
        Box::pin(self.run_alone(link, run)).await
    }

    /// Waits for the outcomes of a run that shares a stream, unless the node has not started it.
    async fn shared_replies(&self, mut call: SentCall<MachineResult>) -> Option<Replies> {
        let mut hearing = self.hearing();
        let why = loop {
            match call.outcome_by(self.until + GRACE).await {
                StreamOutcome::Part(outcome, later) => {
                    self.take_part(outcome, &mut hearing.replies);
                    call = later;
                }
                StreamOutcome::Overdue(later) => call = later,
                StreamOutcome::Answered(outcome) => {
                    self.take_part(outcome, &mut hearing.replies);
                    break NO_OUTCOME.to_owned();
                }
                StreamOutcome::NotStarted(_) if hearing.replies.iter().all(Option::is_none) => return None,
                StreamOutcome::NotStarted(why) | StreamOutcome::Lost(why) => break why,
            }
        };
        Some(hearing.end(|| CommandReply::Unknown(why.clone())))
    }

    /// As [`as_run`](Self::as_run), on a stream of its own.
    async fn run_alone(&self, link: &Link, run: RunItem) -> Option<Result<Replies, Status>> {
        let run = RunItem { timeout_ms: timeout_ms(Instant::now(), self.until), ..run };
        let request = self.request(tokio_stream::once(RunItems { items: vec![run], cancelled: Vec::new() }));
        let mut service = MachineStreamsClient::new(link.channel()).max_decoding_message_size(MAX_ANSWER);
        match answer_by(self.until, service.submit_runs(request)).await {
            Ok(response) => {
                Some(self.receive(response.into_inner(), |_, outcome, replies| self.take_part(outcome, replies)).await)
            }
            // It may be only this method that a proxy or a node behind a balancer refuses.
            Err(status) if is_final(&status) || detail::<Overloaded>(&status).is_some() => {
                link.runs.note_refusal();
                let unknown = || Ok(vec![CommandReply::Unknown(status.message().to_owned()); self.open.len()]);
                (certainty(&status) != Certainty::NotApplied).then(unknown)
            }
            Err(status) => Some(Err(status)),
        }
    }

    /// Puts an outcome of a run in the places of its commands.
    fn take_part(&self, outcome: MachineResult, replies: &mut [Option<CommandReply<Applied>>]) {
        let (data, index, (part, failure)) = match outcome {
            Ok(MachineAnswer { data, at, run: Some(run), .. }) => (data, at.index, *run),
            Ok(_) => return,
            Err(status) => {
                let reply = CommandReply::of_status(status);
                return replies
                    .iter_mut()
                    .filter(|place| place.is_none())
                    .for_each(|place| *place = Some(reply.clone()));
            }
        };
        if part.last {
            self.round.1.window.store(part.batch_window as usize, Ordering::Relaxed);
        }

        let places = replies.iter_mut().skip(part.first as usize).take(part.count as usize);
        if let Some(status) = failure {
            let reply = CommandReply::of_status(status);
            return places.for_each(|place| *place = Some(reply.clone()));
        }
        let mut data = Bytes::from(data.unwrap_or_default());
        for (nth, (place, len)) in places.zip(part.lengths).enumerate() {
            let response = match usize::try_from(len) {
                Ok(len) if len > data.len() => return,
                len => len.ok().map(|len| data.split_to(len)),
            };
            *place = Some(CommandReply::Final(Ok(Applied { index: index.saturating_add(nth as u64), response })));
        }
    }

    /// Sends each command as an item of a stream that has no others.
    async fn as_items(&self, link: &Link) -> Result<Replies, Status> {
        let request = self.commands().encoding.mark(self.request(tokio_stream::iter(self.messages())));
        let mut service = MachineStreamsClient::new(link.channel()).max_decoding_message_size(MAX_ANSWER);
        let response = match answer_by(self.until, service.submit(request)).await {
            Ok(response) => response,
            Err(status) if detail::<Overloaded>(&status).is_some() => return Ok(self.first_alone(link).await),
            Err(status) => return Err(status),
        };
        if response.metadata().contains_key(TAKES_RUNS) {
            link.runs.note_offer();
        }

        let receiving = self.receive(response.into_inner(), |id, outcome, replies| {
            if let Some(place) = usize::try_from(id).ok().and_then(|nth| replies.get_mut(nth)) {
                *place = Some(reply_of(outcome));
            }
        });
        receiving.await
    }

    /// Reads the attempt's own stream to its end. `take` gets each outcome with its id.
    async fn receive(
        &self,
        mut incoming: Streaming<CallOutcomes>,
        take: impl Fn(u64, MachineResult, &mut [Option<CommandReply<Applied>>]),
    ) -> Result<Replies, Status> {
        let mut hearing = self.hearing();
        let mut reader = MachineOutcomes::default();
        let end = loop {
            let message = match answer_by(self.until, incoming.message()).await {
                Ok(Some(message)) => message,
                Ok(None) => break Status::unknown(NO_OUTCOME),
                // The status says nothing about the commands that have an outcome.
                Err(status) if hearing.replies.iter().any(Option::is_some) || is_too_large(&status) => break status,
                Err(status) => return Err(status),
            };
            for (id, outcome) in reader.read(message, None) {
                take(id, outcome, &mut hearing.replies);
            }
        };

        // Such a message has one command, and the node has started none from there on.
        let is_refused = is_too_large(&end);
        let why = end.message().to_owned();
        let mut refusal = is_refused.then_some(end);
        Ok(hearing.end(|| match refusal.take() {
            Some(refusal) => CommandReply::of_status(refusal),
            None if is_refused => CommandReply::again(BEHIND.to_owned(), 0),
            None => CommandReply::Unknown(why.clone()),
        }))
    }

    /// The id of each item is its position. Every node accepts a message that has several.
    fn messages(&self) -> Vec<SubmitItems> {
        let timeout_ms = timeout_ms(Instant::now(), self.until);
        let mut messages: Vec<SubmitItems> = Vec::new();
        let mut bytes = 0;
        for (id, nth) in (0..).zip(self.open.clone()) {
            let (command, version) = self.commands().command(nth);
            let session = Some(InSession { seq: self.first.seq + id, ..self.first });
            let forward = self.forward;
            let item = SubmitItem { id, command, session, timeout_ms, forward, version, ..SubmitItem::default() };

            bytes += item.command.len();
            match messages.last_mut() {
                Some(message) if bytes <= BYTES && message.items.len() < ITEMS as usize => message.items.push(item),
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
        let (command, version) = self.commands().command(self.open.start);
        let message = MachineSubmitRequest { command, forward: self.forward, session: Some(self.first), version };
        let request = self.commands().encoding.mark(self.request(message));

        let first = reply_of(answer_by(self.until, submit(link.channel(), request)).await);
        let rest = self.open.clone().skip(1).map(|_| CommandReply::again(BEHIND.to_owned(), 0));
        std::iter::once(first).chain(rest).collect()
    }
}

fn reply_of(outcome: MachineResult) -> CommandReply<Applied> {
    match outcome {
        Ok(applied) => {
            CommandReply::Final(Ok(Applied { index: applied.at.index, response: applied.data.map(Bytes::from) }))
        }
        Err(status) => CommandReply::of_status(status),
    }
}

/// Whether the node has ended a stream at a message above its limit.
fn is_too_large(status: &Status) -> bool {
    detail::<Invalid>(status).is_some()
}
