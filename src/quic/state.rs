//! The state of a transport, which its handle and its tasks share.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock};

use quinn::Endpoint;
use tokio::sync::{Notify, Semaphore};

use super::compression::PeerCompression;
use super::congestion::CongestionControl;
use super::limits::{MAX_HANDSHAKES, MEMBER_HANDSHAKES, Tuning};
use super::link::Link;
use super::link::send_queue::SendQueue;
use super::options::{TransportOptions, tuning};
use super::peer::Peer;
use super::refusals::{Reason, Refusals, Remote};
use super::stats::{LinkId, PeerTransport, Totals};
use crate::concurrency::lock;
use crate::in_use::InUse;
use crate::labels::NodeLabels;
use crate::network::{EventSink, LinkClass, LinkQualities, LocalFacts, NetworkEvent};
use crate::pki::certs::credentials::Credentials;
use crate::pki::certs::revocations::Revocations;
use crate::types::random::Random;
use crate::types::{ClusterId, Incarnation, NodeId, ReplicaId};
use crate::wire::{Compressor, Extensions, FrameLimits};

/// A peer has shown that this node's id belongs to another data directory, in a cluster with another founding.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Claim {
    pub(crate) by: NodeId,
    pub(crate) genesis: Incarnation,
}

pub(super) struct Shared {
    pub(super) me: ReplicaId,
    pub(super) cluster: ClusterId,
    pub(super) current: Mutex<Generation>,
    /// Whether a handshake may have accepted a company's certificate, in which the URI of an identity proves nothing.
    /// It is never cleared, since a handshake can outlast a reload.
    pub(super) has_trusted_company: AtomicBool,
    /// None once the transport has ended.
    pub(super) endpoint: Mutex<Option<Endpoint>>,
    /// Close established connections when the peer's certificate expires.
    pub(super) strict_expiry: bool,
    /// The credentials changed, or a connection was added whose certificate will expire.
    pub(super) reloaded: Notify,
    /// A reload found connections whose CA is no longer trusted.
    pub(super) untrusted: Notify,
    pub(super) facts: Mutex<LocalFacts>,
    pub(super) sink: EventSink,
    /// Takes the reason why the transport no longer works.
    pub(super) on_failure: OnceLock<Box<dyn Fn(String) + Send + Sync>>,
    pub(super) peers: Mutex<BTreeMap<NodeId, Arc<Peer>>>,
    pub(super) accepted: Mutex<HashMap<(NodeId, LinkClass), Arc<Link>>>,
    pub(super) links: Mutex<Vec<Arc<Link>>>,
    /// Totals of connections that have ended. Locked before `links`.
    pub(super) ended: Mutex<HashMap<LinkId, Totals>>,
    pub(super) qualities: LinkQualities,
    /// The highest META counter that each incarnation stated.
    pub(super) meta_seqs: Mutex<HashMap<ReplicaId, u64>>,
    /// The incarnations that have run at two addresses at once, with the latest such pair.
    pub(super) copied: Mutex<HashMap<ReplicaId, [SocketAddr; 2]>>,
    pub(super) refusals: Refusals,
    /// The newest claim that the node has not seen yet.
    pub(super) claim: Mutex<Option<Claim>>,
    /// Why this node is too old for the cluster of a peer, until the node has seen that.
    pub(super) unsupported: Mutex<Option<String>>,
    /// The peers whose last hellos had versions that this node does not support.
    pub(super) risen_peers: Mutex<BTreeSet<NodeId>>,
    /// Room for handshakes: for all, and reserved for members.
    pub(super) handshakes: [Arc<Semaphore>; 2],
    pub(super) in_use: InUse,
    pub(super) tuning: Tuning,
    pub(super) compression: Mutex<PeerCompression>,
    /// One for all peers, so that their entries are compressed once.
    pub(super) compressor: Arc<Mutex<Compressor>>,
    pub(super) frame_limits: FrameLimits,
    pub(super) heartbeat_ms: u32,
    pub(super) election_min_ms: u32,
    pub(super) random: Mutex<Random>,
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shared").field("me", &self.me).finish_non_exhaustive()
    }
}

