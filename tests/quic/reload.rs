//! Reloading certificates, keys, CA bundles and revocation lists in running transports.

use std::assert_matches;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::task::Poll;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use conveyor_raft::core::Class;
use conveyor_raft::network::{
    Forward, ForwardOutcome, ForwardReply, Forwarded, NetworkEvent, PeerAddress, RaftNetwork, Unsent,
};
use conveyor_raft::quic::certs::{GeneratedCerts, PemPair, generate};
use conveyor_raft::quic::{Credentials, ReloadError};
use conveyor_raft::types::{EntryKind, NodeId};

use crate::common::certs::{Ca, Leaf, ca_of, crl, peer_name};
use crate::support::logs::logs;
use crate::support::raw::{
    RawHello, client_endpoint, client_tls, close_code, connect, greet, runtime, server_endpoint, server_tls,
};
use crate::support::{Node, WAIT, certs, options};

const QUIET: Duration = Duration::from_millis(400);

/// Serial numbers that a leaf of node `node` has.
fn serial(node: NodeId) -> u64 {
    4000 + node
}

struct Issued {
    certs: GeneratedCerts,
    ca: Ca,
    pairs: Vec<PemPair>,
}

impl Issued {
    fn new(nodes: &[NodeId]) -> Self {
        let certs = certs(nodes);
        let ca = ca_of(certs.ca.peer_ca());
        let pair = |&node| {
            let mut leaf = Leaf::peer(certs.ca.cluster(), node);
            leaf.serial = serial(node);
            leaf.signed_by(&ca)
        };
        let pairs = nodes.iter().map(pair).collect();
        Self { certs, ca, pairs }
    }

    /// Of node `node`, with a list that names this serial number.
    fn credentials(&self, node: NodeId, revoked: u64) -> Credentials {
        self.with_pair(&self.pairs[node as usize - 1], revoked).expect("credentials")
    }

    fn with_pair(&self, pair: &PemPair, revoked: u64) -> Result<Credentials, conveyor_raft::quic::CredentialsError> {
        Credentials::from_pem(
            self.certs.ca.peer_ca().cert.as_bytes(),
            pair.cert.as_bytes(),
            pair.key.as_bytes(),
            crl(&self.ca, revoked).as_bytes(),
        )
    }

    fn start(&self, ids: &[NodeId]) -> Vec<Node> {
        let start = |&id: &NodeId| {
            let mut options = options(&self.certs, id);
            options.credentials = self.credentials(id, 1);
            Node::with(options)
        };
        let mut nodes: Vec<_> = ids.iter().map(start).collect();
        let peers: Vec<_> = nodes.iter().map(Node::peer).collect();
        for node in &mut nodes {
            node.transport.set_peers(&peers);
        }
        nodes
    }
}

/// Waits until every node has both its links to every other, and they to it.
fn all_up(nodes: &[Node]) {
    for node in nodes {
        for other in nodes.iter().filter(|other| other.id != node.id) {
            node.both_up(other.id);
        }
    }
}

/// No link of `node` to `to` ends within a while.
fn stays(node: &Node, to: NodeId) {
    let down = node.wait_for(QUIET, |event| match event {
        NetworkEvent::Down { node, reason, .. } if node == to => Some(reason),
        _ => None,
    });
    assert_eq!(down, None);
}

/// Passes a proposal on.
fn pass_on(from: &mut Node, to: NodeId) -> Receiver<Forwarded> {
    let (told, answer) = channel();
    let forward = Forward {
        term: 1,
        kind: EntryKind::Command,
        payload: Bytes::from_static(b"a"),
        patience: WAIT,
        line: None,
        waits: false,
        reply: ForwardReply::new(move |answer| drop(told.send(answer))),
    };
    from.transport.forward(to, forward);
    answer
}

