//! A peer: its addresses, send queues and counters.

use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::Notify;

use super::forward::queue::Forwards;
use super::link::send_queue::SendQueue;
use super::names::Names;
use super::stats::PeerCounters;
use crate::concurrency::lock;
use crate::core::Class;
use crate::network::{Forward, LinkClass, PeerAddress, can_be_dialled};
use crate::types::{Incarnation, NodeId};

/// The classes of the core's messages.
const CLASSES: [Class; 3] = [Class::Control, Class::Data, Class::Bulk];

/// Lives as long as the transport; there are no more peers
/// than the cluster's CA issued certificates for.
#[derive(Debug)]
pub(super) struct Peer {
    pub(super) node: NodeId,
    /// The address to dial; none if the peer is not to be dialled.
    pub(super) target: Mutex<Option<PeerAddress>>,
    /// Further addresses to try, in this order: from the peer's last hello, and from the settings.
    pub(super) stated_address: Mutex<Option<String>>,
    pub(super) other_addresses: Mutex<Vec<String>>,
    pub(super) names: Names,
    /// See [`TransportObserver::set_future_voters`](super::TransportObserver::set_future_voters).
    pub(super) is_future_voter: AtomicBool,
    /// Tells the waiting dialer of each class to look again.
    pub(super) changed: [Notify; LinkClass::ALL.len()],
    /// The source address of the peer's control connection, or without one of its last other connection. Peers dial
    /// from their listening port, so it survives a restart.
    pub(super) last_address: Mutex<Option<SocketAddr>>,
    /// The connected data directory for which an empty one with this ID was last refused, and when.
    pub(super) contested: Mutex<Option<(Incarnation, Instant)>>,
    /// The last control connection to the peer was refused because another directory with this node's ID is connected.
    pub(super) is_id_in_use: AtomicBool,
    /// A snapshot is being sent, which needs the bulk connection.
    pub(super) bulk: AtomicBool,
    /// Proposals forwarded to the peer.
    pub(super) forwards: Forwards,
    pub(super) counters: PeerCounters,
    pub(super) dialling: AtomicBool,
    requests: [SendQueue; CLASSES.len()],
    replies: [SendQueue; CLASSES.len()],
}

impl Peer {
    pub(super) fn new(node: NodeId) -> Self {
        Self {
            node,
            target: Mutex::default(),
            other_addresses: Mutex::default(),
            stated_address: Mutex::default(),
            names: Names::default(),
            is_future_voter: AtomicBool::new(false),
            changed: Default::default(),
            last_address: Mutex::default(),
            contested: Mutex::default(),
            is_id_in_use: AtomicBool::new(false),
            bulk: AtomicBool::new(false),
            forwards: Forwards::default(),
            counters: PeerCounters::default(),
            dialling: AtomicBool::new(false),
            requests: CLASSES.map(|class| SendQueue::new(class, false)),
            replies: CLASSES.map(|class| SendQueue::new(class, true)),
        }
    }

    pub(super) fn send_queue(&self, class: Class, replies: bool) -> &SendQueue {
        let queues = if replies { &self.replies } else { &self.requests };
        &queues[class as usize]
    }

    pub(super) fn send_queues(&self) -> impl Iterator<Item = &SendQueue> {
        self.requests.iter().chain(&self.replies)
    }

    /// Bytes queued for the connection of a class.
    pub(super) fn queued(&self, class: LinkClass, dialled: bool) -> usize {
        match class.messages() {
            Some(class) => self.send_queue(class, !dialled).queued(),
            None if dialled => self.forwards.queued(),
            None => 0,
        }
    }

    /// The age of the oldest unanswered append (data) or heartbeat (control).
    pub(super) fn unanswered_for(&self, class: LinkClass) -> Option<Duration> {
        self.send_queue(class.messages()?, false).unanswered_for()
    }

    /// Queues proposals, and wakes the dialer if there is no connection.
    pub(super) fn forward(&self, forwards: impl IntoIterator<Item = Forward>) {
        if self.forwards.push(forwards) {
            self.changed(LinkClass::Forward).notify_one();
        }
    }

    pub(super) fn changed(&self, class: LinkClass) -> &Notify {
        &self.changed[class as usize]
    }

    /// Ends every wait before the next attempt to dial.
    pub(super) fn wake(&self) {
        self.forwards.try_again();
        self.changed.iter().for_each(Notify::notify_one);
    }

    /// Records an accepted connection. The peer is alive, so dialers stop waiting.
    pub(super) fn accepted_from(&self, class: LinkClass, from: SocketAddr, stated: &str) {
        *lock(&self.last_address) = Some(from);
        *lock(&self.stated_address) = can_be_dialled(stated).then(|| stated.to_owned());
        self.wake_class(class);
    }

    /// Ends the wait of one dialer, and of the proposals for the peer.
    pub(super) fn wake_class(&self, class: LinkClass) {
        self.forwards.try_again();
        self.changed(class).notify_one();
    }

    pub(super) fn is_member_at(&self, address: SocketAddr) -> bool {
        lock(&self.target).is_some() && *lock(&self.last_address) == Some(address)
    }

    /// The address to dial for a class; none if no connection is needed.
    pub(super) fn target(&self, class: LinkClass) -> Option<PeerAddress> {
        let wanted = match class {
            LinkClass::Control | LinkClass::Data => true,
            LinkClass::Bulk => self.bulk.load(Ordering::Relaxed),
            LinkClass::Forward => self.forwards.wanted(),
        };
        lock(&self.target).clone().filter(|_| wanted)
    }

    /// The addresses to try for a target, its own first. The certificate proves who answers, so a wrong one
    /// does no harm.
    pub(super) fn addresses(&self, target: &PeerAddress) -> Vec<String> {
        let mut all = vec![target.address.clone()];
        let others = lock(&self.other_addresses).clone();
        for address in lock(&self.stated_address).clone().into_iter().chain(others) {
            if !all.contains(&address) {
                all.push(address);
            }
        }
        all
    }

    /// The incarnation of the peer that the configuration names.
    pub(super) fn expected(&self) -> Option<Incarnation> {
        lock(&self.target).as_ref().and_then(|to| to.incarnation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_addresses_of_a_peer_are_tried_after_the_configured_one() {
        let (peer, from) = (Peer::new(2), SocketAddr::from(([127, 0, 0, 1], 1)));
        let target = PeerAddress { node: 2, incarnation: None, address: "old:1".to_owned() };
        assert_eq!(peer.addresses(&target), ["old:1"]);
        *lock(&peer.other_addresses) = vec!["new:1".to_owned(), "old:1".to_owned()];
        for stated in ["", "0.0.0.0:7", "127.0.0.1:0", "new:1"] {
            peer.accepted_from(LinkClass::Control, from, stated);
            assert_eq!(peer.addresses(&target), ["old:1", "new:1"], "{stated}");
        }
        peer.accepted_from(LinkClass::Control, from, "newer:1");
        assert_eq!(peer.addresses(&target), ["old:1", "newer:1", "new:1"]);
        peer.accepted_from(LinkClass::Control, from, "0.0.0.0:7");
        let known = peer.addresses(&target);
        assert_eq!(known, ["old:1", "new:1"], "it states the other no more");
    }
}
