//! The service `MachineStreams`: many commands or queries of any state machine on one stream.

use std::future::ready;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::server::{Grpc, NamedService};
use tonic::{Request, Response, Status, Streaming};
use tower::service_fn;

use super::handlers::Origin;
use super::inbox::Inbox;
use super::machine::{MachineService, PROPOSE, READ, SUBMIT};
use super::query_stream::QueryStream;
use super::run_stream::RunStream;
use super::sessions;
use super::stream_items::{ItemAnswer, OpenCall, Shared, cancelled};
use super::watch::{self as watching, Watches};
use super::watch_rule::{WatchMessages, WatchRule};
use crate::error::ProposeError;
use crate::grpc::deadline::{self, Deadline};
use crate::grpc::identity::Role;
use crate::grpc::options::EdgeLimits;
use crate::grpc::server::budget::stream::StreamAccount;
use crate::grpc::server::call_stream::{CallStreams, Calls, InFlight, MESSAGE_BYTES, Outbox, OutcomeMessages};
use crate::grpc::server::caller::Caller;
use crate::grpc::server::encoded::RawCodec;
use crate::grpc::server::metrics::MethodEntry;
use crate::grpc::server::overload::Overload;
use crate::grpc::server::proposals::{Proposal, Proposals};
use crate::grpc::server::requests::accepting;
use crate::grpc::{READ_STREAM, RUN_STREAM, SUBMIT_STREAM, TAKES_RUNS, WATCH_AFTER_KEY, WATCH_STREAM, founding};
use crate::proto::{MachineSubmitRequest, ReadAt, SubmitItem, machine_streams_server};
use crate::types::Incarnation;

#[derive(Clone)]
pub(crate) struct MachineStreams(Arc<Shared>);

impl MachineStreams {
    pub(crate) fn new(
        machine: Arc<MachineService>,
        limits: EdgeLimits,
        closing: watch::Receiver<bool>,
        overload: &Arc<Overload>,
    ) -> Self {
        let labels = machine.node.labels();
        Self(Arc::new(Shared {
            watches: Watches::new(&machine.node, limits, closing.clone()),
            streams: CallStreams::new(machine.node.clone(), limits, closing, overload),
            machine,
            max_message: limits.max_message(),
            propose_metrics: MethodEntry::of_path(labels, PROPOSE),
            submit_metrics: MethodEntry::of_path(labels, SUBMIT),
            read_metrics: MethodEntry::of_path(labels, READ),
        }))
    }

    fn submit(&self, request: Request<Inbox>) -> Result<Response<OutcomeMessages>, Status> {
        let machine = &self.0.machine;
        let (caller, deadline) = machine.admit_stream(&request)?;
        let origin = Origin::of(request.metadata());
        let inbox = request.into_inner();
        let commands = CommandStream {
            inbox: inbox.clone(),
            shared: Arc::clone(&self.0),
            caller,
            origin,
            proposals: Proposals::new(machine.node.clone(), deadline.proposer()),
        };
        let mut response = self.0.streams.open(commands, inbox)?;
        response.metadata_mut().insert(TAKES_RUNS, 1_u16.into());
        Ok(response)
    }

    fn submit_runs(&self, request: Request<Inbox>) -> Result<Response<OutcomeMessages>, Status> {
        let machine = &self.0.machine;
        let (caller, deadline) = machine.admit_stream(&request)?;
        let inbox = request.into_inner();
        self.0.streams.open(RunStream::new(Arc::clone(&self.0), inbox.clone(), caller, deadline.proposer()), inbox)
    }

    fn read(&self, request: Request<Inbox>) -> Result<Response<OutcomeMessages>, Status> {
        let caller = self.0.machine.roles.caller(&request, Role::Reader)?;
        let origin = Origin::of(request.metadata());
        let inbox = request.into_inner();
        let queries = QueryStream::new(Arc::clone(&self.0), inbox.clone(), caller, origin);
        self.0.streams.open(queries, inbox)
    }

    async fn watch(self, request: Request<Bytes>, decode: watching::Decode) -> Result<Response<WatchMessages>, Status> {
        let machine = &self.0.machine;
        let caller = machine.roles.caller(&request, Role::Reader)?;
        let request = watching::checked(request, decode)?;
        let rule = WatchRule::admit(machine, caller, &request)?;

        let opened = (machine.handlers.open_watch)(&self.0.watches, machine.node.clone(), request).await?;
        Ok(opened.map(|messages| match rule {
            Some(rule) => rule.enforce(messages),
            None => messages.boxed(),
        }))
    }
}

