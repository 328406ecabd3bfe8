//! A server whose settings name a company's certificates.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tonic::Code;
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
use tracing::level_filters::LevelFilter;

use super::*;
use crate::client::{Client, ClientOptions, TypedClient};
use crate::concurrency::lock;
use crate::grpc::{ExpectedServer, connect};
use crate::pki::certs::{InitOptions, init};
use crate::pki::company::test_ca::{Leaf, TestCa};
use crate::pki::tls::since_epoch;
use crate::proto::{StatusRequest, cluster_client::ClusterClient};
use crate::quic::Secret;
use crate::server::config::ServeArgs;
use crate::server::start::{certificate_warnings, dry_run};
use crate::server::{Server, ServerBuilder};
use crate::state_machine::{ApplyContext, InMemory, SerdeStateMachine};
use crate::test_subscriber::Logged;

const SETTINGS: &str = "
    node = { id = 1, data_dir = 'data', group_readable_keys = true }
    wal = { allow_unsupported_fs = true, segment_bytes = 8388608 }
    [peers]
    single = true
    cluster = 'shop'
    certificate_name = 'shop-{ordinal}.test'
    company_ca = 'ca.crt'
    company_cert = 'tls.crt'
    company_key = 'tls.key'
    [edge]
    listen = '127.0.0.1:0'
    company_roles = { 'billing.test' = 'writer' }
    company_key = 'tls.key'
    company_cert = 'tls.crt'
    company_ca = 'ca.crt'
";
const NAMES: [&str; 2] = ["shop-0.test", "127.0.0.1"];

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Total(u64);

impl SerdeStateMachine for Total {
    type Command = u64;
    type Response = ();

    fn apply(&mut self, _: &ApplyContext, amount: u64) {
        self.0 += amount;
    }
}

/// A directory in which the certificates are laid out as in a mounted Secret.
struct Pod {
    dir: tempfile::TempDir,
    ca: TestCa,
}

