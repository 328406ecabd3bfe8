//! [`RaftTransport`], the handle that a node's driver owns.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use quinn::crypto::HmacKey;
use quinn::{AsyncUdpSocket, Endpoint, EndpointConfig, TokioRuntime};
use quinn_proto::HashedConnectionIdGenerator;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::accept::RaftTransportService;
use super::compression::PeerCompression;
use super::congestion::CongestionControl;
use super::dial::Dialer;
use super::limits::{ETHERNET_MTU, Mtu, Side, transport_config};
use super::link::Link;
use super::options::{TransportOptions, payload, tuning};
use super::peer::Peer;
use super::reload::{ReloadError, ReloadReport, server_config};
use super::socket::BatchSocket;
use super::state::{Claim, Shared};
use super::stats::{PeerTransport, PeerTransportStats};
use super::tasks::{close, periodic_work, watched};
use super::threads::{Threads, default_threads};
use crate::concurrency::lock;
use crate::core::{Class, Message};
use crate::network::{
    EventSink, Forward, LinkClass, LinkQualities, LocalFacts, PeerAddress, RaftNetwork, SendOutcome, Unsent,
};
use crate::pki::certs::credentials::Credentials;
use crate::types::random::Random;
use crate::types::{NodeId, ReplicaId};
use crate::wire::{CloseCode, Kind, SECOND_LIFE_RETRY, addresses_fit};

/// Why a transport did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TransportError {
    /// Cannot listen on the address.
    #[error("cannot listen on UDP {address}: {source}; stop what uses it or choose another")]
    Bind {
        /// The address to listen on.
        address: SocketAddr,
        /// Why it cannot be bound.
        source: io::Error,
    },
    /// The socket or the runtime could not be set up.
    #[error("cannot start the peer transport: {0}")]
    Setup(#[from] io::Error),
    /// The addresses are too long for a hello.
    #[error("peer address and client endpoint together are over 350 bytes; use shorter ones")]
    Addresses,
}

/// The QUIC transport, which most applications do not need, since a [`RaftNode`](crate::RaftNode) starts its own.
///
/// It dials peers and sends messages. Its [`RaftTransportService`] receives on the same socket.
///
/// It has threads of its own, so that a busy host program causes no election; the node's driver runs on the first.
/// Their number follows the [machine's cores](crate::NodeBuilder::network_threads). Dropping it closes every connection
/// and waits for the threads.
#[derive(Debug)]
pub struct RaftTransport {
    shared: Arc<Shared>,
    /// A cache that spares `send` the lock of the shared map.
    known: HashMap<NodeId, Arc<Peer>>,
    local_addr: SocketAddr,
    /// The dialers, and the periodic work.
    tasks: JoinSet<()>,
    /// Draws the first epoch of each dialer at random, so that it differs from those of earlier processes.
    epochs: Random,
    /// The endpoint is closed when this is dropped.
    stop: Option<oneshot::Sender<()>>,
    threads: Threads,
}

impl RaftTransport {
    /// Starts to accept peers. Dials none until [`set_peers`](RaftNetwork::set_peers).
    ///
    /// # Errors
    /// If the address is taken or cannot be used, or a thread cannot be started.
    pub fn bind(options: TransportOptions, sink: EventSink) -> Result<Self, TransportError> {
        Self::bind_on_threads(options, CongestionControl::default(), default_threads(), sink)
    }

    /// As [`bind`](Self::bind), with this congestion control and this many threads. A node takes their number from
    /// [`NodeBuilder::network_threads`](crate::NodeBuilder::network_threads).
    #[doc(hidden)]
    pub fn bind_on_threads(
        options: TransportOptions,
        congestion: CongestionControl,
        threads: usize,
        sink: EventSink,
    ) -> Result<Self, TransportError> {
        let socket = bind_udp(options.listen)?;
        let payload = payload(&options);
        Self::start(options, congestion, threads, sink, |threads| Ok(BatchSocket::new(socket, payload, threads.all())?))
    }

    /// As [`bind`](Self::bind), over the given socket, for tests with a simulated network. Verification
    /// is the same.
    #[doc(hidden)]
    pub fn bind_over(
        mut options: TransportOptions,
        sink: EventSink,
        socket: Arc<dyn AsyncUdpSocket>,
    ) -> Result<Self, TransportError> {
        if options.mtu() == Mtu::Route {
            // This machine's routes say nothing about that network.
            options.mtu = Some(ETHERNET_MTU);
        }
        let congestion = CongestionControl::default();
        Self::start(options, congestion, default_threads(), sink, |_| Ok(socket))
    }

