//! Rotation of certificates, keys, CAs and revocation lists under load: no proposal fails, no election happens.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use conveyor_raft::quic::certs::{PemPair, generate};
use conveyor_raft::quic::{Credentials, ReloadReport};
use conveyor_raft::{NodeId, RaftConfig, RaftNode, RouterCommand};

use crate::common;
use crate::common::certs::{Ca, Leaf, ca_of, crl};
use crate::common::clusters::{Places, leader, patient, until};

/// The serial number of no certificate.
const UNUSED: u64 = 1;
/// Connections of each node: both classes to both others, dialled and accepted.
const LINKS: usize = 8;
/// Proposals that meet each step.
const MET: u32 = 10;
/// Longer than any machine needs, and less than a refused peer waits until it dials again.
const TIMEOUT: Duration = Duration::from_secs(25);

/// Two CAs of one cluster. The certificates of the generated one have other serial numbers.
struct Rotation {
    places: Places,
    old: Ca,
    new_pem: String,
    new: Ca,
}

impl Rotation {
    fn new() -> Self {
        let places = Places::new(3);
        let other = generate("other", &[1], &[]).expect("certificates");
        Self {
            old: ca_of(places.certs.ca.peer_ca()),
            new_pem: other.ca.peer_ca().cert.clone(),
            new: ca_of(other.ca.peer_ca()),
            places,
        }
    }

    fn leaf(&self, node: NodeId, ca: &Ca) -> PemPair {
        Leaf::peer(self.places.certs.ca.cluster(), node).signed_by(ca)
    }

    fn credentials(&self, cas: &[(&str, &Ca)], pair: &PemPair, revoked: u64) -> Credentials {
        let bundle: String = cas.iter().map(|(pem, _)| *pem).collect();
        let crls: String = cas.iter().map(|(_, ca)| crl(ca, revoked)).collect();
        let credentials =
            Credentials::from_pem(bundle.as_bytes(), pair.cert.as_bytes(), pair.key.as_bytes(), crls.as_bytes());
        credentials.expect("credentials")
    }
}

/// Waits until every node has all its connections, and the load has met them.
async fn settled(nodes: &[RaftNode], applied: &AtomicU32) {
    let begun = Instant::now();
    let mut enough = None;
    loop {
        let links = nodes.iter().map(|node| node.transport_stats().len());
        let links: Vec<_> = links.collect();
        let now = applied.load(Ordering::Relaxed);
        if links.iter().all(|count| *count >= LINKS) && now >= *enough.get_or_insert(now + MET) {
            return;
        }
        let waited = begun.elapsed();
        assert!(waited < TIMEOUT, "{links:?} connections, {now} proposals");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// The nodes reload what `of` gives for them, one after the other.
async fn step(nodes: &[RaftNode], applied: &AtomicU32, of: impl Fn(NodeId) -> Credentials) -> Vec<ReloadReport> {
    let mut reports = Vec::new();
    for node in nodes {
        reports.push(node.reload_credentials(of(node.id())).expect("reloaded"));
        settled(nodes, applied).await;
    }
    reports
}

/// Reloads without the old CA, after the nodes with lower ids: the connections to the others end, not all at once.
async fn retire(node: &RaftNode, credentials: Credentials) {
    let links = || {
        let later = node.transport_stats().into_iter().filter(|link| link.peer.node > node.id());
        later.map(|link| link.epoch)
    };
    let (old, begun): (Vec<_>, _) = (links().collect(), Instant::now());
    let report = node.reload_credentials(credentials).expect("reloaded");
    assert!(report.untrusted >= old.len() && report.revoked == 0, "{report:?}");
    until("old connections end", || links().all(|link| !old.contains(&link))).await;
    assert!(begun.elapsed() >= Duration::from_millis(50) * old.len() as u32, "all at once");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificates_keys_cas_and_crls_are_rotated_under_load() {
    let _guard = common::waiting_guard();
    let rotation = Rotation::new();
    let mut nodes = Vec::new();
    for id in 1..=3 {
        // The founder campaigns at once, and a busy machine causes no election after that.
        let config = RaftConfig { election_timeout_min_ms: 10_000, election_timeout_max_ms: 15_000, ..patient(id) };
        nodes.push(rotation.places.start(config).await.expect("starts"));
    }
    let leads = leader(&nodes).await;
    let first = leads.propose(service(0)).await.expect("applied");
    let (term, stop) = (leads.current_term(), Arc::new(AtomicBool::new(false)));
    let applied = Arc::new(AtomicU32::new(0));
    let load = {
        let (leads, stop, applied) = (leads.clone(), Arc::clone(&stop), Arc::clone(&applied));
        tokio::spawn(async move {
            while !stop.load(Ordering::Relaxed) {
                let number = applied.load(Ordering::Relaxed);
                let answer = leads.propose(service(number % 100)).await;
                answer.unwrap_or_else(|error| panic!("proposal {number} failed: {error}"));
                applied.fetch_add(1, Ordering::Relaxed);
            }
        })
    };
    settled(&nodes, &applied).await;
    let step = async |of: &dyn Fn(NodeId) -> Credentials| step(&nodes, &applied, of).await;
    let old = (rotation.places.certs.ca.peer_ca().cert.as_str(), &rotation.old);
    let new = (rotation.new_pem.as_str(), &rotation.new);
    let untouched = |reports: &[ReloadReport]| {
        let closed = |report: &ReloadReport| report.revoked + report.untrusted;
        assert_eq!(reports.iter().map(closed).sum::<usize>(), 0, "{reports:?}");
        assert!(reports.iter().all(|report| report.kept >= LINKS), "{reports:?}");
    };
    // A new certificate and key, a revocation list, a second CA, certificates of that CA: no connection closes.
    let pairs = [1, 2, 3].map(|node| rotation.leaf(node, &rotation.old));
    let pair = |node: NodeId| &pairs[node as usize - 1];
    untouched(&step(&|id| rotation.credentials(&[old], pair(id), UNUSED)).await);
    untouched(&step(&|id| rotation.credentials(&[old], pair(id), UNUSED + 1)).await);
    untouched(&step(&|id| rotation.credentials(&[old, new], pair(id), UNUSED)).await);
    let pairs = [1, 2, 3].map(|node| rotation.leaf(node, &rotation.new));
    let pair = |node: NodeId| &pairs[node as usize - 1];
    untouched(&step(&|id| rotation.credentials(&[old, new], pair(id), UNUSED)).await);
    // Without the old CA: connections that began under it begin anew.
    for node in &nodes {
        retire(node, rotation.credentials(&[new], pair(node.id()), UNUSED)).await;
        settled(&nodes, &applied).await;
    }
    stop.store(true, Ordering::Relaxed);
    load.await.expect("no proposal failed");
    let applied = applied.load(Ordering::Relaxed);
    for node in &nodes {
        assert_eq!(node.current_term(), term, "an election");
        assert_eq!(node.leader_id(), Some(leads.id()));
    }
    assert!(leads.applied_index() > first.index + u64::from(applied) / 2);
    for node in &nodes {
        node.shutdown().await;
    }
}

fn service(number: u32) -> RouterCommand {
    RouterCommand::register_service(format!("mask-{number}"), "transform", "10.0.1.5:8081")
}
