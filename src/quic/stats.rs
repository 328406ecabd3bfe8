//! Statistics of peers and their connections: the counters, and what `status` reports of them.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use crate::concurrency::lock;
use crate::network::LinkClass;
use crate::types::{NodeId, ReplicaId};
use crate::wire::Kind;

/// One live connection, for metrics and `status`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PeerTransportStats {
    /// The replica at the other end.
    pub peer: ReplicaId,
    /// The class of the connection.
    pub class: LinkClass,
    /// Whether this node dialled it (and asks on it), or the peer did.
    pub dialled: bool,
    /// The address of the other end.
    pub remote: SocketAddr,
    /// The epoch of its current stream.
    pub epoch: u64,
    /// Estimated round trip.
    pub rtt: Duration,
    /// Largest UDP payload found to pass, bytes.
    pub mtu: u16,
    /// Congestion window, bytes.
    pub cwnd: u64,
    /// Packets lost.
    pub lost_packets: u64,
    /// How often a loss or an ECN mark was reported to the congestion control.
    pub congestion_events: u64,
    /// How often the path stopped passing large packets.
    pub black_holes: u64,
    /// Datagrams sent.
    pub datagrams_sent: u64,
    /// Datagrams received.
    pub datagrams_received: u64,
    /// System calls that sent datagrams.
    pub sends: u64,
    /// Bytes sent, headers of QUIC included.
    pub bytes_sent: u64,
    /// Bytes received, headers of QUIC included.
    pub bytes_received: u64,
    /// Frames sent.
    pub frames_sent: u64,
    /// Frames received.
    pub frames_received: u64,
    /// Bytes queued to be written.
    pub queued_bytes: usize,
    /// The age of this node's oldest unanswered append (data) or heartbeat (control); none if all are
    /// answered or the peer dialled.
    pub oldest_unanswered: Option<Duration>,
    /// Whether both ends authenticated with certificates over TLS 1.3. Always true: the transport
    /// establishes no other connections.
    pub mutual_tls13: bool,
}

/// The connections of one class that this node dials to a peer. Counts are since the node started.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DialledClass {
    /// The class of the connection.
    pub class: LinkClass,
    /// The state of the current connection. Bulk and forward are up only while needed.
    pub state: LinkState,
    /// Connections established.
    pub connects: u64,
    /// Streams abandoned because the peer read nothing, including those of connections that it dialled.
    pub stalls: u64,
    /// Why connections and failed attempts ended, and how often.
    pub downs: Vec<(&'static str, u64)>,
}

/// Frames of one kind to and from a peer since the node started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FrameCount {
    /// The kind's name, as in the metrics.
    pub kind: &'static str,
    /// Frames queued to be sent.
    pub sent: u64,
    /// Frames received.
    pub received: u64,
}

/// The connections between this node and one peer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PeerTransport {
    /// The connections that this node dials, by class. It is empty for a node that never had a connection.
    pub dialled: Vec<DialledClass>,
    /// The live connections, dialled and accepted.
    pub links: Vec<PeerTransportStats>,
    /// Frame counts by kind, without kinds that never occurred.
    pub frames: Vec<FrameCount>,
}

impl PeerTransport {
    /// The estimated round trip of the control connection that this node dialled.
    pub fn rtt(&self) -> Option<Duration> {
        let control = |link: &&PeerTransportStats| link.dialled && link.class == LinkClass::Control;
        self.links.iter().find(control).map(|link| link.rtt)
    }

    /// How often the control connection was re-established.
    pub fn reconnects(&self) -> u64 {
        let control = self.dialled.iter().find(|of| of.class == LinkClass::Control);
        control.map_or(0, |of| of.connects.saturating_sub(1))
    }
}

/// The state of a connection that this node dials.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(u8)]
pub enum LinkState {
    /// Not connected, and no attempt is under way.
    #[default]
    Down = 0,
    /// The TLS handshake is under way.
    Dialling = 1,
    /// The TLS handshake is done, the exchange of hellos is not.
    Hello = 2,
    /// Established.
    Up = 3,
}

