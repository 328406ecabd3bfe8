//! Peers with valid certificates and invalid messages: hellos, frames, duplicate incarnations, floods.

use std::net::UdpSocket;
use std::time::{Duration, Instant};

use conveyor_raft::core::Message;
use conveyor_raft::network::{LinkClass, LocalFacts, NetworkEvent, PeerAddress, RaftNetwork};
use conveyor_raft::quic::certs::GeneratedCerts;
use conveyor_raft::types::{ClusterId, Incarnation};
use quinn::{Connection, ConnectionError, Endpoint, VarInt};
use tokio::runtime::Runtime;

use crate::common::certs::peer_name;
use crate::support;
use crate::support::logs::logs;
use crate::support::raw::{RawHello, client_endpoint, client_tls, close_code, connect, greet, runtime};
use crate::support::{Node, certs, loopback, options};

const GENESIS: Incarnation = Incarnation([0xee; 16]);

/// A node, and node 2 made by hand beside it.
struct WithRawPeer {
    certs: GeneratedCerts,
    node: Node,
    runtime: Runtime,
    endpoint: Endpoint,
    /// An address that does not answer.
    nowhere: UdpSocket,
}

impl WithRawPeer {
    fn new() -> Self {
        let certs = certs(&[1, 2, 3]);
        let mut options = options(&certs, 1);
        options.facts.genesis = GENESIS;
        // Peers made by hand say nothing to stay connected.
        options.idle_timeout = Duration::from_secs(10);
        let node = Node::with(options);
        let runtime = runtime();
        let endpoint = {
            let _inside = runtime.enter();
            client_endpoint()
        };
        Self { certs, node, runtime, endpoint, nowhere: UdpSocket::bind(loopback()).expect("bound") }
    }

    fn cluster(&self) -> ClusterId {
        self.certs.ca.cluster()
    }

    fn hello(&self) -> RawHello {
        RawHello::new(self.cluster(), 2, 1)
    }

    fn connect(&self) -> Connection {
        let pair = &self.certs.nodes[1].peer;
        let tls = client_tls(&self.certs.ca.peer_ca().cert, Some(pair));
        let to = peer_name(self.cluster(), 1);
        let connecting = connect(&self.endpoint, tls, self.node.address, &to);
        self.runtime.block_on(connecting).expect("connected")
    }

    fn greet(&self, hello: &RawHello) -> Result<Peer, ConnectionError> {
        let connection = self.connect();
        let (send, recv, _) = self.runtime.block_on(greet(&connection, hello))?;
        Ok(Peer { connection, send, _recv: recv })
    }

    /// The code with which a hello is refused.
    fn refused(&self, hello: &RawHello) -> Option<u64> {
        close_code(&self.greet(hello).err().expect("refused"))
    }

    /// Writes bytes and gives the code with which the connection ends.
    fn closed_after(&self, peer: &mut Peer, bytes: &[u8]) -> Option<u64> {
        self.runtime.block_on(async {
            let _ = peer.send.write_all(bytes).await;
            let closed = tokio::time::timeout(Duration::from_secs(10), peer.connection.closed());
            close_code(&closed.await.expect("closed in time"))
        })
    }

    fn count(&self, reason: &str) -> u64 {
        let counts = self.node.transport.refusals();
        let found = counts.iter().find(|(name, _)| *name == reason);
        found.map_or(0, |&(_, count)| count)
    }
}

struct Peer {
    connection: Connection,
    send: quinn::SendStream,
    _recv: quinn::RecvStream,
}

/// An append of no entries, as bytes.
fn probe(epoch: u64, seq: u64) -> Vec<u8> {
    let mut out = vec![0x10, 0, 56, 0, 0, 0, 0, 0];
    out.extend(3u64.to_le_bytes());
    for field in [epoch, seq, 7, 2, 0, 0, 0] {
        out.extend(field.to_le_bytes());
    }
    out
}

fn no_message(node: &Node) {
    let got = node.wait_for(Duration::from_millis(50), |event| match event {
        NetworkEvent::Message { message, .. } => Some(message),
        _ => None,
    });
    assert_eq!(got, None);
}

