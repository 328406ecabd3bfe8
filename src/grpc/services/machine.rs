//! The services `Machine` and `MachineCommands`: commands and queries of any state machine, as bytes.
//!
//! A state machine with gRPC services of its own converts their calls, and has them served here too.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use tonic::{Request, Response, Status};

use crate::grpc::intake::{Encoded, Handling, Intake};
use crate::node::panics::guarded;
use crate::node::proposal::pipeline_reply::IndexedOutcome;
use crate::node::{AnyNode, InSession};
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
use crate::config::limits::SESSION_IDLE_US;
use crate::error::ProposeError;
use crate::grpc::deadline::Deadline;
use crate::grpc::identity::Role;
use crate::grpc::server::authorize::Roles;
use crate::grpc::server::caller::Caller;
use crate::grpc::status::invalid;
use crate::grpc::{POOLED, founding};
use crate::state_machine::CommandError;
use crate::types::Limit;

/// The longest delay that a client hears of, which is a day. It has to add the delay to its clock.
const MAX_DELAY_MS: u128 = 86_400_000;

// The paths of the unary calls that take the fast path.
pub(crate) const PROPOSE: &str = "/conveyor.raft.v1.Machine/Propose";
pub(crate) const READ: &str = "/conveyor.raft.v1.Machine/Read";
pub(crate) const SUBMIT: &str = "/conveyor.raft.v1.MachineCommands/Submit";

pub(crate) struct MachineService {
    pub(super) node: AnyNode,
    pub(crate) intake: Arc<Intake>,
    pub(crate) roles: Roles,
    pub(crate) handlers: Handlers,
    pub(super) queries: Arc<Queries>,
    /// A version that the cluster has reached. Versions never fall, so commands up to it need no check.
    reached: AtomicU32,
}

impl MachineService {
    pub(crate) fn new(node: AnyNode, roles: Roles, handlers: Handlers) -> Arc<Self> {
        Arc::new(Self {
            queries: Queries::new(node.clone(), handlers.clone()),
            intake: Intake::new(node.clone()),
            node,
            roles,
            handlers,
            reached: AtomicU32::new(1),
        })
    }

    /// Admits a writer to a unary call, which names this session.
    pub(crate) async fn admit<T: Sync>(
        &self,
        request: &Request<T>,
        session: Option<u64>,
    ) -> Result<(Caller, Deadline), Status> {
        let caller = self.roles.caller(request, Role::Writer)?;
        let deadline = Deadline::of(request);
        if session.is_some() {
            sessions::check_founding(&self.node, request.metadata())?;
            self.learn_session(session, deadline).await?;
        }
        Ok((caller, deadline))
    }

    /// Admits a writer to a stream of commands.
    pub(crate) fn admit_stream<T>(&self, request: &Request<T>) -> Result<(Caller, Deadline), Status> {
        let caller = self.roles.caller(request, Role::Writer)?;
        sessions::check_founding(&self.node, request.metadata())?;
        Ok((caller, Deadline::of(request)))
    }

    /// Has to precede [`accept`](Self::accept). It waits only while the cluster does not bind sessions yet.
    #[inline]
    pub(crate) async fn learn_session(&self, id: Option<u64>, deadline: Deadline) -> Result<(), Status> {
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
        self.resolve(caller, named).map_err(|error| sessions::failed(&self.node, error.into(), deadline))
    }

    /// As [`position`](Self::position), for a route that reports an invalid command in a form of its own.
    #[inline]
    pub(crate) fn resolve(
        &self,
        caller: &Caller,
        named: Option<proto::InSession>,
    ) -> Result<Option<InSession>, CommandError> {
        let named = sessions::position(named)?;
        Ok(named.map(|at| InSession { session: self.session_of(caller, at.session), ..at }))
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

    /// The index of the session that a caller means by `id`.
    fn session_of(&self, caller: &Caller, id: u64) -> u64 {
        self.handlers.session_ids.as_ref().map_or(id, |ids| ids.index(&self.node, caller.name(), id))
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
        let (caller, deadline) = self.admit(&request, request.get_ref().session.map(|at| at.session)).await?;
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
        let (caller, deadline) = self.admit(&request, None).await?;
        let options = sessions::options(deadline, request.get_ref().forward);
        let opened = match request.metadata().contains_key(POOLED) {
            true => self.node.open_for_pool(options).await,
            false => self.node.open_session(options).await,
        };

        let mut session = opened.map_err(|error| sessions::failed(&self.node, error, deadline))?;
        if let Some(ids) = &self.handlers.session_ids {
            session = ids.id(&self.node, caller.name(), session, deadline).await?;
        }
        Ok(founding::response(OpenSessionResponse { session }, self.node.founding()))
    }

    async fn keep_alive(&self, request: Request<KeepAliveRequest>) -> Result<Response<KeepAliveResponse>, Status> {
        let KeepAliveRequest { session, forward } = *request.get_ref();
        let (caller, deadline) = self.admit(&request, Some(session)).await?;
        let kept = self.node.keep_session(self.session_of(&caller, session), sessions::options(deadline, forward));
        kept.await.map_err(|error| sessions::failed(&self.node, error, deadline))?;
        Ok(Response::new(KeepAliveResponse { idle_ms: SESSION_IDLE_US / 1000 }))
    }

    async fn close_session(
        &self,
        request: Request<CloseSessionRequest>,
    ) -> Result<Response<CloseSessionResponse>, Status> {
        let CloseSessionRequest { session, forward } = *request.get_ref();
        let (caller, deadline) = self.admit(&request, Some(session)).await?;
        let closed = self.node.close_session(self.session_of(&caller, session), sessions::options(deadline, forward));
        closed.await.map_err(|error| sessions::failed(&self.node, error, deadline))?;
        Ok(Response::new(CloseSessionResponse {}))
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
