//! The service `Router`.

use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio_stream::Empty;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::error::ReadError;
use crate::node::RaftNode;
use crate::proto::machine_commands_server::MachineCommands;
use crate::proto::router_server::Router;
use crate::proto::{
    self, CloseSessionRequest, CloseSessionResponse, GetStateRequest, KeepAliveRequest, KeepAliveResponse, ListAnswer,
    OpenSessionRequest, OpenSessionResponse, ProposeBatchRequest, ProposeBatchResponse, ProposeRequest,
    ProposeResponse, ProposeStreamRequest, ProposeStreamResponse, ReadAnswer, ReadOptions, ReadRequest, StatePart,
    SummaryRequest, SummaryResponse, WatchRequest, WatchResponse,
};
use crate::types::Limit;

use super::audit;
use super::long_lists::Lists;
use super::pagination::{self, AppliedState, Page, PinnedStates};
use super::propose::{self, Commands, Refusal, Sender, answer};
use super::propose_stream::ProposalStream;
use super::reads::{self, List, Single};
use crate::grpc::EdgeLimits;
use crate::grpc::Role;
use crate::grpc::deadline::{self, Deadline};
use crate::grpc::founding;
use crate::grpc::server::authorize::Roles;
use crate::grpc::server::call_stream::{CallStreams, OutcomeMessages};
use crate::grpc::server::encoded::{AHEAD, EncodedMessages};
use crate::grpc::server::lifetime::until_ending;
use crate::grpc::server::overload::Overload;
use crate::grpc::services::consistency::{Wanted, at};
use crate::grpc::services::sessions;
use crate::grpc::services::watch::{self as watching, Watches};
use crate::grpc::status::{invalid, overloaded, rejected, unread};

type ReadResult<Q> = Result<Response<<Q as ReadRequest>::Answer>, Status>;

/// Most commands in a batch.
const MAX_BATCH: usize = 4096;
/// Whole states sent at a time; each holds the state and a thread that waits for its caller.
const STATES: usize = 64;

pub(crate) struct RouterService {
    node: RaftNode,
    commands: Commands,
    roles: Roles,
    streams: CallStreams,
    watches: Watches,
    /// The budget of states being sent.
    states: Arc<Semaphore>,
    lists: Lists,
    /// States that are kept for lists in progress.
    pinned: Arc<PinnedStates>,
}

impl RouterService {
    pub(crate) fn new(
        commands: Commands,
        limits: EdgeLimits,
        closing: watch::Receiver<bool>,
        overload: &Arc<Overload>,
    ) -> Self {
        let node = commands.node.clone();
        let in_use = &node.context().in_use;
        Self {
            streams: CallStreams::new(node.untyped(), limits, closing.clone(), overload),
            watches: Watches::new(&node, limits, closing).with_cheap_views(),
            states: in_use.semaphore("states being sent", STATES),
            lists: Lists::new(in_use),
            node,
            roles: commands.machine.roles.clone(),
            commands,
            pinned: Arc::default(),
        }
    }

    /// The applied state. Waits for a state machine that hangs without blocking a thread.
    async fn newest(&self, deadline: Deadline) -> Result<AppliedState, Status> {
        self.node.applied_within(deadline.left()).await.ok_or_else(|| unread(&ReadError::Deadline, &self.node))
    }

    async fn single<Q: Single>(&self, mut request: Request<Q>) -> ReadResult<Q> {
        self.roles.require(&request, Role::Reader)?;
        let options = *request.get_mut().read();
        let wanted = Wanted::of(&request, options);
        let request = request.into_inner();
        let state = wanted.read(&self.node).await?;
        let mut answer = request.answer(&state.view);
        *answer.at() = Some(at(&state));
        Ok(founding::response(answer, self.node.founding()))
    }

