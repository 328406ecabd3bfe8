//! The advice in the status of a node.

use conveyor_raft::{AdviceKind, RaftNode};

/// Whether a node has no advice, except that it is slow, as any node on a busy machine can be.
pub(crate) fn has_no_advice<S>(node: &RaftNode<S>) -> bool {
    node.status().advice_by_kind.keys().all(|kind| *kind == AdviceKind::Slow)
}
