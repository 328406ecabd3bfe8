//! Tests of transports with access to their parts; `tests/` has those of the public API.

use std::collections::hash_map::{Entry, HashMap};
use std::net::{SocketAddr, UdpSocket};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use quinn::Connection;
use tokio::runtime::Runtime;

use super::link::Link;
use super::link::handshake::{read_hello, send_hello};
use super::raw::RawEnd;
use super::registration::Registered;
use super::state::Shared;
use super::{Credentials, RaftTransport, Secret, TransportOptions};
use crate::concurrency::lock;
use crate::core::{AppendAck, AppendStatus, Class, Message};
use crate::network::{EventSink, LinkClass, LocalFacts, NetworkEvent, PeerAddress, RaftNetwork, SendOutcome};
use crate::pki::certs::{GeneratedCerts, generate};
use crate::pki::tls::{WRONG_CLOCK, since_epoch};
use crate::types::random::Random;
use crate::types::{Incarnation, LogId, NodeId, ReplicaId};
use crate::wire::Hello;

mod company;
mod memnet;
mod paused;

/// Enough for a loaded machine.
const TIMEOUT: Duration = Duration::from_secs(30);

struct Node {
    id: NodeId,
    transport: RaftTransport,
    events: Receiver<NetworkEvent>,
}

pub(super) fn options(certs: &GeneratedCerts, id: NodeId) -> TransportOptions {
    let credentials = certs.credentials(id).expect("credentials");
    let listen = SocketAddr::from(([127, 0, 0, 1], 0));
    TransportOptions {
        idle_timeout: Duration::from_secs(10),
        ..TransportOptions::new(listen, credentials, Incarnation([id as u8; 16]))
    }
}

impl Node {
    fn start(options: TransportOptions) -> Self {
        let (sender, events) = channel();
        let sender = Mutex::new(sender);
        let sink: EventSink = Arc::new(move |batch| {
            for event in batch.drain(..) {
                let _ = lock(&sender).send(event);
            }
        });
        Self { id: options.credentials.node(), transport: RaftTransport::bind(options, sink).expect("bound"), events }
    }

    fn at(&self, address: SocketAddr) -> PeerAddress {
        PeerAddress { node: self.id, incarnation: None, address: address.to_string() }
    }

    fn peer(&self) -> PeerAddress {
        self.at(self.transport.local_addr())
    }

    /// Waits until the control connections to these peers are established.
    fn up(&self, mut peers: Vec<NodeId>) {
        let end = Instant::now() + TIMEOUT;
        while !peers.is_empty() {
            let left = end.saturating_duration_since(Instant::now());
            let event = self.events.recv_timeout(left);
            if let NetworkEvent::Up { peer, class: Class::Control, .. } =
                event.unwrap_or_else(|_| panic!("not up: {peers:?}"))
            {
                peers.retain(|node| *node != peer.node);
            }
        }
    }
}

