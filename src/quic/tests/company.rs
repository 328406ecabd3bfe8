//! Peers with a company's certificates, and strangers with certificates of the same CA.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use super::{Node, WRONG_CLOCK, read_hello, send_hello};
use crate::network::{LinkClass, RaftNetwork};
use crate::pki::certs::{GeneratedCerts, generate};
use crate::pki::company::test_ca::{Leaf, TestCa};
use crate::pki::company::{CaBundle, PeerName};
use crate::pki::identity::peer_dns_name;
use crate::pki::tls::TrustError;
use crate::quic::raw::RawEnd;
use crate::quic::refusals::Reason;
use crate::quic::state::Shared;
use crate::quic::{Credentials, Secret, TransportOptions};
use crate::types::{Incarnation, NodeId, ReplicaId};

/// The steps of a move.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    Own,
    TrustsBoth,
    Switched,
    Company,
}

const STEPS: [Step; 4] = [Step::Own, Step::TrustsBoth, Step::Switched, Step::Company];

struct Site {
    own: GeneratedCerts,
    ca: TestCa,
    cas: CaBundle,
}

fn pattern() -> PeerName {
    "raft-{id}.test".parse().expect("a name")
}

fn options(credentials: Credentials) -> TransportOptions {
    let life = Incarnation([credentials.node() as u8; 16]);
    TransportOptions {
        idle_timeout: Duration::from_secs(10),
        ..TransportOptions::new(([127, 0, 0, 1], 0).into(), credentials, life)
    }
}

impl Site {
    fn new() -> Self {
        let ca = TestCa::new("company");
        Self { own: generate("test", &[1, 2, 3], &[]).expect("certificates"), cas: ca.bundle(), ca }
    }

    fn credentials(&self, node: NodeId, step: Step) -> Credentials {
        let own = self.own.credentials(node).expect("credentials");
        let leaf = self.ca.issue(&[&format!("raft-{node}.test")]).certificate();
        let both = own.clone().with_company_trust(self.cas.clone(), pattern());
        let made = match step {
            Step::Own => Ok(own),
            Step::TrustsBoth => both,
            Step::Switched => both.and_then(|both| both.with_company_certificate(leaf)),
            Step::Company => Credentials::from_company(own.cluster(), node, leaf, self.cas.clone(), pattern()),
        };
        made.expect("credentials")
    }

    /// The names in a node's certificate from the cluster's own CA.
    fn own_names(&self, node: NodeId) -> [String; 2] {
        let cluster = self.own.ca.cluster();
        let uri = format!("conveyor-raft://{cluster}/peer/{node}");
        [uri, peer_dns_name(cluster, node)]
    }

    /// Claims to be node 2, and trusts every real node.
    fn claimant(&self, leaf: &Leaf) -> Credentials {
        self.credentials(2, Step::TrustsBoth).presenting(&leaf.certificate())
    }

    /// Checks that node 1 refuses to be dialled by the holder of `leaf` as node 2, and to dial it, during a move and
    /// after it.
    async fn assert_refused(&self, leaf: &Leaf, cause: &str) {
        for step in &STEPS[1..] {
            let (one, two) = (self.credentials(1, *step), self.claimant(leaf));
            let node = Node::start(options(one.clone()));
            let refused = greet(&node, two.clone()).await.expect_err(cause);
            assert!(refused.is_refusal(), "{step:?}: {refused}");
            let refused = dial(one, two).await.expect_err(cause);
            assert!(refused.contains(cause), "{step:?}: {refused}");
        }
    }
}

/// Dials node 1, and waits for the answer to a hello. The hello would have the node give up its id if `is_claim`.
async fn greet_with(node: &Node, from: Credentials, is_claim: bool) -> Result<(), Reason> {
    for _ in 0..5 {
        match greet_once(node, from.clone(), is_claim).await {
            // On a busy machine, a stateless reset can come in place of the close that names the cause.
            Err(Reason::Lost(_)) => {}
            answered => return answered,
        }
    }
    panic!("the node has neither answered nor refused");
}

async fn greet_once(node: &Node, from: Credentials, is_claim: bool) -> Result<(), Reason> {
    let options = options(from);
    let shared = Shared::new(&options, Default::default(), Arc::new(|_| ()));
    let mut hello = shared.hello(LinkClass::Data, ReplicaId::new(1, Incarnation::NONE), 1);
    if is_claim {
        (hello.to_incarnation, hello.facts.genesis) = (Incarnation([8; 16]), Incarnation([9; 16]));
    }
    let end = RawEnd::bind(options).expect("bound");
    let dialled = end.dial(node.transport.local_addr(), 1, LinkClass::Data);
    let connection = dialled.await.expect("the node itself is trusted");
    let (mut send, mut recv) = connection.open_bi().await?;
    send_hello(&mut send, &hello).await?;
    read_hello(&mut recv).await.map(drop)
}

async fn greet(node: &Node, from: Credentials) -> Result<(), Reason> {
    greet_with(node, from, false).await
}

