//! The disk space that a node's log and snapshots may come to need.

use std::path::PathBuf;

use crate::config::Cluster;
use crate::snapshot::SnapshotOptions;
use crate::wal::LogOptions;

/// A data directory, and the settings that decide its size.
#[derive(Clone, Debug, Default)]
pub(crate) struct Footprint {
    pub(crate) dir: PathBuf,
    snapshots: SnapshotOptions,
    segment_bytes: u64,
}

impl Footprint {
    pub(super) fn new(cluster: &Cluster, log: &LogOptions, snapshots: &SnapshotOptions) -> Self {
        Self {
            dir: cluster.data_dir.clone(),
            snapshots: snapshots.clone(),
            segment_bytes: log.segment_bytes,
        }
    }

    /// The free bytes that the directory needs, if it takes `used` now and a snapshot takes `snapshot`.
    pub(crate) fn reserve(&self, used: u64, snapshot: u64) -> u64 {
        let log = self.snapshots.max_log_bytes(snapshot);
        let peak = log.saturating_add(3 * snapshot + 5 * self.segment_bytes);
        // Padding can take the log beyond that peak, and it must still be able to continue.
        let next = snapshot + 2 * self.segment_bytes;
        peak.saturating_sub(used).max(next)
    }
}