    fn start(
        options: TransportOptions,
        congestion: CongestionControl,
        threads: usize,
        sink: EventSink,
        socket: impl FnOnce(&Threads) -> io::Result<Arc<dyn AsyncUdpSocket>>,
    ) -> Result<Self, TransportError> {
        if !addresses_fit(&options.facts) {
            return Err(TransportError::Addresses);
        }

        let span = crate::labels::cluster_span(options.credentials.cluster());
        let mut threads = Threads::start(threads, options.credentials.node(), &span)?;
        let shared = Shared::new(&options, congestion, sink);
        let endpoint = {
            let _inside = threads.first().enter();
            let _cluster = span.enter();
            new_endpoint(&options, congestion, socket(&threads)?, None)?
        };
        let local_addr = endpoint.local_addr()?;
        let epochs = Random::new(random_epoch()?);
        *lock(&shared.endpoint) = Some(endpoint.clone());

        let service = RaftTransportService::new(Arc::clone(&shared), endpoint.clone());
        let accepting = threads.accepting();
        let mut tasks = JoinSet::new();
        accepting.spawn(watched(Arc::clone(&shared), service.run()));
        // The periodic work locks every connection, so it must not hold up a leader's heartbeats on the first thread.
        let periodic = periodic_work(Arc::clone(&shared));
        tasks.spawn_on(watched(Arc::clone(&shared), periodic), accepting);
        let (stop, stopped) = oneshot::channel();
        threads.finish_with(close(Arc::clone(&shared), endpoint, stopped));

        Ok(Self { shared, known: HashMap::new(), local_addr, tasks, epochs, stop: Some(stop), threads })
    }

    /// The address that it listens on.
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// A handle that reads this transport's state from any thread.
    pub fn observer(&self) -> TransportObserver {
        TransportObserver(Arc::clone(&self.shared))
    }

    /// The live connections.
    pub fn stats(&self) -> Vec<PeerTransportStats> {
        self.observer().stats()
    }

    /// How often peers were refused, or refused this node, by reason.
    pub fn refusals(&self) -> Vec<(&'static str, u64)> {
        self.observer().refusals()
    }

    /// Reloads this node's credentials (certificate and key, CA bundle, revocation lists) while it runs.
    ///
    /// Later handshakes use the new credentials. Established connections are verified again, except for
    /// dates: a connection stays open if the new bundle trusts the peer's certificate, even if this
    /// node's own certificate changed. A connection whose certificate is now revoked is closed with the
    /// code `revoked`. Those whose certificate leads to no CA of the new bundle are closed one by one, ten a
    /// second, and their dialers reconnect at once.
    ///
    /// A certificate that a list of the cluster's own CAs has named stays revoked, even if a later list lacks it.
    ///
    /// # Errors
    /// If they belong to another node or cluster, or the transport has ended; the old credentials then
    /// stay in force.
    pub fn reload(&self, credentials: Credentials) -> Result<ReloadReport, ReloadError> {
        self.shared.reload(credentials)
    }

    /// Closes every connection and waits for the threads, after which the sink is not called again.
    /// Dropping does the same.
    pub fn shutdown(self) {
        drop(self);
    }

    fn peer(&mut self, node: NodeId) -> Option<&Peer> {
        cached_peer(&mut self.known, &self.shared, node)
    }

    fn dial(&mut self, peer: &Arc<Peer>, peers: &[PeerAddress]) {
        // None only when the transport has ended.
        let Some(endpoint) = lock(&self.shared.endpoint).clone() else {
            return;
        };

        let sender = self.threads.assign(peer.node, peers);
        for class in LinkClass::ALL {
            let shared = Arc::clone(&self.shared);
            let peer = Arc::clone(peer);
            let epoch = self.epochs.next();
            let first = self.threads.first().clone();
            let dialer = Dialer::new(shared, endpoint.clone(), first, peer, class, epoch);
            let runtime = match class {
                LinkClass::Control => self.threads.first(),
                _ => &sender,
            };
            let task = watched(Arc::clone(&self.shared), dialer.run());
            self.tasks.spawn_on(task, runtime);
        }
    }
}

fn cached_peer<'a>(known: &'a mut HashMap<NodeId, Arc<Peer>>, shared: &Shared, node: NodeId) -> Option<&'a Peer> {
    match known.entry(node) {
        Entry::Occupied(entry) => Some(entry.into_mut()),
        Entry::Vacant(entry) => Some(entry.insert(shared.known_peer(node)?)),
    }
}

impl Drop for RaftTransport {
    fn drop(&mut self) {
        self.tasks.abort_all();
        // Dropping the field `threads` then waits until the endpoint is closed.
        drop(self.stop.take());
    }
}

