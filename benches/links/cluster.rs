//! Nodes on any network. They count, unless they are given another state machine.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use conveyor_raft::network::{EventSink, LinkClass};
use conveyor_raft::quic::certs::{self, GeneratedCerts};
use conveyor_raft::quic::{PeerTransportStats, RaftTransport, TransportError, TransportOptions};
use conveyor_raft::snapshot::SnapshotOptions;
use conveyor_raft::wal::LogOptions;
use conveyor_raft::{Cluster, NodeId, PeerCompression, ProposeOptions, RaftConfig, RaftNode, StateMachine};
use tempfile::TempDir;

use crate::clients::Propose;
use crate::commands::Commands;
use crate::counter::Counter;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
pub(crate) const OPTIONS: ProposeOptions = ProposeOptions { deadline: Some(TIMEOUT), forward: true };

type Bound = Result<RaftTransport, TransportError>;

/// What the nodes are started with.
pub(crate) struct Setup {
    addresses: Vec<SocketAddr>,
    bind: Arc<dyn Fn(TransportOptions, EventSink) -> Bound + Send + Sync>,
    timing: RaftConfig,
    pub(crate) compression: PeerCompression,
    pub(crate) direct_writes: bool,
    pub(crate) snapshots: SnapshotOptions,
    padding: u64,
}

impl Setup {
    pub(crate) fn new(
        addresses: impl IntoIterator<Item = SocketAddr>,
        bind: impl Fn(TransportOptions, EventSink) -> Bound + Send + Sync + 'static,
    ) -> Self {
        Self {
            addresses: addresses.into_iter().collect(),
            bind: Arc::new(bind),
            // A shared machine may hold a process up for longer than the default timeouts.
            timing: RaftConfig {
                node_id: 0,
                election_timeout_min_ms: 1000,
                election_timeout_max_ms: 2000,
                heartbeat_interval_ms: 100,
            },
            compression: PeerCompression::None,
            direct_writes: false,
            snapshots: SnapshotOptions::default(),
            padding: 0,
        }
    }

    /// Gives snapshots this size, and keeps no log before them.
    #[allow(dead_code, reason = "benches/peers does not use it")]
    pub(crate) fn with_state(mut self, bytes: u64) -> Self {
        self.snapshots.keep_tail_entries = 0;
        self.snapshots.keep_for_peers_entries = 0;
        self.padding = bytes;
        self
    }
}

pub(crate) struct Nodes<S: StateMachine = Counter> {
    pub(crate) nodes: Vec<RaftNode<S>>,
    initial: Box<dyn Fn() -> S + Send + Sync>,
    setup: Setup,
    certificates: GeneratedCerts,
    answered: Arc<AtomicU64>,
    folder: TempDir,
}

impl<S: StateMachine> Nodes<S> {
    pub(crate) async fn start_with(
        folder: &Path,
        setup: Setup,
        initial: impl Fn() -> S + Send + Sync + 'static,
    ) -> Self {
        let ids: Vec<NodeId> = (1..).take(setup.addresses.len()).collect();
        let mut this = Self {
            nodes: Vec::new(),
            initial: Box::new(initial),
            setup,
            certificates: certs::generate("bench", &ids, &[]).expect("certificates"),
            answered: Arc::default(),
            folder: tempfile::tempdir_in(folder).expect("a folder"),
        };
        for id in ids {
            this.nodes.push(this.start_node(id).await);
        }
        for node in &this.nodes {
            node.wait_for_leader().await.expect("it runs");
        }
        this
    }

    async fn start_node(&self, id: NodeId) -> RaftNode<S> {
        let setup = &self.setup;
        let members = (1..).zip(setup.addresses.iter().map(ToString::to_string));
        let credentials = self.certificates.credentials(id).expect("credentials");
        let data = self.folder.path().join(format!("node-{id}"));
        let cluster =
            Cluster::new(data, credentials, setup.addresses[id as usize - 1], members).compression(setup.compression);
        let config = RaftConfig { node_id: id, ..setup.timing };
        let log = LogOptions { allow_unsupported_fs: true, ..LogOptions::default() };
        let builder = RaftNode::builder(config).log(log).snapshots(setup.snapshots.clone());
        let builder = builder.direct_writes(setup.direct_writes);
        let bind = Arc::clone(&setup.bind);
        let node = builder.start_over((self.initial)(), cluster, move |options, sink| {
            let transport = bind(options, sink)?;
            let address = transport.local_addr();
            let observer = transport.observer();
            Ok((transport, address, observer))
        });
        node.await.expect("the node starts")
    }

