//! Metrics of the other members, as the leader sees them.

use std::collections::BTreeMap;

use metrics::{Gauge, describe_gauge, gauge};

use crate::core::PeerProgress;
use crate::labels::NodeLabels;
use crate::types::{Micros, NodeId};

pub(crate) const PEER_NAMES: [&str; 4] = [
    "conveyor_raft_peer_match_index",
    "conveyor_raft_peer_inflight_bytes",
    "conveyor_raft_peer_last_contact_seconds",
    "conveyor_raft_peer_stalled_seconds",
];

pub(crate) struct PeerMetrics {
    pub(super) node: NodeLabels,
    peers: BTreeMap<NodeId, [Gauge; 4]>,
}

impl PeerMetrics {
    pub(crate) fn new(node: NodeLabels) -> Self {
        let [matched, inflight, contact, stalled] = PEER_NAMES;
        describe_gauge!(matched, "a member's log equals the leader's up to here");
        describe_gauge!(inflight, "bytes on their way to a member");
        describe_gauge!(contact, "seconds since the leader heard from a member");
        describe_gauge!(stalled, "seconds that a member has been silent, or has lacked entries and received none");
        let peers = BTreeMap::new();
        Self { node, peers }
    }

    /// Updates the gauges of the other `members`. Those of a former member become NaN: a series cannot be removed, and
    /// its last value would look like a member's.
    pub(crate) fn show(
        &mut self,
        leads: bool,
        members: &[(NodeId, PeerProgress)],
        now: Micros,
        stalled_for: impl Fn(NodeId) -> Micros,
    ) {
        for (peer, progress) in members {
            let node = self.node;
            let gauges = self.peers.entry(*peer).or_insert_with(|| {
                let labels = node.with(&[("peer", &peer.to_string())]);
                PEER_NAMES.map(|name| gauge!(name, &labels))
            });
            let contact = now.saturating_sub(progress.last_contact) as f64 / 1e6;
            let values =
                [progress.match_index as f64, progress.inflight_bytes as f64, contact, stalled_for(*peer) as f64 / 1e6];
            for (gauge, value) in gauges.iter().zip(values) {
                gauge.set(if leads { value } else { 0.0 });
            }
        }

        self.peers.retain(|peer, gauges| {
            let stays = members.iter().any(|(member, _)| member == peer);
            if !stays {
                gauges.iter().for_each(|gauge| gauge.set(f64::NAN));
            }
            stays
        });
    }
}

/// A node that has stopped does not lead, and the last values of a leader would keep an alert firing.
impl Drop for PeerMetrics {
    fn drop(&mut self) {
        self.peers.values().flatten().for_each(|gauge| gauge.set(0.0));
    }
}
