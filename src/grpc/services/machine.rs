//! The service `Machine`: commands and queries of any state machine, as bytes.

use std::sync::Arc;

use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

use crate::node::handle::intake::{Handling, Intake};
use crate::node::panics::guarded;
use crate::node::proposal::envelope::decode_proposed;
use crate::node::{ProposeOptions, RaftNode};
use crate::proto::machine_server::Machine;
use crate::proto::{
    MachineProposeRequest, MachineProposeResponse, MachineReadRequest, MachineReadResponse,
};
use crate::state_machine::StateMachine;

use super::consistency::{self, at};
use crate::grpc::deadline::Deadline;
use crate::grpc::identity::Role;
use crate::grpc::server::authorize::Roles;
use crate::grpc::status::{failure_at, invalid, status};

/// Queries answered at a time; each has a thread.
pub(crate) const QUERIES: usize = 64;

type Answer<V> = dyn Fn(&V, &[u8]) -> Result<Vec<u8>, Status> + Send + Sync;

pub(crate) struct MachineService<S: StateMachine> {
    pub(crate) node: RaftNode<S>,
    pub(crate) intake: Arc<Intake<S>>,
    pub(crate) roles: Roles,
    pub(crate) answer: Arc<Answer<S::View>>,
    /// The budget of queries.
    pub(crate) queries: Arc<Semaphore>,
}

#[tonic::async_trait]
impl<S: StateMachine> Machine for MachineService<S> {
    async fn propose(
        &self,
        request: Request<MachineProposeRequest>,
    ) -> Result<Response<MachineProposeResponse>, Status> {
        self.roles.require(&request, Role::Writer)?;
        let deadline = Deadline::of(&request);
        let MachineProposeRequest { command, forward } = request.into_inner();
        // Bytes that cannot be decoded would stop every replica once they are in the log.
        let command =
            decode_proposed::<S>(&command).map_err(|error| invalid(&error.field, error.why))?;
        let options = ProposeOptions {
            deadline: Some(deadline.left()),
            forward,
        };
        let kind = guarded("command_kind", || S::command_kind(&command)).unwrap_or(0);
        let encoded = (kind, self.node.encode(None, &command));
        drop(command);
        let handling = Handling {
            may_refuse: true,
            awaits_local_apply: true,
        };
        let proposed = self.intake.propose(encoded, options, handling).await;
        let failed = |error| status(failure_at(&self.node, error), deadline.is_missed());
        let (index, response) = proposed.map_err(failed)?;
        let response = guarded("encode_response", || S::encode_response(&response)).unwrap_or(None);
        Ok(Response::new(MachineProposeResponse { response, index }))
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
