//! Revocations with the files that `certs` writes.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};

use crate::client::ClientOptions;
use crate::grpc::{EdgeIdentity, connect};
use crate::network::{PeerAddress, RaftNetwork};
use crate::pki::certs::{ClusterCa, InitOptions, Revoke, add_client, init, revoke};
use crate::quic::{ClientRole, CredentialFiles, Credentials, RaftTransport, Secret, TransportOptions};
use crate::server::config::ServeArgs;
use crate::server::start::dry_run;
use crate::server::{Server, ServerBuilder};
use crate::types::Incarnation;

const LONG: Duration = Duration::from_secs(30);

/// The edge names no list.
const SETTINGS: &str = "
    node = { id = 1, data_dir = 'data' }
    wal = { allow_unsupported_fs = true, segment_bytes = 8388608 }
    [peers]
    single = true
    ca = 'node/peer-ca.pem'
    crl = 'node/peer-ca.crl'
    cert = 'node/node-1/peer.pem'
    key = 'node/node-1/peer.key'
    [edge]
    listen = '127.0.0.1:0'
    client_ca = 'node/client-ca.pem'
    cert = 'node/node-1/edge.pem'
    key = 'node/node-1/edge.key'
";
const OF_NODE: [&str; 8] = [
    "peer-ca.pem",
    "peer-ca.crl",
    "client-ca.pem",
    "client-ca.crl",
    "node-1/peer.pem",
    "node-1/peer.key",
    "node-1/edge.pem",
    "node-1/edge.key",
];

/// The operator's directory `certs`, and the node's copy of its own files in `node`.
struct Site(tempfile::TempDir);

