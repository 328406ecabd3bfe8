//! The service `MachineStreams`: many commands or queries of any state machine on one stream.

use std::convert::Infallible;
use std::future::{poll_fn, ready};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, Stream};
use prost::Message;
use tokio::sync::{Semaphore, watch};
use tokio::task::coop::unconstrained;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::server::{Grpc, NamedService};
use tonic::{Code, Request, Response, Status, Streaming};
use tower::service_fn;

use super::consistency::Wanted;
use super::machine::{MachineService, PROPOSE, READ, SUBMIT};
use super::queries::WORKERS;
use super::sessions;
use super::watch::Watches;
use crate::grpc::deadline::{self, Deadline};
use crate::grpc::identity::Role;
use crate::grpc::options::EdgeLimits;
use crate::grpc::server::call_stream::{
    CallStreams, Calls, InFlight, MESSAGE_BYTES, Outbox, OutcomeMessages,
};
use crate::grpc::server::caller::Caller;
use crate::grpc::server::encoded::{Encoded, RawCodec};
use crate::grpc::server::metrics::{Call, MethodEntry};
use crate::grpc::server::proposals::{Proposal, Proposals};
use crate::grpc::server::requests::accepting;
use crate::grpc::status::invalid;
use crate::grpc::{READ_STREAM, SUBMIT_STREAM, WATCH_STREAM, call_failure, founding};
use crate::proto::fields::FieldReader;
use crate::proto::{
    CallOutcome, MachineSubmitRequest, ReadAt, ReadItem, SubmitItem, machine_streams_server,
};
use crate::types::Incarnation;

/// The most outcomes of queries that are collected at once.
const RECEIVE_BATCH: usize = 1024;

#[derive(Clone)]
pub(crate) struct MachineStreams(Arc<Shared>);

struct Shared {
    machine: Arc<MachineService>,
    streams: CallStreams,
    watches: Watches,
    /// The edge's limit for a request, which holds for each item. A message may always have [`MESSAGE_BYTES`], since
    /// clients do not know the limit when they gather their calls.
    max_message: usize,
    /// An item is counted as the unary call that it stands for.
    propose_metrics: Arc<MethodEntry>,
    submit_metrics: Arc<MethodEntry>,
    read_metrics: Arc<MethodEntry>,
}

impl MachineStreams {
    pub(crate) fn new(
        machine: Arc<MachineService>,
        limits: EdgeLimits,
        closing: watch::Receiver<bool>,
    ) -> Self {
        let labels = machine.node.labels();
        Self(Arc::new(Shared {
            watches: Watches::new(
                &machine.node,
                machine.roles.clone(),
                limits,
                closing.clone(),
            ),
            streams: CallStreams::new(machine.node.clone(), limits, closing),
            machine,
            max_message: limits.max_message_bytes,
            propose_metrics: MethodEntry::of_path(labels, PROPOSE),
            submit_metrics: MethodEntry::of_path(labels, SUBMIT),
            read_metrics: MethodEntry::of_path(labels, READ),
        }))
    }

    fn submit(
        &self,
        request: Request<Streaming<Bytes>>,
    ) -> Result<Response<OutcomeMessages>, Status> {
        let machine = &self.0.machine;
        let caller = machine.roles.caller(&request, Role::Writer)?;
        sessions::check_founding(&machine.node, request.metadata())?;
        let commands = CommandStream {
            shared: Arc::clone(&self.0),
            caller,
            proposals: Proposals::new(machine.node.clone()),
        };
        self.0.streams.open(commands, request.into_inner())
    }

    fn read(
        &self,
        request: Request<Streaming<Bytes>>,
    ) -> Result<Response<OutcomeMessages>, Status> {
        self.0.machine.roles.require(&request, Role::Reader)?;
        let queries = QueryStream {
            context: Arc::new(QueryContext {
                shared: Arc::clone(&self.0),
                running: Semaphore::new(WORKERS),
            }),
            pending: FuturesUnordered::new(),
            bytes: 0,
        };
        self.0.streams.open(queries, request.into_inner())
    }

    async fn watch(self, request: Request<Bytes>) -> Result<Response<Encoded>, Status> {
        let machine = &self.0.machine;
        (machine.handlers.open_watch)(&self.0.watches, machine.node.clone(), request).await
    }
}

impl NamedService for MachineStreams {
    const NAME: &'static str = machine_streams_server::SERVICE_NAME;
}

