//! A large map, set up as in `benches/peers`.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use conveyor_raft::{InMemory, ReadConsistency};
use criterion::Throughput;
use tokio::runtime::Runtime;

use crate::cluster::{Nodes, Setup, until};
use crate::harness::{self, ARGS, short};
use crate::map::{self, KEYS, Keys, Tree};
use crate::medium::media;

/// The entries from one snapshot to the next.
const INTERVAL: u64 = 1_000_000;

struct Cluster {
    nodes: Nodes<InMemory<Tree>>,
    keys: u64,
}

impl Keys for Cluster {
    async fn write(&self, nth: u64) {
        let previous = self.nodes.leader().propose(map::pair(nth, self.keys)).await;
        assert!(previous.expect("the leader keeps leading").is_some());
    }

    async fn read(&self, node: usize, nth: u64) {
        let applied = self.nodes.nodes[node].read(ReadConsistency::Linearizable);
        let map = &applied.await.expect("the leader answers").view.0;
        assert!(map.contains_key(&map::key(nth, self.keys)));
    }
}

struct Load {
    cluster: Arc<Cluster>,
    /// The number of the next command.
    next: u64,
}

impl Load {
    async fn start(folder: &Path, mut setup: Setup, keys: u64) -> Self {
        setup.snapshots.every_entries = INTERVAL;
        setup.snapshots.every_bytes = 0;
        setup.snapshots.times_last = 0;
        let nodes = Nodes::start_with(folder, setup, move || InMemory::new(Tree::full(keys))).await;
        let mut load = Self { cluster: Arc::new(Cluster { nodes, keys }), next: keys };
        if !ARGS.is_brief() {
            // After the first snapshot, the logs reuse their files.
            load.run(INTERVAL * 5 / 4).await;
        }
        load
    }

    async fn run(&mut self, count: u64) -> Duration {
        let run = map::run(&self.cluster, self.next, count).await;
        self.next += count;
        run.time
    }

    /// Fails unless all nodes reach the same map.
    async fn finish(self) {
        let nodes = &self.cluster.nodes;
        let expected = nodes.leader().applied();
        until(|| nodes.progress()[0] >= expected.id.index).await;
        for node in &nodes.nodes {
            assert!(node.applied().view == expected.view);
        }
        for node in &nodes.nodes {
            node.shutdown().await;
        }
    }
}

pub(crate) fn track(setup: impl Fn() -> Setup) {
    let (keys, commands) = if short() { (100, 100) } else { (KEYS, 20_000) };
    let runtime = Runtime::new().expect("a runtime");
    let disk = harness::disk_unless_short(media());
    let mut load = None;
    let mut criterion = harness::criterion(10, 20);
    let mut group = harness::group(&mut criterion, "headline");
    group.throughput(Throughput::Elements(commands));
    group.bench_function("map", |bencher| {
        let start = || runtime.block_on(Load::start(&disk.folder(), setup(), keys));
        let load = load.get_or_insert_with(start);
        bencher.iter_custom(|count| runtime.block_on(load.run(count * commands)));
    });
    if let Some(load) = load {
        runtime.block_on(load.finish());
    }
}
