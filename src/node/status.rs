//! The status of a node.

mod proto;

use std::collections::BTreeMap;
use std::sync::Arc;

use super::versions::MemberSupport;
use crate::core::{Configuration, Fitness, PeerProgress, RaftRole, Versions};
use crate::error::LeaderHint;
use crate::proto::{StatusResponse, UpgradeStatus};
use crate::quic::PeerTransport;
use crate::types::{AdviceKind, ClusterId, Incarnation, LogId, LogIndex, Micros, NodeId, ReplicaId, Term};

/// Another member, as a node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PeerStatus {
    /// The member's ID.
    pub node: NodeId,
    /// The address at which peers reach the member.
    pub address: String,
    /// The endpoint at which clients reach the member.
    pub client_endpoint: String,
    /// Whether the data stream to it is open.
    pub connected: bool,
    /// On the leader: the highest index at which its durable log matches the leader's.
    pub match_index: LogIndex,
    /// On the leader: the last entry of the snapshot that is being sent to it.
    pub receives_snapshot: Option<LogIndex>,
    /// The milliseconds since the member's last reply. Only the leader knows them.
    pub last_contact_ms: Option<u64>,
    /// Statistics of its connections.
    pub transport: PeerTransport,
}

/// A node's view of itself and its cluster.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct NodeStatus {
    /// The node's identity.
    pub id: ReplicaId,
    /// The cluster of its certificates.
    pub cluster: ClusterId,
    /// The node's role.
    pub role: RaftRole,
    /// The node's term.
    pub term: Term,
    /// The leader, as far as the node knows.
    pub leader: LeaderHint,
    /// The last entry in its log.
    pub last: LogId,
    /// The highest index durable on this node.
    pub durable_index: LogIndex,
    /// The highest index known committed.
    pub commit_index: LogIndex,
    /// The highest index applied.
    pub applied_index: LogIndex,
    /// Log time of that entry, microseconds since the Unix epoch.
    pub log_time_us: Micros,
    /// The other members; while the node has no configuration, the other nodes of its settings.
    pub peers: Vec<PeerStatus>,
    /// What an operator has to do, if anything: the texts of `advice_by_kind`, joined by semicolons.
    pub advice: Option<String>,
    /// The same by kind. The wording may change between releases, so let programs decide by the kinds.
    pub advice_by_kind: BTreeMap<AdviceKind, String>,
    /// Why the replica has failed, if it has.
    pub failure: Option<String>,
    /// The progress of the copies of a store that the node is sending, receiving or importing, as text for an operator.
    pub copy_progress: Option<String>,
    /// When the certificates for peers expire, in seconds since the Unix epoch: `peer` is this node's own, the others
    /// are the CAs of its bundle.
    pub certificates: Vec<(String, u64)>,
    /// Refused peer connections since the start, in either direction, by reason.
    pub refusals: Vec<(&'static str, u64)>,
    /// Shutting down or stopped.
    pub stopping: bool,
    /// Rises with each turn of the driver, at least once a second; if it does not, the driver hangs.
    pub turns: u64,
    /// The disk is full, and the log's reserve is too small for the largest entry.
    pub disk_full: bool,
    /// Writes of the log wait, and the disk has completed none for longer than an election timeout.
    pub disk_stalls: bool,
    /// The node is about to be shut down ([`RaftNode::leave`](super::RaftNode::leave)), and serves until then.
    pub leaving: bool,
    /// Syncs of the log since the start.
    pub syncs: u64,
    /// The log begins after this entry.
    pub log_start: LogId,
    /// The log was damaged and repaired, or found to have lost entries: until it is complete again,
    /// the replica neither votes nor counts.
    pub repairing: bool,
    /// The first entry that a stopped state machine has not applied: [`failure`](Self::failure) says why.
    /// The node still replicates and votes. `None` if the whole replica has failed.
    pub stopped_at: Option<LogIndex>,
    /// The cluster skips that entry now: restart this node.
    pub to_restart: bool,
    /// The cluster's feature level, by the configuration in force; 0 without one.
    pub feature_level: u32,
    /// The last entry that the newest snapshot on this node covers.
    pub snapshot: Option<LogId>,
    /// The first entry whose state a [recovery](super::recover::Survivor::read_until) can give, and its log time. The
    /// time is 0 while the node has all entries. `None` for a node that keeps no history.
    pub reach: Option<(LogIndex, Micros)>,
    /// Snapshots since the start.
    pub snapshots: SnapshotCounters,
}

/// The parts of a status that [`RaftNode::watch_status`](super::RaftNode::watch_status) reports. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct NodeView {
    /// The node's role.
    pub role: RaftRole,
    /// The leader, as far as the node knows.
    pub leader: Option<NodeId>,
    /// The node's term.
    pub term: Term,
    /// The highest index known committed.
    pub commit: LogIndex,
    /// The highest index applied.
    pub applied: LogIndex,
    /// Index of the configuration in force; 0 while there is none.
    pub configured: LogIndex,
    /// The configuration in force.
    pub membership: Option<Arc<Configuration>>,
}

/// Why a node can no longer keep its state current. See [`RaftNode::until_stale`](super::RaftNode::until_stale).
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Stale {
    /// The node has heard from no leader for five election timeouts, and at least 3 s.
    #[error("this node hears no leader: it is cut off or was removed, or there is no quorum")]
    NoLeader,
    /// An entry that it knows to be committed has stayed unapplied for 5 s, and at least an election timeout. Lag that
    /// the other nodes share does not count, unless the state machine hangs.
    #[error("this node is behind: committed entries have waited too long to be applied")]
    Behind,
    /// The node's replica has failed, or its state machine has stopped.
    #[error("the replica or the state machine of this node has failed")]
    Failed,
    /// The node has stopped.
    #[error("this node has stopped")]
    Stopped,
}