/// Makes only the TLS handshake, with what is expected to be node 2. Probes of an address make no more.
async fn dial(from: Credentials, to: Credentials) -> Result<(), String> {
    let [dialer, acceptor] = [from, to].map(|end| RawEnd::bind(options(end)).expect("bound"));
    let (address, (_done, until_done)) = (acceptor.local_addr(), oneshot::channel::<()>());
    tokio::spawn(async move {
        let _connection = acceptor.accept(LinkClass::Data).await;
        let _ = until_done.await;
    });
    dialer.dial(address.expect("bound"), 2, LinkClass::Data).await.map(drop).map_err(|error| error.to_string())
}

#[test]
fn nodes_connect_while_they_are_at_most_one_step_of_a_move_apart() {
    let site = Site::new();
    let neighbours = STEPS.windows(2).map(|pair| [pair[0], pair[1]]);
    for steps in neighbours.chain([[Step::Company; 2]]) {
        let mut one = Node::start(options(site.credentials(1, steps[0])));
        let mut two = Node::start(options(site.credentials(2, steps[1])));
        one.transport.set_peers(&[two.peer()]);
        two.transport.set_peers(&[one.peer()]);
        one.up(vec![2]);
        two.up(vec![1]);
    }
}

#[tokio::test]
async fn the_last_step_drops_the_old_trust() {
    let site = Site::new();
    let (one, two) = (site.credentials(1, Step::Company), site.credentials(2, Step::TrustsBoth));
    assert!(dial(one.clone(), two.clone()).await.is_err());
    assert!(greet(&Node::start(options(one)), two).await.is_err());
}

#[tokio::test]
async fn another_name_or_a_wildcard_is_refused_in_the_handshake() {
    let site = Site::new();
    for name in ["billing.test", "*.test", "*.a.test"] {
        let leaf = site.ca.issue(&[name]);
        site.assert_refused(&leaf, "expected the name raft-2.test, found").await;
        // A stranger does not get as far as a hello.
        let node = Node::start(options(site.credentials(1, Step::Company)));
        let refused = greet(&node, site.claimant(&leaf)).await.expect_err(name);
        assert!(refused.to_string().contains("certificate unknown"), "{refused}");
    }
}

#[tokio::test]
async fn the_name_of_another_node_is_refused() {
    let site = Site::new();
    let leaf = site.ca.issue(&["raft-3.test"]);
    site.assert_refused(&leaf, "expected the name raft-2.test, found raft-3.test").await;
}

#[tokio::test]
async fn our_uri_does_not_count_under_the_companys_ca() {
    let site = Site::new();
    let [uri, dns] = site.own_names(2);
    // The last is a real node's, which passes the handshake as node 3.
    for names in [&[&*uri, &*dns][..], &[&*uri], &[&*uri, &*dns, "raft-3.test"]] {
        site.assert_refused(&site.ca.issue(names), "expected the name raft-2.test").await;
    }
}

#[tokio::test]
async fn a_stated_name_does_not_count_under_our_own_ca() {
    let site = Site::new();
    let leaf = TestCa::of_cluster(site.own.ca.peer_ca()).issue(&["raft-2.test"]);
    site.assert_refused(&leaf, "invalid peer certificate").await;
}

#[tokio::test]
async fn our_own_certificate_of_another_node_is_refused_during_a_move() {
    let site = Site::new();
    let [uri, dns] = site.own_names(3);
    let leaf = TestCa::of_cluster(site.own.ca.peer_ca()).issue(&[&uri, &dns]);
    site.assert_refused(&leaf, "invalid peer certificate").await;
}

#[test]
fn a_signature_that_is_in_neither_bundle_does_not_join_the_trusts() {
    let (site, own) = (Site::new(), TestCa::new("own"));
    let [uri, dns] = site.own_names(1);
    let (leaf, list) = (own.issue(&[&uri, &dns]), own.list(&[]) + &site.ca.list(&[]));
    let [ca, cert, key, list] = [&own.pem, &leaf.cert, &leaf.key, &list].map(String::as_bytes);
    let credentials = Credentials::from_pem(ca, cert, key, list).expect("credentials");
    let both = credentials.clone().with_company_trust(site.cas.clone(), pattern()).expect("apart");

    let [uri, dns] = site.own_names(2);
    let (mut by_company, mut by_own) = (site.ca.issue(&[&uri, &dns]), own.issue(&["raft-2.test"]));
    by_company.cert += &own.cross_sign(&site.ca, "company");
    by_own.cert += &site.ca.cross_sign(&own, "own");

    // Each passes one trust alone.
    for (leaf, alone) in [(by_company, credentials), (by_own, site.credentials(1, Step::Company))] {
        let certificate = leaf.certificate();
        assert_eq!(alone.reverify(certificate.chain(), 2, false, true), Ok(()));
        assert!(both.reverify(certificate.chain(), 2, false, true).is_err());
    }
}

#[tokio::test]
async fn an_expired_or_revoked_certificate_is_refused() {
    let (mut site, name) = (Site::new(), ["raft-2.test"]);
    site.assert_refused(&site.ca.leaf(&name).expired().issue(), "expired").await;
    let leaf = site.ca.issue(&name);
    site.cas = site.ca.bundle_with(&site.ca.list(&[leaf.serial]));
    site.assert_refused(&leaf, "Revoked").await;
}