impl Shared {
    pub(super) fn labels(&self) -> NodeLabels {
        NodeLabels::new(self.cluster, self.me.node)
    }

    /// Counts a refusal, and logs it with the advice that fits this node's credentials.
    pub(super) fn record_refusal(&self, who: Remote, at: Option<SocketAddr>, reason: &Reason) {
        let has_secret = lock(&self.current).credentials.trusts_only_secret();
        self.refusals.record(who, at, reason, has_secret);
    }

    pub(super) fn new(options: &TransportOptions, congestion: CongestionControl, sink: EventSink) -> Arc<Self> {
        let in_use = InUse::default();
        let handshakes = [MAX_HANDSHAKES, MEMBER_HANDSHAKES].map(|permits| in_use.semaphore("handshakes", permits));
        let shared = Arc::new(Self {
            me: ReplicaId::new(options.credentials.node(), options.incarnation),
            cluster: options.credentials.cluster(),
            current: Mutex::new(Generation {
                number: 1,
                credentials: options.credentials.clone(),
                revoked: options.credentials.own_revocations(),
            }),
            has_trusted_company: options.credentials.peer_name().is_some().into(),
            endpoint: Mutex::default(),
            strict_expiry: options.strict_expiry,
            reloaded: Notify::new(),
            untrusted: Notify::new(),
            facts: Mutex::new(options.facts.clone()),
            sink,
            on_failure: OnceLock::new(),
            peers: Mutex::default(),
            accepted: Mutex::default(),
            links: Mutex::default(),
            ended: Mutex::default(),
            qualities: LinkQualities::default(),
            meta_seqs: Mutex::default(),
            copied: Mutex::default(),
            refusals: Refusals::default(),
            claim: Mutex::default(),
            unsupported: Mutex::default(),
            risen_peers: Mutex::default(),
            handshakes,
            in_use,
            tuning: tuning(options, congestion),
            compression: Mutex::default(),
            compressor: Arc::default(),
            frame_limits: FrameLimits::at_level(options.facts.knows_level),
            heartbeat_ms: u32::try_from(options.heartbeat_interval_ms).unwrap_or(u32::MAX),
            election_min_ms: u32::try_from(options.election_timeout_min_ms).unwrap_or(u32::MAX),
            random: Mutex::new(Random::new(options.seed)),
        });

        shared.declare_in_use();
        shared
    }

    fn declare_in_use(self: &Arc<Self>) {
        let declare = |what, used: fn(&Self) -> usize| self.in_use.declare_budget(what, self, used);
        declare("connections that have ended", |shared| {
            let accepted: Vec<_> = lock(&shared.accepted).values().cloned().collect();
            let links = lock(&shared.links);
            links.iter().chain(&accepted).filter(|link| !link.is_open()).count()
        });
        declare("connections that nothing uses", Self::unserved);
        declare("appends that the core has not read", |shared| {
            let links = lock(&shared.links);
            links.iter().map(|link| link.credits.held()).sum()
        });
        declare("frames and bytes queued for peers", |shared| {
            shared.sum_of_peers(|peer| peer.send_queues().map(SendQueue::held).sum())
        });
        declare("messages without an answer", |shared| {
            shared.sum_of_peers(|peer| peer.send_queues().map(SendQueue::unanswered).sum())
        });
        declare("proposals and questions passed on", |shared| shared.sum_of_peers(|peer| peer.forwards.held()));
    }

    /// Queues count only while the transport runs.
    fn sum_of_peers(&self, used: fn(&Peer) -> usize) -> usize {
        if lock(&self.endpoint).is_some() { lock(&self.peers).values().map(|peer| used(peer)).sum() } else { 0 }
    }

    /// The number of open connections that no task serves.
    fn unserved(&self) -> usize {
        let open = lock(&self.endpoint).as_ref().map_or(0, Endpoint::open_connections);
        let dialled: usize = lock(&self.peers).values().map(|peer| peer.counters.handshakes()).sum();
        let room = self.handshakes.iter().map(|room| room.available_permits());
        let accepted = MAX_HANDSHAKES + MEMBER_HANDSHAKES - room.sum::<usize>();
        open.saturating_sub(dialled + accepted + lock(&self.links).len())
    }

