//! Handshakes in memory between a client and an edge, with a company's certificates.

use std::assert_matches;
use std::time::Duration;

use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rustls_pki_types::ServerName;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;

use super::*;
use crate::grpc::ExpectedServer;
use crate::grpc::server::handshake::{Security, handshake};
use crate::grpc::server::listener::Accepted;
use crate::grpc::server::overload::Overload;
use crate::pki::certs::{GeneratedCerts, PemPair, generate};
use crate::pki::company::test_ca::{Leaf, TestCa};

const BILLING: &str = "spiffe://example.org/billing";
const HOST: &str = "shop.test";

/// The company signs its servers and its clients with different CAs.
struct Site {
    own: GeneratedCerts,
    servers: TestCa,
    clients: TestCa,
}

fn name(text: &str) -> StatedName {
    text.parse().expect("a name")
}

impl Site {
    fn new() -> Self {
        Self {
            own: generate("test", &[1], &[HOST.to_owned()]).expect("certificates"),
            servers: TestCa::new("servers"),
            clients: TestCa::new("clients"),
        }
    }

    fn uri(&self, path: &str) -> String {
        format!("conveyor-raft://{}/{path}", self.own.ca.cluster())
    }

    fn own(&self, pair: &PemPair) -> EdgeIdentity {
        let (ca, crl) = (&self.own.ca.client_ca().cert, self.own.ca.client_crl());
        EdgeIdentity::from_pem(ca, &pair.cert, &pair.key, crl).expect("an identity")
    }

    fn own_ca(&self) -> TestCa {
        TestCa::of_cluster(self.own.ca.client_ca())
    }

    /// An edge that presents `leaf`, during a move and after it.
    fn edges(&self, leaf: &Leaf) -> [EdgeIdentity; 2] {
        let both = self.own(&self.own.nodes[0].edge).with_company_trust(self.clients.bundle());
        [
            both.expect("apart").with_company_certificate(leaf.certificate()),
            EdgeIdentity::from_company(leaf.certificate(), self.clients.bundle()),
        ]
    }

    /// The same for a client.
    fn clients(&self, leaf: &Leaf, expected: &ExpectedServer) -> [EdgeIdentity; 2] {
        let both = self.own(&self.own.operator).with_company_trust(self.servers.bundle());
        let clients = [
            both.expect("apart").with_company_certificate(leaf.certificate()),
            EdgeIdentity::from_company(leaf.certificate(), self.servers.bundle()),
        ];
        clients.map(|client| client.expecting_server(expected.clone()))
    }

    fn trust(&self, edge: &EdgeIdentity) -> Trust {
        let roles = [(BILLING, Role::Writer), ("ops.test", Role::Operator)];
        let roles = roles.map(|(text, role)| (name(text), role)).into();
        Trust::new(self.own.ca.cluster(), 1, edge, roles, Box::new(|| None), Arc::default()).expect("usable")
    }

    /// What the holder of `leaf` is to an edge during a move, and after it.
    async fn callers(&self, leaf: &Leaf) -> [String; 2] {
        let [client, _] = self.clients(leaf, &ExpectedServer::DialledHost);
        let mut callers = [const { String::new() }; 2];
        for (edge, caller) in self.edges(&self.servers.issue(&[HOST])).iter().zip(&mut callers) {
            *caller = match connect(&client, HOST, &self.trust(edge)).await {
                Ok((Authentication::Client { name, role }, _)) => format!("{role} {name}"),
                Ok((Authentication::Refused { why }, _)) => format!("no role: {why}"),
                Ok((other, _)) => format!("{other:?}"),
                Err(why) => format!("no connection: {why}"),
            };
        }
        callers
    }

    /// Whether a client accepts an edge with `leaf` at `host`, during a move and after it.
    async fn accepts(&self, expected: &ExpectedServer, host: &str, leaf: &Leaf) -> [bool; 2] {
        let trust = self.trust(&self.edges(leaf)[0]);
        let [during, after] = self.clients(&self.clients.issue(&[BILLING]), expected);
        [connect(&during, host, &trust).await.is_ok(), connect(&after, host, &trust).await.is_ok()]
    }
}

async fn connect(client: &EdgeIdentity, host: &str, trust: &Trust) -> Result<(Authentication, Registration), String> {
    let tls = client.client().map_err(explain)?.renewed();
    let config = tls.fallback.unwrap_or(tls.config);
    let host = ServerName::try_from(host.to_owned()).expect("a host");
    let ((near, far), used) = (tokio::io::duplex(1 << 16), trust.in_force());
    let dialled = TlsConnector::from(config).connect(host, near);
    let (dialled, accepted) = tokio::join!(dialled, used.acceptor.accept(far));
    let (_dialled, accepted) = (dialled.map_err(explain)?, accepted.map_err(explain)?);
    let chain = accepted.get_ref().1.peer_certificates().unwrap_or_default();
    trust.admit(&used, chain.to_vec(), ([127, 0, 0, 1], 1).into())
}

