//! The services `Machine` and `MachineCommands`: commands and queries of any state machine, as bytes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

use crate::node::RaftNode;
use crate::node::handle::intake::{Handling, Intake};
use crate::node::panics::guarded;
use crate::node::proposal::envelope::decode_proposed;
use crate::proto::machine_commands_server::MachineCommands;
use crate::proto::machine_server::Machine;
use crate::proto::{
    CloseSessionRequest, CloseSessionResponse, KeepAliveRequest, KeepAliveResponse,
    MachineProposeRequest, MachineProposeResponse, MachineReadRequest, MachineReadResponse,
    MachineSubmitRequest, OpenSessionRequest, OpenSessionResponse,
};
use crate::state_machine::StateMachine;

use super::consistency::{self, at};
use super::sessions;
use crate::grpc::deadline::Deadline;
use crate::grpc::identity::Role;
use crate::grpc::server::authorize::Roles;
use crate::grpc::server::caller::Caller;
use crate::grpc::status::invalid;

/// Queries answered at a time; each has a thread.
pub(crate) const QUERIES: usize = 64;
const CHECK_PANICKED: &str = "the check of the command panicked; see the log of the node";

pub(crate) type Answer<V> = dyn Fn(&V, &[u8]) -> Result<Vec<u8>, Status> + Send + Sync;
/// The host's check of a client's command. Its error is the reason for a refusal.
pub(crate) type Authorize<C> = dyn Fn(&Caller, &C) -> Result<(), String> + Send + Sync;

pub(crate) struct MachineService<S: StateMachine> {
    pub(crate) node: RaftNode<S>,
    pub(crate) intake: Arc<Intake<S>>,
    pub(crate) roles: Roles,
    pub(crate) answer: Arc<Answer<S::View>>,
    pub(crate) authorize: Option<Arc<Authorize<S::Command>>>,
    /// The budget of queries.
    pub(crate) queries: Arc<Semaphore>,
    /// A version that the cluster has reached. Versions never fall, so commands up to it need no check.
    pub(crate) reached: AtomicU32,
}

impl<S: StateMachine> MachineService<S> {
    async fn replicate(
        &self,
        request: Request<MachineSubmitRequest>,
    ) -> Result<Response<MachineProposeResponse>, Status> {
        let caller = self.roles.caller(&request, Role::Writer)?;
        let deadline = Deadline::of(&request);
        let failed = |error| sessions::failed(&self.node, error, deadline);
        let request = request.into_inner();
        let session = sessions::position(request.session).map_err(|error| failed(error.into()))?;
        // This comes before decoding, which an older program would do without the new fields.
        if request.version > self.reached.load(Ordering::Relaxed) {
            let version = u16::try_from(request.version)
                .map_err(|_| invalid("version", "must be at most 65535"))?;
            self.node.check_reached(version).map_err(failed)?;
            self.reached.fetch_max(request.version, Ordering::Relaxed);
        }
        // Bytes that cannot be decoded would stop every replica once they are in the log.
        let command =
            decode_proposed::<S>(&request.command).map_err(|error| failed(error.into()))?;
        if let Some(authorize) = &self.authorize {
            // Clients of every release take this code as final, and as proof that nothing was applied.
            guarded("authorize", || authorize(&caller, &command))
                .unwrap_or_else(|_| Err(CHECK_PANICKED.to_owned()))
                .map_err(Status::permission_denied)?;
        }
        let options = sessions::options(deadline, request.forward);
        let kind = guarded("command_kind", || S::command_kind(&command)).unwrap_or(0);
        let encoded = (kind, self.node.encode(session, &command));
        drop(command);
        let handling = Handling {
            may_refuse: true,
            awaits_local_apply: true,
        };
        let proposed = self.intake.propose(encoded, options, handling).await;
        let (index, response) = proposed.map_err(failed)?;
        let response = guarded("encode_response", || S::encode_response(&response)).unwrap_or(None);
        Ok(Response::new(MachineProposeResponse { response, index }))
    }
}

#[tonic::async_trait]
impl<S: StateMachine> MachineCommands for MachineService<S> {
    async fn submit(
        &self,
        request: Request<MachineSubmitRequest>,
    ) -> Result<Response<MachineProposeResponse>, Status> {
        self.replicate(request).await
    }

    async fn open_session(
        &self,
        request: Request<OpenSessionRequest>,
    ) -> Result<Response<OpenSessionResponse>, Status> {
        self.roles.require(&request, Role::Writer)?;
        sessions::open(&self.node, request).await
    }

    async fn keep_alive(
        &self,
        request: Request<KeepAliveRequest>,
    ) -> Result<Response<KeepAliveResponse>, Status> {
        self.roles.require(&request, Role::Writer)?;
        sessions::keep_alive(&self.node, request).await
    }

    async fn close_session(
        &self,
        request: Request<CloseSessionRequest>,
    ) -> Result<Response<CloseSessionResponse>, Status> {
        self.roles.require(&request, Role::Writer)?;
        sessions::close(&self.node, request).await
    }
}

#[tonic::async_trait]
impl<S: StateMachine> Machine for MachineService<S> {
    async fn propose(
        &self,
        request: Request<MachineProposeRequest>,
    ) -> Result<Response<MachineProposeResponse>, Status> {
        let plain = |MachineProposeRequest { command, forward }| MachineSubmitRequest {
            command,
            forward,
            ..Default::default()
        };
        self.replicate(request.map(plain)).await
    }

    async fn read(
        &self,
        request: Request<MachineReadRequest>,
    ) -> Result<Response<MachineReadResponse>, Status> {
        self.roles.require(&request, Role::Reader)?;
        let deadline = Deadline::of(&request);
        let MachineReadRequest { query, read } = request.into_inner();
        let state = consistency::read_as(&self.node, read, deadline);
        let permit = Arc::clone(&self.queries).acquire_owned();
        // Where each query has a view of its own, the budget also limits the views that are open.
        let (state, permit) = match S::SHARES_VIEWS {
            true => (state.await?, permit.await),
            false => {
                let permit = permit.await;
                (state.await?, permit)
            }
        };
        let (answer, at) = (Arc::clone(&self.answer), Some(at(&state)));
        // A view may read from a disk.
        let answered = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            answer(&state.view, &query)
        });
        let panicked = |_| Status::internal("the query panicked; see the log of the node");
        let answer = answered.await.map_err(panicked)??;
        Ok(Response::new(MachineReadResponse { answer, at }))
    }
}
