//! Commits a second of several libraries with a large map that is read meanwhile, at a round trip of 1 ms.
//!
//! All sides take a snapshot after the same number of entries. A sample has that many commands, with the snapshot in
//! its middle, so each side pays for exactly one on each node, and none runs on into the sample of another side.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use conveyor_raft::{InMemory, ProposeOptions, RaftNode, ReadConsistency};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use crate::cases::{Case, case};
use crate::cluster::{Nodes, until};
use crate::compare::{SIDES, order, spread};
use crate::forwarder::Link;
use crate::map::{self, CLIENTS, DiskBytes, KEYS, Keys, NODES, Run, Tree, VALUE_BYTES, tail_ms};
use crate::network::Network;
use crate::openraft_cluster::{OpenraftCluster, State};
use crate::sides::{Library, processor_time, start_openraft};

const CASE: Case = case(1, 0, CLIENTS, VALUE_BYTES);
/// The entries from one snapshot to the next. conveyor-raft's defaults give about as many for this map.
const INTERVAL: u64 = 1_000_000;
const TIMEOUT: Duration = Duration::from_secs(60);
/// Well below the pause after which a node takes a fingerprint.
const TRICKLE: Duration = Duration::from_millis(250);

struct Ours {
    cluster: Nodes<InMemory<Tree>>,
    leader: RaftNode<InMemory<Tree>>,
}

impl Keys for Ours {
    async fn write(&self, nth: u64) {
        let options = ProposeOptions { deadline: Some(TIMEOUT), forward: false };
        let previous = self.leader.propose_with(map::pair(nth, KEYS), options).await;
        assert!(previous.expect("the leader keeps leading").is_some());
    }

    async fn read(&self, node: usize, nth: u64) {
        let applied = self.cluster.nodes[node].read(ReadConsistency::Linearizable).await;
        let map = &applied.expect("the leader answers").view.0;
        assert!(map.contains_key(&map::key(nth, KEYS)));
    }
}

impl Ours {
    /// Keeps the writes from pausing while another side is measured, which would then pay for our fingerprints.
    async fn trickle(self: Arc<Self>) {
        loop {
            self.write(KEYS).await;
            tokio::time::sleep(TRICKLE).await;
        }
    }

    fn snapshots(&self) -> u64 {
        let nodes = self.cluster.nodes.iter();
        nodes.map(|node| node.status().snapshots.taken).sum()
    }

    /// Fails unless all nodes reach the same map.
    async fn finish(&self) {
        // A command of the trickle that is still on its way then changes nothing.
        self.write(KEYS).await;
        let expected = self.leader.applied();
        for node in &self.cluster.nodes {
            let applied = node.wait_applied(expected.id.index, TIMEOUT).await;
            assert!(applied.expect("it catches up").view == expected.view);
        }
        for node in &self.cluster.nodes {
            node.shutdown().await;
        }
    }
}

enum Cluster {
    Ours(Arc<Ours>),
    Openraft(Arc<OpenraftCluster>),
}

impl Cluster {
    /// Also waits for the slowest node, whose work would otherwise slow the next side.
    async fn run(&self, first: u64, count: u64) -> Run {
        let run = match self {
            Self::Ours(ours) => map::run(ours, first, count).await,
            Self::Openraft(openraft) => map::run(openraft, first, count).await,
        };
        until(|| {
            let [slowest, fastest] = match self {
                Self::Ours(ours) => ours.cluster.progress(),
                Self::Openraft(openraft) => openraft.progress(),
            };
            slowest == fastest
        })
        .await;
        run
    }

    /// The snapshots that all nodes have taken together.
    fn snapshots(&self) -> u64 {
        match self {
            Self::Ours(ours) => ours.snapshots(),
            Self::Openraft(openraft) => openraft.snapshots(),
        }
    }
}

struct Sample {
    per_second: f64,
    p99_ms: f64,
    processor_us: f64,
    reads_per_second: f64,
    read_p99_ms: f64,
}

struct Side {
    cluster: Cluster,
    network: Network,
    trickle: JoinSet<()>,
    /// The number of the next command.
    next: u64,
    samples: Vec<Sample>,
    /// The disk bytes of all samples.
    disk: DiskBytes,
}

