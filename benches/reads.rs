//! Reads per second at the leader of a real cluster of three in one process, on the RAM file system.
//!
//! `reads/{local,lease,linearizable}/N` has N tasks, each with one read in flight. There are no writes meanwhile.

mod common;

use std::time::{Duration, Instant};

use common::BenchCluster;
use common::harness::{self, ARGS};
use common::medium::media;
use conveyor_raft::{RaftNode, ReadConsistency};
use criterion::{BenchmarkId, Throughput};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

const READS: [(&str, ReadConsistency); 3] = [
    ("local", ReadConsistency::Local),
    ("lease", ReadConsistency::Lease),
    ("linearizable", ReadConsistency::Linearizable),
];
const TASKS: [usize; 3] = [1, 64, 1024];
/// How far members' clocks may run apart, millionths.
const DRIFT_PPM: u32 = 1000;

async fn start() -> BenchCluster {
    let [ram, _] = media();
    BenchCluster::start(&ram.folder(), Default::default(), |builder| builder.lease_reads(DRIFT_PPM)).await
}

/// `count` reads over this many tasks. Each reflects what was applied before the first.
async fn read(node: &RaftNode, consistency: ReadConsistency, tasks: usize, count: u64) -> Duration {
    let written = node.applied_index();
    let each = |task: u64| count / tasks as u64 + u64::from(task < count % tasks as u64);
    let mut all = JoinSet::new();
    let start = Instant::now();
    for task in 0..tasks as u64 {
        let node = node.clone();
        let reads = each(task);
        all.spawn(async move {
            for _ in 0..reads {
                let applied = node.read(consistency).await.expect("the leader answers");
                assert!(applied.id.index >= written);
            }
        });
    }
    while let Some(ended) = all.join_next().await {
        ended.expect("no task fails");
    }
    start.elapsed()
}

fn main() {
    if !ARGS.runs_criterion(&[]) {
        return;
    }
    let runtime = Runtime::new().expect("a runtime");
    let mut criterion = harness::criterion(20, 2);
    let mut group = harness::group(&mut criterion, "reads");
    group.throughput(Throughput::Elements(1));
    let mut cluster = None;
    for (name, consistency) in READS {
        for tasks in TASKS {
            group.bench_function(BenchmarkId::new(name, tasks), |bencher| {
                let cluster = cluster.get_or_insert_with(|| runtime.block_on(start()));
                let node = &runtime.block_on(cluster.leader());
                bencher.iter_custom(|count| runtime.block_on(read(node, consistency, tasks, count)));
            });
        }
    }
    group.finish();
    if let Some(cluster) = cluster {
        runtime.block_on(cluster.verify_and_stop());
    }
}