/// A node that listens on every address asks for the route, and that to 127.0.0.1 has room for jumbo frames.
#[test]
fn packets_grow_to_jumbo_frames_unless_either_end_has_a_limit() {
    let certs = generate("test", &[1, 2], &[]).expect("certificates");
    let largest = if crate::os::PORTABLE { 1452 } else { 8952 };
    for (dialer, acceptor, bound) in [
        (None, None, largest),
        (Some(1400), None, 1400),
        // As an earlier release, which receives 27 bytes more than it sends.
        (None, Some(1452), largest.min(1479)),
    ] {
        let [mut one, two] = [(1, dialer), (2, acceptor)].map(|(id, mtu)| {
            Node::start(TransportOptions { listen: ([0, 0, 0, 0], 0).into(), mtu, ..options(&certs, id) })
        });
        let address = ([127, 0, 0, 1], two.transport.local_addr().port());
        one.transport.set_peers(&[two.at(address.into())]);

        let (observer, end) = (one.transport.observer(), Instant::now() + TIMEOUT);
        // quinn's search ends within 20 bytes of the bound.
        let found = |mtu| (bound - 20..=bound).contains(&mtu);
        while !(observer.stats().iter()).any(|link| link.class == LinkClass::Data && found(link.mtu)) {
            assert!(Instant::now() < end, "not {bound}: {:?}", observer.stats());
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

/// Only the thread of the test has the wrong clock, so for the transport that clock has been set since.
#[test]
fn a_node_with_a_secret_connects_once_its_clock_is_right() {
    let (secret, now) = (Secret::generate().expect("random"), since_epoch());
    let start = |id, clock| {
        WRONG_CLOCK.set(Some(clock));
        let credentials = Credentials::from_secret(&secret, "test", id).expect("issued");
        WRONG_CLOCK.set(None);
        let (listen, life) = (([127, 0, 0, 1], 0).into(), Incarnation([id as u8; 16]));
        Node::start(TransportOptions::new(listen, credentials, life))
    };
    let days = |days: u64| Duration::from_secs(days * 24 * 60 * 60);

    for (clock, is_renewed) in [
        (Duration::from_secs(10), true),
        (now + days(2), true),
        (now - days(3640), true),
        (now - days(2), false),
        (now + days(1) / 2, false),
    ] {
        let (mut one, mut two) = (start(1, clock), start(2, now));
        one.transport.set_peers(&[two.peer()]);
        two.transport.set_peers(&[one.peer()]);
        one.up(vec![2]);
        two.up(vec![1]);

        let (_, end) = one.transport.observer().certificate_ends()[0];
        let issued = end - days(3650).as_secs();
        assert_eq!(issued != clock.as_secs(), is_renewed, "{clock:?}");
    }
}

/// Keep-alives follow the heartbeat interval, since they are most of what an idle node does.
#[test]
fn idle_connections_are_silent_between_slow_heartbeats() {
    let certs = generate("test", &[1, 2], &[]).expect("certificates");
    let [mut one, two] =
        [1, 2].map(|id| Node::start(TransportOptions { heartbeat_interval_ms: 1000, ..options(&certs, id) }));
    one.transport.set_peers(&[two.peer()]);
    one.up(vec![2]);
    let observer = one.transport.observer();
    let sent = || -> u64 { observer.stats().iter().map(|link| link.datagrams_sent).sum() };
    assert!((0..20).any(|_| {
        let before = sent();
        std::thread::sleep(Duration::from_millis(500));
        before > 0 && sent() == before
    }));
}

/// With the dialer's own timeout as measure the connection would end after every `short`.
#[test]
fn idle_connections_survive_different_idle_timeouts() {
    let certs = generate("test", &[1, 2], &[]).expect("certificates");
    let short = Duration::from_secs(1);
    let mut one = Node::start(TransportOptions { heartbeat_interval_ms: 1000, ..options(&certs, 1) });
    let two = Node::start(TransportOptions { idle_timeout: short, ..options(&certs, 2) });
    one.transport.set_peers(&[two.peer()]);
    one.up(vec![2]);

    let observer = one.transport.observer();
    // A busy machine may end some connections, but not every one.
    let survived = (0..10).any(|_| {
        let were_up = observer.stats().len() >= 2;
        let end = Instant::now() + 3 * short;
        let events = std::iter::from_fn(|| {
            let left = end.saturating_duration_since(Instant::now());
            one.events.recv_timeout(left).ok()
        });
        events.filter(|event| matches!(event, NetworkEvent::Down { .. })).count() == 0 && were_up
    });
    assert!(survived);
}

#[test]
fn a_peer_is_dialled_where_it_last_answered_whatever_dns_says() {
    const NAME: &str = "two.test:1";
    let certs = generate("test", &[1, 2, 3], &[]).expect("certificates");
    let [mut one, two, other] = [1, 2, 3].map(|id| Node::start(options(&certs, id)));
    let [right, wrong] = [&two, &other].map(|node| Some(node.transport.local_addr()));
    let (at_once, never) = (Duration::ZERO, 100 * TIMEOUT);
    let peer = PeerAddress { address: NAME.to_owned(), ..two.peer() };
    let observer = one.transport.observer();

    for record in [(at_once, right), (at_once, None), (at_once, wrong), (never, None)] {
        lock(&super::names::RECORDS).insert(NAME, record);
        one.transport.set_peers(std::slice::from_ref(&peer));
        one.up(vec![2]);
        one.transport.set_peers(&[]);
        let begun = Instant::now();
        while !observer.stats().is_empty() {
            assert!(begun.elapsed() < TIMEOUT, "still connected");
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    let mut downs = observer.peer(2).dialled.into_iter().flat_map(|class| class.downs);
    assert!(downs.any(|(why, _)| why == "DNS failure"));
}

/// As a container whose published port still leads to its old inner address.
#[test]
fn a_peer_listed_by_ip_is_dialled_where_it_connects_from_unless_it_is_to_vote() {
    let certs = generate("test", &[1, 2], &[]).expect("certificates");
    let silent = UdpSocket::bind(("127.0.0.1", 0)).expect("bound");
    let published = silent.local_addr().expect("address");
    let [mut one, mut two] = [1, 2].map(|id| Node::start(options(&certs, id)));

    two.transport.set_local(&LocalFacts { peer_address: published.to_string(), ..LocalFacts::default() });
    two.transport.set_peers(&[one.peer()]);
    one.transport.set_peers(&[two.at(published)]);
    one.up(vec![2]);

    let observer = one.transport.observer();
    let source = Some(two.transport.local_addr());
    assert_eq!(observer.reached_elsewhere(2), source);

    // One that is to become a voter has to answer at its address.
    observer.set_future_voters(&[2]);
    let is_dialled = || one.transport.stats().iter().any(|link| link.dialled);
    assert!(!is_dialled(), "its connections end at once");
    std::thread::sleep(Duration::from_millis(500));
    assert!(!is_dialled());

    let again = || observer.reached_elsewhere(2) == source;
    observer.set_future_voters(&[]);
    let begun = Instant::now();
    while !again() {
        assert!(begun.elapsed() < TIMEOUT, "a voter is found there");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// A published port that loses the packets of one flow, and forwards every other flow to the container.
async fn publish(port: UdpSocket, container: SocketAddr, stale: SocketAddr) -> std::io::Result<()> {
    port.set_nonblocking(true)?;
    let port = Arc::new(tokio::net::UdpSocket::from_std(port)?);
    let mut flows = HashMap::new();
    let mut packet = vec![0; 1 << 16];
    loop {
        let (len, from) = port.recv_from(&mut packet).await?;
        if from == stale {
            continue;
        }

        if let Entry::Vacant(new) = flows.entry(from) {
            let inner = Arc::new(tokio::net::UdpSocket::bind(("127.0.0.1", 0)).await?);
            new.insert(Arc::clone(&inner));
            let port = Arc::clone(&port);
            tokio::spawn(async move {
                let mut answer = vec![0; 1 << 16];
                while let Ok(len) = inner.recv(&mut answer).await {
                    let _ = port.send_to(&answer[..len], from).await;
                }
            });
        }
        flows[&from].send_to(&packet[..len], container).await?;
    }
}

#[test]
fn a_future_voter_proves_its_published_port_although_an_old_flow_leads_elsewhere() {
    let certs = generate("test", &[1, 2], &[]).expect("certificates");
    let port = UdpSocket::bind(("127.0.0.1", 0)).expect("bound");
    let published = port.local_addr().expect("address");
    let [mut one, mut two] = [1, 2].map(|id| Node::start(options(&certs, id)));
    let container = two.transport.local_addr();
    let host = Runtime::new().expect("a runtime");
    host.spawn(publish(port, container, one.transport.local_addr()));

    two.transport.set_local(&LocalFacts { peer_address: published.to_string(), ..LocalFacts::default() });
    let observer = one.transport.observer();
    observer.set_future_voters(&[2]);
    two.transport.set_peers(&[one.peer()]);
    one.transport.set_peers(&[two.at(published)]);
    one.up(vec![2]);

    // Each change of the configuration names the future voters again, which must not end this connection.
    observer.set_future_voters(&[2]);
    assert_eq!(observer.reached_elsewhere(2), Some(container));
}

#[test]
fn moved_peers_are_found_at_listed_and_stated_addresses() {
    let certs = generate("test", &[1, 2, 3, 4], &[]).expect("certificates");
    let silent = UdpSocket::bind(("127.0.0.1", 0)).expect("bound");
    let old = silent.local_addr().expect("address");
    let [mut one, mut two, mut three] = [1, 2, 3].map(|id| Node::start(options(&certs, id)));
    for node in [&mut two, &mut three] {
        node.transport
            .set_local(&LocalFacts { peer_address: node.transport.local_addr().to_string(), ..LocalFacts::default() });
    }

    three.transport.set_peers(&[one.peer()]);
    one.transport.set_peers(&[two.at(old), three.at(old)]);
    one.transport.set_other_addresses(&[two.peer()]);
    one.up(vec![2, 3]);

    let moved = |one: &Node| -> Vec<_> {
        one.transport.moved_peers().into_iter().map(|(who, facts)| (who.node, facts.peer_address)).collect()
    };
    let found = |node: &Node| (node.id, node.transport.local_addr().to_string());
    let found = [found(&two), found(&three)];
    let until = |one: &Node, wanted: &[(NodeId, String)]| {
        let begun = Instant::now();
        while moved(one) != wanted {
            assert!(begun.elapsed() < TIMEOUT, "{:?}", moved(one));
            std::thread::sleep(Duration::from_millis(20));
        }
    };

    // Known once nothing has answered at the old address for the time of a handshake.
    until(&one, &found);
    let reached = one.transport.observer().reached_elsewhere(2);
    assert_eq!(reached, Some(two.transport.local_addr()));

    // Later another process answers there.
    drop(silent);
    let _other = Node::start(TransportOptions { listen: old, ..options(&certs, 4) });
    until(&one, &[]);

    // Another process answers at the old address of node 2, and that of node 3 cannot be looked up.
    let three_instead = two.at(three.transport.local_addr());
    let unknown = PeerAddress { address: "no port".to_owned(), ..three.peer() };
    one.transport.set_peers(&[three_instead, unknown]);
    one.up(vec![2, 3]);
    std::thread::sleep(Duration::from_millis(300));
    assert_eq!(moved(&one), []);
}

#[test]
fn a_hanging_name_lookup_does_not_delay_the_shutdown() {
    let certs = generate("test", &[1], &[]).expect("certificates");
    let node = Node::start(options(&certs, 1));
    let (release, hang) = channel::<()>();
    let (hangs, begun) = channel();

    // Where tokio resolves names.
    let runtime = node.transport.runtime().expect("its own");
    runtime.spawn_blocking(move || {
        let _ = hangs.send(());
        let _ = hang.recv();
    });
    begun.recv().expect("begun");

    let (ended, end) = channel();
    std::thread::spawn(move || {
        drop(node);
        let _ = ended.send(());
    });
    end.recv_timeout(TIMEOUT).expect("it ends");
    drop(release);
}

/// A dialer made by hand, and its runtime.
struct Dialer {
    end: RawEnd,
    runtime: Runtime,
}

impl Dialer {
    fn new(certs: &GeneratedCerts, id: NodeId) -> Self {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("runtime");
        let end = {
            let _inside = runtime.enter();
            RawEnd::bind(options(certs, id)).expect("bound")
        };
        Self { end, runtime }
    }

    fn dial(&self, to: &Node) -> Connection {
        let address = to.transport.local_addr();
        let dialled = self.end.dial(address, to.id, LinkClass::Data);
        self.runtime.block_on(dialled).expect("connected")
    }
}

fn hello(certs: &GeneratedCerts, from: NodeId, to: NodeId, epoch: u64) -> Hello {
    let options = options(certs, from);
    let shared = Shared::new(&options, Default::default(), Arc::new(|_| ()));
    let to = ReplicaId::new(to, Incarnation::NONE);
    shared.hello(LinkClass::Data, to, epoch)
}

/// quinn hands out streams of a closed connection. Which of two ready futures is polled first is random, hence
/// the rounds.
#[test]
fn a_late_stream_of_a_replaced_connection_leaves_the_newer_one_alone() {
    let certs = generate("test", &[1, 2], &[]).expect("certificates");
    let (mut node, dialer) = (Node::start(options(&certs, 1)), Dialer::new(&certs, 2));
    let thread = node.transport.runtime().expect("its own");
    for round in 1..=12 {
        let (old_epoch, new_epoch) = (round * 100, round * 100 + 50);
        let old = dialer.dial(&node);
        let _streams = dialer.runtime.block_on(async {
            let (mut send, mut recv) = old.open_bi().await.expect("a stream");
            send_hello(&mut send, &hello(&certs, 2, 1, old_epoch)).await.expect("sent");
            read_hello(&mut recv).await.expect("an answer");
            (send, recv)
        });
        let new = dialer.dial(&node);
        let (mut late, _reads) = dialer.runtime.block_on(old.open_bi()).expect("a stream");

        // Both arrive while the transport's thread stands still.
        let (held, holds) = channel();
        let (go_on, waits) = channel::<()>();
        thread.spawn(async move {
            let _ = held.send(());
            let _ = waits.recv();
        });
        holds.recv().expect("it stands still");
        let (mut recv, _send) = dialer.runtime.block_on(async {
            let (mut send, recv) = new.open_bi().await.expect("a stream");
            send_hello(&mut send, &hello(&certs, 2, 1, new_epoch)).await.expect("sent");
            tokio::time::sleep(Duration::from_millis(20)).await;
            let _ = late.write_chunk(Bytes::from_static(b"late")).await;
            tokio::time::sleep(Duration::from_millis(20)).await;
            (recv, send)
        });

        drop(go_on);
        dialer.runtime.block_on(async {
            read_hello(&mut recv).await.expect("an answer");
            old.closed().await;
        });

        let ack = Message::AppendAck(AppendAck {
            term: 1,
            incarnation: Incarnation([1; 16]),
            epoch: new_epoch,
            seq: 1,
            match_index: 0,
            conflict: LogId::default(),
            sent_at: 0,
            status: AppendStatus::Matched,
            state: Default::default(),
        });
        let outcome = node.transport.send(2, &ack, &[]);
        assert_eq!(outcome, SendOutcome::Sent, "round {round}");
        assert_eq!(new.close_reason(), None, "round {round}");
    }
}

/// A connection's task may be dropped before it notices the end: a transport does not wait long for its tasks.
#[test]
fn nothing_of_a_connection_stays_registered() {
    let certs = generate("test", &[1, 2], &[]).expect("certificates");
    let (node, dialer) = (Node::start(options(&certs, 1)), Dialer::new(&certs, 2));
    let shared = Shared::new(&options(&certs, 2), Default::default(), Arc::new(|_| ()));
    let hello = hello(&certs, 1, 2, 7);
    let link = Link::new(shared.peer(1), dialer.dial(&node), 1, &hello, true, 7);
    let registered = Registered::new(&shared, &link);
    lock(&shared.accepted).insert((1, LinkClass::Data), Arc::clone(&link));
    drop(registered);
    assert!(lock(&shared.accepted).is_empty() && lock(&shared.links).is_empty());

    // The connection that replaced it in the meantime stays registered.
    let link = |epoch| Link::new(shared.peer(1), dialer.dial(&node), 1, &hello, false, epoch);
    let [old, new] = [8, 9].map(link);
    let registered = [&old, &new].map(|link| Registered::new(&shared, link));
    lock(&shared.accepted).insert((1, LinkClass::Data), Arc::clone(&new));
    let [of_old, _of_new] = registered;
    drop(of_old);
    let stays = lock(&shared.accepted).values().next().cloned();
    assert!(stays.is_some_and(|link| Arc::ptr_eq(&link, &new)));
}