/// Revoked, let in again with a new certificate, and revoked once more.
#[test]
fn a_revoked_peer_is_disconnected() {
    let logs = logs();
    let issued = Issued::new(&[1, 2, 3]);
    let mut nodes = issued.start(&[1, 2]);
    let two = nodes.pop().expect("two");
    let mut one = nodes.pop().expect("one");
    // The third node comes later, so that the events of the others do not mix.
    let third = issued.start(&[3]);
    one.both_up(2);
    two.both_up(1);
    // Two classes, dialled and accepted; then also what a proposal went by.
    for (generation, links, held, next) in [(2, 4, serial(2), 9001), (5, 5, 9001, 9002)] {
        let report = one.transport.reload(issued.credentials(1, held));
        let report = report.expect("taken up");
        let closed = (report.kept, report.revoked, report.untrusted);
        assert_eq!((report.generation, closed), (generation, (0, links, 0)));
        let (_, why) = two.down(1, Class::Control);
        assert!(why.contains("revoked"), "{why}");
        one.down(2, Class::Control);
        one.transport.reload(issued.credentials(1, serial(3))).expect("taken up");
        // Nor does it come back with a list that lacks it, and nothing is passed on to it.
        let refused = pass_on(&mut one, 2).recv_timeout(WAIT);
        // Unknown if it was written to a connection that was just being closed.
        let unknown = matches!(refused, Ok(Ok(ForwardOutcome::Unknown { .. })));
        assert!(refused == Ok(Err(Unsent)) || unknown, "{refused:?}");
        let back = one.wait_for(QUIET, |event| match event {
            NetworkEvent::Up { peer, .. } if peer.node == 2 => Some(()),
            _ => None,
        });
        assert_eq!(back, None);
        assert!(one.transport.stats().is_empty());
        // With a new certificate all reconnects at once, long before the next attempt is due.
        let mut leaf = Leaf::peer(issued.certs.ca.cluster(), 2);
        leaf.serial = next;
        two.transport.reload(issued.with_pair(&leaf.signed_by(&issued.ca), 1).expect("fresh")).expect("taken up");
        let again = one.transport.reload(issued.credentials(1, serial(3)));
        assert_eq!(again.expect("taken up").generation, generation + 2);
        one.both_up(2);
        two.both_up(1);
        let answer = pass_on(&mut one, 2);
        let forward = two.wait(|event| match event {
            NetworkEvent::Forward { forward, .. } => Some(forward),
            _ => None,
        });
        forward.reply.answer(Ok(ForwardOutcome::ShuttingDown));
        let told = answer.recv_timeout(WAIT);
        assert_eq!(told, Ok(Ok(ForwardOutcome::ShuttingDown)));
    }
    let lines = logs.with(&["node 2", "revoked", "issue a new certificate"]);
    assert!(!lines.is_empty(), "{}", logs.text());
    drop(third);
}

/// An attempt that began with the old credentials might be refused, and the next one is far away then.
#[test]
fn a_reload_during_a_dial_applies_to_that_connection() {
    let issued = Issued::new(&[1, 2]);
    let runtime = runtime();
    let _inside = runtime.enter();
    let server = server_endpoint(server_tls(&issued.certs.ca.peer_ca().cert, &issued.pairs[1]));
    let mut one = issued.start(&[1]).remove(0);
    let fresh = issued.credentials(1, 1);
    one.transport.set_peers(&[PeerAddress {
        node: 2,
        incarnation: None,
        address: server.local_addr().expect("address").to_string(),
    }]);
    // The node's handshake is not answered, and lasts no longer than two seconds.
    let mut held = Vec::new();
    for _ in 0..3 {
        let accepting = tokio::time::timeout(Duration::from_millis(1500), server.accept());
        held.push(runtime.block_on(accepting).expect("dialled at once"));
        // Control and data are dialled together.
        held.push(runtime.block_on(server.accept()));
        let report = one.transport.reload(fresh.clone());
        report.expect("taken up");
    }
}

#[test]
fn a_peer_revoked_between_handshake_and_hello_is_disconnected() {
    let issued = Issued::new(&[1, 2]);
    let node = issued.start(&[1]).remove(0);
    let cluster = issued.certs.ca.cluster();
    let tls = client_tls(&issued.certs.ca.peer_ca().cert, Some(&issued.pairs[1]));
    let runtime = runtime();
    let _inside = runtime.enter();
    let closed = runtime.block_on(async {
        let to = peer_name(cluster, 1);
        let connection = connect(&client_endpoint(), tls, node.address, &to).await?;
        // Time for the last flight of the handshake to be judged.
        tokio::time::sleep(Duration::from_millis(200)).await;
        let report = node.transport.reload(issued.credentials(1, serial(2)));
        assert_eq!(report.expect("taken up").revoked, 0, "it is no link yet");
        greet(&connection, &RawHello::new(cluster, 2, 1)).await?;
        Err::<(), _>(connection.closed().await)
    });
    let closed = closed.expect_err("it ends");
    assert_eq!(close_code(&closed), Some(0x1b), "{closed}");
}