    async fn list<Q: List>(&self, mut request: Request<Q>) -> ReadResult<Q> {
        self.roles.require(&request, Role::Reader)?;
        let options = *request.get_mut().read();
        let read = Wanted::of(&request, options);
        let asked = deadline::asked(&request);
        let mut request = request.into_inner();
        let token = pagination::token(&mut request)?;

        let state = match &token {
            None => read.read(&self.node).await?,
            Some(token) => {
                let newest = self.newest(read.deadline).await?;
                self.pinned.state(token.index, newest)?
            }
        };

        let wanted_page = request.page().take();
        let listed = Arc::clone(&state);
        let answered = self.lists.answer(asked, move |effort| {
            let mut page = Page::new(wanted_page.as_ref(), token.as_ref(), effort);
            let mut answer = request.clone().answer(&listed.view, &mut page);
            *answer.at() = Some(at(&listed));
            *answer.next_page_token() = page.next(&request, listed.id.index).unwrap_or_default();
            answer
        });
        let mut response = answered.await?;

        if !response.get_mut().next_page_token().is_empty() {
            self.pinned.keep(state);
        }
        founding::write(response.metadata_mut(), self.node.founding());
        Ok(response)
    }

    /// Handles a call of `ProposeStream`.
    pub(crate) fn proposals(&self, request: Request<Streaming<Bytes>>) -> Result<Response<OutcomeMessages>, Status> {
        let (caller, deadline) = self.commands.machine.admit_stream(&request)?;
        let commands = ProposalStream::new(self.commands.clone(), Sender::of(&request, &caller, deadline), caller);
        self.streams.open(commands, until_ending(request))
    }

    /// Handles a call of `Watch`.
    pub(crate) async fn changes(self: Arc<Self>, request: Request<Bytes>) -> Result<Response<EncodedMessages>, Status> {
        self.roles.require(&request, Role::Reader)?;
        self.watches.open(&self.node, watching::checked(request, watching::plain)?).await
    }
}

/// Methods of [`Router`] that `single` or `list` answers, as `async_trait` would write them.
macro_rules! reads {
    ($($answer:ident $method:ident($request:ident);)*) => {$(
        fn $method<'a, 'b>(
            &'a self,
            request: Request<proto::$request>,
        ) -> Pin<Box<dyn Future<Output = ReadResult<proto::$request>> + Send + 'b>>
        where
            'a: 'b,
            Self: 'b,
        {
            Box::pin(self.$answer(request))
        }
    )*};
}

#[tonic::async_trait]
impl Router for RouterService {
    async fn propose(&self, request: Request<ProposeRequest>) -> Result<Response<ProposeResponse>, Status> {
        let machine = &self.commands.machine;
        let (caller, deadline) = machine.admit(&request, request.get_ref().session.map(|at| at.session)).await?;
        let sender = Sender::of(&request, &caller, deadline);
        let request = request.into_inner();
        let at = machine.resolve(&caller, request.session).map_err(Refusal::from)?;
        let mut command = propose::read(request.command).map_err(Refusal::from)?;
        self.commands.check(&sender, &mut command).await?;

        let mut audit = audit::begin(&sender.origin, &command);
        let proposed = self.commands.propose(at, &command, deadline, request.forward).await;
        let response = proposed.map_err(|error| sessions::failed(&self.node, error, deadline));
        audit::settle(audit.as_deref_mut(), &response);
        answer(response?).map(Response::new).map_err(|refusal| rejected(&refusal))
    }

    async fn propose_batch(
        &self,
        request: Request<ProposeBatchRequest>,
    ) -> Result<Response<ProposeBatchResponse>, Status> {
        let session = request.get_ref().session.map(|at| at.session);
        let (caller, deadline) = self.commands.machine.admit(&request, session).await?;
        let count = request.get_ref().commands.len();
        if count > MAX_BATCH {
            let why = format!("are {count}, at most {MAX_BATCH} fit in a batch");
            return Err(invalid("commands", why));
        }

        let commands = ProposalStream::new(self.commands.clone(), Sender::of(&request, &caller, deadline), caller);
        let outcomes = commands.batch(&self.streams, request.into_inner()).await?;
        Ok(Response::new(ProposeBatchResponse { outcomes }))
    }

