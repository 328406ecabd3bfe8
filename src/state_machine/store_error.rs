//! The errors of a store on disk.

use std::error::Error;

/// A failure of a store. It stops the state machine or the replica, unless it is a [`TemporaryError`].
pub type StoreError = Box<dyn Error + Send + Sync>;

/// An error of a store's [`apply`](crate::DiskStateMachine::apply) or [`sync`](crate::DiskStateMachine::sync) after
/// which the node tries again, such as a full disk.
///
/// With it the store promises that the call has left no trace, neither on disk nor in its memory, and that no earlier
/// transaction is lost. Replicas come to differ if that is not true. It must be the very error that the method
/// returns, and not the source of another one.
///
/// Until a call succeeds, the node is not ready, serves local reads, and has the cause in its status. After ten
/// minutes it gives up, so that a command that never fits can be [skipped](crate::RaftNode::skip_entry). The mark has
/// no effect during a start or an import.
///
/// The node tries again only while it hears a leader, and makes no backup or export meanwhile. No caller or watcher
/// sees a response or a change of a failed attempt.
///
/// ```
/// use conveyor_raft::state_machine::{StoreError, TemporaryError};
///
/// /// Converts the error of a transaction that was rolled back.
/// fn store_error(error: std::io::Error) -> StoreError {
///     match error.kind() {
///         std::io::ErrorKind::StorageFull => TemporaryError::new(error).into(),
///         _ => error.into(),
///     }
/// }
/// ```
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct TemporaryError(#[source] StoreError);

impl TemporaryError {
    /// Marks `error` as temporary. It keeps its message.
    pub fn new(error: impl Into<StoreError>) -> Self {
        Self(error.into())
    }
}
