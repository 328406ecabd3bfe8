//! The services `Machine` and `MachineCommands`: commands and queries of any state machine, as bytes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use tonic::{Request, Response, Status};

use crate::grpc::intake::{Encoded, Handling, Intake};
use crate::node::panics::guarded;
use crate::node::proposal::pipeline_reply::IndexedOutcome;
use crate::node::{AnyNode, InSession, Untyped};
use crate::proto::machine_commands_server::MachineCommands;
use crate::proto::machine_server::Machine;
use crate::proto::{
    self, CloseSessionRequest, CloseSessionResponse, KeepAliveRequest, KeepAliveResponse, MachineProposeRequest,
    MachineProposeResponse, MachineReadRequest, MachineReadResponse, MachineSubmitRequest, OpenSessionRequest,
    OpenSessionResponse,
};

use super::backlog::Query;
use super::consistency::Wanted;
use super::handlers::{Accepted, ClientCommand, Handlers, Origin, Refusal};
use super::queries::Queries;
use super::sessions;
use crate::error::ProposeError;
use crate::grpc::deadline::Deadline;
use crate::grpc::founding;
use crate::grpc::identity::Role;
use crate::grpc::server::authorize::Roles;
use crate::grpc::server::caller::Caller;
use crate::grpc::status::invalid;
use crate::types::Limit;

/// The longest delay that a client hears of, which is a day. It has to add the delay to its clock.
const MAX_DELAY_MS: u128 = 86_400_000;

// The paths of the unary calls that take the fast path.
pub(crate) const PROPOSE: &str = "/conveyor.raft.v1.Machine/Propose";
pub(crate) const READ: &str = "/conveyor.raft.v1.Machine/Read";
pub(crate) const SUBMIT: &str = "/conveyor.raft.v1.MachineCommands/Submit";

pub(crate) struct MachineService {
    pub(super) node: AnyNode,
    intake: Arc<Intake<Untyped>>,
    pub(super) roles: Roles,
    pub(super) handlers: Handlers,
    pub(super) queries: Arc<Queries>,
    /// A version that the cluster has reached. Versions never fall, so commands up to it need no check.
    reached: AtomicU32,
}

impl MachineService {
    pub(crate) fn new(intake: Arc<Intake<Untyped>>, roles: Roles, handlers: Handlers) -> Self {
        let node = intake.node.clone();
        Self {
            queries: Queries::new(node.clone(), handlers.clone()),
            node,
            intake,
            roles,
            handlers,
            reached: AtomicU32::new(1),
        }
    }

    /// Has to precede [`accept`](Self::accept). It waits only while the cluster does not bind sessions yet.
    #[inline]
    pub(super) async fn learn_session(&self, id: Option<u64>, deadline: Deadline) -> Result<(), Status> {
        match (&self.handlers.session_ids, id) {
            (Some(ids), Some(id)) => ids.learn(&self.node, id, deadline).await,
            _ => Ok(()),
        }
    }

    /// Checks a client's command. Returns its position in its session, and its encoding for the log.
    pub(super) fn accept(
        &self,
        caller: &Caller,
        request: &MachineSubmitRequest,
        origin: Origin,
        deadline: Deadline,
    ) -> Result<(Option<InSession>, Encoded), Status> {
        let session = self.position(caller, request.session, deadline)?;
        let sent = ClientCommand { caller, session, bytes: &request.command, origin };
        let (kind, payload) = self.accept_command(sent, request.version, deadline)?;
        Ok((session, (kind, payload.map(Into::into))))
    }

    /// The position that a caller means by the one that it has `named`.
    pub(super) fn position(
        &self,
        caller: &Caller,
        named: Option<proto::InSession>,
        deadline: Deadline,
    ) -> Result<Option<InSession>, Status> {
        let mut session =
            sessions::position(named).map_err(|error| sessions::failed(&self.node, error.into(), deadline))?;
        if let Some(at) = &mut session {
            self.resolve_session(caller, &mut at.session);
        }
        Ok(session)
    }