/// What is counted for one peer over all its connections.
#[derive(Debug)]
pub(super) struct PeerCounters {
    sent: [AtomicU64; Kind::ALL.len()],
    received: [AtomicU64; Kind::ALL.len()],
    classes: [Mutex<DialledClass>; LinkClass::ALL.len()],
}

impl Default for PeerCounters {
    fn default() -> Self {
        Self {
            sent: Default::default(),
            received: Default::default(),
            classes: LinkClass::ALL.map(|class| {
                Mutex::new(DialledClass { class, state: LinkState::Down, connects: 0, stalls: 0, downs: Vec::new() })
            }),
        }
    }
}

impl PeerCounters {
    /// Counts frames queued to be sent.
    pub(super) fn sent(&self, kind: Kind, count: u64) {
        add(&self.sent, kind, count);
    }

    pub(super) fn received(&self, kind: Kind, count: u64) {
        add(&self.received, kind, count);
    }

    pub(super) fn class(&self, class: LinkClass) -> MutexGuard<'_, DialledClass> {
        lock(&self.classes[class as usize])
    }

    pub(super) fn dialled(&self) -> Vec<DialledClass> {
        self.classes.iter().map(|of| lock(of).clone()).collect()
    }

    pub(super) fn frames(&self) -> Vec<FrameCount> {
        let counted = Kind::ALL.iter().zip(self.sent.iter().zip(&self.received));
        let counts = counted.map(|(kind, (sent, received))| FrameCount {
            kind: kind.name(),
            sent: sent.load(Ordering::Relaxed),
            received: received.load(Ordering::Relaxed),
        });
        counts.filter(|of| of.sent + of.received > 0).collect()
    }

    /// The number of connections that are being dialled.
    pub(super) fn handshakes(&self) -> usize {
        let under_way = [LinkState::Dialling, LinkState::Hello];
        self.classes.iter().filter(|of| under_way.contains(&lock(of).state)).count()
    }
}

fn add(counters: &[AtomicU64; Kind::ALL.len()], kind: Kind, count: u64) {
    if let Some(nth) = Kind::ALL.iter().position(|&other| other == kind) {
        counters[nth].fetch_add(count, Ordering::Relaxed);
    }
}

impl DialledClass {
    /// Counts the end of a connection or attempt.
    pub(super) fn down(&mut self, reason: &'static str) {
        self.state = LinkState::Down;
        match self.downs.binary_search_by_key(&reason, |&(why, _)| why) {
            Ok(nth) => self.downs[nth].1 += 1,
            Err(nth) => self.downs.insert(nth, (reason, 1)),
        }
    }
}

/// A peer, a class, and whether this node dials.
pub(super) type LinkId = (NodeId, LinkClass, bool);

/// The sums over all connections of one [`LinkId`].
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Totals {
    pub(super) lost_packets: u64,
    pub(super) congestion_events: u64,
    pub(super) black_holes: u64,
    pub(super) bytes_sent: u64,
    pub(super) bytes_received: u64,
    pub(super) datagrams_sent: u64,
    pub(super) datagrams_received: u64,
}

impl Totals {
    pub(super) fn add(&mut self, link: &PeerTransportStats) {
        self.lost_packets += link.lost_packets;
        self.congestion_events += link.congestion_events;
        self.black_holes += link.black_holes;
        self.bytes_sent += link.bytes_sent;
        self.bytes_received += link.bytes_received;
        self.datagrams_sent += link.datagrams_sent;
        self.datagrams_received += link.datagrams_received;
    }
}

/// What a connection has counted of this node's packets.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Packets {
    pub(super) sent: u64,
    /// QUIC finds a loss only when a later packet is acknowledged.
    pub(super) lost: u64,
    pub(super) acknowledgements: u64,
}

impl Packets {
    pub(super) fn of(stats: &quinn::ConnectionStats) -> Self {
        Self { sent: stats.path.sent_packets, lost: stats.path.lost_packets, acknowledgements: stats.frame_rx.acks }
    }
}
