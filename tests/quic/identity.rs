//! Peer authentication with every kind of certificate, in both directions.

use std::sync::Arc;
use std::time::Duration;

use conveyor_raft::network::{PeerAddress, RaftNetwork};
use conveyor_raft::quic::Credentials;
use conveyor_raft::quic::certs::{GeneratedCerts, PemPair, generate};
use quinn::crypto::rustls::QuicClientConfig;

use crate::common::certs::{Ca, ClientAuth, Leaf, ServerAuth, ca_of, crl, peer_name, peer_uri};
use crate::common::wait::retry;
use crate::support::logs::logs;
use crate::support::raw::{
    RawHello, client_endpoint, client_tls, close_code, connect, greet, runtime, server_endpoint, server_tls,
};
use crate::support::{Node, certs, options};

const REVOKED: u64 = 4242;

/// What both directions need: the cluster of node 1, whose CRL names one serial number, and the
/// CAs in hand to sign anything.
struct Authorities {
    certs: GeneratedCerts,
    ca: Ca,
    client_ca: Ca,
    other: GeneratedCerts,
}

impl Authorities {
    fn new() -> Self {
        let certs = certs(&[1, 2, 3]);
        Self {
            ca: ca_of(certs.ca.peer_ca()),
            client_ca: ca_of(certs.ca.client_ca()),
            other: generate("other", &[1, 2], &[]).expect("certificates"),
            certs,
        }
    }

    fn node(&self) -> Node {
        let mine = &self.certs.nodes[0].peer;
        let credentials = Credentials::from_pem(
            self.certs.ca.peer_ca().cert.as_bytes(),
            mine.cert.as_bytes(),
            mine.key.as_bytes(),
            crl(&self.ca, REVOKED).as_bytes(),
        );
        let mut options = options(&self.certs, 1);
        options.credentials = credentials.expect("credentials");
        Node::with(options)
    }

    fn good(&self) -> Leaf {
        Leaf::peer(self.certs.ca.cluster(), 2)
    }

    fn leaf(&self, change: impl FnOnce(&mut Leaf)) -> PemPair {
        let mut leaf = self.good();
        change(&mut leaf);
        leaf.signed_by(&self.ca)
    }

    fn named(&self, uri: String) -> PemPair {
        self.leaf(|leaf| leaf.uris = vec![uri])
    }

    /// Certificates that are invalid for a dialer and for an acceptor: name, pair, and a word of the log line.
    fn bad(&self) -> Vec<Case> {
        let mut cases = self.bad_chains();
        cases.extend(self.bad_names());
        cases
    }

    fn bad_chains(&self) -> Vec<Case> {
        let other_ca = ca_of(self.other.ca.peer_ca());
        let good = self.good();
        vec![
            ("other CA", good.signed_by(&other_ca), "UnknownIssuer"),
            ("other cluster's node", self.other.nodes[1].peer.clone(), "UnknownIssuer"),
            ("client CA", good.signed_by(&self.client_ca), "UnknownIssuer"),
            ("self-signed", good.self_signed(), "invalid peer certificate"),
            ("expired", self.leaf(|leaf| leaf.valid = (-30, -1)), "expired"),
            ("not yet valid", self.leaf(|leaf| leaf.valid = (1, 30)), "not valid yet"),
            ("revoked", self.leaf(|leaf| leaf.serial = REVOKED), "Revoked"),
        ]
    }