#[test]
fn invalid_hellos_are_refused_with_a_code_and_one_log_line() {
    let log = logs();
    let ends = WithRawPeer::new();
    let with = |change: &dyn Fn(&mut RawHello)| {
        let mut hello = ends.hello();
        change(&mut hello);
        ends.refused(&hello)
    };
    assert_eq!(with(&|h| h.proto = (2, 9)), Some(0x11));
    assert_eq!(with(&|h| h.proto = (0, 0)), Some(0x11));
    assert_eq!(with(&|h| h.proto = (2, 1)), Some(0x10));
    assert_eq!(with(&|h| h.class = 9), Some(0x10));
    assert_eq!(with(&|h| h.cluster = ClusterId([1; 16])), Some(0x13));
    assert_eq!(with(&|h| h.genesis = Incarnation([1; 16])), Some(0x13));
    assert_eq!(with(&|h| h.node = 3), Some(0x15));
    assert_eq!(with(&|h| h.to_node = 2), Some(0x14));
    assert_eq!(with(&|h| h.to_incarnation = Incarnation([9; 16])), Some(0x14));
    assert_eq!(with(&|h| h.incarnation = Incarnation::NONE), Some(0x10));
    assert_eq!(with(&|h| h.feature_required = 99), Some(0x12));
    for (word, count) in [
        ("no common version", 2),
        ("bad hello", 3),
        ("wrong cluster or genesis", 2),
        ("hello differs from certificate", 1),
        ("wrong destination", 2),
        ("feature level too low", 1),
    ] {
        assert_eq!(ends.count(word), count, "{word}");
        assert_eq!(log.with(&["WARN", "who=node 2 ", word]).len(), 1, "{word}");
    }
    assert!(ends.node.events.try_recv().is_err(), "nothing happened");
    let mut good = ends.hello();
    good.genesis = GENESIS;
    good.to_incarnation = ends.node.incarnation;
    ends.greet(&good).expect("a good one is let in");
}

#[test]
fn a_rolled_back_directory_is_refused() {
    let ends = WithRawPeer::new();
    let with = |meta_seq| {
        let mut hello = ends.hello();
        hello.meta_seq = meta_seq;
        hello
    };
    ends.greet(&with(7)).expect("first");
    ends.greet(&with(7)).expect("same");
    assert_eq!(ends.refused(&with(6)), Some(0x17));
    let _later = ends.greet(&with(8)).expect("later");
    // What was good before is too old by now.
    assert_eq!(ends.refused(&with(7)), Some(0x17));
    let mut other_life = with(1);
    other_life.incarnation = Incarnation([0x55; 16]);
    // Another life counts for itself; while the old one is connected, it is a second one.
    assert_eq!(ends.refused(&other_life), Some(0x1a));
}

#[test]
fn a_second_live_incarnation_is_refused_unless_named() {
    let mut ends = WithRawPeer::new();
    let of = |life: u8, class| {
        let mut hello = ends.hello();
        (hello.incarnation, hello.class) = (Incarnation([life; 16]), class);
        hello.epoch = u64::from(life) << 32;
        hello
    };
    let (control, lives) = (0, [2, 0x77, 0x78].map(|life| [0, 1, 2, 3].map(|c| of(life, c))));
    let all = |ends: &WithRawPeer, hellos: &[RawHello]| -> Vec<Peer> {
        let peers = hellos.iter().map(|hello| ends.greet(hello).expect("let in"));
        peers.collect()
    };
    let mut before = all(&ends, &lives[0]);
    for life in &lives[1..] {
        for hello in life {
            assert_eq!(ends.refused(hello), Some(0x1a));
        }
        let ended = before.iter().map(|link| link.connection.close_reason());
        let ended: Vec<_> = ended.collect();
        assert!(ended.iter().all(Option::is_none), "{ended:?}");
        // Once the configuration names the second, it takes the first one's place.
        ends.node.transport.set_peers(&[PeerAddress {
            node: 2,
            incarnation: Some(life[control].incarnation),
            address: ends.nowhere.local_addr().expect("address").to_string(),
        }]);
        let first = ends.greet(&life[control]).expect("named");
        for gone in before {
            let closed = ends.runtime.block_on(gone.connection.closed());
            assert_eq!(close_code(&closed), Some(0x01), "replaced, of every class");
        }
        before = all(&ends, &life[1..]);
        before.push(first);
    }
    // Of those that had to go none comes back.
    for life in &lives[..2] {
        assert_eq!(ends.refused(&life[control]), Some(0x1a));
    }
}

