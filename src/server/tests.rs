//! What ends the access of a caller that a whole server has let in. The server runs on the thread of the test, and so
//! has its clock and its log.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use rustls_pki_types::{CertificateDer, pem::PemObject};
use tokio::time::{sleep, timeout};
use tonic::Code;
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
use tracing::level_filters::LevelFilter;

use super::{ServerBuilder, TestServer};
use crate::client::{Client, ClientError, ClientOptions, MachineNews, TypedClient, WatchFailure, WatchNews};
use crate::grpc::{Role, connect};
use crate::pki::certs::{ClusterCa, PemPair};
use crate::pki::tls::{WRONG_CLOCK, validity};
use crate::quic::{ClientRole, Secret};
use crate::test_subscriber::Logged;
use crate::testing::TIMEOUT;
use crate::testing::example::Map;
use crate::{RouterCommand, WatchOptions};

#[tokio::test]
async fn an_open_watch_lasts_until_the_rule_refuses_it_and_each_refusal_is_logged() {
    let is_allowed = Arc::new(AtomicBool::new(true));
    let asked = Arc::new(AtomicUsize::new(0));
    let shared = (Arc::clone(&is_allowed), Arc::clone(&asked));
    let builder = ServerBuilder::new(Map::default).serve_watches().authorize_watches(move |_, _| {
        shared.1.fetch_add(1, SeqCst);
        if shared.0.load(SeqCst) { Ok(()) } else { Err("bob has left".into()) }
    });
    let server = TestServer::start(builder).await;
    let bob = TypedClient::<Map>::new(server.client_options(Role::Reader, "bob")).expect("a client");
    let logged = Logged::at(LevelFilter::INFO);
    let refusals = || logged.take().iter().filter(|line| line.contains("audit: Watch caller=\"bob at")).count();

    let mut watch = bob.watch(WatchOptions::default());
    let mut next = async || loop {
        match timeout(TIMEOUT, watch.next()).await.expect("in time") {
            Ok(MachineNews::Progress { .. }) => {}
            other => break other,
        }
    };
    assert!(matches!(next().await, Ok(MachineNews::State(_))));
    let asked_again = async {
        while asked.load(SeqCst) < 2 {
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(TIMEOUT, asked_again).await.expect("the rule is asked about the open watch");
    server.node().await.propose(("/a".into(), "1".into())).await.expect("applied");
    assert!(matches!(next().await, Ok(MachineNews::Changes(_))));
    assert_eq!(refusals(), 0);

    // The open watch ends, and then its next attempt is refused.
    is_allowed.store(false, SeqCst);
    for _ in 0..2 {
        let Err(WatchFailure::Refused(ClientError::Refused(status))) = next().await else { panic!("it goes on") };
        assert_eq!((status.code(), status.message()), (Code::PermissionDenied, "bob has left"));
        assert_eq!(refusals(), 1);
    }
}

/// rustls has the system's clock, by which both certificates are valid throughout.
#[tokio::test]
async fn a_connection_ends_with_its_certificate_of_the_clusters_ca_and_a_renewed_client_notices_nothing() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = |name: &str| dir.path().join(name);
    let secret = Secret::generate().expect("random");
    secret.save(path("secret")).expect("saved");
    let settings = "node = { id = 1, data_dir = 'data' }
        peers = { single = true, cluster = 'test', secret_file = 'secret', listen = '127.0.0.1:0' }
        edge.listen = '127.0.0.1:0'
        wal = { allow_unsupported_fs = true, segment_bytes = 8388608 }";
    fs::write(path("node.toml"), settings).expect("written");
    let server = ServerBuilder::router().settings_file(path("node.toml")).start().await.expect("started");
    let node = server.node().await.expect("a node");
    node.wait_until_leading().await.expect("leading");
    let endpoint = node.leader().endpoint;

    // The role shows which of the two certificates a call has used.
    let ca = || ClusterCa::from_secret(&secret, "test").expect("a CA");
    let short = ca().days(1).and_then(|ca| ca.issue_client(ClientRole::Writer, "billing")).expect("issued");
    let renewed = ca().issue_client(ClientRole::Operator, "billing").expect("issued");
    let install = |own: &PemPair| {
        fs::write(path("own.pem"), &own.cert).expect("written");
        fs::write(path("own.key"), &own.key).expect("written");
        fs::set_permissions(path("own.key"), PermissionsExt::from_mode(0o600)).expect("set");
    };
    install(&short);
    fs::write(path("ca.pem"), &ca().client_ca().cert).expect("written");
    let client = format!("endpoints = ['{endpoint}']\nca = 'ca.pem'\ncert = 'own.pem'\nkey = 'own.key'");
    fs::write(path("client.toml"), client).expect("written");
    let options = ClientOptions { deadline: TIMEOUT, ..ClientOptions::load(path("client.toml")).expect("loaded") };

    let leaf = CertificateDer::from_pem_slice(short.cert.as_bytes()).expect("PEM");
    let end = validity(&leaf).expect("dates").1.as_secs();
    WRONG_CLOCK.set(Some(Duration::from_secs(end - 1)));
    let channel = connect(&endpoint, options.identity.as_ref()).await.expect("open");
    let lasting = HealthClient::new(channel).watch(HealthCheckRequest::default()).await;
    let mut lasting = lasting.expect("a stream").into_inner();
    let client = Client::new(options).expect("a client");
    let commit = |offset, rewind| {
        client.propose(RouterCommand::CommitSourceOffset { source_id: "orders".into(), partition: 0, offset, rewind })
    };
    commit(5, false).await.expect("applied");
    commit(4, true).await.expect_err("a writer sets nothing back");
    let mut watch = client.watch(WatchOptions::default());
    watch.next().await.expect("the state");

    // The stream of commands moves before the expiry, at which their outcomes would be lost.
    install(&renewed);
    WRONG_CLOCK.set(Some(Duration::from_millis(1000 * end + 900)));
    let moved = async {
        while let Err(error) = commit(4, true).await {
            assert!(error.to_string().contains("operator"), "{error}");
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(TIMEOUT, moved).await.expect("it uses the renewed certificate");
    let mut ended = std::pin::pin!(async { while let Ok(Some(_)) = lasting.message().await {} });
    assert!(timeout(Duration::from_millis(300), &mut ended).await.is_err(), "a call goes on until the expiry");

    WRONG_CLOCK.set(Some(Duration::from_secs(end + 1)));
    timeout(TIMEOUT, ended).await.expect("closed");
    let last = commit(6, false).await.expect("applied").index;
    while !matches!(watch.next().await.expect("it goes on"), WatchNews::Changes(entry) if entry.index == last) {}
    WRONG_CLOCK.set(None);
    server.stop().await.expect("stopped");
}
