//! What the snapshots ask of the driver.

use bytes::Bytes;

use crate::core::{Message, SnapshotInput};
use crate::network::Forward;
use crate::node::apply::applier::ApplyJob;
use crate::node::apply::snapshotter::SnapshotJob;
use crate::types::{LogId, NodeId};

/// The driver finishes one action, with all that the core decides on it, before it begins the next.
pub(crate) enum Action {
    /// Pass this to the core, and execute its outputs.
    Step(SnapshotInput),
    /// Pass this to the core. The outputs of an earlier input are being executed, and these follow them.
    Feed(SnapshotInput),
    /// Tell the core that the store begins an import.
    BeginImport,
    Job(SnapshotJob),
    Apply(ApplyJob),
    /// Send a message, with the bytes of a chunk if it is one.
    Send(NodeId, Message, Option<Bytes>),
    Query(NodeId, Forward),
    /// Open or close the bulk connection to a peer.
    WantBulk(NodeId, bool),
    /// Take the node out of the cluster, because its store has failed for this reason.
    FailStore(String),
    /// Start the log after the restored snapshot, if the log is ready for that.
    Install,
    Compact,
    /// Remove this snapshot unless it is still needed, which depends on the actions before this one.
    Release(LogId),
    /// Forget the received snapshot unless the core has begun to install it.
    ForgetUnwanted,
}
