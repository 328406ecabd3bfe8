//! What all calls with a client session check, and how they fail.

use tonic::Status;
use tonic::metadata::MetadataMap;

use crate::error::{ProposeError, SessionRefusal};
use crate::grpc::deadline::Deadline;
use crate::grpc::founding;
use crate::grpc::status::{failure_at, not_leader_now, status};
use crate::node::{InSession, ProposeOptions, RaftNode};
use crate::proto;
use crate::state_machine::CommandError;
use crate::types::Incarnation;

/// Refuses a call whose session was opened in another cluster, since its ID may be another client's here.
pub(super) fn check_founding<S>(node: &RaftNode<S>, metadata: &MetadataMap) -> Result<(), Status> {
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
pub(super) fn position(at: Option<proto::InSession>) -> Result<Option<InSession>, CommandError> {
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

pub(crate) fn options(deadline: Deadline, forward: bool) -> ProposeOptions {
    let deadline = Some(deadline.left());
    ProposeOptions { deadline, forward }
}

pub(crate) fn failed<S>(node: &RaftNode<S>, error: ProposeError, deadline: Deadline) -> Status {
    status(failure_at(node, error), deadline.is_missed())
}
