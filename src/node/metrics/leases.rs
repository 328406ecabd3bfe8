//! Expired leases: counts, and one line of the log for each command that expires some.

use metrics::{Counter, counter, describe_counter};

use crate::labels::NodeLabels;

pub(crate) const LEASES_NAME: &str = "conveyor_raft_leases_expired_total";

pub(crate) struct LeaseMetrics {
    node: NodeLabels,
    kinds: Vec<(&'static str, Counter)>,
}

impl LeaseMetrics {
    pub(crate) fn new(node: NodeLabels, kinds: &[&'static str]) -> Self {
        describe_counter!(LEASES_NAME, "leases that expired while this node led");
        let counter = |kind| counter!(LEASES_NAME, &node.with(&[("kind", kind)]));
        Self { node, kinds: kinds.iter().map(|kind| (*kind, counter(*kind))).collect() }
    }

    /// Counts expired leases of each kind.
    pub(crate) fn count(&self, expired: &[usize]) {
        let kinds = self.kinds.iter().zip(expired);
        let mut listed = Vec::new();
        for ((kind, counter), count) in kinds.filter(|(_, count)| **count > 0) {
            counter.increment(*count as u64);
            listed.push(format!("{kind} {count}"));
        }
        if !listed.is_empty() {
            let node = self.node.node;
            let expired = listed.join(", ");
            tracing::info!(node, expired, "leases ran out");
        }
    }
}
