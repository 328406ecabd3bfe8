//! Reloading the certificates of the client edge.

use std::assert_matches;
use std::fs;
use std::future::Future;
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, Instant};

use conveyor_raft::client::{Client, ClientError, ClientOptions, WatchFailure};
use conveyor_raft::grpc::{
    ConnectError, EdgeBuilder, EdgeFiles, EdgeIdentity, EdgeOptions, EdgeSecurity, EdgeTlsError, certainty, connect,
};
use conveyor_raft::node::{ReadConsistency, WatchOptions};
use conveyor_raft::proto::router_client::RouterClient;
use conveyor_raft::proto::{
    Certainty, ProposeItem, ProposeStreamRequest, ProposeStreamResponse, WatchRequest, WatchResponse,
};
use conveyor_raft::quic::certs::{GeneratedCerts, PemPair, generate};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use crate::common::certs::{Ca, ClientAuth, Leaf, ServerAuth, ca_of, crl};
use crate::common::clusters::until;
use crate::common::counters::counters;
use crate::common::own_process::in_own_process;
use crate::common::rest::CONNECTIONS;
use crate::support::{One, certificates, identity, propose, sidecar};

const REVOKED: u64 = 4242;

fn client(certs: &GeneratedCerts, name: &str, serial: u64, ca: &Ca) -> PemPair {
    let mut leaf = Leaf::peer(certs.ca.cluster(), 1);
    let cluster = certs.ca.cluster();
    leaf.uris = vec![format!("conveyor-raft://{cluster}/client/writer/{name}")];
    leaf.dns.clear();
    leaf.usages = vec![ClientAuth];
    leaf.serial = serial;
    leaf.signed_by(ca)
}

fn edge(certs: &GeneratedCerts, node: u64, ca: &Ca) -> PemPair {
    edge_leaf(certs, node).signed_by(ca)
}

fn edge_leaf(certs: &GeneratedCerts, node: u64) -> Leaf {
    let mut leaf = Leaf::peer(certs.ca.cluster(), node);
    let cluster = certs.ca.cluster();
    leaf.uris = vec![format!("conveyor-raft://{cluster}/edge/{node}")];
    leaf.dns = vec!["localhost".to_owned()];
    leaf.usages = vec![ServerAuth];
    leaf
}

fn with(cas: &[&str], crls: &[String], pair: &PemPair) -> EdgeIdentity {
    EdgeIdentity::from_pem(&cas.concat(), &pair.cert, &pair.key, &crls.concat()).expect("identity")
}

async fn router(one: &One, identity: &EdgeIdentity) -> Option<RouterClient<Channel>> {
    let endpoint = format!("https://localhost:{}", one.edge.local_addr().expect("over TCP").port());
    let channel = connect(&endpoint, Some(identity)).await.ok()?;
    let mut router = RouterClient::new(channel);
    propose(&mut router, sidecar("probe")).await.ok()?;
    Some(router)
}