    type ProposeStreamStream = Empty<Result<ProposeStreamResponse, Status>>;

    /// Never called: [`proposals`](Self::proposals) handles these calls.
    async fn propose_stream(
        &self,
        _: Request<Streaming<ProposeStreamRequest>>,
    ) -> Result<Response<Self::ProposeStreamStream>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn open_session(
        &self,
        request: Request<OpenSessionRequest>,
    ) -> Result<Response<OpenSessionResponse>, Status> {
        self.commands.machine.open_session(request).await
    }

    async fn keep_alive(&self, request: Request<KeepAliveRequest>) -> Result<Response<KeepAliveResponse>, Status> {
        self.commands.machine.keep_alive(request).await
    }

    async fn close_session(
        &self,
        request: Request<CloseSessionRequest>,
    ) -> Result<Response<CloseSessionResponse>, Status> {
        self.commands.machine.close_session(request).await
    }

    type GetStateStream = ReceiverStream<Result<StatePart, Status>>;

    async fn get_state(&self, request: Request<GetStateRequest>) -> Result<Response<Self::GetStateStream>, Status> {
        self.roles.require(&request, Role::Reader)?;
        let GetStateRequest { at_least_index, consistency } = *request.get_ref();
        let wanted = Wanted::of(&request, Some(ReadOptions { at_least_index, consistency }));

        let Ok(permit) = Arc::clone(&self.states).try_acquire_owned() else {
            return Err(overloaded(Limit::StateTransfers));
        };
        let state = wanted.read(&self.node).await?;

        let (send, receive) = mpsc::channel(AHEAD);
        let node = self.node.clone();
        let runtime = tokio::runtime::Handle::current();
        // Converting a large state would block other calls.
        tokio::task::spawn_blocking(move || {
            reads::state_parts(&state, |part| {
                let slot = watching::reserve(&send, node.until_outdated(state.id.index));
                let Some(slot) = runtime.block_on(slot) else {
                    watching::end_stalled(&send);
                    return false;
                };
                slot.send(Ok(part));
                true
            });
            drop(permit);
        });

        Ok(founding::response(ReceiverStream::new(receive), self.node.founding()))
    }

    async fn summary(&self, request: Request<SummaryRequest>) -> Result<Response<SummaryResponse>, Status> {
        self.roles.require(&request, Role::Reader)?;
        let SummaryRequest { at_least_index, consistency } = *request.get_ref();
        let wanted = Wanted::of(&request, Some(ReadOptions { at_least_index, consistency }));
        let state = wanted.read(&self.node).await?;
        Ok(founding::response(reads::summary(&state), self.node.founding()))
    }

    type WatchStream = Empty<Result<WatchResponse, Status>>;

    /// Never called: [`changes`](Self::changes) handles these calls.
    async fn watch(&self, _: Request<WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        Err(Status::unimplemented(""))
    }

    reads! {
        single get_service(GetServiceRequest);
        single get_pipeline(GetPipelineRequest);
        single get_sidecar(GetSidecarRequest);
        single get_group(GetGroupRequest);
        single partition_owner(PartitionOwnerRequest);
        single get_service_checkpoint(GetServiceCheckpointRequest);
        list list_services(ListServicesRequest);
        list list_pipelines(ListPipelinesRequest);
        list list_sidecars(ListSidecarsRequest);
        list get_assignments(GetAssignmentsRequest);
        list locate_service(LocateServiceRequest);
        list list_groups(ListGroupsRequest);
        list get_source_offsets(GetSourceOffsetsRequest);
        list get_group_offsets(GetGroupOffsetsRequest);
        list get_watermarks(GetWatermarksRequest);
        list get_pipeline_checkpoints(GetPipelineCheckpointsRequest);
    }
}
