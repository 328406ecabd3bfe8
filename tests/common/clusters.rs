//! Clusters of nodes in this process: their directories, ports and certificates, and which of them leads.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use conveyor_raft::network::EventSink;
use conveyor_raft::quic::certs::{GeneratedCerts, generate};
use conveyor_raft::quic::{RaftTransport, TransportError, TransportOptions};
use conveyor_raft::wal::LogOptions;
use conveyor_raft::{
    Cluster, NodeBuilder, NodeId, RaftConfig, RaftNode, RouterCommand, RouterStateMachine, StartError, StateMachine,
};
use tempfile::TempDir;

use super::rest::watched;
use super::test_tier::by_tier;

/// Enough for a loaded machine; a healthy one needs a fraction.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Tests run with several network threads on any machine, since that is where races would show. Nodes with the default
/// options, and most in the unit tests, have one on a small machine.
pub(crate) const NETWORK_THREADS: usize = 4;

/// In the quick tier only every third node has [`NETWORK_THREADS`], which cost an idle node half as much again as one.
pub(crate) fn network_threads(node: NodeId) -> usize {
    if node.is_multiple_of(3) { NETWORK_THREADS } else { by_tier(1, NETWORK_THREADS) }
}

/// On the RAM disk where there is one: elections then do not wait for a busy disk. An optimised build would refuse it.
pub(crate) fn folder() -> TempDir {
    let ram = Path::new("/dev/shm");
    let dir = if ram.is_dir() && cfg!(debug_assertions) { tempfile::tempdir_in(ram) } else { tempfile::tempdir() };
    dir.expect("a folder")
}

pub(crate) fn config(node_id: NodeId) -> RaftConfig {
    RaftConfig { node_id, ..RaftConfig::default() }
}

/// With election timeouts that a busy machine keeps, for tests that need one leader all the time.
pub(crate) fn patient(node_id: NodeId) -> RaftConfig {
    RaftConfig { election_timeout_min_ms: 1_500, election_timeout_max_ms: 2_500, heartbeat_interval_ms: 200, node_id }
}

/// The default options, but for [`network_threads`].
pub(crate) fn threaded(config: RaftConfig) -> NodeBuilder {
    let threads = network_threads(config.node_id);
    RaftNode::builder(config).network_threads(threads)
}

/// A transport with [`NETWORK_THREADS`].
pub(crate) fn bind(options: TransportOptions, sink: EventSink) -> Result<RaftTransport, TransportError> {
    RaftTransport::bind_on_threads(options, Default::default(), NETWORK_THREADS, sink)
}

/// With small segments in the quick tier, because a node fills two of them with zeros as it starts.
pub(crate) fn builder(config: RaftConfig) -> NodeBuilder {
    let defaults = LogOptions::default();
    threaded(config).log(LogOptions { segment_bytes: by_tier(8 << 20, defaults.segment_bytes), ..defaults })
}

/// A registration without a lease, so that it outlasts the test on a slow machine.
pub(crate) fn lasting(mut command: RouterCommand) -> RouterCommand {
    if let RouterCommand::RegisterSidecar { lease_ms, .. } | RouterCommand::RegisterService { lease_ms, .. } =
        &mut command
    {
        *lease_ms = 0;
    }
    command
}

/// Directories, ports and certificates of the nodes of one cluster, numbered from 1.
pub(crate) struct Places {
    pub(crate) certs: GeneratedCerts,
    founders: u64,
    addresses: Vec<SocketAddr>,
    dir: TempDir,
}

impl Places {
    pub(crate) fn new(nodes: u64) -> Self {
        Self::growing(nodes, nodes)
    }

    /// The first `founders` nodes form the cluster, the others up to `all` wait to be added.
    pub(crate) fn growing(founders: u64, all: u64) -> Self {
        if all > 1 {
            super::permits::take();
        }
        let ids: Vec<_> = (1..=all).collect();
        let address = |_| SocketAddr::from(([127, 0, 0, 1], super::ports::reserve()));
        Self {
            certs: generate("test", &ids, &[]).expect("certificates"),
            founders,
            addresses: ids.iter().map(address).collect(),
            dir: folder(),
        }
    }

    pub(crate) fn dir(&self, id: NodeId) -> PathBuf {
        self.dir.path().join(id.to_string())
    }

    pub(crate) fn address(&self, id: NodeId) -> SocketAddr {
        self.addresses[id as usize - 1]
    }

    /// The cluster settings of node `id`.
    pub(crate) fn cluster(&self, id: NodeId) -> Cluster {
        self.cluster_in(self.dir(id), id)
    }

    /// The cluster settings of node `id`, with its data in `dir`.
    pub(crate) fn cluster_in(&self, dir: PathBuf, id: NodeId) -> Cluster {
        let credentials = self.certs.credentials(id).expect("credentials");
        let founders = (1..=self.founders).map(|id| (id, self.address(id).to_string()));
        match self.founders {
            1 => Cluster::single(dir, credentials),
            founding if id > founding => Cluster::joining(dir, credentials, self.address(id), founders),
            _ => Cluster::new(dir, credentials, self.address(id), founders),
        }
    }

    /// Starts a node of the router, [watched] until the test's guard is dropped.
    pub(crate) async fn start(&self, config: RaftConfig) -> Result<RaftNode, StartError> {
        let cluster = self.cluster(config.node_id);
        let node = builder(config).start(RouterStateMachine::new(), cluster);
        node.await.map(watched)
    }
}

/// Waits until `reached` is true.
pub(crate) async fn until(what: &str, mut reached: impl FnMut() -> bool) {
    let begun = Instant::now();
    while !reached() {
        assert!(begun.elapsed() < TIMEOUT, "not in time: {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Waits until one of the nodes leads.
pub(crate) async fn leader<S: StateMachine>(nodes: &[RaftNode<S>]) -> RaftNode<S> {
    let mut leader = None;
    until("a leader", || {
        leader = nodes.iter().find(|node| node.is_leader()).cloned();
        leader.is_some()
    })
    .await;
    leader.expect("found")
}

/// Waits until all nodes have applied the same entries, and compares their states.
pub(crate) async fn agree(nodes: &[RaftNode]) {
    let begun = Instant::now();
    loop {
        let mut digests = Vec::new();
        for node in nodes {
            digests.push(node.digest().await);
        }
        let (index, digest) = digests[0];
        if digests.iter().all(|other| other.0 == index) {
            assert!(digests.iter().all(|other| other.1 == digest), "{digests:?}");
            return;
        }
        assert!(begun.elapsed() < TIMEOUT, "not in time: {digests:?}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
