//! The calls for client sessions, which are the same for every state machine.

use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use crate::config::limits;
use crate::error::{ProposeError, SessionRefusal};
use crate::grpc::deadline::Deadline;
use crate::grpc::status::{failure_at, not_leader_now, status};
use crate::grpc::{POOLED, founding};
use crate::node::{InSession, ProposeOptions, RaftNode};
use crate::proto::{
    self, CloseSessionRequest, CloseSessionResponse, KeepAliveRequest, KeepAliveResponse, OpenSessionRequest,
    OpenSessionResponse,
};
use crate::state_machine::CommandError;
use crate::types::Incarnation;

pub(crate) async fn open<S>(
    node: &RaftNode<S>,
    request: Request<OpenSessionRequest>,
) -> Result<Response<OpenSessionResponse>, Status> {
    let deadline = Deadline::of(&request);
    let options = options(deadline, request.get_ref().forward);
    let opened = match request.metadata().contains_key(POOLED) {
        true => node.open_for_pool(options).await,
        false => node.open_session(options).await,
    };
    let session = opened.map_err(|error| failed(node, error, deadline))?;
    Ok(founding::response(OpenSessionResponse { session }, node.founding()))
}

pub(crate) async fn keep_alive<S>(
    node: &RaftNode<S>,
    request: Request<KeepAliveRequest>,
) -> Result<Response<KeepAliveResponse>, Status> {
    let deadline = Deadline::of(&request);
    check_founding(node, request.metadata())?;
    let KeepAliveRequest { session, forward } = request.into_inner();
    node.keep_session(session, options(deadline, forward)).await.map_err(|error| failed(node, error, deadline))?;
    let idle_ms = limits::SESSION_IDLE_US / 1000;
    Ok(Response::new(KeepAliveResponse { idle_ms }))
}

pub(crate) async fn close<S>(
    node: &RaftNode<S>,
    request: Request<CloseSessionRequest>,
) -> Result<Response<CloseSessionResponse>, Status> {
    let deadline = Deadline::of(&request);
    check_founding(node, request.metadata())?;
    let CloseSessionRequest { session, forward } = request.into_inner();
    node.close_session(session, options(deadline, forward)).await.map_err(|error| failed(node, error, deadline))?;
    Ok(Response::new(CloseSessionResponse {}))
}

/// Refuses a call whose session was opened in another cluster, since its ID may be another client's here.
pub(crate) fn check_founding<S>(node: &RaftNode<S>, metadata: &MetadataMap) -> Result<(), Status> {
    if metadata.get(founding::KEY).is_none_or(|stated| stated.is_empty()) {
        return Ok(());
    }
    compare_foundings(node, node.founding(), founding::read(metadata))
}

/// Refuses a call unless the founding that it has `named` is the node's `own`.
pub(super) fn compare_foundings<S>(
    node: &RaftNode<S>,
    own: Incarnation,
    named: Option<Incarnation>,
) -> Result<(), Status> {
    if own.is_none() {
        // This node may be about to join the session's cluster.
        return Err(not_leader_now(node.leader()));
    }
    if named == Some(own) {
        return Ok(());
    }
    let expired = ProposeError::Session(SessionRefusal::Expired);
    Err(status(failure_at(node, expired), false))
}

/// The command's position in its session, if it has one.
#[inline]
pub(crate) fn position(at: Option<proto::InSession>) -> Result<Option<InSession>, CommandError> {
    let Some(at) = at else { return Ok(None) };
    let floor = match at.floor {
        0 => at.seq,
        floor => floor,
    };
    let (field, why) = match (at.session, at.seq) {
        (0, _) => ("session.session", "is missing"),
        (_, 0) => ("session.seq", "must be at least 1"),
        (_, seq) if floor > seq => ("session.floor", "must not be above seq"),
        (session, seq) => {
            return Ok(Some(InSession { session, seq, floor }));
        }
    };
    Err(CommandError { field: field.to_owned(), why: why.to_owned() })
}

pub(super) fn options(deadline: Deadline, forward: bool) -> ProposeOptions {
    let deadline = Some(deadline.left());
    ProposeOptions { deadline, forward }
}

pub(super) fn failed<S>(node: &RaftNode<S>, error: ProposeError, deadline: Deadline) -> Status {
    status(failure_at(node, error), deadline.is_missed())
}