/// Snapshots since the start of the node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SnapshotCounters {
    /// Taken by this node.
    pub taken: u64,
    /// Received and installed.
    pub installed: u64,
    /// Chunks sent to other members.
    pub chunks_sent: u64,
}

impl StatusResponse {
    /// Whether the node has answered with advice of this kind.
    pub(crate) fn advises(&self, kind: AdviceKind) -> bool {
        self.advice_kinds.contains(&format!("{kind:?}"))
    }

    /// Whether the node refuses an empty data directory in favour of this member, whose ID only the text has.
    pub(crate) fn is_contested(&self, node: NodeId, incarnation: impl std::fmt::Display) -> bool {
        self.advises(AdviceKind::Contested) && self.advice().contains(&format!(" {node}@{incarnation}"))
    }
}

/// How a node compares with its leader, for its probes.
#[derive(Clone, Copy, Debug, Default)]
#[cfg_attr(not(feature = "grpc"), allow(dead_code))]
pub(crate) struct Standing {
    /// Since it started or last returned to a leader, the node has applied what a leader had committed by then.
    pub(crate) caught_up: bool,
    /// The node's log has the entries that `caught_up` asks for, whether or not they are applied.
    pub(crate) log_is_current: bool,
    /// The node's disk is full, and its leader has reported room.
    pub(crate) leader_has_room: bool,
}

/// What the driver publishes after each turn. [`NodeStatus`] and [`NodeView`] are made from it on demand.
#[derive(Clone, Debug, Default)]
pub(crate) struct PublishedStatus {
    #[cfg_attr(not(feature = "grpc"), allow(dead_code, reason = "the edge reads it"))]
    pub(crate) genesis: Incarnation,
    pub(crate) role: RaftRole,
    pub(crate) term: Term,
    pub(crate) leader: Option<NodeId>,
    pub(crate) last: LogId,
    pub(crate) durable: LogIndex,
    pub(crate) syncs: u64,
    pub(crate) log_start: LogId,
    pub(crate) repairing: bool,
    pub(crate) stopped_at: Option<LogIndex>,
    pub(crate) snapshot: Option<LogId>,
    pub(crate) reach: Option<(LogIndex, Micros)>,
    pub(crate) snapshots: SnapshotCounters,
    pub(crate) configuration: Option<Arc<Configuration>>,
    /// The index of `configuration`.
    pub(crate) configured: LogIndex,
    /// The newest configuration known to be committed, and its index.
    pub(crate) committed: Option<(LogIndex, Arc<Configuration>)>,
    /// The commit index that `committed` reflects. The node's own may be a turn ahead.
    pub(crate) commit: LogIndex,
    pub(crate) peers: Vec<(NodeId, PeerProgress)>,
    pub(crate) support: MemberSupport,
    /// While there is no configuration, the nodes that are dialled.
    pub(crate) awaited: Vec<PeerStatus>,
    pub(crate) fitness: Fitness,
    pub(crate) copy_progress: Option<String>,
    /// Only `NodeContext::advise` writes it.
    pub(crate) advice: BTreeMap<AdviceKind, String>,
    pub(crate) failure: Option<String>,
    pub(crate) stopping: bool,
    pub(crate) disk_full: bool,
    pub(crate) disk_stalls: bool,
    pub(crate) standing: Standing,
}

impl PublishedStatus {
    /// The versions that are known to be committed.
    pub(crate) fn versions(&self) -> Option<Versions> {
        self.committed.as_ref().map(|(_, configuration)| configuration.versions())
    }

    pub(crate) fn upgrade(&self) -> UpgradeStatus {
        self.support.status(self.versions())
    }

    /// Computes [`NodeStatus::to_restart`].
    pub(crate) fn to_restart(&self) -> bool {
        let skipped = |index| {
            let committed = self.committed.as_ref();
            committed.is_some_and(|(_, committed)| committed.skipped.contains(&index))
        };
        self.stopped_at.is_some_and(skipped)
    }

    /// Computes [`NodeStatus::advice`].
    pub(crate) fn all_advice(&self) -> Option<String> {
        self.advice.values().cloned().reduce(|first, next| format!("{first}; {next}"))
    }

    pub(crate) fn leader_hint(&self) -> LeaderHint {
        leader_hint(self.leader, self.configuration.as_ref(), self.term)
    }
}

/// The leader, and its endpoint by this configuration.
pub(crate) fn leader_hint(node: Option<NodeId>, configuration: Option<&Arc<Configuration>>, term: Term) -> LeaderHint {
    let member = node.and_then(|node| configuration?.member(node));
    LeaderHint { node, endpoint: member.map_or_else(String::new, |member| member.client_endpoint.clone()), term }
}

#[cfg(test)]
#[test]
fn advice_is_recognised_by_its_kind_and_not_by_a_quotation() {
    let advice = Some("this node refuses an empty data directory in favour of 12@0a".to_owned());
    let of =
        |kind: &str| StatusResponse { advice: advice.clone(), advice_kinds: vec![kind.into()], ..Default::default() };

    assert!(of("Contested").is_contested(12, "0a") && !of("Contested").is_contested(2, "0a"));
    assert!(of("SnapshotFails").advises(AdviceKind::SnapshotFails) && !of("SnapshotFails").is_contested(12, "0a"));
}