#[test]
fn peers_that_are_not_revoked_stay_connected() {
    let issued = Issued::new(&[1, 2, 3]);
    let nodes = issued.start(&[1, 2, 3]);
    nodes[0].both_up(2);
    nodes[1].both_up(1);
    // Every node takes it up: the own transport of node 3 refuses to go on with it.
    for node in &nodes[..2] {
        node.transport.reload(issued.credentials(node.id, serial(3))).expect("taken up");
    }
    stays(&nodes[0], 2);
    stays(&nodes[1], 1);
    let own = issued.with_pair(&issued.pairs[2], serial(3)).expect_err("revoked");
    assert!(own.to_string().contains("evoked"), "{own}");
}

#[test]
fn an_invalid_reload_keeps_the_former_credentials() {
    let issued = Issued::new(&[1, 2]);
    let other = generate("other", &[1], &[]).expect("certificates");
    let nodes = issued.start(&[1, 2]);
    all_up(&nodes);
    // Each between two that are good.
    let good = |generation| {
        let report = nodes[0].transport.reload(issued.credentials(1, generation));
        let report = report.expect("taken up");
        assert_eq!((report.generation, report.kept), (generation, 4));
    };
    good(2);
    for (generation, wrong) in [(3, issued.credentials(2, 1)), (4, other.credentials(1).expect("another cluster's"))] {
        let error = nodes[0].transport.reload(wrong).expect_err("not its own");
        assert_matches!(error, ReloadError::Other { .. });
        assert!(error.to_string().contains("stays in force"), "{error}");
        good(generation);
    }
    stays(&nodes[0], 2);
    // A new handshake still succeeds with the old ones, in both directions.
    let (first, mut rest) = {
        let mut nodes = nodes;
        let first = nodes.remove(0);
        (first, nodes)
    };
    drop(rest.remove(0));
    first.down(2, Class::Control);
    let mut again = issued.start(&[2]).remove(0);
    again.transport.set_peers(&[first.peer()]);
    again.both_up(1);
}

#[test]
fn new_credentials_apply_from_the_next_handshake() {
    let issued = Issued::new(&[1, 2, 3]);
    let nodes = issued.start(&[1, 2]);
    all_up(&nodes);
    let renew = |serial| {
        let mut leaf = Leaf::peer(issued.certs.ca.cluster(), 1);
        leaf.serial = serial;
        let fresh = issued.with_pair(&leaf.signed_by(&issued.ca), 1).expect("fresh");
        let report = nodes[0].transport.reload(fresh).expect("taken up");
        assert_eq!((report.revoked, report.untrusted), (0, 0));
        report.kept
    };
    assert_eq!(renew(9001), 4);
    stays(&nodes[0], 2);
    stays(&nodes[1], 1);
    // One that has the new certificate revoked refuses it, and would let the old one in.
    let mut third = options(&issued.certs, 3);
    third.credentials = issued.credentials(3, 9001);
    let mut third = Node::with(third);
    third.transport.set_peers(&[nodes[0].peer()]);
    let met = third.wait_for(QUIET, |event| match event {
        NetworkEvent::Up { .. } => Some(()),
        _ => None,
    });
    assert_eq!(met, None, "the old certificate was shown");
    // With the next certificate it is let in, as soon as a reload ends the wait of its dialers.
    assert_eq!(renew(9002), 4);
    third.transport.reload(issued.credentials(3, 1)).expect("taken up");
    third.both_up(1);
    // Renewed again, and the one before revoked: what stands began with that, what begins now does not.
    assert_eq!(renew(9003), 6);
    let report = third.transport.reload(issued.credentials(3, 9002));
    assert_eq!(report.expect("taken up").revoked, 2);
    third.both_up(1);
    let report = third.transport.reload(issued.credentials(3, 9003));
    assert_eq!(report.expect("taken up").revoked, 2);
}