    fn bad_names(&self) -> Vec<Case> {
        let cluster = self.certs.ca.cluster();
        let other = peer_uri(self.other.ca.cluster(), 2);
        let of = |path: &str| self.named(format!("conveyor-raft://{cluster}/{path}"));
        let hex = cluster.to_string();
        let upper = peer_uri(cluster, 2).replace(&hex, &hex.to_uppercase());
        let two_uris = self.leaf(|leaf| leaf.uris.push(peer_uri(cluster, 3)));
        let two_names = self.leaf(|leaf| leaf.dns.push(peer_name(cluster, 3)));
        vec![
            ("other cluster", self.named(other), "belongs to cluster"),
            ("writer", of("client/writer/w"), "is not a peer"),
            ("operator", of("client/operator/o"), "is not a peer"),
            ("edge", of("edge/2"), "is not a peer"),
            ("no URI", self.leaf(|leaf| leaf.uris.clear()), "URI names instead of one"),
            ("two URIs", two_uris, "URI names instead of one"),
            ("URI of another node than DNS", of("peer/3"), "URI and DNS names disagree"),
            ("upper-case hex", self.named(upper), "not in canonical form"),
            ("second DNS name", two_names, "URI and DNS names disagree"),
        ]
    }
}

type Case = (&'static str, PemPair, &'static str);

/// How long one gets for a word to reach the counters or the log.
fn eventually(what: &str, mut found: impl FnMut() -> bool) {
    let why = || format!("{what}\n{}", logs().text());
    retry(Duration::from_secs(10), || found().then_some(()).ok_or_else(why));
}

fn count(node: &Node, reason: &str) -> u64 {
    let counts = node.transport.refusals();
    let found = counts.iter().find(|(name, _)| *name == reason);
    found.map_or(0, |&(_, count)| count)
}

fn no_event(node: &Node) {
    assert!(node.events.try_recv().is_err(), "a refusal changes nothing");
    assert!(node.transport.stats().is_empty(), "and leaves no connection");
}

/// The hello and the reason for a refusal must get through beside the first MTU probe.
#[test]
fn a_dialer_accepts_only_the_expected_identity() {
    let log = logs();
    let cas = Authorities::new();
    let cluster = cas.certs.ca.cluster();
    let ca = cas.certs.ca.peer_ca().cert.clone();
    let runtime = runtime();
    let _inside = runtime.enter();
    let endpoint = client_endpoint();
    let mut cases: Vec<_> = cas.bad().into_iter().map(|(name, pair, word)| (name, Some(pair), word)).collect();
    let mut server_only = cas.good();
    server_only.usages = vec![ServerAuth];
    cases.push(("server-only EKU", Some(server_only.signed_by(&cas.ca)), "extended key usage"));
    for (name, pair, word) in cases {
        // A node of its own per case: lines are limited per reason and address.
        let node = cas.node();
        let tls = client_tls(&ca, pair.as_ref());
        let to = peer_name(cluster, 1);
        let refused = runtime.block_on(async {
            let connection = connect(&endpoint, tls, node.address, &to).await?;
            greet(&connection, &RawHello::new(cluster, 2, 1)).await.map(|_| ())
        });
        let error = refused.expect_err(name);
        assert!(close_code(&error).is_none(), "{name}: TLS refuses it: {error}");
        eventually(name, || count(&node, "certificate refused") == 1);
        eventually(name, || !log.with(&["WARN", "unknown at 127.0.0.1", word]).is_empty());
        no_event(&node);
    }
}

#[test]
fn a_peer_without_a_certificate_is_refused() {
    let cas = Authorities::new();
    let node = cas.node();
    let cluster = cas.certs.ca.cluster();
    let runtime = runtime();
    let _inside = runtime.enter();
    let tls = client_tls(&cas.certs.ca.peer_ca().cert, None);
    let refused = runtime.block_on(async {
        let to = peer_name(cluster, 1);
        let connection = connect(&client_endpoint(), tls, node.address, &to).await?;
        greet(&connection, &RawHello::new(cluster, 2, 1)).await.map(|_| ())
    });
    assert!(close_code(&refused.expect_err("refused")).is_none());
    eventually("no certificate", || count(&node, "certificate refused") + count(&node, "tls") == 1);
    no_event(&node);
}

