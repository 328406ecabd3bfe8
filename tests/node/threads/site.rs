//! The nodes of one cluster, where any task finds them while others restart them.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{PoisonError, RwLock};
use std::time::{Duration, Instant};

use conveyor_raft::snapshot::SnapshotOptions;
use conveyor_raft::{LogIndex, NodeId, RaftConfig, StartError};

use super::machine::Ledger;
use crate::common::clusters::{self, Places};
use crate::common::random::Random;

pub(crate) type Node = conveyor_raft::RaftNode<Ledger>;

/// No call may take longer. Most have a deadline of 5 s at most, but a busy machine may have no leader for
/// much longer.
pub(crate) const LIMIT: Duration = Duration::from_secs(120);

/// Fails if a call does not end.
pub(crate) async fn ends<T>(what: &str, call: impl Future<Output = T>) -> T {
    let ended = tokio::time::timeout(LIMIT, call).await;
    ended.unwrap_or_else(|_| panic!("{what} does not end"))
}

/// Decisions of one task, from the seed.
pub(crate) struct Draw(Random);

impl Draw {
    pub(crate) fn new(seed: u64, task: u64) -> Self {
        Self(Random::named(seed, "task", task))
    }

    pub(crate) fn below(&mut self, end: u64) -> u64 {
        self.0.below(end)
    }

    pub(crate) fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }

    /// Up to `most`, mostly much less.
    pub(crate) fn time(&mut self, most: Duration) -> Duration {
        most.mul_f64(self.below(1000) as f64 / 1000.0) / (1 << self.below(6))
    }

    /// Shifts this task against the others.
    pub(crate) async fn pause(&mut self) {
        match self.below(8) {
            0 => tokio::time::sleep(self.time(Duration::from_millis(20))).await,
            1..3 => tokio::task::yield_now().await,
            3 => std::thread::yield_now(),
            _ => {}
        }
    }
}

pub(crate) struct Site {
    pub(crate) places: Places,
    slots: Vec<RwLock<Option<Node>>>,
    /// The highest index of a command that was acknowledged to any task.
    acknowledged: AtomicU64,
    /// The tasks are to end.
    over: AtomicBool,
}

impl Site {
    pub(crate) async fn start(count: u64) -> Self {
        let site = Self {
            places: Places::new(count),
            slots: (0..count).map(|_| RwLock::default()).collect(),
            acknowledged: AtomicU64::new(0),
            over: AtomicBool::new(false),
        };
        for id in 1..=count {
            let node = site.open(id).await.expect("starts");
            site.put(id, Some(node));
        }
        site
    }

    pub(crate) fn count(&self) -> u64 {
        self.slots.len() as u64
    }

    /// Opens the directory of node `id`.
    pub(crate) async fn open(&self, id: NodeId) -> Result<Node, StartError> {
        let config = RaftConfig {
            node_id: id,
            election_timeout_min_ms: 500,
            election_timeout_max_ms: 1000,
            ..RaftConfig::default()
        };
        let snapshots = SnapshotOptions {
            every_entries: 200,
            times_last: 0,
            keep_tail_entries: 20,
            keep_for_peers_entries: 100,
            chunk_bytes: 512,
            ..SnapshotOptions::default()
        };
        let builder = clusters::builder(config).network_threads(clusters::NETWORK_THREADS).snapshots(snapshots);
        let node = builder.lease_reads(1000);
        ends("a start", node.start(Ledger::default(), self.places.cluster(id))).await
    }

    /// Opens a directory whose node may still be closing.
    pub(crate) async fn open_soon(&self, id: NodeId) -> Node {
        let begun = Instant::now();
        loop {
            match self.open(id).await {
                Ok(node) => return node,
                Err(error) => assert!(begun.elapsed() < LIMIT, "node {id}: {error}"),
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Puts a node in its place, or takes it out. Returns the one that was there.
    pub(crate) fn put(&self, id: NodeId, node: Option<Node>) -> Option<Node> {
        let slot = self.slots[id as usize - 1].write();
        let mut slot = slot.unwrap_or_else(PoisonError::into_inner);
        std::mem::replace(&mut *slot, node)
    }

    pub(crate) fn get(&self, id: NodeId) -> Option<Node> {
        let slot = self.slots[id as usize - 1].read();
        slot.unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn nodes(&self) -> Vec<Node> {
        (1..=self.count()).filter_map(|id| self.get(id)).collect()
    }

    /// Some node, waiting for one that is there.
    pub(crate) async fn any(&self, draw: &mut Draw) -> Node {
        loop {
            if let Some(node) = self.get(1 + draw.below(self.count())) {
                return node;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// The leader if there is one, now and then another node.
    pub(crate) async fn leader(&self, draw: &mut Draw) -> Node {
        let leader = self.nodes().into_iter().find(Node::is_leader);
        match leader.filter(|_| !draw.one_in(8)) {
            Some(leader) => leader,
            None => self.any(draw).await,
        }
    }

    pub(crate) fn acknowledge(&self, index: LogIndex) {
        self.acknowledged.fetch_max(index, Ordering::SeqCst);
    }

    pub(crate) fn acknowledged(&self) -> LogIndex {
        self.acknowledged.load(Ordering::SeqCst)
    }

    pub(crate) fn end(&self) {
        self.over.store(true, Ordering::SeqCst);
    }

    pub(crate) fn is_over(&self) -> bool {
        self.over.load(Ordering::SeqCst)
    }
}