impl Site {
    fn new() -> Self {
        let site = Self(tempfile::tempdir().expect("a directory"));
        let hosts = vec!["127.0.0.1".to_owned()];
        let options = InitOptions { label: "shop".to_owned(), nodes: vec![1, 2], hosts, days: 1 };
        init(site.path("certs"), &options).expect("certificates");
        for name in ["alice", "bob"] {
            add_client(site.path("certs"), ClientRole::Writer, name, 1).expect("issued");
        }
        site.install(&OF_NODE);
        site
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn install(&self, files: &[&str]) {
        fs::create_dir_all(self.path("node/node-1")).expect("made");
        for file in files {
            fs::copy(self.path("certs").join(file), self.path("node").join(file)).expect("copied");
        }
    }

    fn write(&self, name: &str, text: &str) -> PathBuf {
        fs::write(self.path(name), text).expect("written");
        self.path(name)
    }

    fn revoke(&self, whom: Revoke) {
        revoke(self.path("certs"), &whom).expect("revoked");
    }

    /// The identity from a `client.toml` with the manual's keys, and `more`.
    fn client(&self, name: &str, more: &str) -> Result<EdgeIdentity, String> {
        let own = format!("certs/clients/{name}");
        let text = format!("ca = 'certs/client-ca.pem'\ncert = '{own}.pem'\nkey = '{own}.key'\n{more}");
        let options = ClientOptions::load(self.write("client.toml", &text)).map_err(|error| error.to_string())?;
        Ok(options.identity.expect("certificates"))
    }

    async fn connects(&self, name: &str, endpoint: &str) -> bool {
        connect(endpoint, Some(&self.client(name, "").expect("usable"))).await.is_ok()
    }

    async fn check(&self, settings: &str) -> Result<(), String> {
        let (config, _) = ServeArgs::default().load(Some(&self.write("node.toml", settings)), &[]).expect("valid");
        dry_run(&config).await.map_err(|error| error.to_string())
    }

    /// Starts the node, and returns it with its endpoint.
    async fn start(&self) -> (Server<crate::RouterStateMachine>, String) {
        let builder = ServerBuilder::router().settings_file(self.write("node.toml", SETTINGS));
        let server = builder.start().await.expect("started");
        let node = server.node().await.expect("a node");
        node.wait_until_leading().await.expect("leading");
        (server, node.leader().endpoint)
    }
}

#[tokio::test]
async fn nodes_and_clients_read_the_list_beside_their_ca() {
    let site = Site::new();
    let (server, endpoint) = site.start().await;
    site.revoke(Revoke::Client("alice".to_owned()));
    site.install(&["client-ca.crl"]);
    server.reload().await.expect("usable");
    assert!(!site.connects("alice", &endpoint).await);
    assert!(site.connects("bob", &endpoint).await);

    site.revoke(Revoke::Node(1));
    assert!(!site.connects("bob", &endpoint).await);
    let with_older_list = site.client("bob", "crl = 'node/client-ca.crl'").expect("usable");
    connect(&endpoint, Some(&with_older_list)).await.expect("the key wins");
    server.stop().await.expect("stopped");
}

#[tokio::test]
async fn own_cas_without_a_list_are_refused() {
    let site = Site::new();
    site.check(SETTINGS).await.expect("the list is there");
    fs::rename(site.path("node/client-ca.crl"), site.path("elsewhere.crl")).expect("moved");
    fs::remove_file(site.path("certs/client-ca.crl")).expect("removed");

    for refused in [site.check(SETTINGS).await.err(), site.client("bob", "").err()] {
        let refused = refused.expect("no list");
        assert!(refused.contains("client-ca.crl: without this") && refused.contains("key `crl`"), "{refused}");
    }
    site.check(&format!("{SETTINGS}crl = 'elsewhere.crl'")).await.expect("it is named");
    site.client("bob", "crl = 'elsewhere.crl'").expect("it is named");
}

#[tokio::test]
async fn certificates_from_a_secret_need_no_list() {
    let site = Site(tempfile::tempdir().expect("a directory"));
    let ca = ClusterCa::from_secret(&Secret::generate().expect("random"), "shop").expect("CAs");
    ca.export_nodes(site.path("node"), &[1], &[]).expect("issued");
    ca.export_client(site.path("certs"), ClientRole::Writer, "bob").expect("issued");
    for list in ["node/client-ca.crl", "certs/client-ca.crl"] {
        fs::remove_file(site.path(list)).expect("removed");
    }

    site.check(SETTINGS).await.expect("accepted");
    site.client("bob", "").expect("accepted");
}

/// Each spoils the files of the node in another way.
const SPOILED: [(&str, Option<&str>); 3] =
    [("node-1/edge.key", None), ("client-ca.pem", None), ("node-1/edge.pem", Some("node-2/edge.pem"))];

#[tokio::test]
async fn a_revocation_closes_a_client_although_the_other_files_are_refused() {
    for (file, replacement) in SPOILED {
        let site = Site::new();
        let (server, endpoint) = site.start().await;
        let channel = connect(&endpoint, Some(&site.client("alice", "").expect("usable"))).await.expect("open");
        let watch = HealthClient::new(channel).watch(HealthCheckRequest::default()).await;
        let mut watch = watch.expect("a stream").into_inner();

        let text = replacement.map(|other| fs::read(site.path("certs").join(other)).expect("readable"));
        fs::write(site.path("node").join(file), text.unwrap_or_default()).expect("written");
        site.revoke(Revoke::Client("alice".to_owned()));
        site.install(&["client-ca.crl"]);
        server.reload().await.expect_err("refused");

        assert!(!site.connects("alice", &endpoint).await, "{file}");
        assert!(site.connects("bob", &endpoint).await, "{file}");
        let ended = async { while let Ok(Some(_)) = watch.message().await {} };
        tokio::time::timeout(LONG, ended).await.expect("closed");
        server.stop().await.expect("stopped");
    }
}

#[tokio::test]
async fn an_older_list_undoes_no_revocation_and_adds_its_own() {
    let site = Site::new();
    let empty = fs::read_to_string(site.path("certs/client-ca.crl")).expect("readable");
    site.revoke(Revoke::Client("alice".to_owned()));
    site.install(&["client-ca.crl"]);
    let (server, endpoint) = site.start().await;

    // A second operator revokes in a copy of the directory that lacks the first revocation.
    site.write("certs/client-ca.crl", &empty);
    site.revoke(Revoke::Client("bob".to_owned()));
    let of_bob = fs::read_to_string(site.path("certs/client-ca.crl")).expect("readable");
    for (list, admitted) in [(empty.clone(), true), (empty.clone() + &of_bob, false), (empty, false)] {
        site.write("node/client-ca.crl", &list);
        server.reload().await.expect("usable");
        assert!(!site.connects("alice", &endpoint).await);
        assert_eq!(site.connects("bob", &endpoint).await, admitted);
        assert!(site.connects("operator", &endpoint).await);
    }
    server.stop().await.expect("stopped");
}

#[tokio::test]
async fn a_peer_stays_revoked_although_the_files_are_refused_and_then_stale() {
    let site = Site::new();
    let (server, _) = site.start().await;
    let node = server.node().await.expect("a node");
    let credentials = Credentials::load(&CredentialFiles::in_dir(site.path("certs"), 2)).expect("usable");
    let options = TransportOptions::new(([127, 0, 0, 1], 0).into(), credentials.clone(), Incarnation([2; 16]));
    let mut peer = RaftTransport::bind(options, Arc::new(|events| events.clear())).expect("bound");
    peer.set_peers(&[PeerAddress { node: 1, incarnation: None, address: node.peer_address().to_string() }]);
    let until = async |what: &str, holds: &dyn Fn() -> bool| {
        let waiting = async {
            while !holds() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(LONG, waiting).await.expect(what);
    };
    until("connected", &|| node.transport_stats().len() == 2).await;

    let stale = fs::read_to_string(site.path("node/peer-ca.crl")).expect("readable");
    site.write("node/node-1/peer.key", "");
    server.reload().await.expect_err("refused");
    assert_eq!(node.transport_stats().len(), 2, "nothing is revoked yet");
    site.revoke(Revoke::Node(2));
    site.install(&["peer-ca.crl"]);
    server.reload().await.expect_err("refused");
    assert_eq!(node.transport_stats().len(), 0);

    site.install(&["node-1/peer.key"]);
    site.write("node/peer-ca.crl", &stale);
    server.reload().await.expect("usable");
    let refusals = || peer.refusals().iter().find(|(why, _)| *why == "revoked").map_or(0, |(_, count)| *count);
    until("both connections are closed", &|| refusals() >= 2).await;
    // This makes the peer dial at once.
    peer.reload(credentials).expect("its own");
    until("both are refused", &|| refusals() >= 4).await;
    assert_eq!(node.transport_stats().len(), 0);
    server.stop().await.expect("stopped");
}