    pub(crate) fn leader(&self) -> &RaftNode<S> {
        let leader = self.nodes.iter().find(|node| node.is_leader());
        leader.expect("a leader")
    }

    pub(crate) fn follower(&self) -> &RaftNode<S> {
        &self.nodes[self.leader().id() as usize % self.nodes.len()]
    }

    /// Starts the follower after its shutdown.
    async fn restart_follower(&mut self) {
        let id = self.follower().id();
        self.nodes[id as usize - 1] = self.start_node(id).await;
    }

    /// The applied index of the slowest node and of the fastest.
    pub(crate) fn progress(&self) -> [u64; 2] {
        let applied = || self.nodes.iter().map(RaftNode::applied_index);
        [applied().min(), applied().max()].map(Option::unwrap_or_default)
    }
}

impl Nodes {
    pub(crate) async fn start(folder: &Path, setup: Setup) -> Self {
        let padding = setup.padding;
        Self::start_with(folder, setup, move || Counter { padding, ..Counter::default() }).await
    }

    pub(crate) fn proposer(&self, node: &RaftNode<Counter>, commands: Commands) -> Arc<Proposer> {
        Arc::new(Proposer { node: node.clone(), commands, answered: Arc::clone(&self.answered) })
    }

    #[allow(dead_code, reason = "benches/peers does not use it")]
    pub(crate) async fn warm_up(&self) {
        Self::warm_up_all(&[self]).await;
    }

    /// Fills the logs until their files are reused, since new pages cost more. Gives up on a link that is too slow. The
    /// clusters take turns, so that their pages have the same age in the cache.
    pub(crate) async fn warm_up_all(clusters: &[&Self]) {
        let begun = Instant::now();
        let most = Duration::from_secs(20 * clusters.len() as u64);
        let proposer = |nodes: &&Self| nodes.proposer(nodes.leader(), Commands::of(16 << 10));
        let leaders: Vec<_> = clusters.iter().map(proposer).collect();
        // That is more than the log and the history hold by default.
        let is_filled = |leader: &Arc<Proposer>| leader.node.applied_index() >= 52_000;
        while !leaders.iter().all(is_filled) && begun.elapsed() < most {
            for leader in &leaders {
                crate::clients::run(leader, 256, [Duration::from_millis(250); 2]).await;
            }
        }
    }

    /// Leaves the follower behind the log's start. Returns the time from the offer of its snapshot until it has
    /// installed it.
    #[allow(dead_code, reason = "benches/peers does not use it")]
    pub(crate) async fn send_snapshot(&mut self) -> Duration {
        let leader = self.leader().clone();
        self.follower().shutdown().await;
        self.proposer(&leader, Commands::of(128)).propose().await;
        let taken = leader.take_snapshot(TIMEOUT).await.expect("a snapshot");
        until(|| leader.status().log_start >= taken).await;
        let is_bulk = |link: &PeerTransportStats| link.class == LinkClass::Bulk;
        let connected = || leader.transport_stats().iter().any(is_bulk);
        until(|| !connected()).await;
        self.restart_follower().await;
        until(connected).await;
        until(|| self.follower().applied_index() >= taken.index).await
    }

    /// Fails unless every node has counted every answer.
    pub(crate) async fn finish(self) {
        let last = self.leader().applied_index();
        for node in &self.nodes {
            let applied = node.wait_applied(last, TIMEOUT).await;
            let count = *applied.expect("every node applies everything").view;
            assert_eq!(count, self.answered.load(Ordering::Relaxed));
        }
        for node in &self.nodes {
            node.shutdown().await;
        }
    }
}

/// Waits for a condition, and returns how long that took.
pub(crate) async fn until(done: impl Fn() -> bool) -> Duration {
    let begun = Instant::now();
    while !done() {
        assert!(begun.elapsed() < TIMEOUT, "timed out");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    begun.elapsed()
}

pub(crate) struct Proposer {
    pub(crate) node: RaftNode<Counter>,
    pub(crate) commands: Commands,
    pub(crate) answered: Arc<AtomicU64>,
}

impl Propose for Proposer {
    async fn propose(&self) {
        let answer = self.node.propose_with(self.commands.next(), OPTIONS).await;
        answer.expect("the leader keeps leading and takes every command");
        self.answered.fetch_add(1, Ordering::Relaxed);
    }
}
