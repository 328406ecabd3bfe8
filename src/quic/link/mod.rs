//! A live connection to a peer: its handshake, its streams, and the limits on what it sends and receives.

pub(super) mod credit;
pub(super) mod handshake;
#[cfg(test)]
mod interleavings;
mod progress;
pub(super) mod send_queue;
pub(super) mod stream;
#[cfg(test)]
mod tests;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use quinn::{Connection, VarInt};

use super::limits::{UNREAD_BYTES, UNREAD_FRAMES};
use super::peer::Peer;
use super::stats::{LinkId, Packets, PeerTransportStats};
use crate::concurrency as sync;
use crate::network::{LinkClass, LocalFacts};
use crate::types::ReplicaId;
use crate::wire::{CloseCode, Extensions, Hello};
use credit::Credits;

#[derive(Debug)]
pub(super) struct Link {
    pub(super) replica: ReplicaId,
    pub(super) peer: Arc<Peer>,
    pub(super) class: LinkClass,
    pub(super) dialled: bool,
    /// See [`RaftNetwork::moved_peers`](crate::network::RaftNetwork::moved_peers).
    pub(super) moved: AtomicBool,
    /// The peer is listed by IP address, and was dialled where it connects from instead.
    pub(super) at_source: AtomicBool,
    /// Before that, it answered at its listed address when it was dialled from another port.
    pub(super) is_address_proven: AtomicBool,
    /// The peer was dialled at another of its addresses, and does not answer at the configured one.
    pub(super) at_other_address: AtomicBool,
    /// The generation of credentials that the handshake began with.
    pub(super) generation: u64,
    pub(super) connection: Connection,
    pub(super) facts: LocalFacts,
    /// What the peer has announced.
    pub(super) extensions: Extensions,
    pub(super) epoch: AtomicU64,
    pub(super) frames_in: AtomicU64,
    pub(super) frames_out: AtomicU64,
    /// The packets up to the last sample of the link's quality. Those of the handshake do not count, since they are
    /// lost whenever the peer starts later.
    sampled: Mutex<Packets>,
    /// Bounds received appends that wait for the core.
    pub(super) credits: Arc<Credits>,
}

impl Link {
    pub(super) fn new(
        peer: Arc<Peer>,
        connection: Connection,
        generation: u64,
        hello: &Hello,
        dialled: bool,
        epoch: u64,
    ) -> Arc<Self> {
        Arc::new(Self {
            replica: ReplicaId::new(hello.node, hello.incarnation),
            peer,
            class: hello.class,
            dialled,
            moved: AtomicBool::new(false),
            at_source: AtomicBool::new(false),
            is_address_proven: AtomicBool::new(false),
            at_other_address: AtomicBool::new(false),
            generation,
            sampled: Mutex::new(Packets::of(&connection.stats())),
            connection,
            facts: hello.facts.clone(),
            extensions: hello.extensions,
            epoch: AtomicU64::new(epoch),
            frames_in: AtomicU64::new(0),
            frames_out: AtomicU64::new(0),
            credits: Credits::new(UNREAD_FRAMES, UNREAD_BYTES),
        })
    }

    pub(super) fn close(&self, code: CloseCode) {
        close(&self.connection, code);
    }

    /// Ends a connection on which a future voter would catch up although the other members cannot reach it.
    pub(super) fn close_if_unfit_for_voter(&self) {
        if self.at_source.load(Ordering::Relaxed)
            && !self.is_address_proven.load(Ordering::Relaxed)
            && self.peer.is_future_voter.load(Ordering::Relaxed)
        {
            self.close(CloseCode::Rotating);
        }
    }

    pub(super) fn is_open(&self) -> bool {
        self.connection.close_reason().is_none()
    }

    pub(super) fn id(&self) -> LinkId {
        (self.peer.node, self.class, self.dialled)
    }

    pub(super) fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::Relaxed)
    }

    /// Returns the packets up to the previous sample.
    pub(super) fn replace_sampled(&self, packets: Packets) -> Packets {
        std::mem::replace(&mut sync::lock(&self.sampled), packets)
    }

    pub(super) fn stats(&self) -> PeerTransportStats {
        let quic = self.connection.stats();
        let unanswered = || self.peer.unanswered_for(self.class);
        PeerTransportStats {
            peer: self.replica,
            class: self.class,
            dialled: self.dialled,
            remote: self.connection.remote_address(),
            epoch: self.epoch(),
            rtt: quic.path.rtt,
            mtu: quic.path.current_mtu,
            cwnd: quic.path.cwnd,
            lost_packets: quic.path.lost_packets,
            congestion_events: quic.path.congestion_events,
            black_holes: quic.path.black_holes_detected,
            datagrams_sent: quic.udp_tx.datagrams,
            datagrams_received: quic.udp_rx.datagrams,
            sends: quic.udp_tx.ios,
            bytes_sent: quic.udp_tx.bytes,
            bytes_received: quic.udp_rx.bytes,
            frames_sent: self.frames_out.load(Ordering::Relaxed),
            frames_received: self.frames_in.load(Ordering::Relaxed),
            queued_bytes: self.peer.queued(self.class, self.dialled),
            oldest_unanswered: self.dialled.then(unanswered).flatten(),
            mutual_tls13: self.connection.peer_identity().is_some(),
        }
    }
}

/// Closes a connection; the code's name is the reason phrase.
pub(super) fn close(connection: &Connection, code: CloseCode) {
    connection.close(VarInt::from(code.number()), code.name().as_bytes());
}
