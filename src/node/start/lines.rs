//! The first two lines of a node's log, which tell a process that is killed again and again from a link that flaps.

use std::path::Path;

use super::restore::Restored;
use crate::types::NodeId;
use crate::wal::{LogStorage, Medium};

/// Call it before anything in the directory is opened, which may take long or end the process.
pub(crate) fn log_start(node: NodeId, host_version: Option<&str>, data_dir: &Path) {
    let absolute = std::path::absolute(data_dir);
    let data_dir = absolute.as_deref().unwrap_or(data_dir).display();
    let host_version = host_version.map(tracing::field::display);
    tracing::info!(node, host_version, release = %env!("CARGO_PKG_VERSION"), %data_dir, "this node starts");
}

/// Says how the last process has left the log. Call it before the entries are replayed.
pub(super) fn log_opened(node: NodeId, log: &LogStorage<impl Medium>, restored: &Restored) {
    let last_index = log.last().index;
    let condition = if log.is_new() {
        "is new"
    } else if log.closed_cleanly() {
        "was closed cleanly"
    } else if last_index == 0 {
        // A log without a batch has no end that a close could record.
        "is still empty"
    } else {
        "was not closed cleanly: the last process was killed, crashed or lost its machine, or was stopped before it \
         had caught up"
    };

    let (applied, _) = restored.applied;
    let replay_entries = log.commit().saturating_sub(applied.index);
    tracing::info!(node, replay_entries, last_index, "the log {condition}");
}