    /// The extensions with which this node sends on a connection that it has dialled.
    pub(super) fn sends_with(&self, link: &Link) -> Extensions {
        Extensions { lz4: link.extensions.lz4 && *lock(&self.compression) == PeerCompression::Lz4, ..link.extensions }
    }

    pub(super) fn emit(&self, event: NetworkEvent) {
        (self.sink)(&mut vec![event]);
    }

    /// Emits all events at once, if there are any.
    pub(super) fn deliver(&self, events: &mut Vec<NetworkEvent>) {
        if !events.is_empty() {
            (self.sink)(events);
            events.clear();
        }
    }

    /// The peer with this id, created on first use.
    pub(super) fn peer(&self, node: NodeId) -> Arc<Peer> {
        let mut peers = lock(&self.peers);
        Arc::clone(peers.entry(node).or_insert_with(|| Arc::new(Peer::new(node))))
    }

    pub(super) fn known_peer(&self, node: NodeId) -> Option<Arc<Peer>> {
        lock(&self.peers).get(&node).cloned()
    }

    /// Whether a current member last connected from this address.
    pub(super) fn is_members_address(&self, address: SocketAddr) -> bool {
        let peers = lock(&self.peers);
        peers.values().any(|peer| peer.is_member_at(address))
    }

    /// Stops reserving handshakes for an address whose certificate was refused.
    pub(super) fn forget_address(&self, address: SocketAddr) {
        for peer in lock(&self.peers).values() {
            lock(&peer.last_address).take_if(|from| *from == address);
        }
    }

    /// Connections that are not closed; their tasks may not have noticed an end yet.
    pub(super) fn open_links(&self) -> Vec<Arc<Link>> {
        let mut links = lock(&self.links).clone();
        links.retain(|link| link.is_open());
        links
    }

    pub(super) fn peer_transport(&self, node: NodeId) -> PeerTransport {
        let Some(peer) = self.known_peer(node) else {
            return PeerTransport::default();
        };
        let links = self.open_links();
        let mut links: Vec<_> = links.iter().filter(|link| link.peer.node == node).map(|link| link.stats()).collect();
        links.sort_by_key(|link| (link.class, !link.dialled));
        PeerTransport { dialled: peer.counters.dialled(), links, frames: peer.counters.frames() }
    }
}

/// The generation of credentials in force.
pub(super) struct Generation {
    pub(super) number: u64,
    pub(super) credentials: Credentials,
    /// What earlier and refused lists have named. TLS does not know of it, so it is checked before the hello.
    pub(super) revoked: Revocations,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::PeerAddress;
    use crate::pki::certs::generate;

    fn at(port: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], port))
    }

    #[test]
    fn room_is_kept_for_members_of_now_where_they_came_from_last() {
        let certs = generate("test", &[1], &[]).expect("certificates");
        let credentials = certs.credentials(1).expect("credentials");
        let options = TransportOptions::new(at(0), credentials, Incarnation([1; 16]));
        let shared = Shared::new(&options, Default::default(), Arc::new(|_| ()));
        let two = shared.peer(2);

        for _ in 0..2 {
            two.accepted_from(LinkClass::Control, at(1), "");
            assert!(!shared.is_members_address(at(1)), "it is no member");
            *lock(&two.target) = Some(PeerAddress { node: 2, incarnation: None, address: at(1).to_string() });
            assert!(shared.is_members_address(at(1)));
            two.accepted_from(LinkClass::Data, at(2), "");
            assert!(!shared.is_members_address(at(1)) && shared.is_members_address(at(2)));

            shared.forget_address(at(1));
            assert!(shared.is_members_address(at(2)));
            shared.forget_address(at(2));
            assert!(!shared.is_members_address(at(2)), "refused there since");

            two.accepted_from(LinkClass::Data, at(2), "");
            lock(&two.target).take();
            assert!(!shared.is_members_address(at(2)), "removed");
        }
    }
}