impl NamedService for MachineStreams {
    const NAME: &'static str = machine_streams_server::SERVICE_NAME;
}

/// The generated server would decode a whole message before it could check the number of its items.
impl Service<http::Request<Body>> for MachineStreams {
    type Response = http::Response<Body>;
    type Error = !;
    type Future = BoxFuture<'static, Result<Self::Response, !>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        let service = self.clone();
        let limit = self.0.max_message.max(MESSAGE_BYTES);
        let mut grpc = accepting!(Grpc::new(RawCodec), limit);
        let open = match request.uri().path() {
            SUBMIT_STREAM => Self::submit,
            RUN_STREAM => Self::submit_runs,
            READ_STREAM => Self::read,
            path @ (WATCH_STREAM | WATCH_AFTER_KEY) => {
                let decode: watching::Decode = if path == WATCH_STREAM { watching::plain } else { watching::after_key };
                let method = service_fn(move |request| service.clone().watch(request, decode));
                return Box::pin(async move { Ok(grpc.server_streaming(method, request).await) });
            }
            _ => return Box::pin(ready(Ok(Status::unimplemented("").into_http()))),
        };

        let account = request.extensions_mut().remove::<Arc<StreamAccount>>();
        let mut counted = account.map(|account| Inbox::new(account.read(&mut request, limit)));
        let method = service_fn(move |request: Request<Streaming<Bytes>>| {
            let inbox = |messages| counted.take().unwrap_or_else(|| Inbox::new(messages));
            ready(open(&service, request.map(inbox)))
        });
        Box::pin(async move { Ok(grpc.streaming(method, request).await) })
    }
}

struct CommandStream {
    inbox: Inbox,
    shared: Arc<Shared>,
    caller: Caller,
    origin: Origin,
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
        if self.inbox.is_cancelled(item.id) {
            return Err(cancelled());
        }
        // The items before it may have taken all its time.
        if deadline.left().is_zero() {
            let late = ProposeError::Deadline;
            return Err(sessions::failed(&machine.node, late, deadline));
        }
        // It would use up the caller's quota, although it cannot enter the log.
        if !machine.handlers.throttles.is_empty() && !item.unordered && self.proposals.is_broken() {
            return Err(sessions::failed(&machine.node, ProposeError::Overtaking, deadline));
        }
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
        let (session, encoded) = machine.accept(&self.caller, &request, self.origin, deadline)?;

        Ok(Proposal {
            encoded,
            named_session: request.session.map(|at| at.session),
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
        self.inbox.catch_up().await;
        let own_founding = self.shared.machine.node.founding();
        // The items of a message have arrived together, although forwarding may have to wait between them.
        let arrival = self.inbox.arrival();
        let room = self.inbox.room();

        for encoded in items {
            let shared = &self.shared;
            let Some(item) = shared.admit::<SubmitItem>(encoded, &shared.submit_metrics, outbox) else {
                // The refused item may have been an ordered command.
                self.proposals.note_refusal(false);
                continue;
            };

            let method = match item.session.is_none() && item.version <= 1 {
                true => &shared.propose_metrics,
                false => &shared.submit_metrics,
            };
            let call = OpenCall { id: item.id, metrics: method.begin(), _room: room.clone() };
            let deadline = Deadline::after(arrival, deadline::of_item(item.timeout_ms));
            let unordered = item.unordered;
            let learnt = shared.machine.learn_session(item.session.map(|at| at.session), deadline).await;
            match learnt.and_then(|()| self.accept(item, encoded.len(), deadline, own_founding)) {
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
            let reply = machine.respond(outcome, deadline).map(|applied| ItemAnswer {
                data: applied.response,
                at: Some(ReadAt { index: applied.index, ..Default::default() }),
            });
            call.answer(reply, outbox);
        });
        finished.await;
    }

    fn in_flight(&self) -> InFlight {
        self.proposals.in_flight()
    }

    fn in_window(&self) -> usize {
        // The leader has to see those with long deadlines, or it gives their time to commands that pass them.
        self.in_flight().count - self.proposals.patient
    }

    fn caller(&self) -> Option<&Caller> {
        Some(&self.caller)
    }
}