impl Side {
    /// Runs for half an interval, so that every later run has a snapshot in its middle.
    async fn start(servers: &Runtime, folder: &Path, library: Library) -> Self {
        let network = Network::new(CASE.nodes, Link::of(CASE));
        let mut trickle = JoinSet::new();
        let cluster = match library {
            Library::Ours(settings, _) => {
                let mut setup = network.setup();
                settings.apply(&mut setup);
                setup.snapshots.every_entries = INTERVAL;
                setup.snapshots.every_bytes = 0;
                setup.snapshots.times_last = 0;
                let full = || InMemory::new(Tree::full(KEYS));
                let cluster = Nodes::start_with(folder, setup, full).await;
                let leader = cluster.leader().clone();
                let ours = Arc::new(Ours { cluster, leader });
                trickle.spawn(Arc::clone(&ours).trickle());
                Cluster::Ours(ours)
            }
            Library::Openraft(parts, tcp) => {
                let kind = (parts, State::Map(INTERVAL));
                let hosts = network.hosts.clone();
                Cluster::Openraft(start_openraft(servers, folder, kind, (hosts, tcp), CASE).await)
            }
            Library::PackedOpenraft => unreachable!("the map has no batches"),
        };
        let warm_up = INTERVAL / 2;
        cluster.run(KEYS, warm_up).await;
        Self { cluster, network, trickle, next: KEYS + warm_up, samples: Vec::new(), disk: DiskBytes::default() }
    }

    async fn take_sample(&mut self, name: &str) {
        let used = || processor_time(Some(&self.network));
        let used_before = used();
        let snapshots_before = self.cluster.snapshots();
        let mut run = self.cluster.run(self.next, INTERVAL).await;
        let used = used().saturating_sub(used_before);
        let seconds = run.time.as_secs_f64();
        let snapshots = self.cluster.snapshots() - snapshots_before;
        if snapshots != NODES as u64 {
            println!("{name}: a sample had {snapshots} snapshots instead of {NODES}, so it is not comparable");
        }
        self.next += INTERVAL;
        self.disk.add(run.disk);
        self.samples.push(Sample {
            per_second: INTERVAL as f64 / seconds,
            p99_ms: tail_ms(&mut run.writes),
            processor_us: used.as_secs_f64() * 1e6 / INTERVAL as f64,
            reads_per_second: run.reads.len() as f64 / seconds,
            read_p99_ms: tail_ms(&mut run.reads),
        });
    }

    fn report(&self, name: &str) {
        let spread = |of: fn(&Sample) -> f64| spread(self.samples.iter().map(of));
        let [low, rate, high] = spread(|sample| sample.per_second);
        println!(
            "map, {CASE}: {name}: {rate:.0} commits/s ({low:.0} to {high:.0}), p99 {:.1} ms, {:.1} µs each, \
             {:.0} reads/s with p99 {:.1} ms",
            spread(|sample| sample.p99_ms)[1],
            spread(|sample| sample.processor_us)[1],
            spread(|sample| sample.reads_per_second)[1],
            spread(|sample| sample.read_p99_ms)[1],
        );
        // The others' count would include what they write to TCP sockets.
        if matches!(self.cluster, Cluster::Ours(_)) {
            let (key, value) = map::pair(self.next, KEYS);
            let bytes = INTERVAL * (self.samples.len() * (key.len() + value.len())) as u64;
            println!("map, {CASE}: {name}: {}", self.disk.per_byte(bytes));
        }
    }
}

/// Measures these sides, counted from 1 as the table's columns, or all.
pub(crate) async fn measure(servers: &Runtime, folder: &Path, columns: &[usize]) {
    let mut sides = Vec::new();
    for (column, (name, library)) in (1..).zip(SIDES) {
        if columns.is_empty() || columns.contains(&column) {
            sides.push((name, Side::start(servers, folder, library).await));
        }
    }
    // Logs reuse their files or memory from the first snapshot on. In a round of its own, so that
    // all rest equally after it.
    for (_, side) in &mut sides {
        side.cluster.run(side.next, INTERVAL).await;
        side.next += INTERVAL;
    }
    for nth in order(sides.len(), 5) {
        let (name, side) = &mut sides[nth];
        side.take_sample(name).await;
    }
    for (name, mut side) in sides {
        side.trickle.shutdown().await;
        side.report(name);
        match &side.cluster {
            Cluster::Ours(ours) => ours.finish().await,
            Cluster::Openraft(openraft) => openraft.finish().await,
        }
    }
}
