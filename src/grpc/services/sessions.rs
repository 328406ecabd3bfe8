//! The calls for client sessions, which are the same for every state machine.

use tonic::{Request, Response, Status};

use crate::config::limits;
use crate::error::ProposeError;
use crate::grpc::deadline::Deadline;
use crate::grpc::status::{failure_at, status};
use crate::node::{InSession, ProposeOptions, RaftNode};
use crate::proto::{
    self, CloseSessionRequest, CloseSessionResponse, KeepAliveRequest, KeepAliveResponse,
    OpenSessionRequest, OpenSessionResponse,
};
use crate::state_machine::CommandError;

pub(crate) async fn open<S>(
    node: &RaftNode<S>,
    request: Request<OpenSessionRequest>,
) -> Result<Response<OpenSessionResponse>, Status> {
    let deadline = Deadline::of(&request);
    let opened = node
        .open_session(options(deadline, request.into_inner().forward))
        .await;
    let session = opened.map_err(|error| failed(node, error, deadline))?;
    Ok(Response::new(OpenSessionResponse { session }))
}

pub(crate) async fn keep_alive<S>(
    node: &RaftNode<S>,
    request: Request<KeepAliveRequest>,
) -> Result<Response<KeepAliveResponse>, Status> {
    let deadline = Deadline::of(&request);
    let KeepAliveRequest { session, forward } = request.into_inner();
    let kept = node.keep_session(session, options(deadline, forward)).await;
    kept.map_err(|error| failed(node, error, deadline))?;
    let idle_ms = limits::SESSION_IDLE_US / 1000;
    Ok(Response::new(KeepAliveResponse { idle_ms }))
}

pub(crate) async fn close<S>(
    node: &RaftNode<S>,
    request: Request<CloseSessionRequest>,
) -> Result<Response<CloseSessionResponse>, Status> {
    let deadline = Deadline::of(&request);
    let CloseSessionRequest { session, forward } = request.into_inner();
    let closed = node
        .close_session(session, options(deadline, forward))
        .await;
    closed.map_err(|error| failed(node, error, deadline))?;
    Ok(Response::new(CloseSessionResponse {}))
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
            return Ok(Some(InSession {
                session,
                seq,
                floor,
            }));
        }
    };
    let (field, why) = (field.to_owned(), why.to_owned());
    Err(CommandError { field, why })
}

pub(super) fn options(deadline: Deadline, forward: bool) -> ProposeOptions {
    let deadline = Some(deadline.left());
    ProposeOptions { deadline, forward }
}

pub(super) fn failed<S>(node: &RaftNode<S>, error: ProposeError, deadline: Deadline) -> Status {
    status(failure_at(node, error), deadline.is_missed())
}
