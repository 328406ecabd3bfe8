//! The ways to have many commands in flight. The states are simple, so that the way itself takes the time.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use conveyor_raft::node::PipelineTicket;
use conveyor_raft::{ApplyContext, InMemory, PeerCompression, RaftNode, SerdeStateMachine};
use criterion::Throughput;
use serde::{Deserialize, Serialize};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use crate::common::BenchCluster;
use crate::common::harness;
use crate::common::medium::media;
use crate::load::{FORWARD, Role};
use crate::offsets::{self, Command, Offsets, Response, Target};

/// The commands that a pipeline has in flight, as many as a batch has.
const IN_FLIGHT: u64 = 256;

const CASES: [(&str, Way, Role); 7] = [
    ("batch/3", Way::Batch(3), Role::Leader),
    ("batch/10000", Way::Batch(10_000), Role::Leader),
    ("batch_at_follower/10000", Way::Batch(10_000), Role::Follower),
    ("pipeline", Way::Pipeline, Role::Leader),
    ("pipeline_at_follower", Way::Pipeline, Role::Follower),
    ("once/1024", Way::Once(1024), Role::Leader),
    ("once/8192", Way::Once(8192), Role::Leader),
];

#[derive(Clone, Default, Serialize, Deserialize)]
struct Counter(u64);

impl SerdeStateMachine for Counter {
    type Command = u64;
    type Response = u64;

    fn apply(&mut self, _: &ApplyContext, amount: u64) -> u64 {
        self.0 += amount;
        self.0
    }
}

type Node = RaftNode<InMemory<Counter>>;

#[derive(Clone, Copy)]
enum Way {
    /// One caller with batches of this length.
    Batch(u64),
    Pipeline,
    /// This many callers of `propose_once`.
    Once(u64),
}

async fn in_batches(node: &Node, count: u64, length: u64) {
    for done in (0..count).step_by(length as usize) {
        node.propose_batch(vec![1; length.min(count - done) as usize]).await.expect("no command is refused");
    }
}

async fn in_pipeline(node: &Node, count: u64) {
    let (pipeline, mut outcomes) = node.pipeline();
    let mut received = Vec::new();
    let mut sent = 0;
    let mut done = 0;
    while done < count {
        while sent < count.min(done + IN_FLIGHT) {
            pipeline.submit_when_room(PipelineTicket::default(), &1, FORWARD).await;
            sent += 1;
        }
        done += outcomes.receive(&mut received, IN_FLIGHT as usize).await as u64;
        assert!(received.drain(..).all(|(_, outcome)| outcome.is_ok()));
    }
}

async fn from_callers(node: &Node, count: u64, callers: u64) {
    let taken = Arc::new(AtomicU64::new(0));
    let mut tasks = JoinSet::new();
    for _ in 0..callers.min(count) {
        let node = node.clone();
        let taken = Arc::clone(&taken);
        tasks.spawn(async move {
            while taken.fetch_add(1, Ordering::Relaxed) < count {
                node.propose_once(1).await.expect("no command is refused");
            }
        });
    }
    tasks.join_all().await;
}

/// Returns the time of `count` commands, and checks that each was applied once.
async fn run(cluster: &BenchCluster<InMemory<Counter>>, way: Way, role: Role, count: u64) -> Duration {
    let before = cluster.leader().await.state().await.0;
    let node = cluster.nodes.iter().find(|node| node.is_leader() == (role == Role::Leader));
    let node = node.expect("the leader keeps leading");

    let start = Instant::now();
    match way {
        Way::Batch(length) => in_batches(node, count, length).await,
        Way::Pipeline => in_pipeline(node, count).await,
        Way::Once(callers) => from_callers(node, count, callers).await,
    }
    let time = start.elapsed();

    assert_eq!(node.state().await.0, before + count);
    time
}

fn start<T: SerdeStateMachine + Default>(runtime: &Runtime) -> BenchCluster<InMemory<T>> {
    let [ram, _] = media();
    let folder = ram.folder();
    runtime.block_on(BenchCluster::start_with(Default::default(), &folder, PeerCompression::None, |builder| builder))
}

pub(crate) fn track(runtime: &Runtime) {
    let mut criterion = harness::criterion(10, 2);
    let mut group = harness::group(&mut criterion, "cluster_ways");
    group.throughput(Throughput::Elements(1));

    // Started by the first sample, so that a list or a filter starts nothing.
    let mut cluster: Option<BenchCluster<InMemory<Counter>>> = None;
    for (name, way, role) in CASES {
        group.bench_function(name, |bencher| {
            let cluster = cluster.get_or_insert_with(|| start(runtime));
            bencher.iter_custom(|count| runtime.block_on(run(cluster, way, role, count)));
        });
    }
    if let Some(cluster) = cluster {
        runtime.block_on(cluster.verify_and_stop());
    }
    group.finish();
}

impl Target for RaftNode<InMemory<Offsets>> {
    async fn batch(&self, commands: Vec<Command>) -> Vec<Option<Response>> {
        self.propose_batch(commands).await.expect("no command is refused")
    }

    async fn once(&self, command: Command) -> Response {
        self.propose_once(command).await.expect("no command is refused")
    }
}

pub(crate) fn track_offsets(runtime: &Runtime) {
    let started = offsets::track(runtime, "node", || {
        let cluster = start::<Offsets>(runtime);
        let leader = runtime.block_on(cluster.leader());
        (cluster, leader)
    });
    if let Some(cluster) = started {
        runtime.block_on(cluster.verify_and_stop());
    }
}