#[test]
fn a_newer_connection_replaces_the_former_one() {
    let ends = WithRawPeer::new();
    let mut before = ends.greet(&ends.hello()).expect("first");
    for epoch in [2000, 3000] {
        let mut newer = ends.hello();
        newer.epoch = epoch;
        let mut second = ends.greet(&newer).expect("another");
        let closed = ends.runtime.block_on(before.connection.closed());
        assert_eq!(close_code(&closed), Some(0x01), "replaced");
        ends.runtime.block_on(async {
            let _ = before.send.write_all(&probe(epoch - 1000, 1)).await;
            second.send.write_all(&probe(epoch, 1)).await.expect("sent");
        });
        let got = ends.node.wait(|event| match event {
            NetworkEvent::Message { message: Message::Append(m), .. } => Some(m.epoch),
            _ => None,
        });
        assert_eq!(got, epoch);
        before = second;
    }
}

/// The end of a replaced connection must not make the node forget the one that replaced it.
#[test]
fn every_new_connection_of_a_class_is_guarded_like_the_first() {
    for class in LinkClass::ALL {
        let ends = WithRawPeer::new();
        let (mut hello, mut before) = (ends.hello(), None);
        hello.class = class as u8;
        for _ in 0..3 {
            hello.epoch += 1000;
            if let Some(former) = before.replace(ends.greet(&hello).expect("let in")) {
                let closed = ends.runtime.block_on(former.connection.closed());
                assert_eq!(close_code(&closed), Some(0x01), "{class:?} is replaced");
            }
            let mut other_life = hello.clone();
            other_life.incarnation = Incarnation([0x55; 16]);
            assert_eq!(ends.refused(&other_life), Some(0x1a), "{class:?}");
        }
    }
}

/// Handshakes without a hello: as many as may be, one over, and once they are gone the same again.
#[test]
fn the_number_of_concurrent_handshakes_is_bounded() {
    let _guard = crate::common::real_time_guard();
    const MOST: usize = 32;
    let ends = WithRawPeer::new();
    let dial = || {
        let pair = &ends.certs.nodes[1].peer;
        let tls = client_tls(&ends.certs.ca.peer_ca().cert, Some(pair));
        let to = peer_name(ends.cluster(), 1);
        ends.runtime.block_on(connect(&ends.endpoint, tls, ends.node.address, &to))
    };
    let mut rounds = 0;
    for _ in 0..40 {
        let (begun, refused) = (Instant::now(), ends.count("overloaded"));
        let under_way: Vec<_> = (0..MOST).map_while(|_| dial().ok()).collect();
        let over = dial();
        // On a busy machine the node gives the first ones up before the last has come.
        if begun.elapsed() < Duration::from_millis(7500) {
            assert_eq!(under_way.len(), MOST, "there is room for each");
            assert!(over.is_err(), "one too many");
            assert_eq!(ends.count("overloaded"), refused + 1);
            rounds += 1;
        }
        if rounds == 2 {
            return;
        }
        for connection in under_way.into_iter().chain(over.ok()) {
            connection.close(VarInt::from_u32(0), b"");
        }
        // What is closed is remembered for three time-outs of quinn's.
        std::thread::sleep(Duration::from_secs(1));
    }
    panic!("{MOST} handshakes were in time in only {rounds} rounds");
}

