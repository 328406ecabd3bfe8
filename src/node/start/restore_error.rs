//! Why a replica cannot be restored from its directory when its node starts.

use std::io;

use crate::core::{ConfigurationError, Unsupported};
use crate::node::apply::replica_error::{LoadError, StoreFailure};
use crate::snapshot::ChooseError;
use crate::types::LogIndex;

/// Why the log, the snapshots and the store do not make a replica. A `place` names the directory.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReplicaRestoreError {
    #[error(transparent)]
    Snapshots(#[from] ChooseError),
    #[error(
        "the snapshot in {place} is damaged ({why}), and the state machine has restored a part of it: \
         if another version of the program wrote it, start that one; otherwise move the snap- files away and \
         start again"
    )]
    PartlyRestored { place: String, why: LoadError },
    #[error("the snapshot in {place} is intact, but {why}. Keep this directory, since no data is lost")]
    Ignored { place: String, why: String },
    #[error(
        "the state machine wraps an `OnDisk`, so the log would be applied to its store a second time: wrap the \
         `DiskStateMachine` instead, and start with the `OnDisk` itself. Move the store away before that, and keep the \
         log, from which the node fills a new one"
    )]
    WrappedStore,
    #[error("removing a snapshot: {0}")]
    RemoveSnapshot(io::Error),
    #[error("entry {index}: {why}")]
    Configuration { index: LogIndex, why: ConfigurationError },
    #[error(transparent)]
    Level(#[from] Unsupported),
    #[error(
        "{0}. But this log does not show that the rise was committed: if the cluster has a leader and has not risen, \
         you can instead replace this node, from an empty directory"
    )]
    UnprovenLevel(Unsupported),
    #[error(transparent)]
    Store(#[from] StoreFailure),
    #[error(
        "the state machine's store cannot be used with the log in {place}: {why}. Start with the \
         store of this log, or move both away and replace the node"
    )]
    ForeignStore { place: String, why: String },
    #[error(
        "the state machine's store has data, but it belongs to no replica, so only this node \
         would have that data. To start a new cluster with it, remove {place} and call \
         `conveyor_raft::node::recover::seed` before the start. To join a cluster, start with \
         an empty store"
    )]
    Unseeded { place: String },
    #[error(
        "the state machine's store has data that the restored log in {place} would replace: move the store away, and \
         start again"
    )]
    StoreInTheWay { place: String },
    /// The log starts after the last entry of the store, and no snapshot closes the gap.
    #[error("the state machine's store is at entry {at}, {why}")]
    StoreBehind { at: LogIndex, why: ChooseError },
}
