//! What follows a snapshot that cannot be read back: longer pauses, and a metric that names the field.

use metrics::{Gauge, describe_gauge, gauge};

use crate::labels::NodeLabels;
use crate::types::{Backoff, Micros};

const NAME: &str = "conveyor_raft_snapshot_unreadable";
const BACKOFF: Backoff = Backoff::new(2_000_000, 600_000_000);

/// The attempts since the last snapshot that could be read.
pub(super) struct UnreadableSnapshots {
    node: NodeLabels,
    /// The series of the field that failed last.
    gauge: Gauge,
    failures: u32,
}

impl UnreadableSnapshots {
    pub(super) fn new(node: NodeLabels) -> Self {
        describe_gauge!(NAME, "1 while new snapshots cannot be decoded, or read back changed, at this field");
        let gauge = gauge!(NAME, &node.with(&[("field", "")]));
        Self { node, gauge, failures: 0 }
    }

    pub(super) fn any(&self) -> bool {
        self.failures > 0
    }

    /// Counts a failure, and returns the pause before the next attempt.
    pub(super) fn add(&mut self, field: &str) -> Micros {
        self.gauge.set(0.0);
        self.gauge = gauge!(NAME, &self.node.with(&[("field", field)]));
        self.gauge.set(1.0);
        self.failures = self.failures.saturating_add(1);
        BACKOFF.micros(self.failures - 1)
    }

    pub(super) fn clear(&mut self) {
        self.gauge.set(0.0);
        self.failures = 0;
    }
}

/// A node that starts later in this process does not know the field, and could not end the alert.
impl Drop for UnreadableSnapshots {
    fn drop(&mut self) {
        self.clear();
    }
}
