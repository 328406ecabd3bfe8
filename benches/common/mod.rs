//! What the benchmarks share: where they write, and a real cluster in one process.
#![allow(dead_code, reason = "each bench uses a part of it")]

pub(crate) mod harness;
pub(crate) mod log;
pub(crate) mod medium;
mod ports;

use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use conveyor_raft::quic::certs::{self, GeneratedCerts};
use conveyor_raft::wal::LogOptions;
use conveyor_raft::{Cluster, NodeBuilder, PeerCompression, RaftConfig, RaftNode, RouterStateMachine, StateMachine};
use tempfile::TempDir;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// Free addresses on loopback.
pub(crate) fn free_addresses(count: usize) -> Vec<SocketAddr> {
    ports::free_addresses(Ipv4Addr::LOCALHOST, count)
}

/// The peers' certificates as files, for nodes in other processes.
pub(crate) fn write_certs(folder: &Path, made: &GeneratedCerts) -> std::io::Result<()> {
    use std::os::unix::fs::OpenOptionsExt;
    let write = |path: PathBuf, text: &str| {
        let mut options = std::fs::OpenOptions::new();
        let file = options.write(true).create_new(true).mode(0o600).open(path);
        file.and_then(|mut file| file.write_all(text.as_bytes()))
    };
    std::fs::create_dir(folder)?;
    write(folder.join("peer-ca.pem"), &made.ca.peer_ca().cert)?;
    write(folder.join("peer-ca.crl"), made.ca.peer_crl())?;
    for node in &made.nodes {
        let of_node = folder.join(format!("node-{}", node.node));
        std::fs::create_dir(&of_node)?;
        write(of_node.join("peer.pem"), &node.peer.cert)?;
        write(of_node.join("peer.key"), &node.peer.key)?;
    }
    Ok(())
}

/// A shared machine may pause a process for longer than the default timeouts.
fn builder(node_id: u64) -> NodeBuilder {
    RaftNode::builder(RaftConfig {
        node_id,
        election_timeout_min_ms: 1000,
        election_timeout_max_ms: 2000,
        heartbeat_interval_ms: 100,
    })
    .log(LogOptions { allow_unsupported_fs: true, ..LogOptions::default() })
}

/// Three nodes with mapped logs, and QUIC with mutual TLS.
pub(crate) struct BenchCluster<S: StateMachine = RouterStateMachine> {
    pub(crate) nodes: Vec<RaftNode<S>>,
    certificates: GeneratedCerts,
    dir: TempDir,
}

impl BenchCluster {
    /// With an empty router.
    pub(crate) async fn start(
        folder: &Path,
        compression: PeerCompression,
        configure: fn(NodeBuilder) -> NodeBuilder,
    ) -> Self {
        Self::start_with(Default::default(), folder, compression, configure).await
    }
}

impl<S: StateMachine> BenchCluster<S> {
    /// Returns once every node knows the leader.
    pub(crate) async fn start_with(
        states: [S; 3],
        folder: &Path,
        compression: PeerCompression,
        configure: fn(NodeBuilder) -> NodeBuilder,
    ) -> Self {
        let certificates = certs::generate("bench", &[1, 2, 3, 4], &[]).expect("certificates");
        let dir = tempfile::tempdir_in(folder).expect("a folder");
        let addresses = free_addresses(3);
        let mut nodes = Vec::new();
        for ((node_id, listen), state) in (1..).zip(&addresses).zip(states) {
            let members = (1..).zip(addresses.iter().map(ToString::to_string));
            let credentials = certificates.credentials(node_id).expect("credentials");
            let data = dir.path().join(format!("node-{node_id}"));
            let cluster = Cluster::new(data, credentials, *listen, members).compression(compression);
            let node = configure(builder(node_id)).start(state, cluster);
            nodes.push(node.await.expect("the node starts"));
        }
        for node in &nodes {
            node.wait_for_leader().await.expect("a leader");
        }
        Self { nodes, certificates, dir }
    }

    /// Starts a node that waits to be added. The caller stops it.
    pub(crate) async fn start_fourth(&self, state: S, configure: fn(NodeBuilder) -> NodeBuilder) -> RaftNode<S> {
        let members = self.nodes.iter().map(|node| (node.id(), node.peer_address().to_string()));
        let credentials = self.certificates.credentials(4).expect("credentials");
        let data = self.dir.path().join("node-4");
        let cluster = Cluster::joining(data, credentials, free_addresses(1)[0], members);
        let node = configure(builder(4)).start(state, cluster);
        node.await.expect("the node starts")
    }

    pub(crate) async fn leader(&self) -> RaftNode<S> {
        eventually("a leader", || self.nodes.iter().find(|node| node.is_leader()).cloned()).await
    }

    /// Checks that all nodes reach the same state, have synced and use mutual TLS, and then stops them.
    pub(crate) async fn verify_and_stop(self) {
        let expected = self.leader().await.applied();
        for node in &self.nodes {
            let applied = node.wait_applied(expected.id.index, TIMEOUT).await;
            assert_eq!(applied.expect("it catches up").digest, expected.digest);
            // The status is published at intervals.
            eventually("a sync", || (node.status().syncs > 0).then_some(())).await;
            assert_eq!(node.status().failure, None);
            let links = node.transport_stats();
            assert!(!links.is_empty() && links.iter().all(|link| link.mutual_tls13));
        }
        for node in &self.nodes {
            node.shutdown().await;
        }
    }
}

pub(crate) async fn eventually<T>(what: &str, find: impl Fn() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(found) = find() {
            return found;
        }
        assert!(start.elapsed() < TIMEOUT, "still waiting for {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