#[tokio::test]
async fn only_an_exact_name_of_the_table_gives_a_role() {
    let site = Site::new();
    let unlisted = |found| format!("no role: expected a name in company_roles, found {found}");
    for (names, expected) in [
        (&[BILLING, "a.test"][..], format!("writer {BILLING}")),
        (&["OPS.test", "ops.test"], "operator ops.test".to_owned()),
        (&["a.ops.test"], unlisted("a.ops.test")),
        (&["*.ops.test"], unlisted("*.ops.test")),
        (&["spiffe://example.org/Billing"], unlisted("spiffe://example.org/Billing")),
    ] {
        assert_eq!(site.callers(&site.clients.issue(names)).await, [&*expected; 2]);
    }
}

#[tokio::test]
async fn a_refusal_names_the_subject_and_the_issuer_of_the_certificate() {
    let site = Site::new();
    let [edge, _] = site.edges(&site.servers.issue(&[HOST]));
    let security = Security::Tls(Arc::new(site.trust(&edge)));
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address");

    for (ca, issuer) in [(&TestCa::new("strangers"), "strangers"), (&site.clients, "clients")] {
        let [client, _] = site.clients(&ca.issue(&["unlisted.test"]), &ExpectedServer::DialledHost);
        let tls = client.client().expect("a client").renewed();
        let connector = TlsConnector::from(tls.fallback.unwrap_or(tls.config));
        let near = TcpStream::connect(address).await.expect("connected");
        let (far, from) = listener.accept().await.expect("accepted");
        let (connections, overload) = (Arc::default(), Overload::for_tests());

        let dialled = connector.connect(HOST.try_into().expect("a host"), near);
        let (_dialled, accepted) =
            tokio::join!(dialled, handshake(Accepted::Tcp(far, from), &security, &connections, &overload));
        let (Err(Some(why)) | Ok((_, Authentication::Refused { why }, _))) = accepted else {
            panic!("the client of {issuer} is not refused");
        };
        assert!(why.contains(" (subject: CN=") && why.ends_with(&format!("; issuer: CN={issuer})")), "{why}");
    }
}

#[tokio::test]
async fn two_listed_names_give_no_role() {
    let site = Site::new();
    for caller in site.callers(&site.clients.issue(&[BILLING, "ops.test"])).await {
        assert!(caller.starts_with("no role: the certificate has two names"), "{caller}");
    }
}

#[tokio::test]
async fn our_uri_gives_no_role_under_the_companys_ca() {
    let site = Site::new();
    let uri = site.uri("client/operator/ops");
    for caller in site.callers(&site.clients.issue(&[&uri])).await {
        assert!(caller.starts_with("no role: expected a name"), "{caller}");
    }
    let [during, after] = site.callers(&site.own_ca().issue(&[&uri])).await;
    assert_eq!(during, "operator ops");
    assert!(after.contains("UnknownIssuer"), "{after}");
}

#[tokio::test]
async fn a_listed_name_gives_no_role_under_another_ca() {
    let site = Site::new();
    for ca in [&site.own_ca(), &site.servers] {
        for caller in site.callers(&ca.issue(&["ops.test"])).await {
            assert!(caller.starts_with("no "), "{caller}");
        }
    }
}

#[tokio::test]
async fn an_unfit_certificate_is_refused_with_its_cause() {
    let site = Site::new();
    let request = || site.clients.leaf(&[BILLING]);
    for (leaf, cause) in
        [(request().expired().issue(), "expired"), (request().only_for(ServerAuth).issue(), "client authentication")]
    {
        for caller in site.callers(&leaf).await {
            assert!(caller.starts_with("no connection") && caller.contains(cause), "{caller}");
        }
    }

    let trust = site.trust(&site.edges(&site.servers.issue(&[HOST]))[1]);
    for (leaf, cause) in [
        (request().expired().issue(), "expired"),
        (request().valid(1 << 32, 1 << 33).issue(), "not valid yet"),
        (request().only_for(ClientAuth).issue(), "server authentication"),
    ] {
        let error = trust.reload(&site.edges(&leaf)[1]).expect_err(cause);
        assert!(error.to_string().contains(cause), "{error}");
    }
}

