//! The state of a node at the consistency that a caller asks for.

use std::sync::Arc;
use std::time::Duration;

use tonic::{Code, Request, Status};

use crate::node::{Applied, RaftNode, ReadConsistency, ReadOptions};
use crate::proto::{self, Consistency};
use crate::state_machine::StateMachine;
use crate::types::Incarnation;

use crate::proto::ReadAt;

use crate::grpc::deadline::Deadline;
use crate::grpc::details::with_detail;
use crate::grpc::founding;
use crate::grpc::status::{invalid, unconfirmed, unread};

/// How long a local read waits for a cluster that is being founded.
const FOUNDING_WAIT: Duration = Duration::from_secs(2);

/// What a caller wants its read to reflect.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Wanted {
    pub(crate) options: proto::ReadOptions,
    /// The founding of the cluster in which the caller has learnt its index.
    pub(crate) founding: Option<Incarnation>,
    pub(crate) deadline: Deadline,
}

impl Wanted {
    pub(crate) fn of<T>(request: &Request<T>, options: Option<proto::ReadOptions>) -> Self {
        Self {
            options: options.unwrap_or_default(),
            founding: founding::read(request.metadata()),
            deadline: Deadline::of(request),
        }
    }

    /// The state, once it has what the read has to reflect.
    pub(crate) async fn read<S: StateMachine>(&self, node: &RaftNode<S>) -> Result<Arc<Applied<S::View>>, Status> {
        node.read_with(self.check(node).await?).await.map_err(|error| unread(&error, node))
    }

    /// Waits until the node has applied what the read has to reflect. It opens no view.
    /// `reads` is the number of reads that share this wait, for the metrics.
    pub(crate) async fn reach_for<S>(&self, node: &RaftNode<S>, reads: usize) -> Result<(), Status> {
        let options = self.check(node).await?;
        node.reach(options).await.map_err(|error| unread(&error, node))?;
        // The node has counted the first. After a failure, the others wait again and are counted then.
        node.count_reads(options.consistency, reads - 1);
        Ok(())
    }

    async fn check<S>(&self, node: &RaftNode<S>) -> Result<ReadOptions, Status> {
        let index = self.options.at_least_index;
        let consistency = wanted(self.options.consistency(), index)?;
        if matches!(consistency, ReadConsistency::Local | ReadConsistency::AtLeast(0)) {
            check_confirmed(node, self.deadline).await?;
        }

        let is_foreign = |named| index > node.applied_index() && named != node.founding();
        if self.founding.is_some_and(is_foreign) {
            Box::pin(self.refuse_unreached(node)).await?;
        }
        Ok(ReadOptions { consistency, deadline: Some(self.deadline.left()) })
    }

    /// Refuses an index of another founding that this cluster has not reached, since its caller would hear nothing of
    /// the changes up to there. This node may only lag, so the leader is asked.
    async fn refuse_unreached<S>(&self, node: &RaftNode<S>) -> Result<(), Status> {
        reach(node, ReadConsistency::Linearizable, self.deadline).await?;
        let wanted = self.options.at_least_index;
        let reached = node.applied_index();
        // A node that was in no cluster may have joined the caller's meanwhile.
        if wanted <= reached || self.founding == Some(node.founding()) {
            return Ok(());
        }
        let why = format!(
            "index {wanted} is from before the cluster was restored or founded anew, and it is now at index {reached}: \
             read again without that index"
        );
        let detail = proto::Compacted { oldest: reached, certainty: proto::Certainty::NotApplied as i32 };
        Err(with_detail(Code::OutOfRange, why, &detail))
    }
}

/// Waits until the node has applied what a read of this kind has to reflect. It opens no view.
pub(super) async fn reach<S>(node: &RaftNode<S>, kind: ReadConsistency, deadline: Deadline) -> Result<(), Status> {
    let options = ReadOptions { consistency: kind, deadline: Some(deadline.left()) };
    node.reach(options).await.map_err(|error| unread(&error, node))
}

/// After a crash or the loss of its directory, the applied state may lack what this node answered before, until a
/// leader confirms it.
pub(crate) async fn check_confirmed<S>(node: &RaftNode<S>, deadline: Deadline) -> Result<(), Status> {
    if !node.is_confirmed() {
        // A script may read as soon as it has started the nodes. The other half of its time is left for another node.
        let timeout = FOUNDING_WAIT.min(deadline.left() / 2);
        Box::pin(node.wait_for_founding(timeout)).await;
    }
    if node.is_confirmed() { Ok(()) } else { Err(unconfirmed(node.leader(), node.context().began_empty)) }
}

fn wanted(consistency: Consistency, index: u64) -> Result<ReadConsistency, Status> {
    match (consistency, index) {
        (Consistency::Unspecified | Consistency::Linearizable, 0) => Ok(ReadConsistency::Linearizable),
        (Consistency::Unspecified | Consistency::AtLeastIndex, index) => Ok(ReadConsistency::AtLeast(index)),
        (Consistency::Local, 0) => Ok(ReadConsistency::Local),
        (Consistency::Lease, 0) => Ok(ReadConsistency::Lease),
        _ => {
            let why = "goes with CONSISTENCY_AT_LEAST_INDEX only";
            Err(invalid("at_least_index", why))
        }
    }
}

/// The position of the state in the log.
pub(crate) fn at<V>(state: &Applied<V>) -> ReadAt {
    ReadAt { index: state.id.index, term: state.id.term, time_ms: state.time_us / 1000 }
}