/// From one CA to the next and on to a third, each time by a bundle with both.
#[test]
fn after_two_rotations_no_former_ca_is_trusted() {
    let issued = Issued::new(&[1, 2, 3]);
    let cas = ["second", "third"].map(|label| generate(label, &[1], &[]).expect("certificates"));
    let cas = [&issued.certs, &cas[0], &cas[1]].map(|certs| certs.ca.peer_ca());
    let of = |id: NodeId, signer: &PemPair, trusted: &[&PemPair]| {
        let bundle: String = trusted.iter().map(|ca| ca.cert.as_str()).collect();
        let lists: String = trusted.iter().map(|ca| crl(&ca_of(ca), 1)).collect();
        let pair = Leaf::peer(issued.certs.ca.cluster(), id).signed_by(&ca_of(signer));
        let (cert, key) = (pair.cert.as_bytes(), pair.key.as_bytes());
        Credentials::from_pem(bundle.as_bytes(), cert, key, lists.as_bytes()).expect("credentials")
    };
    let nodes = issued.start(&[1, 2]);
    all_up(&nodes);
    for pair in cas.windows(2) {
        let (old, new) = (pair[0], pair[1]);
        for (signer, trusted, kept) in [(old, pair, 4), (new, pair, 4), (new, &pair[1..], 0)] {
            for node in &nodes {
                let begun = std::time::Instant::now();
                let report = node.transport.reload(of(node.id, signer, trusted));
                let report = report.expect("taken up");
                // The first one to let the old CA go has all begun anew, so that the other need not.
                let expected = if node.id == 1 { kept } else { 4 };
                assert_eq!((report.kept, report.revoked), (expected, 0));
                if kept == 0 && node.id == 1 {
                    all_up(&nodes);
                    let took = begun.elapsed();
                    assert!(took >= Duration::from_millis(300), "one by one: {took:?}");
                }
            }
        }
    }
    for gone in &cas[..2] {
        let mut options = options(&issued.certs, 3);
        options.credentials = of(3, gone, &cas);
        let mut late = Node::with(options);
        late.transport.set_peers(&[nodes[0].peer()]);
        let up = late.wait_for(QUIET, |event| match event {
            NetworkEvent::Up { .. } => Some(()),
            _ => None,
        });
        assert_eq!(up, None);
    }
}

#[test]
fn an_expired_certificate_is_refused_for_new_connections_only() {
    let issued = Issued::new(&[1, 2, 3]);
    let seconds = Arc::new(AtomicU64::new(0));
    let clock = {
        let seconds = Arc::clone(&seconds);
        let begun = SystemTime::now();
        Arc::new(move || begun + Duration::from_secs(seconds.load(Ordering::Relaxed)))
    };
    let of = |pair: &PemPair, revoked: u64| {
        Credentials::from_pem_with_clock(
            issued.certs.ca.peer_ca().cert.as_bytes(),
            pair.cert.as_bytes(),
            pair.key.as_bytes(),
            crl(&issued.ca, revoked).as_bytes(),
            clock.clone(),
        )
    };
    let start = |id: NodeId| {
        let mut options = options(&issued.certs, id);
        options.credentials = of(&issued.pairs[id as usize - 1], 1).expect("not expired yet");
        Node::with(options)
    };
    let mut nodes: Vec<_> = [1, 2, 3].map(start).into();
    let peers: Vec<_> = nodes.iter().map(Node::peer).collect();
    for node in &mut nodes[..2] {
        node.transport.set_peers(&peers[..2]);
    }
    all_up(&nodes[..2]);
    let mut longer = Leaf::peer(issued.certs.ca.cluster(), 1);
    (longer.valid, longer.serial) = ((-1, 300), 5);
    let longer = longer.signed_by(&issued.ca);
    let days = 40;
    seconds.store(days * 24 * 60 * 60, Ordering::Relaxed);
    let expired = of(&issued.pairs[0], 1).expect_err("expired").to_string();
    assert!(expired.contains("expired"), "{expired}");
    // The established connections go on, also when they are verified again.
    let renewed = of(&longer, 1).expect("good");
    let report = nodes[0].transport.reload(renewed).expect("taken up");
    assert_eq!((report.kept, report.untrusted), (4, 0));
    stays(&nodes[0], 2);
    stays(&nodes[1], 1);
    // New ones do not come about.
    nodes[2].transport.set_peers(&peers[..1]);
    let met = nodes[2].wait_for(QUIET, |event| match event {
        NetworkEvent::Up { .. } => Some(()),
        _ => None,
    });
    assert_eq!(met, None);
    // The expiry of a certificate does not hide that it is revoked.
    let revoking = of(&longer, serial(2)).expect("good");
    let report = nodes[0].transport.reload(revoking).expect("taken up");
    assert_eq!((report.kept, report.revoked), (0, 4));
}