impl RaftNetwork for RaftTransport {
    fn send(&mut self, to: NodeId, message: &Message, body: &[Bytes]) -> SendOutcome {
        let len: usize = body.iter().map(Bytes::len).sum();
        if len > self.shared.frame_limits.body {
            tracing::error!(to, len, "a frame over the limit was not sent");
            return SendOutcome::Down;
        }

        match cached_peer(&mut self.known, &self.shared, to) {
            Some(peer) => {
                let queue = peer.send_queue(message.class(), message.is_reply());
                let outcome = queue.push(message, body);
                if outcome == SendOutcome::Sent {
                    peer.counters.sent(Kind::of(message), 1);
                }
                outcome
            }
            None => SendOutcome::Down,
        }
    }

    fn runtime(&self) -> Option<Handle> {
        Some(self.threads.first().clone())
    }

    fn blank_nodes(&self) -> Vec<(ReplicaId, LocalFacts)> {
        self.observer().blank_nodes()
    }

    fn moved_peers(&self) -> Vec<(ReplicaId, LocalFacts)> {
        self.observer().hellos(|link| link.moved.load(Ordering::Relaxed))
    }

    fn set_peers(&mut self, peers: &[PeerAddress]) {
        let me = self.shared.me.node;
        for to in peers.iter().filter(|to| to.node != me) {
            let peer = self.shared.peer(to.node);
            let before = lock(&peer.target).replace(to.clone());
            if before.as_ref() != Some(to) {
                peer.wake();
            }
            if !peer.dialling.swap(true, Ordering::Relaxed) {
                self.dial(&peer, peers);
            }
        }

        let all: Vec<_> = lock(&self.shared.peers).values().cloned().collect();
        for peer in all {
            let wanted = peers.iter().any(|to| to.node == peer.node);
            if !wanted && lock(&peer.target).take().is_some() {
                peer.wake();
                peer.forwards.down(Duration::ZERO);
            }
        }
    }

    fn set_other_addresses(&mut self, others: &[PeerAddress]) {
        for peer in lock(&self.shared.peers).values() {
            let of_peer = others.iter().filter(|other| other.node == peer.node);
            *lock(&peer.other_addresses) = of_peer.map(|other| other.address.clone()).collect();
        }
    }

    fn set_local(&mut self, facts: &LocalFacts) {
        if !addresses_fit(facts) {
            tracing::error!("peer address and client endpoint are too long; the old ones stay in force");
            return;
        }
        let before = std::mem::replace(&mut *lock(&self.shared.facts), facts.clone());
        let moved = before.peer_address != facts.peer_address || before.client_endpoint != facts.client_endpoint;
        let consents = before.abstains && facts.blank && !facts.abstains;
        if !moved && !consents {
            return;
        }
        // Dialers learn facts from the acceptor's hello, so they have to dial again.
        for link in self.shared.open_links() {
            if !link.dialled && link.class == LinkClass::Control {
                link.close(CloseCode::Rotating);
            }
        }
    }

    fn want_bulk(&mut self, to: NodeId, wanted: bool) {
        if let Some(peer) = self.peer(to)
            && peer.bulk.swap(wanted, Ordering::Relaxed) != wanted
        {
            peer.changed(LinkClass::Bulk).notify_one();
        }
    }

    fn reopen(&mut self, to: NodeId) {
        if let Some(peer) = self.peer(to) {
            peer.send_queue(Class::Data, false).reopen();
        }
    }

    fn set_leader(&mut self, leader: NodeId) {
        for peer in lock(&self.shared.peers).values() {
            peer.forwards.set_deposed(peer.node != leader);
        }
    }

    fn forward(&mut self, to: NodeId, forward: Forward) {
        self.forward_all(to, vec![forward]);
    }

    fn forward_all(&mut self, to: NodeId, forwards: Vec<Forward>) {
        // Only a peer to dial has a task that sends what is queued.
        match self.peer(to).filter(|peer| lock(&peer.target).is_some()) {
            Some(peer) => peer.forward(forwards),
            None => forwards.into_iter().for_each(|forward| forward.reply.answer(Err(Unsent))),
        }
    }
}

/// Reads a transport's state from any thread, while the driver owns the transport.
#[derive(Clone)]
pub struct TransportObserver(Arc<Shared>);

impl std::fmt::Debug for TransportObserver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("TransportObserver").field(&self.0.me).finish()
    }
}

impl TransportObserver {
    /// The live connections.
    pub fn stats(&self) -> Vec<PeerTransportStats> {
        let links = self.0.open_links();
        links.iter().map(|link| link.stats()).collect()
    }