#[tokio::test]
async fn a_hello_changes_nothing_before_its_node_is_proven() {
    let site = Site::new();
    for (name, is_claimed) in [("raft-3.test", false), ("raft-2.test", true)] {
        let node = Node::start(options(site.credentials(1, Step::Company)));
        let from = site.claimant(&site.ca.issue(&[name]));
        greet_with(&node, from, true).await.expect_err("refused");
        assert_eq!(node.transport.observer().take_claim().is_some(), is_claimed);
    }
}

#[tokio::test]
async fn a_shared_name_is_that_of_every_node() {
    let (site, name) = (Site::new(), "spiffe://example.org/ns/prod/sa/shop");
    let [one, two] = [1, 2].map(|node| {
        let (leaf, cas) = (site.ca.issue(&[name]).certificate(), site.cas.clone());
        let name = name.parse().expect("a name");
        Credentials::from_company(Default::default(), node, leaf, cas, name).expect("credentials")
    });
    dial(one.clone(), two.clone()).await.expect("accepted");
    greet(&Node::start(options(one)), two).await.expect("accepted");
}

#[tokio::test]
async fn a_reload_that_adds_the_company_applies_its_rule_for_names() {
    let site = Site::new();
    let node = Node::start(options(site.credentials(1, Step::Own)));
    let both = site.credentials(1, Step::TrustsBoth);
    node.transport.reload(both).expect("reloaded");
    let [uri, dns] = site.own_names(2);
    // This certificate's DNS name is not the one that goes with the URI, so only the company's rule can accept it.
    let real = site.claimant(&site.ca.issue(&["raft-2.test", &uri]));
    greet(&node, real).await.expect("accepted");
    let forged = site.claimant(&site.ca.issue(&["raft-3.test", &uri, &dns]));
    greet(&node, forged).await.expect_err("refused");
}

#[test]
fn a_recheck_has_the_rules_of_the_handshake() {
    let mut site = Site::new();
    let [uri, dns] = site.own_names(2);
    let revoked = site.ca.issue(&["raft-2.test"]);
    site.cas = site.ca.bundle_with(&site.ca.list(&[revoked.serial]));
    let expired = site.ca.leaf(&["raft-2.test"]).expired().issue();
    for (step, dialled) in STEPS[1..].iter().flat_map(|step| [(*step, false), (*step, true)]) {
        let credentials = site.credentials(1, step);
        let recheck = |leaf: &Leaf, strict| credentials.reverify(leaf.certificate().chain(), 2, dialled, strict);
        assert_eq!(recheck(&site.ca.issue(&["raft-2.test"]), true), Ok(()));
        assert!(recheck(&site.ca.issue(&["raft-3.test"]), false).is_err());
        assert!(recheck(&site.ca.issue(&[&uri, &dns]), false).is_err());
        assert_eq!(recheck(&revoked, false), Err(TrustError::Revoked));
        assert!(recheck(&expired, false).is_ok() && recheck(&expired, true).is_err());
    }
}

#[test]
fn a_certificate_that_is_issued_anew_from_the_secret_keeps_both_trusts() {
    let (site, secret) = (Site::new(), Secret::generate().expect("random"));
    WRONG_CLOCK.set(Some(Duration::from_secs(10)));
    let own = Credentials::from_secret(&secret, "test", 1).expect("issued");
    WRONG_CLOCK.set(None);
    let both = own.with_company_trust(site.cas.clone(), pattern());
    let one = Node::start(options(both.expect("credentials")));
    let leaf = site.ca.issue(&["raft-2.test"]).certificate();
    let two = Credentials::from_secret(&secret, "test", 2).expect("issued");
    let two = two.with_company_trust(site.cas.clone(), pattern()).and_then(|both| both.with_company_certificate(leaf));
    let mut two = Node::start(options(two.expect("credentials")));
    two.transport.set_peers(&[one.peer()]);
    two.up(vec![1]);
}

/// The expired one cannot be verified as of its first moment either, so it counts as untrusted.
#[test]
fn a_certificate_that_is_backdated_to_before_its_intermediate_counts_only_until_it_expires() {
    let mut site = Site::new();
    let issuer = TestCa::valid(Some(&site.ca), "issuer", 1030, 1 << 33);
    let [valid, expired, revoked, never_valid] =
        [1 << 32, 2000, 2000, 1010].map(|end| issuer.leaf(&["raft-2.test"]).valid(1000, end).issue());
    site.cas = site.ca.bundle_with(&(site.ca.list(&[]) + &issuer.list(&[revoked.serial])));
    let credentials = site.credentials(1, Step::Company);
    let recheck = |leaf: &Leaf, strict| credentials.reverify(leaf.certificate().chain(), 2, true, strict);
    for strict in [false, true] {
        assert_eq!(recheck(&valid, strict), Ok(()));
        for leaf in [&expired, &revoked, &never_valid] {
            assert!(recheck(leaf, strict).is_err());
        }
    }
}
