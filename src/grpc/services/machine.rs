//! The services `Machine` and `MachineCommands`: commands and queries of any state machine, as bytes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

use crate::node::handle::intake::{Handling, Intake};
use crate::node::panics::guarded;
use crate::node::{AnyNode, Untyped};
use crate::proto::machine_commands_server::MachineCommands;
use crate::proto::machine_server::Machine;
use crate::proto::{
    CloseSessionRequest, CloseSessionResponse, KeepAliveRequest, KeepAliveResponse,
    MachineProposeRequest, MachineProposeResponse, MachineReadRequest, MachineReadResponse,
    MachineSubmitRequest, OpenSessionRequest, OpenSessionResponse,
};

use super::consistency::{self, at};
use super::handlers::{ClientCommand, Handlers, Refusal};
use super::sessions;
use crate::grpc::deadline::Deadline;
use crate::grpc::identity::Role;
use crate::grpc::server::authorize::Roles;
use crate::grpc::status::invalid;

/// Queries answered at a time; each has a thread.
pub(crate) const QUERIES: usize = 64;

pub(crate) struct MachineService {
    pub(crate) node: AnyNode,
    pub(crate) intake: Arc<Intake<Untyped>>,
    pub(crate) roles: Roles,
    pub(crate) handlers: Handlers,
    /// The budget of queries.
    pub(crate) queries: Arc<Semaphore>,
    /// A version that the cluster has reached. Versions never fall, so commands up to it need no check.
    pub(crate) reached: AtomicU32,
}

impl MachineService {
    async fn replicate(
        &self,
        request: Request<MachineSubmitRequest>,
    ) -> Result<Response<MachineProposeResponse>, Status> {
        let caller = self.roles.caller(&request, Role::Writer)?;
        let deadline = Deadline::of(&request);
        let failed = |error| sessions::failed(&self.node, error, deadline);
        if request.get_ref().session.is_some() {
            sessions::check_founding(&self.node, request.metadata())?;
        }
        let request = request.into_inner();
        let session = sessions::position(request.session).map_err(|error| failed(error.into()))?;
        // This comes before decoding, which an older program would do without the new fields.
        if request.version > self.reached.load(Ordering::Relaxed) {
            let version = u16::try_from(request.version)
                .map_err(|_| invalid("version", "must be at most 65535"))?;
            self.node.check_reached(version).map_err(failed)?;
            self.reached.fetch_max(request.version, Ordering::Relaxed);
        }
        let sent = ClientCommand {
            caller: &caller,
            session,
            bytes: &request.command,
        };
        let encoded = match self.handlers.accept(&self.node, sent) {
            Ok(encoded) => encoded,
            Err(Refusal::Invalid(error)) => return Err(failed(error.into())),
            // Clients of every release take this code as final, and as proof that nothing was applied.
            Err(Refusal::Denied(why)) => return Err(Status::permission_denied(why)),
        };
        let options = sessions::options(deadline, request.forward);
        let handling = Handling {
            may_refuse: true,
            awaits_local_apply: true,
        };
        let proposed = self
            .intake
            .propose_untyped(encoded, options, handling)
            .await;
        let (index, response) = proposed.map_err(failed)?;
        let encode = || (self.handlers.encode_response)(&response);
        let response = guarded("encode_response", encode).unwrap_or(None);
        Ok(Response::new(MachineProposeResponse { response, index }))
    }
}

#[tonic::async_trait]
impl MachineCommands for MachineService {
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
impl Machine for MachineService {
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
        let state = consistency::read_untyped(&self.node, read, deadline);
        let permit = Arc::clone(&self.queries).acquire_owned();
        // Where each query has a view of its own, the budget also limits the views that are open.
        let (state, permit) = if self.handlers.shares_views {
            (state.await?, permit.await)
        } else {
            let permit = permit.await;
            (state.await?, permit)
        };
        let (answer, at) = (Arc::clone(&self.handlers.answer), Some(at(&state)));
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