/// The generated server would decode a whole message before it could check the number of its items.
impl Service<http::Request<Body>> for MachineStreams {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let service = self.clone();
        let mut grpc = accepting!(Grpc::new(RawCodec), self.0.max_message.max(MESSAGE_BYTES));
        let open = match request.uri().path() {
            SUBMIT_STREAM => Self::submit,
            READ_STREAM => Self::read,
            WATCH_STREAM => {
                let method = service_fn(move |request| service.clone().watch(request));
                return Box::pin(async move { Ok(grpc.server_streaming(method, request).await) });
            }
            _ => return Box::pin(ready(Ok(Status::unimplemented("").into_http()))),
        };
        let method = service_fn(move |request| ready(open(&service, request)));
        Box::pin(async move { Ok(grpc.streaming(method, request).await) })
    }
}

/// An item that has no outcome yet.
struct OpenCall {
    /// Chosen by the caller.
    id: u64,
    metrics: Call,
}

/// What a call that succeeds returns.
struct Reply {
    data: Option<Vec<u8>>,
    at: Option<ReadAt>,
}

impl OpenCall {
    fn answer(mut self, reply: Result<Reply, Status>, outbox: &mut Outbox) {
        self.metrics.began_to_answer();
        (self.metrics).end(reply.as_ref().err().map_or(Code::Ok, Status::code));
        let mut outcome = CallOutcome {
            id: self.id,
            ..Default::default()
        };
        match reply {
            Ok(Reply { data, at }) => {
                outcome.data = data;
                outcome.at = at;
            }
            Err(status) => outcome.failure = Some(call_failure::of_status(&status)),
        }
        let Some(data) = outcome.data.take_if(|data| data.len() > MESSAGE_BYTES) else {
            return outbox.push(|fields| outcome.encode_raw(fields.0));
        };
        let mut rest = Bytes::from(data);
        outbox.push_large(move |fields| {
            let part = rest.split_to(rest.len().min(MESSAGE_BYTES));
            let more = !rest.is_empty();
            let part = CallOutcome {
                id: outcome.id,
                data: Some(part.into()),
                more,
                at: outcome.at.filter(|_| !more),
                failure: None,
            };
            part.encode_raw(fields.0);
            more
        });
    }
}

impl Shared {
    /// Decodes an item, unless it has to be refused. It is then refused alone, under the id with which it begins.
    fn admit<I: Message + Default>(
        &self,
        encoded: &[u8],
        method: &MethodEntry,
        outbox: &mut Outbox,
    ) -> Option<I> {
        let limit = self.max_message;
        let refusal = if let Some(closing) = self.streams.refusal() {
            closing
        } else if encoded.len() > limit {
            invalid(
                "message",
                format!(
                    "the item has {} bytes, and the limit is {limit}",
                    encoded.len()
                ),
            )
        } else {
            match I::decode(encoded) {
                Ok(item) => return Some(item),
                Err(error) => invalid("message", error.to_string()),
            }
        };
        let call = OpenCall {
            id: FieldReader(encoded).number(1).unwrap_or_default(),
            metrics: method.begin(),
        };
        call.answer(Err(refusal), outbox);
        None
    }
}

struct CommandStream {
    shared: Arc<Shared>,
    caller: Caller,
    proposals: Proposals<(OpenCall, Deadline)>,
}

impl CommandStream {
    /// Makes the checks of the unary call. `own_founding` is that of this node's cluster.
    fn accept(
        &self,
        item: SubmitItem,
        bytes: usize,
        deadline: Deadline,
        own_founding: Incarnation,
    ) -> Result<Proposal, Status> {
        let machine = &self.shared.machine;
        if item.session.is_some() && !item.founding.is_empty() {
            let named = founding::from_bytes(&item.founding);
            sessions::compare_foundings(&machine.node, own_founding, named)?;
        }
        let request = MachineSubmitRequest {
            command: item.command,
            forward: item.forward,
            session: item.session,
            version: item.version,
        };
        let (session, encoded) = machine.accept(&self.caller, &request, 0, deadline)?;
        Ok(Proposal {
            encoded,
            session,
            unordered: item.unordered,
            options: sessions::options(deadline, item.forward),
            awaits_local_apply: true,
            bytes,
        })
    }
}

impl Calls for CommandStream {
    const ACTS_AS_UNARY: bool = true;