    /// Checks a command that needs this `version`, and whose position is known.
    #[inline]
    pub(super) fn accept_command(
        &self,
        sent: ClientCommand<'_>,
        version: u32,
        deadline: Deadline,
    ) -> Result<Accepted, Status> {
        let failed = |error| sessions::failed(&self.node, error, deadline);
        // This comes before decoding, which an older program would do without the new fields.
        if version > self.reached.load(Ordering::Relaxed) {
            let needed = u16::try_from(version).map_err(|_| invalid("version", "must be at most 65535"))?;
            self.node.check_reached(needed).map_err(failed)?;
            self.reached.fetch_max(version, Ordering::Relaxed);
        }

        match self.handlers.accept(&self.node, sent) {
            Ok(accepted) => Ok(accepted),
            Err(Refusal::Invalid(error)) => Err(failed(error.into())),
            // Clients of every release take this code as final, and as proof that nothing was applied.
            Err(Refusal::Denied(why)) => Err(Status::permission_denied(why)),
            Err(Refusal::Later(delay)) => {
                // Rounded up, since a caller that is early would be refused again.
                let retry_after_ms = delay.as_nanos().div_ceil(1_000_000).clamp(1, MAX_DELAY_MS) as u64;
                Err(failed(ProposeError::Overloaded { limit: Limit::Quota, retry_after_ms }))
            }
        }
    }

    /// Replaces the ID that a caller has named by the index of the session that it means.
    fn resolve_session(&self, caller: &Caller, session: &mut u64) {
        if let Some(ids) = &self.handlers.session_ids {
            *session = ids.index(&self.node, caller.name(), *session);
        }
    }

    /// What the caller of a command gets for its outcome.
    pub(super) fn respond(
        &self,
        outcome: IndexedOutcome,
        deadline: Deadline,
    ) -> Result<MachineProposeResponse, Status> {
        let failed = |error| sessions::failed(&self.node, error, deadline);
        let (index, response) = outcome.map_err(failed)?;
        let encode = || (self.handlers.encode_response)(&response);
        let response = guarded("encode_response", encode).unwrap_or(None);
        Ok(MachineProposeResponse { response, index })
    }

    async fn replicate(
        &self,
        request: Request<MachineSubmitRequest>,
    ) -> Result<Response<MachineProposeResponse>, Status> {
        let caller = self.roles.caller(&request, Role::Writer)?;
        let deadline = Deadline::of(&request);
        if let Some(at) = request.get_ref().session {
            sessions::check_founding(&self.node, request.metadata())?;
            self.learn_session(Some(at.session), deadline).await?;
        }

        let origin = Origin::of(request.metadata());
        let request = request.into_inner();
        let (_, encoded) = self.accept(&caller, &request, origin, deadline)?;
        let options = sessions::options(deadline, request.forward);
        // A command that waits would otherwise be in memory twice.
        drop(request);

        let handling = Handling { may_refuse: true, awaits_local_apply: true, proposer: deadline.proposer() };
        let proposed = self.intake.propose(encoded, options, handling);
        let response = self.respond(proposed.await, deadline)?;
        Ok(founding::response(response, self.node.founding()))
    }
}

#[tonic::async_trait]
impl MachineCommands for MachineService {
    async fn submit(&self, request: Request<MachineSubmitRequest>) -> Result<Response<MachineProposeResponse>, Status> {
        self.replicate(request).await
    }

    async fn open_session(
        &self,
        request: Request<OpenSessionRequest>,
    ) -> Result<Response<OpenSessionResponse>, Status> {
        let caller = self.roles.caller(&request, Role::Writer)?;
        let deadline = Deadline::of(&request);
        let mut opened = sessions::open(&self.node, request).await?;
        if let Some(ids) = &self.handlers.session_ids {
            opened.get_mut().session = ids.id(&self.node, caller.name(), opened.get_ref().session, deadline).await?;
        }
        Ok(opened)
    }

    async fn keep_alive(&self, mut request: Request<KeepAliveRequest>) -> Result<Response<KeepAliveResponse>, Status> {
        let caller = self.roles.caller(&request, Role::Writer)?;
        self.learn_session(Some(request.get_ref().session), Deadline::of(&request)).await?;
        self.resolve_session(&caller, &mut request.get_mut().session);
        sessions::keep_alive(&self.node, request).await
    }

    async fn close_session(
        &self,
        mut request: Request<CloseSessionRequest>,
    ) -> Result<Response<CloseSessionResponse>, Status> {
        let caller = self.roles.caller(&request, Role::Writer)?;
        self.learn_session(Some(request.get_ref().session), Deadline::of(&request)).await?;
        self.resolve_session(&caller, &mut request.get_mut().session);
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

    async fn read(&self, request: Request<MachineReadRequest>) -> Result<Response<MachineReadResponse>, Status> {
        let caller = self.roles.caller(&request, Role::Reader)?;
        let wanted = Wanted::of(&request, request.get_ref().read);
        let query = Query {
            caller,
            origin: Origin::of(request.metadata()),
            bytes: request.into_inner().query,
            deadline: wanted.deadline,
        };
        wanted.reach_for(&self.node, 1).await?;
        let response = self.queries.answer(query).await?;
        Ok(founding::response(response, self.node.founding()))
    }
}