#[test]
fn malformed_frames_close_with_their_code_and_change_nothing() {
    let ends = WithRawPeer::new();
    let good = probe(1000, 1);
    let with = |at: usize, value: u8| {
        let mut bytes = good.clone();
        bytes[at] = value;
        bytes
    };
    let mut large = good.clone();
    large[4..8].copy_from_slice(&(64u32 << 20).to_le_bytes());
    large[64..68].copy_from_slice(&1u32.to_le_bytes());
    let damaged = {
        let entry = conveyor_raft::entry::frame(
            conveyor_raft::types::LogId::new(2, 8),
            conveyor_raft::types::EntryKind::Command,
            0,
            b"12345678",
        );
        let mut bytes = good.clone();
        bytes[4..8].copy_from_slice(&(entry.len() as u32).to_le_bytes());
        bytes[64..68].copy_from_slice(&1u32.to_le_bytes());
        bytes.extend_from_slice(&entry);
        let last = bytes.len() - 1;
        bytes[last] ^= 1;
        bytes
    };
    let cases = [
        ("malformed", 0x20, with(2, 8)),
        ("too large", 0x21, large),
        ("unknown kind", 0x22, with(0, 0x77)),
        ("kind not of this class", 0x23, with(0, 0x30)),
        ("reserved not zero", 0x24, with(1, 1)),
        ("seq or epoch out of order", 0x25, probe(999, 1)),
        ("seq or epoch out of order", 0x25, [probe(1000, 1), probe(1000, 3)].concat()),
        ("entry checksum", 0x26, damaged),
    ];
    for (name, code, bytes) in cases {
        let before = ends.count(name);
        let mut peer = ends.greet(&ends.hello()).expect("let in");
        assert_eq!(ends.closed_after(&mut peer, &bytes), Some(code), "{name}");
        let end = Instant::now() + Duration::from_secs(5);
        while ends.count(name) == before {
            assert!(Instant::now() < end, "{name} is counted");
        }
    }
    // Of all that, only the one good probe before the gap was a message.
    let mut messages = 0;
    let _ = ends.node.wait_for(Duration::from_millis(50), |event| {
        if let NetworkEvent::Message { .. } = event {
            messages += 1;
        }
        None::<()>
    });
    assert_eq!(messages, 1);
    let mut peer = ends.greet(&ends.hello()).expect("let in again");
    ends.runtime.block_on(peer.send.write_all(&probe(1000, 5))).expect("sent");
    ends.node.wait(|event| match event {
        NetworkEvent::Message { .. } => Some(()),
        _ => None,
    });
}

#[test]
fn epochs_follow_the_streams_of_a_connection() {
    let ends = WithRawPeer::new();
    let mut peer = ends.greet(&ends.hello()).expect("let in");
    let got = |epoch: u64, seq: u64| {
        let found = ends.node.wait(|event| match event {
            NetworkEvent::Message { message: Message::Append(m), .. } => Some((m.epoch, m.seq)),
            _ => None,
        });
        assert_eq!(found, (epoch, seq));
    };
    ends.runtime.block_on(async {
        peer.send.write_all(&probe(1000, 1)).await.expect("sent");
    });
    got(1000, 1);
    for nth in 1..4 {
        let _ = peer.send.reset(VarInt::from_u32(0));
        let (send, _recv) = ends.runtime.block_on(async {
            let (mut send, recv) = peer.connection.open_bi().await.expect("opened");
            let bytes = probe(1000 + nth, 10 * nth);
            send.write_all(&bytes).await.expect("sent");
            (send, recv)
        });
        peer.send = send;
        got(1000 + nth, 10 * nth);
    }
}