impl Pod {
    fn new() -> Self {
        let pod = Self { dir: tempfile::tempdir().expect("a directory"), ca: TestCa::new("company") };
        for file in ["ca.crt", "tls.crt", "tls.key"] {
            symlink(format!("..data/{file}"), pod.path(file)).expect("a link");
        }
        pod.mount(&pod.ca.issue(&NAMES));
        pod
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Replaces all files at once, by the swap of a symbolic link that the kubelet makes.
    fn mount(&self, leaf: &Leaf) {
        let (new, old) = (format!("..{}", leaf.serial), fs::read_link(self.path("..data")));
        fs::create_dir(self.path(&new)).expect("a directory");
        for (file, text) in [("ca.crt", &self.ca.pem), ("tls.crt", &leaf.cert), ("tls.key", &leaf.key)] {
            let path = self.path(&new).join(file);
            fs::write(&path, text).expect("written");
            fs::set_permissions(path, PermissionsExt::from_mode(0o440)).expect("set");
        }
        symlink(new, self.path("..data_tmp")).expect("a link");
        fs::rename(self.path("..data_tmp"), self.path("..data")).expect("swapped");
        if let Ok(old) = old {
            fs::remove_dir_all(self.dir.path().join(old)).expect("removed");
        }
    }

    fn settings(&self, text: &str) -> PathBuf {
        fs::write(self.path("node.toml"), text).expect("written");
        self.path("node.toml")
    }

    /// What `config check` says.
    async fn check(&self, settings: &str) -> String {
        let (config, _) = ServeArgs::default().load(Some(&self.settings(settings)), &[]).expect("valid keys");
        let mut said = certificate_warnings(&config).await;
        said.extend(dry_run(&config).await.err().map(|error| format!("error: {error}")));
        said.join("\n")
    }

    fn builder(&self) -> ServerBuilder<InMemory<Total>> {
        ServerBuilder::new(InMemory::default).settings_file(self.settings(SETTINGS))
    }

    /// Starts the node, and returns it with its endpoint once it leads.
    async fn start(&self, settings: &str) -> (Server<InMemory<Total>>, String) {
        let builder = self.builder();
        self.settings(settings);
        let server = builder.start().await.expect("started");
        let node = server.node().await.expect("a node");
        node.wait_until_leading().await.expect("leading");
        (server, node.leader().endpoint)
    }

    fn client(&self, leaf: &Leaf, expected: ExpectedServer) -> EdgeIdentity {
        EdgeIdentity::from_company(leaf.certificate(), self.ca.bundle()).expecting_server(expected)
    }
}

#[tokio::test]
async fn config_check_names_each_cause() {
    let pod = Pod::new();
    assert_eq!(pod.check(SETTINGS).await, "");

    let secret = Secret::generate().expect("random");
    secret.save(pod.path("secret")).expect("saved");
    fs::write(pod.path("other.crl"), TestCa::new("other").list(&[])).expect("written");
    let other_id = "secret_file = 'secret'\ncluster_id = '00112233445566778899AABBCCDDEEFF'\nsingle";

    for (from, to, expected) in [
        ("{ordinal}", "{id}", "expected the name shop-1.test, found shop-0.test"),
        ("{ordinal}", "{n}", "error: [peers] certificate_name"),
        ("certificate_name", "#", "needs both company_ca and certificate_name"),
        ("cluster =", "#", "need [peers] cluster"),
        ("single", other_id, "cluster_id is 00112233445566778899aabbccddeeff, but"),
        ("single", "company_crl = 'other.crl'\nsingle", "has no revocation list"),
        ("keys = true", "keys = false", "mode 0440"),
        ("keys = true", "keys = false", "[node] group_readable_keys"),
        ("company_key", "#", "[peers] needs company_cert and company_key together"),
        ("billing.test", "SHOP-4.test", "shop-4.test fits the name of peers"),
        ("'writer'", "'writer', 'Billing.test' = 'reader'", "twice"),
        ("'writer'", "'admin'", "unknown role"),
        (
            "listen",
            "client_ca = 'ca.crt'\ncert = 'tls.crt'\nkey = 'tls.key'\nlisten",
            "[edge] client_ca: a CA is among both",
        ),
        ("listen", "client_ca = 'ca.crt'\nlisten", "client_ca, cert and key together"),
    ] {
        let said = pod.check(&SETTINGS.replacen(from, to, 1)).await;
        assert!(said.starts_with("error: ") && said.contains(expected), "{to}: {said}");
    }

    let said = pod.check(&SETTINGS.replace("listen", "advertise = 'shop.test:1'\nlisten")).await;
    assert!(said.starts_with("[edge] company_cert lacks the advertised host"), "{said}");
    assert!(said.ends_with("expected the name shop.test, found shop-0.test"), "{said}");

    let usage = rcgen::ExtendedKeyUsagePurpose::ServerAuth;
    pod.mount(&pod.ca.leaf(&NAMES).only_for(usage).issue());
    assert!(pod.check(SETTINGS).await.contains("usage for client authentication"));
}

#[tokio::test]
async fn config_check_warns_of_an_intermediate_without_a_list() {
    let pod = Pod::new();
    pod.mount(&TestCa::below(Some(&pod.ca), "issuer").issue(&NAMES));
    fs::write(pod.path("root.crl"), pod.ca.list(&[])).expect("written");
    let said = pod.check(&format!("{SETTINGS}company_crl = 'root.crl'")).await;
    assert!(said.starts_with("[edge] company_crl refuses") && !said.contains("error"), "{said}");
}

#[tokio::test]
async fn config_check_warns_of_an_own_ca_without_a_list() {
    let pod = Pod::new();
    let certs = crate::pki::certs::generate("shop", &[1], &[]).expect("certificates");
    let bundle = certs.ca.client_ca().cert.clone() + &TestCa::new("next").pem;
    fs::write(pod.path("own.pem"), bundle).expect("written");
    fs::write(pod.path("own.crl"), certs.ca.client_crl()).expect("written");
    let own = "client_ca = 'own.pem'\ncrl = 'own.crl'\ncert = 'tls.crt'\nkey = 'tls.key'";
    let said = pod.check(&format!("{SETTINGS}{own}")).await;
    assert!(said.starts_with("[edge] crl: the CA \"CN=next\" has no"), "{said}");
    assert!(!said.contains("error"), "{said}");
}

#[tokio::test]
async fn a_server_names_its_callers_and_follows_a_swap_of_symbolic_links() {
    let (pod, seen) = (Pod::new(), Arc::new(Mutex::new(None)));
    let note = Arc::clone(&seen);
    let builder = pod.builder().authorize(move |caller, _| {
        *lock(&note) = caller.name().map(str::to_owned);
        Ok(())
    });
    Secret::generate().expect("random").save(pod.path("sessions")).expect("saved");
    pod.settings(&SETTINGS.replace("single", "session_secret_file = 'sessions'\nsingle"));
    let server = builder.start().await.expect("started");
    let node = server.node().await.expect("a node");
    node.wait_until_leading().await.expect("leading");

    let (endpoint, billing) = (node.leader().endpoint, pod.ca.issue(&["Billing.test"]));
    let identity = pod.client(&billing, ExpectedServer::DialledHost);
    let mut options = ClientOptions::new([&endpoint], Some(identity));
    options.deadline = Duration::from_secs(30);
    let client = Client::new(options).expect("a client");
    TypedClient::<InMemory<Total>>::from(client.clone()).propose_once(&1).await.expect("applied");
    assert_eq!(lock(&seen).as_deref(), Some("billing.test"));

    let unlisted = pod.client(&pod.ca.issue(&["a.test"]), ExpectedServer::DialledHost);
    let channel = connect(&endpoint, Some(&unlisted)).await.expect("open");
    let mut health = HealthClient::new(channel.clone());
    health.check(HealthCheckRequest::default()).await.expect("open to all");
    let refused = ClusterClient::new(channel).status(StatusRequest {}).await;
    assert_eq!(refused.expect_err("no role").code(), Code::Unauthenticated);

    let renewed = ExpectedServer::Name("renewed.test".parse().expect("a name"));
    let (identity, end) = (pod.client(&billing, renewed), 1 << 32);
    let refused = connect(&endpoint, Some(&identity)).await.expect_err("the old one");
    assert!(refused.to_string().ends_with("renewed.test, found shop-0.test"), "{refused}");

    pod.mount(&pod.ca.leaf(&[NAMES[0], "renewed.test"]).valid(0, end).issue());
    let reloaded = async {
        while connect(&endpoint, Some(&identity)).await.is_err() {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), reloaded).await.expect("reloaded");

    let ends = node.transport().expect("QUIC").certificate_ends();
    assert_eq!(ends[0], ("peer".to_owned(), end));
    server.stop().await.expect("stopped");
}

/// The server runs on the thread of the test, and so has its clock. rustls has the system's.
#[tokio::test]
async fn a_connection_is_sent_away_before_its_certificate_expires_and_closed_then() {
    use crate::pki::tls::WRONG_CLOCK;

    let pod = Pod::new();
    let server = pod.builder().start().await.expect("started");
    let node = server.node().await.expect("a node");
    node.wait_until_leading().await.expect("leading");

    let (endpoint, end) = (node.leader().endpoint, since_epoch().as_secs() + 3600);
    let leaf = pod.ca.leaf(&["billing.test"]).valid(0, end).issue();
    let identity = pod.client(&leaf, ExpectedServer::DialledHost);
    let dials = Arc::new(Mutex::new(0));
    let count = Arc::clone(&dials);
    let identity = EdgeIdentity::reloading(move || {
        *lock(&count) += 1;
        Ok::<_, String>(identity.clone())
    });

    WRONG_CLOCK.set(Some(Duration::from_secs(end - 1)));
    let channel = connect(&endpoint, identity.ok().as_ref()).await;
    let mut health = HealthClient::new(channel.expect("open"));
    let watch = health.watch(HealthCheckRequest::default()).await;
    let (mut watch, first) = (watch.expect("a stream").into_inner(), *lock(&dials));

    WRONG_CLOCK.set(Some(Duration::from_millis(1000 * end + 900)));
    let moved = async {
        while *lock(&dials) == first {
            let _ = health.check(HealthCheckRequest::default()).await;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), moved).await.expect("a GOAWAY");

    let mut ended = std::pin::pin!(async { while let Ok(Some(_)) = watch.message().await {} });
    let early = tokio::time::timeout(Duration::from_millis(300), &mut ended).await;
    assert!(early.is_err(), "a stream goes on until the expiry");

    WRONG_CLOCK.set(Some(Duration::from_secs(end + 1)));
    tokio::time::timeout(Duration::from_secs(30), ended).await.expect("closed");
    WRONG_CLOCK.set(None);
    server.stop().await.expect("stopped");
}

#[tokio::test]
async fn config_check_warns_of_joined_texts_that_do_not_count() {
    let (pod, own) = (Pod::new(), TestCa::new("own"));
    // Each file hides the CA of the other trust.
    for (file, first, second) in [("own.pem", &own, &pod.ca), ("joined.pem", &pod.ca, &own)] {
        fs::write(pod.path(file), first.pem.trim().to_owned() + &second.pem).expect("written");
    }
    fs::write(pod.path("own.crl"), own.list(&[])).expect("written");
    let own = "client_ca = 'own.pem'\ncert = 'tls.crt'\nkey = 'tls.key'";
    let said = pod.check(&(SETTINGS.replacen("ca.crt", "joined.pem", 1) + own)).await;
    for file in ["own.pem", "joined.pem"] {
        assert!(said.contains(&format!("{file}: a PEM text that follows")), "{said}");
    }
    assert!(!said.contains("error"), "{said}");
}

#[tokio::test]
async fn a_forgotten_cluster_id_or_client_certificate_is_named() {
    let (pod, id) = (Pod::new(), "cluster_id = \"00112233445566778899aabbccddeeff\"");
    let builder = pod.builder();
    pod.settings(&SETTINGS.replace("single", &format!("{id}\nsingle")));
    let server = builder.start().await.expect("started");
    let node = server.node().await.expect("a node");
    node.wait_until_leading().await.expect("leading");
    let refused = connect(&node.leader().endpoint, None).await.expect_err("no certificate");
    assert!(refused.to_string().contains("--company-cert"), "{refused}");
    server.stop().await.expect("stopped");
    let said = pod.check(SETTINGS).await;
    assert!(said.ends_with(id) && !said.contains("own directory"), "{said}");
}

#[tokio::test]
async fn files_that_the_peers_refuse_lock_out_only_the_clients_that_they_revoke() {
    use crate::pki::tls::WRONG_CLOCK;

    let (pod, end) = (Pod::new(), 1 << 32);
    let [issuer, next_key] = ["issuer"; 2].map(|name| TestCa::below(Some(&pod.ca), name));
    let clients = [(); 5].map(|()| issuer.issue(&["billing.test"]));
    let serials = clients.each_ref().map(|client| client.serial);
    let install = |leaf: &Leaf, list: String| {
        pod.mount(leaf);
        fs::write(pod.path("ca.crl"), pod.ca.list(&[]) + &list).expect("written");
    };
    install(&issuer.leaf(&NAMES).valid(0, end).issue(), issuer.list(&[]));
    let settings = SETTINGS.replace("company_ca", "company_crl = 'ca.crl'\ncompany_ca");
    let (server, endpoint) = pod.start(&settings).await;
    let connects = async |client: &Leaf, name: &str| {
        let identity = pod.client(client, ExpectedServer::Name(name.parse().expect("a name")));
        connect(&endpoint, Some(&identity)).await.is_ok()
    };

    let mut with_another_key = issuer.issue(&NAMES);
    with_another_key.key.clone_from(&clients[0].key);
    for (leaf, list, revoked) in [
        (issuer.issue(&NAMES).without_intermediates(), issuer.list(&serials[..1]), 1),
        (with_another_key, issuer.list(&serials[..2]), 2),
        (issuer.leaf(&NAMES).valid(end, end).issue(), issuer.list(&serials[..3]), 3),
        (issuer.issue(&NAMES), next_key.list(&[]), 3),
        (issuer.issue(&NAMES), next_key.list(&serials[3..4]), 4),
    ] {
        install(&leaf, list);
        server.reload().await.expect_err("refused");
        for (nth, client) in clients.iter().enumerate() {
            assert_eq!(connects(client, NAMES[0]).await, nth >= revoked, "{nth} of {revoked}");
        }
    }

    // A certificate that only the peers refuse is better than one that is about to expire.
    install(&issuer.issue(&["renewed.test"]), issuer.list(&[]));
    for now in [end - 10, end - 9] {
        WRONG_CLOCK.set(Some(Duration::from_secs(now)));
        server.reload().await.expect_err("refused");
        WRONG_CLOCK.set(None);
        assert_eq!(connects(&clients[4], "renewed.test").await, now > end - 10);
    }

    install(&issuer.issue(&NAMES), issuer.list(&[]));
    server.reload().await.expect("usable");
    assert!(connects(&clients[4], NAMES[0]).await);
    server.stop().await.expect("stopped");
}

#[tokio::test]
async fn a_companys_list_counts_beside_unreadable_cas_until_a_reload_is_whole() {
    let pod = Pod::new();
    let clients = [(); 2].map(|()| pod.ca.issue(&["billing.test"]));
    let install = |cas: &str, revoked: &[u64]| {
        fs::write(pod.path("trust.crt"), cas).expect("written");
        fs::write(pod.path("trust.crl"), pod.ca.list(revoked)).expect("written");
    };
    install(&pod.ca.pem, &[]);
    let (server, endpoint) = pod.start(&SETTINGS.replace("'ca.crt'", "'trust.crt'\ncompany_crl = 'trust.crl'")).await;

    for (cas, revoked, is_whole) in [("", &[clients[0].serial][..], false), ("", &[], false), (&pod.ca.pem, &[], true)]
    {
        install(cas, revoked);
        assert_eq!(server.reload().await.is_ok(), is_whole);
        for (client, is_admitted) in clients.iter().zip([is_whole, true]) {
            let identity = pod.client(client, ExpectedServer::DialledHost);
            assert_eq!(connect(&endpoint, Some(&identity)).await.is_ok(), is_admitted);
        }
    }
    server.stop().await.expect("stopped");
}

#[tokio::test]
async fn the_cas_of_an_unusable_certificate_do_not_replace_those_of_the_old_one() {
    let mut pod = Pod::new();
    let (server, endpoint) = pod.start(SETTINGS).await;
    let foreign = TestCa::new("foreign");
    let clients = [&pod.ca, &foreign].map(|ca| pod.client(&ca.issue(&["billing.test"]), ExpectedServer::DialledHost));
    pod.ca = foreign;
    let mut with_another_key = pod.ca.issue(&NAMES);
    with_another_key.key = pod.ca.issue(&NAMES).key;
    for leaf in [pod.ca.leaf(&NAMES).valid(0, 1).issue(), with_another_key] {
        pod.mount(&leaf);
        server.reload().await.expect_err("refused");
        for (client, is_trusted) in clients.iter().zip([true, false]) {
            assert_eq!(connect(&endpoint, Some(client)).await.is_ok(), is_trusted);
        }
    }
    server.stop().await.expect("stopped");
}

/// Whether the log confirms a reload of the peers' files and of the edge's. The server runs on the test's thread.
async fn confirmed_reloads(server: &Server<InMemory<Total>>, logged: &Logged) -> [bool; 2] {
    logged.take();
    let _ = server.reload().await;
    let lines = logged.take().concat();
    ["reloaded peer credentials", "reloaded client edge certificates"].map(|line| lines.contains(line))
}

#[tokio::test]
async fn the_log_confirms_no_partial_reload_of_the_edge() {
    let logged = Logged::at(LevelFilter::INFO);
    let pod = Pod::new();
    let next = TestCa::new("next");
    let own = pod.ca.issue(&NAMES);
    let write = |file, text: &str| {
        fs::write(pod.path(file), text).expect("written");
        fs::set_permissions(pod.path(file), PermissionsExt::from_mode(0o600)).expect("set");
    };
    write("edge.crt", &own.cert);
    write("edge.key", &own.key);
    write("trust.crt", &pod.ca.pem);
    let (peers, edge) = SETTINGS.split_once("[edge]").expect("two sections");
    let settings = format!("{peers}[edge]{}", edge.replace("tls.", "edge.")).replace("ca.crt", "trust.crt");
    let (server, endpoint) = pod.start(&settings).await;
    let client = pod.client(&next.issue(&["billing.test"]), ExpectedServer::DialledHost);

    write("trust.crt", &(pod.ca.pem.clone() + &next.pem));
    for (key, is_in_force) in [(&pod.ca.issue(&NAMES).key, false), (&own.key, true)] {
        write("edge.key", key);
        assert_eq!(confirmed_reloads(&server, &logged).await, [true, is_in_force]);
        assert_eq!(connect(&endpoint, Some(&client)).await.is_ok(), is_in_force);
    }

    // The edge keeps its certificate, since the peers refuse the new one.
    let refused = pod.ca.issue(&["other.test"]);
    pod.mount(&refused);
    write("edge.crt", &refused.cert);
    write("edge.key", &refused.key);
    assert_eq!(confirmed_reloads(&server, &logged).await, [false; 2]);
    server.stop().await.expect("stopped");
}

#[tokio::test]
async fn the_log_confirms_no_ca_of_a_company_that_is_skipped() {
    let logged = Logged::at(LevelFilter::INFO);
    let pod = Pod::new();
    let next = TestCa::new("next");
    fs::write(pod.path("trust.crt"), &pod.ca.pem).expect("written");
    fs::write(pod.path("trust.crl"), pod.ca.list(&[])).expect("written");
    let (server, _) = pod.start(&SETTINGS.replace("'ca.crt'", "'trust.crt'\ncompany_crl = 'trust.crl'")).await;

    fs::write(pod.path("trust.crt"), pod.ca.pem.trim().to_owned() + &next.pem).expect("written");
    assert_eq!(confirmed_reloads(&server, &logged).await, [false; 2], "it is joined, and has no list");
    fs::write(pod.path("trust.crl"), pod.ca.list(&[]) + &next.list(&[])).expect("written");
    assert_eq!(confirmed_reloads(&server, &logged).await, [true; 2]);

    for (before, is_in_force) in [("  ", false), ("\u{feff}", true)] {
        fs::write(pod.path("trust.crt"), [pod.ca.pem.trim(), "\n", before, &next.pem].concat()).expect("written");
        assert_eq!(confirmed_reloads(&server, &logged).await, [is_in_force; 2], "{before:?}");
    }
    server.stop().await.expect("stopped");
}

#[tokio::test]
async fn the_log_confirms_no_own_ca_that_is_skipped_or_lacks_its_list() {
    let logged = Logged::at(LevelFilter::INFO);
    let pod = Pod::new();
    let next = TestCa::new("next");
    let options = InitOptions { label: "shop".to_owned(), nodes: vec![1], hosts: Vec::new(), days: 1 };
    init(pod.path("own"), &options).expect("certificates");
    let settings = "node = { id = 1, data_dir = 'data' }
        wal = { allow_unsupported_fs = true, segment_bytes = 8388608 }
        [peers]
        single = true
        ca = 'own/peer-ca.pem'
        crl = 'own/peer-ca.crl'
        cert = 'own/node-1/peer.pem'
        key = 'own/node-1/peer.key'
        [edge]
        listen = '127.0.0.1:0'
        client_ca = 'own/client-ca.pem'
        crl = 'own/client-ca.crl'
        cert = 'own/node-1/edge.pem'
        key = 'own/node-1/edge.key'";
    let (server, _) = pod.start(settings).await;

    for (nth, name) in ["own/peer-ca", "own/client-ca"].into_iter().enumerate() {
        let [cas, lists] = ["pem", "crl"].map(|extension| pod.path(name).with_extension(extension));
        let [old_ca, old_list] = [&cas, &lists].map(|path| fs::read_to_string(path).expect("readable"));
        let next_list = next.list(&[]);
        let skipped = ["", "\n  ", "\n\u{feff}"].map(|between| (between, &*next_list, false));
        for (between, list, is_in_force) in skipped.into_iter().chain([("\n", "", false), ("\n", &*next_list, true)]) {
            fs::write(&cas, [old_ca.trim(), between, &next.pem].concat()).expect("written");
            fs::write(&lists, old_list.clone() + list).expect("written");
            let confirmed = confirmed_reloads(&server, &logged).await;
            assert_eq!((confirmed[nth], confirmed[1 - nth]), (is_in_force, true), "{name}, {between:?}");
        }
    }
    server.stop().await.expect("stopped");
}

#[tokio::test]
async fn a_broken_list_of_the_peers_does_not_hold_back_the_certificate_of_the_edge() {
    let pod = Pod::new();
    fs::write(pod.path("peers.crl"), pod.ca.list(&[])).expect("written");
    let settings = SETTINGS.replacen("company_ca", "company_crl = 'peers.crl'\ncompany_ca", 1);
    let (server, endpoint) = pod.start(&settings).await;
    fs::write(pod.path("peers.crl"), "broken").expect("written");
    pod.mount(&pod.ca.issue(&[NAMES[0], "renewed.test"]));
    server.reload().await.expect_err("the peers refuse it");
    let renewed = ExpectedServer::Name("renewed.test".parse().expect("a name"));
    let client = pod.client(&pod.ca.issue(&["billing.test"]), renewed);
    connect(&endpoint, Some(&client)).await.expect("connected");
    server.stop().await.expect("stopped");
}

/// The clock of the test's thread is that of the client. The node goes by that of rustls.
#[tokio::test]
async fn a_client_presents_its_old_certificate_only_if_the_new_one_is_refused() {
    use crate::pki::tls::WRONG_CLOCK;

    let (pod, end) = (Pod::new(), 1 << 32);
    fs::write(pod.path("ca.crl"), pod.ca.list(&[])).expect("written");
    let settings = SETTINGS.replace("company_ca", "company_crl = 'ca.crl'\ncompany_ca");
    let (server, endpoint) = pod.start(&settings).await;
    let [old, early, new] = [0, end, 1000].map(|from| pod.ca.leaf(&["billing.test"]).valid(from, 2 * end).issue());
    let files = Arc::new(Mutex::new(pod.client(&old, ExpectedServer::DialledHost)));
    let read = Arc::clone(&files);
    let client = EdgeIdentity::reloading(move || Ok::<_, String>(lock(&read).clone())).expect("loaded");

    *lock(&files) = pod.client(&early, ExpectedServer::DialledHost);
    connect(&endpoint, Some(&client)).await.expect("the old one");

    fs::write(pod.path("ca.crl"), pod.ca.list(&[old.serial])).expect("written");
    server.reload().await.expect("usable");
    *lock(&files) = pod.client(&new, ExpectedServer::DialledHost);
    WRONG_CLOCK.set(Some(Duration::from_secs(999)));
    let connected = connect(&endpoint, Some(&client)).await;
    WRONG_CLOCK.set(None);
    connected.expect("the new one");
    server.stop().await.expect("stopped");
}
