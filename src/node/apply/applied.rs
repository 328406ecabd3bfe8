//! What a reader gets: a view of the state, with the entry that it reflects.

use std::sync::Arc;

use crate::types::{LogId, Micros};

/// The state at one applied index. It does not change while it is held.
#[derive(Debug)]
pub struct Applied<V> {
    /// The last entry applied.
    pub id: LogId,
    /// The log time of that entry, in microseconds.
    pub time_us: Micros,
    /// Digest of the state and the client sessions; equal on all nodes at the same index.
    pub digest: u128,
    /// Digest of the state alone, as in a backup.
    pub state_digest: u128,
    /// The state.
    pub view: Arc<V>,
}

/// Identifies an applied state.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Summary {
    pub(crate) id: LogId,
    pub(crate) time_us: Micros,
    pub(crate) digest: u128,
}

impl<V> Applied<V> {
    pub(crate) fn summary(&self) -> Summary {
        Summary { id: self.id, time_us: self.time_us, digest: self.digest }
    }
}