#[test]
fn an_acceptor_accepts_only_identities_of_its_cluster() {
    let log = logs();
    let cas = Authorities::new();
    let ca = cas.certs.ca.peer_ca().cert.clone();
    let runtime = runtime();
    let _inside = runtime.enter();
    let mut cases = cas.bad();
    let mut client_only = cas.good();
    client_only.usages = vec![ClientAuth];
    cases.push(("client-only EKU", client_only.signed_by(&cas.ca), "extended key usage"));
    let mut unnamed = cas.good();
    unnamed.dns.clear();
    cases.push(("no DNS name", unnamed.signed_by(&cas.ca), "not valid for name"));
    let another = Leaf::peer(cas.certs.ca.cluster(), 3).signed_by(&cas.ca);
    cases.push(("another node", another, "not valid for name"));
    for (name, pair, word) in cases {
        let server = server_endpoint(server_tls(&ca, &pair));
        let accepting = server.clone();
        let greeted = runtime.spawn(async move {
            let connection = accepting.accept().await?.await.ok()?;
            let (_, mut recv) = connection.accept_bi().await.ok()?;
            // Not a byte, not even the hello, may reach the wrong node.
            let mut bytes = [0; 1];
            recv.read(&mut bytes).await.ok().flatten()
        });
        let mut node = cas.node();
        node.transport.set_peers(&[PeerAddress {
            node: 2,
            incarnation: None,
            address: server.local_addr().expect("address").to_string(),
        }]);
        eventually(name, || count(&node, "certificate refused") == 1);
        eventually(name, || !log.with(&["WARN", "node 2, dialled", word]).is_empty());
        let greeted = runtime.block_on(greeted).expect("joined");
        assert_eq!(greeted, None, "{name}: nothing was said to it");
        no_event(&node);
        server.close(0u32.into(), b"");
    }
}

/// Two dials from one address: an accepted one must not vouch for the next.
#[test]
fn without_extended_key_usage_the_uri_decides() {
    let cas = Authorities::new();
    let cluster = cas.certs.ca.cluster();
    let ca = &cas.certs.ca.peer_ca().cert;
    let runtime = runtime();
    let _inside = runtime.enter();
    let (node, endpoint) = (cas.node(), client_endpoint());
    let to = peer_name(cluster, 1);
    let greeted = |uri: String| {
        let mut leaf = cas.good();
        leaf.usages.clear();
        leaf.uris = vec![uri];
        let tls = client_tls(ca, Some(&leaf.signed_by(&cas.ca)));
        runtime.block_on(async {
            let connection = connect(&endpoint, tls, node.address, &to).await?;
            let (_, _, answer) = greet(&connection, &RawHello::new(cluster, 2, 1)).await?;
            Ok::<_, quinn::ConnectionError>(answer)
        })
    };
    for _ in 0..2 {
        let answer = greeted(peer_uri(cluster, 2)).expect("a good peer is let in");
        assert_eq!(&answer[24..40], cluster.0, "the answer is of this cluster");
        assert_eq!(answer[40..48], 1u64.to_le_bytes(), "and of node 1");
        let operator = format!("conveyor-raft://{cluster}/client/operator/o");
        greeted(operator).expect_err("an operator is no peer");
    }
}

#[test]
fn a_link_is_up_only_after_the_hello() {
    // The line is logged once in 10 s, so the collector must be installed before.
    logs();
    // The acceptor refuses the dialer's certificate after the dialer's handshake is done.
    let cas = Authorities::new();
    let mine = &cas.certs.nodes[1].peer;
    let server = {
        let runtime = runtime();
        let _inside = runtime.enter();
        let server = server_endpoint(server_tls(&cas.other.ca.peer_ca().cert, mine));
        let accepting = server.clone();
        runtime.spawn(async move {
            while let Some(incoming) = accepting.accept().await {
                let _ = incoming.await;
            }
        });
        (server, runtime)
    };
    let mut node = cas.node();
    node.transport.set_peers(&[PeerAddress {
        node: 2,
        incarnation: None,
        address: server.0.local_addr().expect("address").to_string(),
    }]);
    eventually("refusal", || count(&node, "own certificate refused") >= 1);
    no_event(&node);
    let words = ["WARN", "node 2, dialled", "refused this node's certificate"];
    eventually("log", || !logs().with(&words).is_empty());
}