#[test]
fn a_silent_dialer_times_out() {
    let ends = WithRawPeer::new();
    let silent = ends.connect();
    let trickling = ends.connect();
    let since = Instant::now();
    ends.runtime.block_on(async {
        let (mut send, _recv) = trickling.open_bi().await.expect("opened");
        for byte in ends.hello().bytes() {
            if send.write_all(&[byte]).await.is_err() {
                break;
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        assert_eq!(close_code(&trickling.closed().await), Some(0x05));
        // The one that sends no packet at all is idle even before that.
        silent.closed().await;
    });
    // The limit is 8 s, and the whole hello would take over 30.
    assert!(since.elapsed() < Duration::from_secs(14));
    assert_eq!(ends.count("timeout"), 2);
    no_message(&ends.node);
}

#[test]
fn streams_beyond_the_limit_are_not_granted() {
    let ends = WithRawPeer::new();
    let mut control = ends.hello();
    control.class = 0;
    let peer = ends.greet(&control).expect("let in");
    ends.runtime.block_on(async {
        let wait = Duration::from_millis(300);
        let second = tokio::time::timeout(wait, peer.connection.open_bi());
        second.await.map(|_| ()).expect_err("one stream for control");
        let uni = tokio::time::timeout(wait, peer.connection.open_uni());
        uni.await.map(|_| ()).expect_err("no unidirectional streams");
        assert_eq!(peer.connection.max_datagram_size(), None, "no datagrams");
    });
}

/// No more than a window is sent in a round trip, so a class that kept the small one of the handshake would be
/// slow between distant nodes only.
#[test]
fn every_class_gets_its_window_with_the_hello() {
    let ends = WithRawPeer::new();
    let bytes = vec![0; 8 << 20];
    for (class, kib) in LinkClass::ALL.into_iter().zip([160, 4096, 4096, 4096]) {
        let mut hello = ends.hello();
        hello.class = class as u8;
        let mut peer = ends.greet(&hello).expect("let in");
        // One write takes what the windows allow.
        let taken = ends.runtime.block_on(peer.send.write(&bytes));
        assert_eq!(taken.expect("written").div_ceil(1024), kib, "{class:?}");
    }
}

#[test]
fn a_flood_of_connections_leaves_a_healthy_link_working() {
    let certs = certs(&[1, 2, 3]);
    let mut nodes = support::mesh(&certs, &[1, 3]);
    let three = nodes.pop().expect("three");
    let mut one = nodes.pop().expect("one");
    let (_, epoch) = one.both_up(3);
    let address = one.address;
    let runtime = runtime();
    let pair = certs.nodes[1].peer.clone();
    let ca = certs.ca.peer_ca().cert.clone();
    let to = peer_name(certs.ca.cluster(), 1);
    let flood = runtime.spawn(async move {
        let endpoint = client_endpoint();
        let mut kept = Vec::new();
        for _ in 0..200 {
            let tls = client_tls(&ca, Some(&pair));
            let crypto = quinn::crypto::rustls::QuicClientConfig::try_from(tls).expect("suite");
            let config = quinn::ClientConfig::new(std::sync::Arc::new(crypto));
            kept.push(endpoint.connect_with(config, address, &to));
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        kept
    });
    let mut seq = 0;
    while !flood.is_finished() || seq < 50 {
        seq += 1;
        let prev = conveyor_raft::types::LogId::default();
        one.send(3, &support::append(epoch, seq, prev, 0), &[]);
        three.wait(|event| match event {
            NetworkEvent::Message { message: Message::Append(m), .. } => {
                assert_eq!(m.seq, seq);
                Some(())
            }
            _ => None,
        });
    }
    runtime.block_on(flood).expect("joined");
    let stats = one.transport.stats();
    assert!(stats.iter().any(|link| link.class == LinkClass::Data && link.epoch == epoch));
}

#[test]
fn a_link_to_an_unexpected_incarnation_is_not_up() {
    let log = logs();
    let certs = certs(&[1, 2]);
    let (mut one, two) = (Node::start(&certs, 1), Node::start(&certs, 2));
    for wrong in [0x99, 0x98] {
        one.transport.set_peers(&[PeerAddress { incarnation: Some(Incarnation([wrong; 16])), ..two.peer() }]);
        crate::support::until("a refusal", || !one.transport.refusals().is_empty());
        let up = one.wait_for(Duration::from_millis(300), |event| match event {
            NetworkEvent::Up { .. } => Some(()),
            _ => None,
        });
        assert_eq!(up, None);
        let refused = one.transport.refusals();
        assert!(refused.iter().any(|(name, _)| *name == "wrong destination"), "{refused:?} {}", log.text());
        one.transport.set_peers(&[PeerAddress { incarnation: Some(two.incarnation), ..two.peer() }]);
        one.both_up(2);
    }
}

#[test]
fn a_peer_with_another_history_is_refused_both_ways() {
    let certs = certs(&[1, 2]);
    let with = |id, genesis| {
        let mut options = options(&certs, id);
        options.facts = LocalFacts { genesis: Incarnation([genesis; 16]), ..LocalFacts::default() };
        Node::with(options)
    };
    let (mut one, two) = (with(1, 7), with(2, 8));
    one.transport.set_peers(&[two.peer()]);
    support::until("a refusal", || !two.transport.refusals().is_empty());
    let up = one.wait_for(Duration::from_millis(300), |event| match event {
        NetworkEvent::Up { .. } => Some(()),
        _ => None,
    });
    assert_eq!(up, None);
    assert!(two.events.try_recv().is_err());
    let refused = two.transport.refusals();
    assert!(refused.iter().any(|(name, _)| *name == "wrong cluster or genesis"));
}

#[test]
fn an_overtaken_hello_is_not_a_rollback() {
    let ends = WithRawPeer::new();
    let with = |meta_seq| {
        let mut hello = ends.hello();
        hello.meta_seq = meta_seq;
        hello
    };
    let slow = ends.connect();
    let _later = ends.greet(&with(7)).expect("it came first");
    let overtaken = ends.runtime.block_on(greet(&slow, &with(6)));
    overtaken.expect("it was true when it was said");
    assert_eq!(ends.refused(&with(6)), Some(0x17), "now it is not");
    assert_eq!(ends.count("rolled back"), 1);
}
