//! A node's status as a protobuf message, for clients and for other members that query it.

use std::sync::atomic::Ordering;
use std::time::{SystemTime, UNIX_EPOCH};

use super::{NodeStatus, PeerStatus, PublishedStatus};
use crate::core::RaftRole;
use crate::network::LinkClass;
use crate::node::apply::applied::Summary;
use crate::node::context::NodeContext;
use crate::proto::{self, StatusResponse};
use crate::quic::{DialledClass, LinkState, PeerTransport, PeerTransportStats, TransportObserver};

impl NodeContext {
    /// The published status, with the digest of the state if its summary is known.
    pub(crate) fn status_proto(&self, state: Option<Summary>) -> StatusResponse {
        let mut status = self.status();
        if let Some(state) = state {
            // Equal indexes must come with equal digests.
            status.applied_index = state.id.index;
            status.log_time_us = state.time_us;
        }
        StatusResponse {
            digest: state.map_or_else(String::new, |state| format!("{:032x}", state.digest)),
            upgrade: Some(self.published().upgrade()),
            host_version: self.options.host_version.clone(),
            ..encode(status)
        }
    }

    pub(crate) fn status(&self) -> NodeStatus {
        // The applied index first, so that it is never above the commit index.
        let applied_index = self.applied_index();
        let log_time_us = self.view.reached().time_us();
        let commit_index = self.commit_index();
        let transport = self.transport.as_ref();
        self.refresh_advice();
        let published: PublishedStatus = self.published().clone();

        NodeStatus {
            id: self.me,
            cluster: self.cluster,
            role: published.role,
            term: published.term,
            leader: published.leader_hint(),
            last: published.last,
            durable_index: published.durable,
            commit_index,
            applied_index,
            log_time_us,
            peers: self.peers(&published),
            certificates: transport.map(TransportObserver::certificate_ends).unwrap_or_default(),
            refusals: transport.map(TransportObserver::refusals).unwrap_or_default(),
            syncs: published.syncs,
            log_start: published.log_start,
            repairing: published.repairing,
            stopped_at: published.stopped_at,
            to_restart: published.to_restart(),
            feature_level: published.configuration.as_ref().map_or(0, |in_force| in_force.versions().level),
            snapshot: published.snapshot,
            snapshots: published.snapshots,
            advice: published.all_advice(),
            advice_by_kind: published.advice,
            failure: published.failure,
            copy_progress: published.copy_progress,
            reach: published.reach,
            stopping: published.stopping || *self.stopped.borrow(),
            turns: self.turns(),
            disk_full: published.disk_full,
            disk_stalls: published.disk_stalls,
            leaving: self.leaving.load(Ordering::Relaxed),
        }
    }

    /// The other members, as the core and the transport see them.
    fn peers(&self, published: &PublishedStatus) -> Vec<PeerStatus> {
        let configuration = published.configuration.iter();
        let members = configuration.flat_map(|configuration| configuration.members());
        let leading = published.role == RaftRole::Leader;
        let now = self.clock.now();
        let transport = self.transport.as_ref();
        let links = |node| transport.map_or_else(Default::default, |transport| transport.peer(node));

        members
            .filter(|member| member.replica != self.me)
            .map(|member| {
                let node = member.replica.node;
                let seen = published.peers.iter().find(|(id, _)| *id == node);
                let seen = seen.map(|(_, progress)| *progress).unwrap_or_default();
                PeerStatus {
                    node,
                    address: member.peer_address.clone(),
                    client_endpoint: member.client_endpoint.clone(),
                    connected: seen.connected,
                    match_index: if leading { seen.match_index } else { 0 },
                    receives_snapshot: seen.snapshot.filter(|_| leading),
                    last_contact_ms: leading.then(|| now.saturating_sub(seen.last_contact) / 1000),
                    transport: links(node),
                }
            })
            .chain(published.awaited.iter().map(|peer| PeerStatus { transport: links(peer.node), ..peer.clone() }))
            .collect()
    }
}

fn encode(status: NodeStatus) -> StatusResponse {
    let role = match status.role {
        RaftRole::Follower => proto::Role::Follower,
        RaftRole::PreCandidate => proto::Role::PreCandidate,
        RaftRole::Candidate => proto::Role::Candidate,
        RaftRole::Leader => proto::Role::Leader,
    };
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as i64);
    let log_time_ms = status.log_time_us / 1000;

    StatusResponse {
        node_id: status.id.node,
        incarnation: status.id.incarnation.to_string(),
        cluster_id: status.cluster.to_string(),
        role: role as i32,
        term: status.term,
        leader_id: status.leader.node.unwrap_or_default(),
        leader_endpoint: status.leader.endpoint,
        last_index: status.last.index,
        last_term: status.last.term,
        durable_index: status.durable_index,
        commit_index: status.commit_index,
        applied_index: status.applied_index,
        log_time_ms,
        log_time_skew_ms: match log_time_ms {
            0 => 0,
            known => known as i64 - now_ms,
        },
        feature_level: status.feature_level,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        host_version: None,
        digest: String::new(),
        upgrade: None,
        copy_progress: status.copy_progress,
        peers: status
            .peers
            .into_iter()
            .map(|peer| proto::PeerStatus {
                node_id: peer.node,
                address: peer.address,
                client_endpoint: peer.client_endpoint,
                connected: peer.connected,
                match_index: peer.match_index,
                last_contact_ms: peer.last_contact_ms,
                rtt_us: peer.transport.rtt().map(|rtt| rtt.as_micros() as u64),
                reconnects: peer.transport.reconnects(),
                links: links(&peer.transport),
                frames: frames(&peer.transport),
            })
            .collect(),
        advice: status.advice,
        advice_kinds: status.advice_by_kind.keys().map(|kind| format!("{kind:?}")).collect(),
        failure: status.failure,
        stopping: status.stopping,
        log_start_index: status.log_start.index,
        snapshot_index: status.snapshot.map_or(0, |last| last.index),
        reach_index: status.reach.map_or(0, |(index, _)| index),
        reach_time_ms: status.reach.map_or(0, |(_, time_us)| time_us.div_ceil(1000)),
        repairing: status.repairing,
        stopped_at_index: status.stopped_at,
        certificates: certificates(status.certificates, now_ms / 1000),
        refusals: reasons(&status.refusals),
    }
}