/// Certificates good for thirty days, by a clock that is some seconds before their end.
#[test]
fn strict_expiry_closes_connections_of_expired_certificates() {
    const LEFT: u64 = 4;
    let issued = Issued::new(&[1, 2, 3]);
    let ahead = Duration::from_secs(30 * 24 * 60 * 60 - LEFT);
    let pairs = [1, 2, 3].map(|node| match node {
        2 => issued.pairs[1].clone(),
        _ => {
            let mut leaf = Leaf::peer(issued.certs.ca.cluster(), node);
            leaf.valid = (-1, 300);
            leaf.signed_by(&issued.ca)
        }
    });
    let start = |id: NodeId| {
        let pair = &pairs[id as usize - 1];
        let credentials = Credentials::from_pem_with_clock(
            issued.certs.ca.peer_ca().cert.as_bytes(),
            pair.cert.as_bytes(),
            pair.key.as_bytes(),
            crl(&issued.ca, 1).as_bytes(),
            Arc::new(move || SystemTime::now() + ahead),
        );
        let mut options = options(&issued.certs, id);
        options.credentials = credentials.expect("not expired yet");
        // Only node 1 is strict: 3 keeps what it has with 2.
        options.strict_expiry = id == 1;
        Node::with(options)
    };
    let mut nodes: Vec<_> = [1, 2, 3].map(start).into();
    let peers: Vec<_> = nodes.iter().map(Node::peer).collect();
    for node in &mut nodes {
        node.transport.set_peers(&peers);
    }
    nodes[0].both_up(2);
    let (_, reason) = nodes[0].down(2, Class::Data);
    assert_eq!(reason, "closed", "by this node, and not for its silence");
    // Node 2 does not come back, and nodes 1 and 3, whose certificates are good, stay connected.
    let back = nodes[0].wait_for(QUIET, |event| match event {
        NetworkEvent::Up { peer, .. } if peer.node == 2 => Some(()),
        NetworkEvent::Down { node: 3, .. } => panic!("node 3 is good"),
        _ => None,
    });
    assert_eq!(back, None);
    stays(&nodes[0], 3);
    let links = nodes[2].transport.stats();
    assert!(links.iter().any(|link| link.peer.node == 2), "3 is not strict");
    let gone = nodes[0].transport.stats();
    assert!(gone.iter().all(|link| link.peer.node != 2), "{gone:?}");
}

/// quinn goes by the rules of the moment at which a dialer's first packet came, which may be over when the
/// connection is accepted.
#[test]
fn a_peer_revoked_during_its_handshake_is_disconnected() {
    let issued = Issued::new(&[1, 2]);
    let mut options = options(&issued.certs, 1);
    options.credentials = issued.credentials(1, 1);
    let node = Node::on_one_thread(options);
    let thread = node.transport.runtime().expect("it has one thread");
    let (held, holds) = channel();
    let (go_on, waits) = channel::<()>();
    thread.spawn(async move {
        let hold = move || {
            held.send(()).expect("the test waits");
            waits.recv().expect("a word");
        };
        hold();
        // Behind the task that takes the packet, then behind the one that takes the connection.
        tokio::task::yield_now().await;
        let mut turns = 0;
        let next = poll_fn(|context| {
            turns += 1;
            context.waker().wake_by_ref();
            match turns {
                1 => Poll::Pending,
                _ => Poll::Ready(()),
            }
        });
        next.await;
        hold();
    });
    holds.recv().expect("it stands still");
    let cluster = issued.certs.ca.cluster();
    let tls = client_tls(&issued.certs.ca.peer_ca().cert, Some(&issued.pairs[1]));
    let (runtime, address) = (runtime(), node.address);
    let ended = runtime.spawn(async move {
        let to = peer_name(cluster, 1);
        let connection = connect(&client_endpoint(), tls, address, &to).await?;
        greet(&connection, &RawHello::new(cluster, 2, 1)).await?;
        Err::<(), _>(connection.closed().await)
    });
    // Time for the first packet to arrive.
    std::thread::sleep(Duration::from_millis(100));
    go_on.send(()).expect("it waits");
    holds.recv().expect("it stands still");
    let report = node.transport.reload(issued.credentials(1, serial(2)));
    assert_eq!(report.expect("taken up").revoked, 0, "it is no link yet");
    go_on.send(()).expect("it waits");
    let ended = runtime.block_on(async { tokio::time::timeout(5 * QUIET, ended).await });
    let ended = ended.expect("in time").expect("no panic");
    assert_eq!(close_code(&ended.expect_err("it ends")), Some(0x1b));
}