    /// The connections to and from a node, with counts of earlier ones.
    pub fn peer(&self, node: NodeId) -> PeerTransport {
        self.0.peer_transport(node)
    }

    /// The round trip and the lost packets of each peer, which the transport keeps current.
    pub(crate) fn qualities(&self) -> LinkQualities {
        self.0.qualities.clone()
    }

    /// Replaces the transport's credentials, as [`RaftTransport::reload`] does.
    ///
    /// # Errors
    /// As [`RaftTransport::reload`].
    pub fn reload(&self, credentials: Credentials) -> Result<ReloadReport, ReloadError> {
        self.0.reload(credentials)
    }

    /// Also refuses these certificates, although the files with their lists were refused.
    #[cfg(feature = "server")]
    pub(crate) fn revoke(&self, more: &crate::pki::certs::revocations::Revocations) {
        self.0.revoke(more);
    }

    /// Sets the compression of later streams. A node takes it from
    /// [`Cluster::compression`](crate::Cluster::compression).
    #[doc(hidden)]
    pub fn set_compression(&self, compression: PeerCompression) {
        *lock(&self.0.compression) = compression;
    }

    /// When each certificate in force expires: `peer`, `peer-ca` and so on, in Unix time.
    pub fn certificate_ends(&self) -> Vec<(String, u64)> {
        let credentials = lock(&self.0.current).credentials.clone();
        credentials.ends().iter().map(|end| (end.name.clone(), end.at.as_secs())).collect()
    }

    /// The name of peers, if a company's CAs are trusted.
    #[cfg(feature = "grpc")]
    pub(crate) fn peer_name(&self) -> Option<crate::pki::company::PeerName> {
        lock(&self.0.current).credentials.peer_name().cloned()
    }

    /// Connected nodes without a configuration, which wait to be added, with the addresses that they
    /// state.
    pub fn blank_nodes(&self) -> Vec<(ReplicaId, LocalFacts)> {
        self.hellos(|link| link.facts.blank)
    }

    /// Whether an empty data directory tries to connect under the ID of this one. It has no connection, and shows only
    /// in attempts that it repeats at a fixed interval.
    pub(crate) fn is_contested(&self, replica: ReplicaId) -> bool {
        let peer = self.0.known_peer(replica.node);
        let last = peer.and_then(|peer| *lock(&peer.contested));
        last.is_some_and(|(connected, at)| connected == replica.incarnation && at.elapsed() < 2 * SECOND_LIFE_RETRY)
    }

    /// Whether a peer has last refused this node because another data directory with its ID is connected there.
    pub(crate) fn is_id_in_use(&self, node: NodeId) -> bool {
        let peer = self.0.known_peer(node);
        peer.is_some_and(|peer| peer.is_id_in_use.load(Ordering::Relaxed))
    }

    /// Names the peers that become voters once they are reached. Those that are listed by IP address are dialled where
    /// they connect from only if they have proven that address. Other such connections are closed when this returns.
    pub(crate) fn set_future_voters(&self, nodes: &[NodeId]) {
        // The flag has to be there before the first attempt to dial.
        for node in nodes.iter().filter(|node| **node != self.0.me.node) {
            self.0.peer(*node);
        }
        for peer in lock(&self.0.peers).values() {
            peer.is_future_voter.store(nodes.contains(&peer.node), Ordering::Relaxed);
        }
        // The lock orders the flags: a connection is either in this list, or sees them when it is registered.
        let links = lock(&self.0.links).clone();
        links.iter().for_each(|link| link.close_if_unfit_for_voter());
    }

    /// Where a peer is reached, if that is not at its configured address.
    pub(crate) fn reached_elsewhere(&self, node: NodeId) -> Option<SocketAddr> {
        let is_elsewhere = |link: &&Arc<Link>| {
            let flags = [&link.at_source, &link.at_other_address];
            (link.peer.node, link.class) == (node, LinkClass::Control)
                && flags.iter().any(|flag| flag.load(Ordering::Relaxed))
                && link.is_open()
        };
        let links = lock(&self.0.links).clone();
        let remote = links.iter().find(is_elsewhere)?.connection.remote_address();
        // A socket for both versions of IP reports IPv4 addresses in their IPv6 form.
        Some(SocketAddr::new(remote.ip().to_canonical(), remote.port()))
    }

    /// Why this node has refused a peer of a newer cluster since the last call.
    pub(crate) fn take_unsupported(&self) -> Option<String> {
        lock(&self.0.unsupported).take()
    }