fn certificates(ends: Vec<(String, u64)>, now: i64) -> Vec<proto::CertificateEnd> {
    let ends = ends.into_iter();
    ends.map(|(name, end)| proto::CertificateEnd { name, days_left: (end as i64 - now).div_euclid(24 * 60 * 60) })
        .collect()
}

/// A row for each connection that the node dials, open or not, and for each that it accepted from the peer.
fn links(peer: &PeerTransport) -> Vec<proto::PeerLink> {
    let live =
        |class: LinkClass, dialled: bool| peer.links.iter().find(|link| link.class == class && link.dialled == dialled);
    let dialled = peer.dialled.iter().map(|of| {
        let mut row = live(of.class, true).map_or_else(proto::PeerLink::default, figures);
        wanted(&mut row, of);
        row
    });
    let accepted = peer.links.iter().filter(|link| !link.dialled);
    dialled.chain(accepted.map(figures)).collect()
}

fn figures(link: &PeerTransportStats) -> proto::PeerLink {
    proto::PeerLink {
        class: link.class.name().to_owned(),
        dialled: link.dialled,
        state: proto::LinkState::Up as i32,
        epoch: link.epoch,
        rtt_us: link.rtt.as_micros() as u64,
        cwnd_bytes: link.cwnd,
        mtu_bytes: u32::from(link.mtu),
        lost_packets: link.lost_packets,
        bytes_sent: link.bytes_sent,
        bytes_received: link.bytes_received,
        frames_sent: link.frames_sent,
        frames_received: link.frames_received,
        queued_bytes: link.queued_bytes as u64,
        oldest_unanswered_ms: link.oldest_unanswered.map(|since| since.as_millis() as u64),
        ..proto::PeerLink::default()
    }
}

fn wanted(row: &mut proto::PeerLink, of: &DialledClass) {
    let state = match of.state {
        LinkState::Down => proto::LinkState::Down,
        LinkState::Dialling => proto::LinkState::Dialling,
        LinkState::Up if row.state() == proto::LinkState::Up => proto::LinkState::Up,
        // The state and the figures are read one after the other, and a row that is up must have both.
        LinkState::Hello | LinkState::Up => proto::LinkState::Hello,
    };
    row.class = of.class.name().to_owned();
    row.dialled = true;
    row.state = state as i32;
    row.connects = of.connects;
    row.stalls = of.stalls;
    row.downs = reasons(&of.downs);
}

fn frames(peer: &PeerTransport) -> Vec<proto::FrameCount> {
    let frames = peer.frames.iter();
    frames.map(|of| proto::FrameCount { kind: of.kind.to_owned(), sent: of.sent, received: of.received }).collect()
}

fn reasons(counts: &[(&'static str, u64)]) -> Vec<proto::ReasonCount> {
    counts.iter().map(|&(reason, count)| proto::ReasonCount { reason: reason.to_owned(), count }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::LogId;

    #[test]
    fn the_status_has_snapshots_repairs_and_stopped_state_machines() {
        let sound = encode(NodeStatus::default());
        assert_eq!((sound.snapshot_index, sound.stopped_at_index), (0, None));
        assert!(!sound.repairing);
        let status = NodeStatus {
            log_start: LogId::new(2, 30),
            snapshot: Some(LogId::new(2, 40)),
            repairing: true,
            stopped_at: Some(41),
            feature_level: 3,
            ..NodeStatus::default()
        };
        let status = encode(status);
        assert_eq!((status.log_start_index, status.snapshot_index), (30, 40));
        assert_eq!((status.repairing, status.stopped_at_index), (true, Some(41)));
        assert_eq!(status.feature_level, 3);
    }

    #[test]
    fn a_closed_connection_has_its_row_and_reasons() {
        let peer = PeerTransport {
            dialled: vec![DialledClass {
                class: LinkClass::Data,
                state: LinkState::Dialling,
                connects: 2,
                stalls: 1,
                downs: vec![("timeout", 3)],
            }],
            ..PeerTransport::default()
        };

        let rows = links(&peer);
        assert_eq!(rows.len(), 1);
        let row = &rows[0];
        assert_eq!((row.class.as_str(), row.dialled), ("data", true));
        assert_eq!(row.state(), proto::LinkState::Dialling);
        assert_eq!((row.connects, row.stalls), (2, 1));
        assert_eq!((row.downs[0].reason.as_str(), row.downs[0].count), ("timeout", 3));
        assert_eq!((row.epoch, row.oldest_unanswered_ms), (0, None));
    }

    #[test]
    fn a_connection_is_not_up_before_it_has_figures() {
        let up = DialledClass { class: LinkClass::Data, state: LinkState::Up, connects: 1, stalls: 0, downs: vec![] };
        let peer = PeerTransport { dialled: vec![up], ..PeerTransport::default() };

        assert_eq!(links(&peer)[0].state(), proto::LinkState::Hello);
    }
}