#[test]
fn a_listed_name_must_not_fit_the_name_of_peers() {
    for (listed, peers, is_fine) in [
        ("Shop-7.test", "shop-{ordinal}.test", false),
        (BILLING, BILLING, false),
        ("shop-web.test", "shop-{ordinal}.test", true),
    ] {
        let (roles, peers) = ([(name(listed), Role::Reader)].into(), peers.parse().ok());
        assert_eq!(check_company_roles(&roles, peers.as_ref()).is_ok(), is_fine);
    }
}

#[tokio::test]
async fn a_new_name_of_peers_is_checked_against_the_table() {
    let site = Site::new();
    let mut trust = site.trust(&site.edges(&site.servers.issue(&[HOST]))[1]);
    trust.peers = Box::new(|| BILLING.parse().ok());
    let [client, _] = site.clients(&site.clients.issue(&[BILLING]), &ExpectedServer::DialledHost);
    let refused = connect(&client, HOST, &trust).await.err();
    assert!(refused.is_some_and(|why| why.contains("fits the name of peers")));
}

#[tokio::test]
async fn a_connection_ends_with_the_first_certificate_of_its_chain() {
    let (site, end) = (Site::new(), 1 << 32);
    let trust = site.trust(&site.edges(&site.servers.issue(&[HOST]))[1]);
    let mut leaf = site.clients.issue(&[BILLING]);
    leaf.cert += &site.clients.leaf(&[]).expired().issue().cert;
    leaf.cert += &site.clients.leaf(&[]).valid(0, end).issue().cert;
    let [client, _] = site.clients(&leaf, &ExpectedServer::DialledHost);
    let (_, open) = connect(&client, HOST, &trust).await.expect("accepted");
    assert_eq!(open.expired, Some(Duration::from_secs(end + 1)));
}

#[tokio::test]
async fn a_client_verifies_the_dialled_host() {
    let (site, expected) = (Site::new(), ExpectedServer::DialledHost);
    for (host, names, is_accepted) in [
        ("A.shop.test", &["b.test", "a.shop.test"][..], true),
        ("10.0.0.1", &["10.0.0.1"], true),
        ("a.shop.test", &["b.shop.test"], false),
        ("a.shop.test", &["*.shop.test"], false),
        ("10.0.0.1", &["10.0.0.2", HOST], false),
    ] {
        let accepts = site.accepts(&expected, host, &site.servers.issue(names)).await;
        assert_eq!(accepts, [is_accepted; 2], "{names:?}");
    }
}

#[tokio::test]
async fn a_client_verifies_the_stated_name_and_never_falls_back_to_the_host() {
    let (site, stated) = (Site::new(), "spiffe://example.org/shop");
    let expected = ExpectedServer::Name(name(stated));
    for (leaf, is_accepted) in [
        (site.servers.issue(&[stated]), true),
        (site.servers.issue(&[HOST]), false),
        (site.servers.issue(&[HOST, &site.uri("edge/1")]), false),
        (site.clients.issue(&[stated]), false),
    ] {
        assert_eq!(site.accepts(&expected, HOST, &leaf).await, [is_accepted; 2]);
    }
    let leaf = site.clients.issue(&[BILLING]).certificate();
    let unstated = EdgeIdentity::from_company(leaf, site.servers.bundle());
    assert!(unstated.client().is_err());
}

#[tokio::test]
async fn under_our_own_ca_a_moving_client_accepts_only_an_edge_of_its_cluster() {
    let (site, expected) = (Site::new(), ExpectedServer::DialledHost);
    let (edge, client) = (site.uri("edge/1"), site.uri("client/reader/a"));
    for (names, accepts) in [(&[HOST, &edge][..], [true, false]), (&[HOST, &client], [false; 2]), (&[HOST], [false; 2])]
    {
        let leaf = site.own_ca().issue(names);
        assert_eq!(site.accepts(&expected, HOST, &leaf).await, accepts, "{names:?}");
    }
}

#[tokio::test]
async fn a_reload_keeps_a_client_only_under_the_trust_of_its_handshake() {
    let site = Site::new();
    let (server, leaf) = (site.servers.issue(&[HOST]), site.clients.issue(&[BILLING]));
    let [during, after] = site.edges(&server);
    let [of_company, _] = site.clients(&leaf, &ExpectedServer::DialledHost);
    let own = of_company.clone().with_company_certificate({
        let uri = site.uri("client/operator/ops");
        site.own_ca().issue(&[&uri]).certificate()
    });
    let with_cas = |cas| EdgeIdentity::from_company(server.certificate(), cas);
    let revoking = site.clients.bundle_with(&site.clients.list(&[leaf.serial]));

    for (client, edge, closed) in [
        (&of_company, &after, 0),
        (&of_company, &with_cas(revoking), 1),
        (&own, &during, 0),
        (&own, &after, 1),
        (&own, &with_cas(site.own_ca().bundle()), 1),
    ] {
        let trust = site.trust(&during);
        let (_, open) = connect(client, HOST, &trust).await.expect("accepted");
        assert!(open.expired.is_some(), "a connection ends with its certificate under either trust");
        assert_eq!(trust.reload(edge).expect("reloaded").closed, closed);
    }
}

