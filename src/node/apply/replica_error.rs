//! The errors of a replica's state: of applying entries, loading snapshots and opening views.
//!
//! What the state machine or its store reports is kept as text, so that the errors can be cloned for
//! every caller that waits.

use super::full_disk::names_full_disk;
use super::sessions::SessionsError;
use crate::core::Unsupported;
use crate::entry::FrameError;
use crate::node::proposal::system_entry::SystemEntryError;
use crate::snapshot::FileError;
use crate::state_machine::{CommandError, RestoreError, ignores_values};
use crate::types::{LogId, LogIndex};

/// Why the applier stops applying entries.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ApplyError {
    #[error("the state machine cannot apply entry {index}: {why}")]
    Entry { index: LogIndex, why: EntryError },
    #[error("the state machine failed at the snapshot of {last}: {why}")]
    Snapshot { last: LogId, why: LoadError },
    /// The state machine panicked between two entries.
    #[error("the state machine failed after entry {after}: {why}")]
    Panicked { after: LogIndex, why: String },
    #[error(
        "the state machine has applied entry {0}, which the cluster skips: restart this \
         node, and if it says so again, move its directory away, start the node with an empty \
         one and let the leader `replace` it"
    )]
    AppliedSkipped(LogIndex),
    #[error("after index {after}: {why}")]
    Frame { after: LogIndex, why: FrameError },
    #[error("entry {index} came after {after}")]
    OutOfOrder { index: LogIndex, after: LogIndex },
    #[error(transparent)]
    Store(#[from] StoreFailure),
}

/// Why one entry cannot be applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum EntryError {
    #[error(transparent)]
    Command(#[from] CommandError),
    #[error(transparent)]
    System(#[from] SystemEntryError),
    #[error(transparent)]
    Unsupported(#[from] Unsupported),
    /// The state machine panicked, or its store refused the command.
    #[error("{0}")]
    Machine(String),
    #[error("its store keeps returning a temporary error: {0}")]
    GaveUp(String),
}

/// Why a snapshot does not become the state.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum LoadError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error("it belongs to another cluster")]
    OtherCluster,
    #[error(transparent)]
    Unsupported(Unsupported),
    #[error("it is truncated within its sessions")]
    SessionsCutShort,
    #[error(transparent)]
    Sessions(#[from] SessionsError),
    /// The state machine refused it, or panicked.
    #[error("{0}")]
    Machine(String),
    /// It is intact, but a serde state would ignore some of its values.
    #[error("{0}")]
    Ignored(String),
    #[error("bytes are left over after its state")]
    LeftOver,
    #[error("its state does not match its digest")]
    Digest,
    #[error(transparent)]
    Store(#[from] StoreFailure),
}

impl From<RestoreError> for LoadError {
    fn from(error: RestoreError) -> Self {
        match error {
            RestoreError::Io(cause) if ignores_values(&cause) => Self::Ignored(cause.to_string()),
            _ => Self::Machine(error.to_string()),
        }
    }
}

/// Why a call of the store on disk failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum StoreFailure {
    #[error("the state is not on disk")]
    NotOnDisk,
    #[error("the state machine's store has failed: {0}{advice}", advice = advice_for(.0))]
    Failed(String),
    /// The store has promised that the call left no trace, and is still open.
    #[error("the state machine's store has failed: {0}{advice}", advice = advice_for(.0))]
    Temporary(String),
}

/// The remedy for a store that has failed on a full disk.
pub(crate) const MAKE_ROOM: &str = "; nothing is lost: make room on the disk of the store, and restart this node";

fn advice_for(why: &str) -> &'static str {
    // The failure of an import may quote another failure.
    if names_full_disk(why) && !why.ends_with(MAKE_ROOM) { MAKE_ROOM } else { "" }
}

/// Why a reader gets no view of the state.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ViewError {
    #[error("the state machine's store cannot open a view: {0}")]
    Store(String),
    #[error("the node has stopped")]
    Ended,
    /// The state machine panicked in this reader's call, which the driver does not know yet.
    #[error(transparent)]
    Apply(#[from] ApplyError),
    #[error("the newest state is lost: {0}")]
    Lost(String),
}