    async fn start(&mut self, items: &[&[u8]], outbox: &mut Outbox) -> Result<(), Status> {
        let own_founding = self.shared.machine.node.founding();
        // The items of a message have arrived together, although forwarding may have to wait between them.
        let arrival = std::time::Instant::now();
        for encoded in items {
            let shared = &self.shared;
            let Some(item) = shared.admit::<SubmitItem>(encoded, &shared.submit_metrics, outbox)
            else {
                // It may have been an ordered one.
                self.proposals.note_refusal(false);
                continue;
            };
            let method = match item.session.is_none() && item.version <= 1 {
                true => &shared.propose_metrics,
                false => &shared.submit_metrics,
            };
            let call = OpenCall {
                id: item.id,
                metrics: method.begin(),
            };
            let deadline = Deadline::after(arrival, deadline::of_item(item.timeout_ms));
            let unordered = item.unordered;
            match self.accept(item, encoded.len(), deadline, own_founding) {
                Ok(proposal) => self.proposals.submit((call, deadline), proposal).await,
                Err(status) => {
                    self.proposals.note_refusal(unordered);
                    call.answer(Err(status), outbox);
                }
            }
        }
        Ok(())
    }

    async fn finish(&mut self, outbox: &mut Outbox) {
        let machine = &self.shared.machine;
        let finished = self.proposals.finish(|(call, deadline), outcome| {
            let reply = machine.respond(outcome, deadline).map(|applied| Reply {
                data: applied.response,
                at: Some(ReadAt {
                    index: applied.index,
                    ..Default::default()
                }),
            });
            call.answer(reply, outbox);
        });
        finished.await;
    }

    fn in_flight(&self) -> InFlight {
        self.proposals.in_flight()
    }
}

struct QueryStream {
    context: Arc<QueryContext>,
    pending: FuturesUnordered<BoxFuture<'static, EndedQuery>>,
    /// The sum of the lengths of the pending items.
    bytes: usize,
}

/// What the queries of one stream share.
struct QueryContext {
    shared: Arc<Shared>,
    /// A permit for each query that is with the workers. They return only while the stream polls its queries, so this
    /// bounds the answers that pile up for a caller that does not read them.
    running: Semaphore,
}

struct EndedQuery {
    call: OpenCall,
    /// The length of its item.
    bytes: usize,
    reply: Result<Reply, Status>,
}

impl QueryContext {
    async fn answer(&self, item: ReadItem) -> Result<Reply, Status> {
        let machine = &self.shared.machine;
        let timeout = deadline::of_item(item.timeout_ms);
        let deadline = Deadline::after(std::time::Instant::now(), timeout);
        let wanted = Wanted {
            options: item.read.unwrap_or_default(),
            founding: founding::from_bytes(&item.founding),
            deadline,
        };
        let answering = async {
            wanted.reach(&machine.node).await?;
            // The semaphore is never closed.
            let _running = self.running.acquire().await;
            machine.queries.answer(item.query, deadline).await
        };
        let response = tokio::select! {
            biased;
            response = answering => response?,
            status = deadline::expiry_after(timeout) => return Err(status),
        };
        Ok(Reply {
            data: Some(response.answer),
            at: response.at,
        })
    }
}

impl Calls for QueryStream {
    const ACTS_AS_UNARY: bool = true;

    async fn start(&mut self, items: &[&[u8]], outbox: &mut Outbox) -> Result<(), Status> {
        let shared = &self.context.shared;
        let method = &shared.read_metrics;
        for encoded in items {
            let Some(item) = shared.admit::<ReadItem>(encoded, method, outbox) else {
                continue;
            };
            let call = OpenCall {
                id: item.id,
                metrics: method.begin(),
            };
            let bytes = encoded.len();
            self.bytes += bytes;
            let context = Arc::clone(&self.context);
            // The task's budget would end in the middle of a batch, and the rest would be polled in vain. `finish`
            // limits the work of one poll instead.
            self.pending.push(Box::pin(unconstrained(async move {
                let reply = context.answer(item).await;
                EndedQuery { call, bytes, reply }
            })));
        }
        Ok(())
    }

    async fn finish(&mut self, outbox: &mut Outbox) {
        let mut ended = 0;
        let collecting = poll_fn(|context| {
            while ended < RECEIVE_BATCH
                && let Poll::Ready(Some(query)) = Pin::new(&mut self.pending).poll_next(context)
            {
                ended += 1;
                self.bytes -= query.bytes;
                query.call.answer(query.reply, outbox);
                if outbox.is_crowded() {
                    break;
                }
            }
            match ended {
                0 => Poll::Pending,
                _ => Poll::Ready(()),
            }
        });
        collecting.await;
    }

    fn in_flight(&self) -> InFlight {
        InFlight {
            count: self.pending.len(),
            bytes: self.bytes,
        }
    }
}
