//! What the parts of a driver that only decide may read of it.

use std::sync::Arc;

use super::apply::skips::Skips;
use super::context::NodeContext;
use crate::core::RaftCore;
use crate::types::Micros;
use crate::wal::{LogStorage, Medium};

/// A driver as `health` and `snapshots` see it. They report through `context`, and return all else that is to be done.
pub(super) struct Facts<'a, M: Medium> {
    /// The monotonic time of this turn.
    pub(super) now: Micros,
    pub(super) core: &'a RaftCore,
    pub(super) log: &'a LogStorage<M>,
    pub(super) context: &'a Arc<NodeContext>,
    pub(super) skips: &'a Skips,
    /// The node has failed, or its state machine has stopped.
    pub(super) has_failed: bool,
    pub(super) is_stopping: bool,
}