#[test]
fn early_data_and_tickets_are_off_and_alpn_is_pinned() {
    let cas = Authorities::new();
    let cluster = cas.certs.ca.cluster();
    let ca = &cas.certs.ca.peer_ca().cert;
    let pair = cas.good().signed_by(&cas.ca);
    let node = cas.node();
    let runtime = runtime();
    let _inside = runtime.enter();
    let endpoint = client_endpoint();
    let to = peer_name(cluster, 1);
    // A dialer that would take a ticket and send early data gets the chance to do neither.
    let mut tls = client_tls(ca, Some(&pair));
    tls.enable_early_data = true;
    let crypto = QuicClientConfig::try_from(tls).expect("suite");
    let config = quinn::ClientConfig::new(Arc::new(crypto));
    for round in 0..2 {
        let connecting = endpoint.connect_with(config.clone(), node.address, &to).expect("dialled");
        let connecting = connecting.into_0rtt().map(|_| ()).expect_err("no early data");
        runtime.block_on(async {
            let connection = connecting.await.expect("connected");
            let greeted = greet(&connection, &RawHello::new(cluster, 2, 1)).await;
            greeted.unwrap_or_else(|error| panic!("round {round}: {error}"));
            connection.close(0u32.into(), b"");
        });
    }
    for alpn in [vec![], vec![b"h3".to_vec()], vec![b"conveyor-raft/2".to_vec()]] {
        let mut tls = client_tls(ca, Some(&pair));
        tls.alpn_protocols = alpn.clone();
        let refused = runtime.block_on(async {
            let connection = connect(&endpoint, tls, node.address, &to).await?;
            greet(&connection, &RawHello::new(cluster, 2, 1)).await.map(|_| ())
        });
        refused.expect_err("another protocol");
    }
    eventually("ALPN", || count(&node, "tls") >= 2);
    let crypto = QuicClientConfig::try_from(client_tls(ca, Some(&pair))).expect("suite");
    let mut config = quinn::ClientConfig::new(Arc::new(crypto));
    config.version(0xff00_001d);
    if let Ok(connecting) = endpoint.connect_with(config, node.address, &to) {
        runtime.block_on(connecting).expect_err("a draft version");
    }
}

#[test]
fn nodes_of_another_cluster_are_refused() {
    // Two whole clusters, each with its own CA, pointed at each other by mistake.
    let cas = Authorities::new();
    let mut one = Node::with(options(&cas.certs, 1));
    let mut two = Node::with(options(&cas.other, 2));
    one.transport.set_peers(&[two.peer()]);
    two.transport.set_peers(&[one.peer()]);
    for node in [&one, &two] {
        eventually("refused", || count(node, "certificate refused") >= 1);
        assert!(node.events.try_recv().is_err());
    }
}

#[test]
fn no_source_file_disables_certificate_verification() {
    fn walk(dir: &std::path::Path, found: &mut Vec<String>) {
        for entry in std::fs::read_dir(dir).expect("readable") {
            let path = entry.expect("entry").path();
            if path.is_dir() {
                walk(&path, found);
            } else if path.extension().is_some_and(|ext| ext == "rs") {
                let text = std::fs::read_to_string(&path).expect("readable");
                let ways = [
                    "dangerous()",
                    "with_no_client_auth",
                    "allow_unauthenticated",
                    "allow_unknown_revocation_status",
                    "with_platform_verifier",
                    "into_0rtt",
                ];
                for way in ways {
                    // rustls takes a verifier for URI names and two trusts in no other way.
                    let is_needed = way == ways[0] && path.ends_with("company/verifier.rs");
                    if text.contains(way) && !is_needed {
                        found.push(format!("{}: {way}", path.display()));
                    }
                }
            }
        }
    }
    let mut found = Vec::new();
    let quic = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("src/quic");
    walk(&quic, &mut found);
    assert!(found.is_empty(), "{found:?}");
}
