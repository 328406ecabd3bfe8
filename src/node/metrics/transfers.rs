//! Metrics of transfers of snapshots.

use metrics::{Counter, counter, describe_counter};

use crate::labels::NodeLabels;

pub(crate) const TRANSFERS_NAME: &str = "conveyor_raft_snapshot_transfers_total";

/// How a transfer ended.
#[derive(Clone, Copy)]
pub(crate) enum Transfer {
    /// The peer has received the snapshot.
    Sent,
    /// The transfer was cancelled: another node leads, or the member was removed.
    GivenUp,
    /// The snapshot was received and is durable.
    Received,
    /// The received data differs from the offer.
    Damaged,
    /// The snapshot is from another cluster or a newer release.
    Refused,
}

const RESULTS: [&str; 5] = ["sent", "given_up", "received", "damaged", "refused"];

pub(crate) struct TransferMetrics([Counter; RESULTS.len()]);

impl TransferMetrics {
    pub(crate) fn new(node: NodeLabels) -> Self {
        describe_counter!(TRANSFERS_NAME, "transfers of snapshots that ended");
        Self(RESULTS.map(|result| counter!(TRANSFERS_NAME, &node.with(&[("result", result)]))))
    }

    pub(crate) fn ended(&self, how: Transfer) {
        self.0[how as usize].increment(1);
    }
}
