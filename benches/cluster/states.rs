//! Large states under the load of [`map`](crate::map): a std map, a persistent map and the router.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use conveyor_raft::router::Outcome;
use conveyor_raft::{
    ApplyContext, InMemory, PeerCompression, RaftNode, ReadConsistency, RouterCommand, RouterState, RouterStateMachine,
    SerdeStateMachine, StateMachine,
};
use criterion::Throughput;
use imbl::OrdMap;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use tokio::runtime::Runtime;

use crate::common::harness::{self, short};
use crate::common::medium::{Medium, media};
use crate::common::{BenchCluster, TIMEOUT, eventually};
use crate::map::{self, DiskBytes, KEYS, Keys, Tree};

const SAMPLES: usize = 10;
/// The commands of an iteration. A snapshot is due when the log has four times the size of the last one, which takes
/// about four commands a key. So even one iteration a sample includes a snapshot, however slow the machine is.
const COMMANDS: u64 = 5 * KEYS / SAMPLES as u64;
/// The keys, and the commands, of a run that only shows that the bench works.
const SHORT_RUN_SIZE: u64 = 100;
/// The partitions of each of the router's sources.
const PARTITIONS: u64 = 100;

/// A state machine with a number of keys.
trait Keyed: StateMachine + Sized {
    fn full(keys: u64) -> Self;
    fn command(nth: u64, keys: u64) -> Self::Command;
    fn write(node: &RaftNode<Self>, nth: u64, keys: u64) -> impl Future<Output = ()> + Send;
    fn has(view: &Self::View, nth: u64, keys: u64) -> bool;
}

async fn put_once<S>(node: &RaftNode<S>, nth: u64, keys: u64)
where
    S: StateMachine<Command = (String, String), Response = Option<String>>,
{
    let previous = node.propose_once(map::pair(nth, keys)).await;
    assert!(previous.expect("no command is refused").is_some());
}

impl Keyed for InMemory<Tree> {
    fn full(keys: u64) -> Self {
        Self::new(Tree::full(keys))
    }

    fn command(nth: u64, keys: u64) -> (String, String) {
        map::pair(nth, keys)
    }

    async fn write(node: &RaftNode<Self>, nth: u64, keys: u64) {
        put_once(node, nth, keys).await;
    }

    fn has(view: &Tree, nth: u64, keys: u64) -> bool {
        view.0.contains_key(&map::key(nth, keys))
    }
}

/// The map is stored as a list of pairs, since the crate builds `imbl` without serde.
#[derive(Clone)]
struct Persistent(OrdMap<String, String>);

impl Serialize for Persistent {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(&self.0)
    }
}

impl<'de> Deserialize<'de> for Persistent {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        Vec::<(String, String)>::deserialize(from).map(|pairs| Self(pairs.into_iter().collect()))
    }
}

impl SerdeStateMachine for Persistent {
    type Command = (String, String);
    type Response = Option<String>;

    fn apply(&mut self, _: &ApplyContext, (key, value): Self::Command) -> Option<String> {
        self.0.insert(key, value)
    }
}

impl Keyed for InMemory<Persistent> {
    fn full(keys: u64) -> Self {
        Self::new(Persistent((0..keys).map(|nth| map::pair(nth, keys)).collect()))
    }

    fn command(nth: u64, keys: u64) -> (String, String) {
        map::pair(nth, keys)
    }

    async fn write(node: &RaftNode<Self>, nth: u64, keys: u64) {
        put_once(node, nth, keys).await;
    }

    fn has(view: &Persistent, nth: u64, keys: u64) -> bool {
        view.0.contains_key(&map::key(nth, keys))
    }
}

fn source_and_partition(nth: u64, keys: u64) -> (String, u32) {
    let slot = map::slot(nth, keys);
    let source = format!("source-{}", slot / PARTITIONS);
    (source, (slot % PARTITIONS) as u32)
}

fn commit_offset(nth: u64, keys: u64) -> RouterCommand {
    let (source_id, partition) = source_and_partition(nth, keys);
    RouterCommand::CommitSourceOffset { source_id, partition, offset: nth, rewind: false }
}

impl Keyed for RouterStateMachine {
    fn full(keys: u64) -> Self {
        let before_the_log = ApplyContext { index: 0, term: 0, time_us: 0 };
        let mut router = Self::new();
        for nth in 0..keys {
            router.apply(&before_the_log, commit_offset(nth, keys));
        }
        router
    }

    fn command(nth: u64, keys: u64) -> RouterCommand {
        commit_offset(nth, keys)
    }