#[tokio::test]
async fn a_reloading_client_presents_what_was_last_usable() {
    let site = Site::new();
    let trust = site.trust(&site.edges(&site.servers.issue(&[HOST]))[1]);
    let named = |name| {
        let [_, client] = site.clients(&site.clients.issue(&[name]), &ExpectedServer::DialledHost);
        Ok(client)
    };
    let files = Arc::new(Mutex::new(named(BILLING)));
    let read = Arc::clone(&files);
    let client = EdgeIdentity::reloading(move || lock(&read).clone()).expect("loaded");

    for (next, expected) in [
        (Err("half replaced"), Role::Writer),
        (named("ops.test"), Role::Operator),
        (Err("half replaced"), Role::Operator),
    ] {
        *lock(&files) = next;
        let (caller, _) = connect(&client, HOST, &trust).await.expect("accepted");
        assert_matches!(caller, Authentication::Client { role, .. } if role == expected);
    }
}

/// The client chooses by the clock of the test's thread. By that of rustls, both certificates are valid.
#[tokio::test]
async fn a_client_keeps_its_certificate_until_the_new_one_is_valid_but_takes_new_lists() {
    use crate::pki::tls::WRONG_CLOCK;

    let site = Site::new();
    let server = site.servers.issue(&[HOST]);
    let trust = site.trust(&site.edges(&server)[1]);
    let identity = |name, from, revoked: &[u64]| {
        let leaf = site.clients.leaf(&[name]).valid(from, 1 << 33).issue();
        let cas = site.servers.bundle_with(&site.servers.list(revoked));
        EdgeIdentity::from_company(leaf.certificate(), cas).expecting_server(ExpectedServer::DialledHost)
    };
    let files = Arc::new(Mutex::new(identity(BILLING, 0, &[])));
    let read = Arc::clone(&files);
    let client = EdgeIdentity::reloading(move || Ok::<_, String>(lock(&read).clone())).expect("loaded");

    for (now, revoked, expected) in
        [(999, &[][..], BILLING), (999, &[server.serial], "Revoked"), (1000, &[], "ops.test")]
    {
        *lock(&files) = identity("ops.test", 1000, revoked);
        WRONG_CLOCK.set(Some(Duration::from_secs(now)));
        let caller = connect(&client, HOST, &trust).await.map(|(caller, _)| caller);
        WRONG_CLOCK.set(None);
        assert!(format!("{caller:?}").contains(expected), "{caller:?}");
    }
}

#[test]
fn a_client_falls_back_only_until_its_new_certificate_and_its_issuer_have_begun() {
    use crate::pki::tls::WRONG_CLOCK;

    let site = Site::new();
    let late_issuer = TestCa::valid(Some(&site.clients), "late", 1000, 1 << 33);
    let identity = |leaf: &Leaf| {
        let identity = EdgeIdentity::from_company(leaf.certificate(), site.servers.bundle());
        Ok(identity.expecting_server(ExpectedServer::DialledHost))
    };
    let old = site.clients.leaf(&[BILLING]).valid(0, 1 << 33).issue();

    for new in
        [site.clients.leaf(&[BILLING]).valid(1000, 2000).issue(), late_issuer.leaf(&[BILLING]).valid(0, 2000).issue()]
    {
        // Each dial has its time, whether the files can be read, and whether it may fall back.
        for dials in [
            &[(999, true, true), (1000, true, false)][..],
            &[(2001, true, false)],
            &[(999, true, true), (999, false, true), (1000, false, false)],
        ] {
            let files = Arc::new(Mutex::new(identity(&old)));
            let read = Arc::clone(&files);
            let client = EdgeIdentity::reloading(move || lock(&read).clone()).expect("loaded");

            for &(now, is_readable, falls_back) in dials {
                *lock(&files) = if is_readable { identity(&new) } else { Err("half replaced") };
                WRONG_CLOCK.set(Some(Duration::from_secs(now)));
                let tls = client.client().expect("usable").renewed();
                WRONG_CLOCK.set(None);
                assert_eq!(tls.fallback.is_some(), falls_back, "at {now} of {dials:?}");
            }
        }
    }
}