/// A channel that lost its connection connects anew, and then is refused: no call succeeds again.
async fn is_cut(router: &mut RouterClient<Channel>) -> bool {
    let give_up = Instant::now() + Duration::from_secs(10);
    while Instant::now() < give_up {
        if propose(router, sidecar("cut")).await.is_err() {
            return true;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    false
}

/// Two connected clients, one of which is about to be revoked.
struct Two {
    good: RouterClient<Channel>,
    bad: RouterClient<Channel>,
    revoking: EdgeIdentity,
}

/// A certificate of the edge's own client authority.
fn client_of(one: &One, name: &'static str, serial: u64) -> EdgeIdentity {
    let ca = ca_of(one.certs.ca.client_ca());
    identity(&one.certs, &client(&one.certs, name, serial, &ca))
}

impl Two {
    async fn connect(one: &One) -> Self {
        let authority = one.certs.ca.client_ca();
        let list = crl(&ca_of(authority), REVOKED);
        let own = &one.certs.nodes[0].edge;
        let of = async |name, serial| router(one, &client_of(one, name, serial)).await;
        Self {
            good: of("good", 7).await.expect("let in"),
            bad: of("bad", REVOKED).await.expect("let in"),
            revoking: with(&[authority.cert.as_str()], &[list], own),
        }
    }
}

/// The server says no, after a handshake that went well for the client.
async fn refused_for_its_certificate(one: &One, identity: EdgeIdentity) {
    let port = one.edge.local_addr().expect("over TCP").port();
    let endpoint = format!("https://localhost:{port}");
    let refused = connect(&endpoint, Some(&identity)).await;
    match refused {
        Err(ConnectError::Certificate { why, .. }) => assert!(why.contains("Revoked"), "{why}"),
        other => panic!("{other:?}"),
    }
    // The client does not go on until its deadline.
    let mut options = ClientOptions::new([endpoint], Some(identity));
    options.deadline = Duration::from_secs(60);
    let client = Client::new(options).expect("a client");
    let begun = Instant::now();
    let read = client.summary(ReadConsistency::Local).await.map(drop);
    let proposed = client.propose(sidecar("refused")).await.map(drop);
    let watched = client.watch(WatchOptions::default()).next().await;
    let Err(WatchFailure::Refused(watched)) = watched else {
        panic!("{watched:?}");
    };
    for refused in [read, proposed, Err(watched)] {
        let error = refused.expect_err("revoked");
        assert_matches!(error, ClientError::Certificate { .. });
        assert_eq!(error.certainty(), Certainty::NotApplied);
    }
    assert!(begun.elapsed() < Duration::from_secs(20), "at once");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revoked_client_is_disconnected_and_others_stay() {
    let one = One::start().await;
    let mut two = Two::connect(&one).await;
    let report = one.edge.reload(&two.revoking);
    let report = report.expect("taken up");
    assert_eq!((report.kept, report.closed), (1, 1));
    assert!(is_cut(&mut two.bad).await);
    refused_for_its_certificate(&one, client_of(&one, "bad", REVOKED)).await;
    propose(&mut two.good, sidecar("good")).await.expect("goes on");
    // The good client went on over its one connection: no other was begun.
    let again = one.edge.reload(&two.revoking);
    assert_eq!(again.expect("taken up").kept, 1);

    // A list that names only the other client undoes nothing, and it counts beside another node's certificate.
    let authority = one.certs.ca.client_ca();
    let lists = [crl(&ca_of(authority), 7)];
    let cas = [authority.cert.as_str()];
    one.edge.reload(&with(&cas, &lists, &edge(&one.certs, 2, &ca_of(authority)))).expect_err("not its own");
    assert!(is_cut(&mut two.good).await);
    for taken in [with(&cas, &lists, &one.certs.nodes[0].edge), two.revoking.clone()] {
        one.edge.reload(&taken).expect("taken up");
        for (name, serial, is_let_in) in [("good", 7, false), ("bad", REVOKED, false), ("third", 8, true)] {
            assert_eq!(router(&one, &client_of(&one, name, serial)).await.is_some(), is_let_in, "{name}");
        }
    }
    one.stop().await;
}

/// Carries one connection to the edge, and what the client says only once it is told to. Returns its endpoint.
async fn held_up(one: &One) -> (String, oneshot::Sender<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("listener");
    let port = listener.local_addr().expect("bound").port();
    let edge = one.edge.local_addr().expect("over TCP");
    let (go_on, told) = oneshot::channel();
    tokio::spawn(async move {
        let (mut client, _) = listener.accept().await.expect("a client");
        let mut server = TcpStream::connect(edge).await.expect("connected");
        let _ = told.await;
        let _ = copy_bidirectional(&mut client, &mut server).await;
    });
    (format!("https://localhost:{port}"), go_on)
}

/// TLS verifies the client by the revocation list from when the handshake began.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_is_revoked_during_its_handshake_is_refused() {
    let one = One::start().await;
    let authority = one.certs.ca.client_ca();
    let list = crl(&ca_of(authority), REVOKED);
    let own = &one.certs.nodes[0].edge;
    let revoking = with(&[authority.cert.as_str()], &[list], own);
    let (endpoint, go_on) = held_up(&one).await;
    let identity = client_of(&one, "bad", REVOKED);
    let connecting = tokio::spawn(async move { connect(&endpoint, Some(&identity)).await });
    let in_use = one.node.in_use();
    let begun = || in_use().contains(&(CONNECTIONS, 1));
    while !begun() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    tokio::time::sleep(Duration::from_millis(50)).await;
    one.edge.reload(&revoking).expect("taken up");
    go_on.send(()).expect("it waits");
    let refused = in_time(connecting).await.expect("no panic");
    assert!(refused.is_err(), "{refused:?}");
    one.stop().await;
}

/// Whether the node is live, and whether it is ready, by a probe that looks for the first time.
fn probed(one: &One) -> (bool, bool) {
    one.edge.probe().look(&one.node, Instant::now())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expired_edge_certificate_makes_a_node_unready_until_a_reload() {
    let one = One::start().await;
    one.node.wait_until_leading().await.expect("it leads");
    assert_eq!(probed(&one), (true, true));
    let authority = one.certs.ca.client_ca();
    let short = edge_leaf(&one.certs, 1).signed_for(&ca_of(authority), 3);
    let report = one.edge.reload(&identity(&one.certs, &short));
    report.expect("not expired yet");
    let give_up = Instant::now() + Duration::from_secs(20);
    while probed(&one).1 {
        assert!(Instant::now() < give_up, "it has expired");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert!(probed(&one).0, "nothing that a restart would mend");
    let report = one.edge.reload(&identity(&one.certs, &one.certs.nodes[0].edge));
    report.expect("taken up");
    assert_eq!(probed(&one), (true, true));
    one.stop().await;
}

/// A watch that has told its beginning, and a stream of proposals that was answered once.
struct Streams {
    watch: Streaming<WatchResponse>,
    send: mpsc::Sender<ProposeStreamRequest>,
    answers: Streaming<ProposeStreamResponse>,
}

impl Streams {
    async fn open(router: &mut RouterClient<Channel>) -> Self {
        let watch = router.watch(WatchRequest::default()).await.expect("let in");
        let (send, receive) = mpsc::channel(1);
        let answers = router.propose_stream(ReceiverStream::new(receive)).await;
        let mut streams = Self { watch: watch.into_inner(), send, answers: answers.expect("let in").into_inner() };
        streams.both().await.expect("they carry");
        streams
    }

    /// A command through the one comes out at the other.
    async fn both(&mut self) -> Result<(), Status> {
        let item = ProposeItem { command: Some(sidecar("streamed").into()), ..ProposeItem::default() };
        let sent = self.send.send(ProposeStreamRequest { items: vec![item] });
        // Refused only if the stream has ended, which its answers tell better.
        let _ = sent.await;
        let ended = || Status::cancelled("ended");
        in_time(self.answers.message()).await?.ok_or_else(ended)?;
        in_time(self.watch.message()).await?.ok_or_else(ended)?;
        Ok(())
    }
}

async fn in_time<T>(work: impl Future<Output = T>) -> T {
    let timeout = Duration::from_secs(10);
    tokio::time::timeout(timeout, work).await.expect("in time")
}

/// What was opened before the certificate was revoked ends with it, and not only the next call.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revocation_ends_only_the_streams_of_that_client() {
    let one = One::start().await;
    let mut two = Two::connect(&one).await;
    let mut stay = Streams::open(&mut two.good).await;
    let mut end = Streams::open(&mut two.bad).await;
    let report = one.edge.reload(&two.revoking);
    assert_eq!(report.expect("taken up").closed, 1);
    in_time(async { while let Ok(Some(_)) = end.watch.message().await {} }).await;
    let ended = async {
        loop {
            match end.answers.message().await {
                Ok(Some(_)) => {}
                ended => break ended,
            }
        }
    };
    // Cut off without a word: what was under way may have been done.
    let status = in_time(ended).await.expect_err("no end in good order");
    assert_eq!(certainty(&status), Certainty::Unknown, "{status:?}");
    stay.both().await.expect("goes on");
    one.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_edge_keeps_its_certificates_when_new_ones_are_invalid() {
    let one = One::start().await;
    let certs = &one.certs;
    let ca = ca_of(certs.ca.client_ca());
    let ca_pem = certs.ca.client_ca().cert.as_str();
    let good = identity(certs, &client(certs, "good", 7, &ca));
    let mut before = router(&one, &good).await.expect("let in");
    let other = generate("other", &[1], &[]).expect("certificates");
    let mixed = PemPair { cert: edge(certs, 1, &ca).cert, key: edge(certs, 1, &ca).key };
    let wrong = [
        ("another node's", edge(certs, 2, &ca)),
        ("a client's", client(certs, "x", 8, &ca)),
        ("not its key", mixed),
        ("another CA's", edge(certs, 1, &ca_of(other.ca.client_ca()))),
        ("another cluster's", other.nodes[0].edge.clone()),
    ];
    for (what, pair) in wrong {
        let identity = with(&[ca_pem], &[crl(&ca, 1)], &pair);
        one.edge.reload(&identity).expect_err(what);
        propose(&mut before, sidecar("good")).await.expect(what);
        assert!(router(&one, &good).await.is_some(), "{what}");
    }
    one.stop().await;
}

/// From one client CA to another and to a third.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_client_cas_can_overlap() {
    let one = One::start().await;
    let certs = &one.certs;
    let more = ["new", "newer"].map(|label| generate(label, &[1], &[]).expect("certificates"));
    let cas = [certs, &more[0], &more[1]].map(|certs| certs.ca.client_ca());
    for pair in cas.windows(2) {
        let (old, new) = (ca_of(pair[0]), ca_of(pair[1]));
        let (both, one_of) = ([pair[0], pair[1]].map(|ca| ca.cert.as_str()), [pair[1].cert.as_str()]);
        let crls = [crl(&old, 1), crl(&new, 1)];
        let reload = |cas: &[&str], crls: &[String], ca: &Ca| {
            let report = one.edge.reload(&with(cas, crls, &edge(certs, 1, ca)));
            report.expect("taken up")
        };
        let old_client = client(certs, "old", 7, &old);
        let new_client = with(&both, &crls, &client(certs, "new", 8, &new));
        let before = with(&both[..1], &crls[..1], &old_client);
        let mut before = router(&one, &before).await.expect("in");
        assert!(router(&one, &new_client).await.is_none(), "not yet");
        assert_eq!(reload(&both, &crls, &old).closed, 0);
        let mut after = router(&one, &new_client).await.expect("in");
        // The edge shows a certificate of the new CA: a client that trusts both sees no difference.
        assert_eq!(reload(&both, &crls, &new).closed, 0);
        propose(&mut before, sidecar("old")).await.expect("goes on");
        let old_client = with(&both, &crls, &old_client);
        assert!(router(&one, &old_client).await.is_some());
        // Without the old CA its clients are out.
        assert!(reload(&one_of, &crls[1..], &new).closed >= 1);
        assert!(is_cut(&mut before).await);
        assert!(router(&one, &old_client).await.is_none());
        propose(&mut after, sidecar("new")).await.expect("goes on");
    }
    one.stop().await;
}

/// Clients have certificates of the same CA as the edge.
#[tokio::test]
async fn a_client_accepts_only_an_edge_of_its_own_cluster() {
    let one = One::start().await;
    let (certs, ca) = (&one.certs, ca_of(one.certs.ca.client_ca()));
    let caller = identity(certs, &certs.operator);
    let (own, other) = (certs.ca.cluster(), certificates().ca.cluster());
    for (cluster, rest, is_accepted) in [
        (own, "edge/1", true),
        (other, "edge/1", false),
        (own, "peer/1", false),
        (own, "client/operator/mallory", false),
    ] {
        let mut leaf = edge_leaf(certs, 1);
        leaf.uris = vec![format!("conveyor-raft://{cluster}/{rest}")];
        let options = EdgeOptions::new(EdgeSecurity::Tls(identity(certs, &leaf.signed_by(&ca))));
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("listener");
        let port = listener.local_addr().expect("bound").port();
        let edge = EdgeBuilder::new(options).serve(one.node.clone(), listener).expect("edge");
        match connect(&format!("https://localhost:{port}"), Some(&caller)).await {
            Ok(_) => assert!(is_accepted, "{rest} of {cluster}"),
            Err(ConnectError::Certificate { why, .. }) => assert!(!is_accepted, "{why}"),
            Err(error) => panic!("{error}"),
        }
        edge.shutdown().await;
    }
    one.stop().await;
}

#[test]
fn a_key_file_that_others_can_read_is_refused() {
    let (certs, dir) = (certificates(), tempfile::tempdir().expect("directory"));
    let write = |name, text: &str| {
        fs::write(dir.path().join(name), text).expect("written");
        dir.path().join(name)
    };
    let files = EdgeFiles {
        ca: write("ca", &certs.ca.client_ca().cert),
        cert: write("cert", &certs.operator.cert),
        key: write("key", &certs.operator.key),
        crl: Some(write("crl", certs.ca.client_crl())),
    };
    let load = |mode| {
        fs::set_permissions(&files.key, fs::Permissions::from_mode(mode)).expect("set");
        EdgeIdentity::load(&files)
    };
    assert_matches!(load(0o644), Err(EdgeTlsError::KeyMode { mode: 0o644, .. }));
    load(0o600).expect("only its owner reads it");
}

#[tokio::test]
async fn each_reload_shows_its_cas_and_revocation_lists_in_the_metrics_at_once() {
    if !in_own_process() {
        return;
    }
    let counted = counters();
    let one = One::start().await;
    let mut cas = vec![one.certs.ca.client_ca().clone()];
    for label in ["/client-ca", "/client-ca-2", "/client-ca-3"] {
        let shows = |name| counted.series().iter().any(|series| series.starts_with(name) && series.ends_with(label));
        until(label, || shows("cert_not_after") && shows("crl_age")).await;
        cas.push(certificates().ca.client_ca().clone());
        let crls: Vec<_> = cas.iter().map(|ca| crl(&ca_of(ca), 1)).collect();
        let bundle: Vec<_> = cas.iter().map(|ca| ca.cert.as_str()).collect();
        let more = with(&bundle, &crls, &one.certs.nodes[0].edge);
        one.edge.reload(&more).expect("taken up");
    }
    one.stop().await;
}