    async fn write(node: &RaftNode<Self>, nth: u64, keys: u64) {
        let response = node.propose(commit_offset(nth, keys)).await;
        let outcome = response.expect("no command is refused").outcome;
        assert!(matches!(outcome, Outcome::Applied(_)), "{outcome:?}");
    }

    fn has(view: &RouterState, nth: u64, keys: u64) -> bool {
        let (source, partition) = source_and_partition(nth, keys);
        view.source_offset(&source, partition).is_some()
    }
}

/// What the clients and the readers share.
struct Handles<S: Keyed> {
    leader: RaftNode<S>,
    nodes: Vec<RaftNode<S>>,
    keys: u64,
}

impl<S: Keyed> Keys for Handles<S> {
    async fn write(&self, nth: u64) {
        S::write(&self.leader, nth, self.keys).await;
    }

    async fn read(&self, node: usize, nth: u64) {
        let applied = self.nodes[node].read(ReadConsistency::Linearizable).await;
        assert!(S::has(&applied.expect("a read").view, nth, self.keys));
    }
}

struct Load<S: Keyed> {
    cluster: BenchCluster<S>,
    handles: Arc<Handles<S>>,
    /// The leader's snapshots before the load.
    snapshots: u64,
    commands: u64,
    reads: Vec<Duration>,
    disk: DiskBytes,
}

impl<S: Keyed> Load<S> {
    async fn start(medium: &Medium, keys: u64) -> Self {
        let folder = medium.folder();
        let states = std::array::from_fn(|_| S::full(keys));
        let cluster = BenchCluster::start_with(states, &folder, PeerCompression::None, |builder| builder).await;
        // A node's first snapshot comes early, since it does not know the size of its state yet.
        for node in &cluster.nodes {
            node.take_snapshot(TIMEOUT).await.expect("a snapshot");
        }
        let handles = Handles { leader: cluster.leader().await, nodes: cluster.nodes.clone(), keys };
        Self {
            cluster,
            snapshots: handles.leader.status().snapshots.taken,
            handles: Arc::new(handles),
            commands: 0,
            reads: Vec::new(),
            disk: DiskBytes::default(),
        }
    }

    async fn run(&mut self, count: u64) -> Duration {
        // The numbers below `keys` have filled the state.
        let run = map::run(&self.handles, self.handles.keys + self.commands, count).await;
        self.commands += run.writes.len() as u64;
        self.reads.extend(run.reads);
        self.disk.add(run.disk);
        run.time
    }

    /// Checks that a run of full length included a snapshot, and stops the cluster.
    async fn finish(mut self) {
        let snapshots = || self.handles.leader.status().snapshots.taken - self.snapshots;
        if self.commands >= COMMANDS * SAMPLES as u64 {
            eventually("a snapshot under load", || (snapshots() > 0).then_some(())).await;
        }
        // The sizes of commands differ only by a digit or two.
        let keys = self.handles.keys;
        let mut command = Vec::new();
        S::encode(&S::command(keys + self.commands / 2, keys), &mut command).expect("a command");
        println!(
            "{} commands, {} snapshots at the leader, {} reads with a p99 of {:.1} ms, {}",
            self.commands,
            snapshots(),
            self.reads.len(),
            map::tail_ms(&mut self.reads),
            self.disk.per_byte(self.commands * command.len() as u64),
        );
        self.cluster.verify_and_stop().await;
    }
}

fn track_one<S: Keyed>(runtime: &Runtime, name: &str) {
    let (keys, commands) = if short() { (SHORT_RUN_SIZE, SHORT_RUN_SIZE) } else { (KEYS, COMMANDS) };
    let mut criterion = harness::criterion(SAMPLES, 30);
    let mut group = harness::group(&mut criterion, "cluster_state");
    group.throughput(Throughput::Elements(commands));
    let disk = harness::disk_unless_short(media());
    let mut load = None;
    group.bench_function(name, |bencher| {
        let load = load.get_or_insert_with(|| runtime.block_on(Load::<S>::start(&disk, keys)));
        bencher.iter_custom(|count| runtime.block_on(load.run(count * commands)));
    });
    if let Some(load) = load {
        runtime.block_on(load.finish());
        disk.print_floor();
    }
    group.finish();
}

pub(crate) fn track(runtime: &Runtime) {
    track_one::<InMemory<Tree>>(runtime, "btree");
    track_one::<InMemory<Persistent>>(runtime, "imbl");
    track_one::<RouterStateMachine>(runtime, "router");
}