    /// Has `report` called if a panic ends a task that the transport cannot work without.
    pub(crate) fn on_failure(&self, report: impl Fn(String) + Send + Sync + 'static) {
        let _ = self.0.on_failure.set(Box::new(report));
    }

    /// The newest claim to this node's id since the last call.
    pub(crate) fn take_claim(&self) -> Option<Claim> {
        lock(&self.0.claim).take()
    }

    /// The hellos of some connections, one of each node.
    fn hellos(&self, wanted: impl Fn(&Link) -> bool) -> Vec<(ReplicaId, LocalFacts)> {
        // The driver asks this. `is_open` comes last, since it waits while another thread encrypts for that connection.
        let links = lock(&self.0.links).clone();
        let wanted = links.iter().filter(|link| wanted(link) && link.is_open());
        let nodes: BTreeMap<_, _> = wanted.map(|link| (link.replica, link.facts.clone())).collect();
        nodes.into_iter().collect()
    }

    /// How often peers were refused, or refused this node, by reason.
    pub fn refusals(&self) -> Vec<(&'static str, u64)> {
        self.0.refusals.counts()
    }

    /// What is in use of every budget of the transport, by name; nothing while the transport is idle.
    #[doc(hidden)]
    pub fn in_use(&self) -> Vec<(&'static str, usize)> {
        self.0.in_use.all()
    }
}

fn bind_udp(address: SocketAddr) -> Result<UdpSocket, TransportError> {
    UdpSocket::bind(address).map_err(|source| TransportError::Bind { address, source })
}

pub(super) fn new_endpoint(
    options: &TransportOptions,
    congestion: CongestionControl,
    socket: Arc<dyn AsyncUdpSocket>,
    seed: Option<[u8; 32]>,
) -> io::Result<Endpoint> {
    let mut reset_key = options.reset_key;
    if reset_key == [0; 32] {
        getrandom::fill(&mut reset_key).map_err(io::Error::other)?;
    }

    let key = aws_lc_rs::hmac::Key::new(aws_lc_rs::hmac::HMAC_SHA256, &reset_key);
    // Derived from the same secret: with a random key, quinn would drop packets for the previous
    // process instead of answering with a stateless reset.
    let mut signature = [0; 32];
    key.sign(b"connection ids", &mut signature);
    let cid_key = signature.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));

    let mut config = EndpointConfig::new(Arc::new(key));
    config
        .cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(cid_key)))
        .rng_seed(seed)
        .supported_versions(vec![1])
        .max_udp_payload_size(payload(options))
        .map_err(io::Error::other)?;

    let transport = transport_config(Side::Accept, tuning(options, congestion));
    let server = server_config(&options.credentials, transport);
    let runtime = Arc::new(TokioRuntime);
    Endpoint::new_with_abstract_socket(config, Some(server), socket, runtime)
}

fn random_epoch() -> io::Result<u64> {
    let mut bytes = [0; 8];
    getrandom::fill(&mut bytes).map_err(io::Error::other)?;
    Ok(u64::from_le_bytes(bytes))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::pki::certs::generate;
    use crate::types::Incarnation;

    #[tokio::test]
    async fn a_failing_socket_is_an_error_in_an_async_context_too() {
        let certs = generate("test", &[1], &[]).expect("certificates");
        let credentials = certs.credentials(1).expect("credentials");
        let listen = SocketAddr::from(([127, 0, 0, 1], 0));
        let options = TransportOptions::new(listen, credentials, Incarnation([1; 16]));
        let socket = |_: &Threads| Err(io::Error::other("no socket"));
        let sink: EventSink = Arc::new(|_| ());
        let started = RaftTransport::start(options, Default::default(), 3, sink, socket);
        assert_matches!(started, Err(TransportError::Setup(_)));
    }

    #[test]
    fn other_addresses_replace_those_set_before() {
        let certs = generate("test", &[1], &[]).expect("certificates");
        let options = crate::quic::tests::options(&certs, 1);
        let mut transport = RaftTransport::bind(options, Arc::new(|_| ())).expect("bound");
        // Without a target they are not dialled.
        let peers = [2, 3].map(|node| transport.shared.peer(node));
        let at =
            |&(node, address): &(NodeId, &str)| PeerAddress { node, incarnation: None, address: address.to_owned() };
        for (others, expected) in
            [(&[(2, "a"), (3, "b"), (2, "c")][..], ["a c", "b"]), (&[(2, "d")], ["d", ""]), (&[], ["", ""])]
        {
            transport.set_other_addresses(&others.iter().map(at).collect::<Vec<_>>());
            let known = peers.each_ref().map(|peer| lock(&peer.other_addresses).join(" "));
            assert_eq!(known, expected);
        }
    }
}
