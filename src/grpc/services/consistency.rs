//! The state of a node at the consistency that a caller asks for.

use std::sync::Arc;

use tonic::Status;

use crate::node::untyped::view::AnyView;
use crate::node::{AnyNode, Applied, RaftNode, ReadConsistency, ReadOptions};
use crate::proto::{self, Consistency};
use crate::state_machine::StateMachine;

use crate::proto::ReadAt;

use crate::grpc::deadline::Deadline;
use crate::grpc::status::{invalid, unconfirmed, unread};

pub(crate) async fn read<S: StateMachine>(
    node: &RaftNode<S>,
    consistency: Consistency,
    index: u64,
    deadline: Deadline,
) -> Result<Arc<Applied<S::View>>, Status> {
    let options = options(node, consistency, index, deadline)?;
    let read = node.read_with(options).await;
    read.map_err(|error| unread(&error, node))
}

pub(crate) async fn read_as<S: StateMachine>(
    node: &RaftNode<S>,
    options: Option<proto::ReadOptions>,
    deadline: Deadline,
) -> Result<Arc<Applied<S::View>>, Status> {
    let asked = options.unwrap_or_default();
    read(node, asked.consistency(), asked.at_least_index, deadline).await
}

/// As [`read_as`], for any state machine.
pub(crate) async fn read_untyped(
    node: &AnyNode,
    asked: Option<proto::ReadOptions>,
    deadline: Deadline,
) -> Result<Arc<Applied<AnyView>>, Status> {
    let asked = asked.unwrap_or_default();
    let options = options(node, asked.consistency(), asked.at_least_index, deadline)?;
    let read = node.read_untyped(options).await;
    read.map_err(|error| unread(&error, node))
}

fn options<S>(
    node: &RaftNode<S>,
    consistency: Consistency,
    index: u64,
    deadline: Deadline,
) -> Result<ReadOptions, Status> {
    let consistency = wanted(consistency, index)?;
    if consistency == ReadConsistency::Local {
        check_confirmed(node)?;
    }
    Ok(ReadOptions {
        consistency,
        deadline: Some(deadline.left()),
    })
}

/// After a crash the applied state may lack what this node answered before, until a leader confirms it.
pub(crate) fn check_confirmed<S>(node: &RaftNode<S>) -> Result<(), Status> {
    if node.is_confirmed() {
        Ok(())
    } else {
        Err(unconfirmed(node.leader()))
    }
}

fn wanted(consistency: Consistency, index: u64) -> Result<ReadConsistency, Status> {
    match (consistency, index) {
        (Consistency::Unspecified, 0) | (Consistency::Local, 0) => Ok(ReadConsistency::Local),
        (Consistency::Unspecified | Consistency::AtLeastIndex, index) => {
            Ok(ReadConsistency::AtLeast(index))
        }
        (Consistency::Lease, 0) => Ok(ReadConsistency::Lease),
        (Consistency::Linearizable, 0) => Ok(ReadConsistency::Linearizable),
        _ => {
            let why = "goes with CONSISTENCY_AT_LEAST_INDEX only";
            Err(invalid("at_least_index", why))
        }
    }
}

/// The position of the state in the log.
pub(crate) fn at<V>(state: &Applied<V>) -> ReadAt {
    ReadAt {
        index: state.id.index,
        term: state.id.term,
        time_ms: state.time_us / 1000,
    }
}
