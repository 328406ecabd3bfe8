//! Committed commands per second of a real cluster in one process.
//!
//! `cluster_commit/{ram,disk}/N` has three nodes and N tasks, each with one `propose` of a 128-byte command
//! outstanding. An element is a proposal that was applied. On the RAM file system every sync call is issued but nothing
//! is kept, so those figures show the software alone. Three more groups each vary one thing:
//! * `cluster_payload/{ram,disk}/BYTES` varies the command's size, with 64 tasks, or 8 for 1 MiB. Up to 128 bytes the
//!   command is an offset, and beyond that a pipeline's configuration.
//! * `cluster_nodes/ram/N` varies the number of nodes, with 64 tasks.
//! * `cluster_batch/ram/N` sends N commands at a time through one pipeline, and waits for all their answers.
//!
//! At the end, or alone with `-- follower`, the same tasks propose at the leader and through a follower in turns, with
//! a response codec and without.
//!
//! `-- turns ram 64` starts a cluster with 64 tasks. For each line of standard input it works for half a second and
//! prints its rate. `benches/turns` uses this to compare two builds.

mod common;
#[path = "common/follower.rs"]
mod follower;

use std::time::Duration;

use common::bed::{Bed, rates, run, run_batches};
use common::load::Commands;
use common::medium::{Medium, media};
use common::ratios;
use common::tuning::Tuning;
use criterion::measurement::WallTime;
use criterion::{
    BenchmarkGroup, BenchmarkId, Criterion, SamplingMode, Throughput, criterion_group,
};
use tokio::runtime::Runtime;

const CLIENTS: [usize; 4] = [1, 64, 1024, 4096];
const PAYLOADS: [usize; 5] = [16, 128, 1024, 16_384, 1 << 20];
const NODES: [u64; 4] = [1, 3, 5, 7];
const BATCHES: [u64; 3] = [1, 16, 256];
/// How many tasks where something else is varied.
const TASKS: usize = 64;
const ROUNDS: usize = 7;
const SPAN: Duration = Duration::from_millis(500);

/// A run that only shows that the bench works takes the largest size: each starts a cluster.
fn sizes<T: Copy>(all: &[T]) -> impl Iterator<Item = T> {
    let skipped = if common::log::short() {
        all.len() - 1
    } else {
        0
    };
    all.iter().copied().skip(skipped)
}

fn cluster_commit(criterion: &mut Criterion) {
    let runtime = Runtime::new().expect("a runtime");
    let mut group = criterion.benchmark_group("cluster_commit");
    group
        .warm_up_time(Duration::from_secs(1))
        .measurement_time(Duration::from_secs(4));
    group.sample_size(20).sampling_mode(SamplingMode::Flat);
    group.throughput(Throughput::Elements(1));
    for medium in media() {
        for clients in sizes(&CLIENTS) {
            // Started by the first sample, so that a list or a filter starts nothing.
            let mut bed = None;
            let id = BenchmarkId::new(medium.name, clients);
            group.bench_function(id, |bencher| {
                let bed =
                    bed.get_or_insert_with(|| runtime.block_on(Bed::start(&medium, 3, clients)));
                bencher.iter_custom(|count| runtime.block_on(run(&bed.load, count)));
            });
            finish(&runtime, &medium, bed);
        }
    }
    group.finish();
}

fn finish(runtime: &Runtime, medium: &Medium, bed: Option<Bed>) {
    if let Some(bed) = bed {
        runtime.block_on(bed.finish());
        medium.print_floor();
    }
}

fn sweep<'a>(criterion: &'a mut Criterion, name: &str) -> BenchmarkGroup<'a, WallTime> {
    let mut group = criterion.benchmark_group(name);
    group
        .warm_up_time(Duration::from_secs(1))
        .measurement_time(Duration::from_secs(3));
    group.sample_size(20).sampling_mode(SamplingMode::Flat);
    group
}

fn cluster_payload(criterion: &mut Criterion) {
    let runtime = Runtime::new().expect("a runtime");
    let mut group = sweep(criterion, "cluster_payload");
    for medium in media() {
        for bytes in sizes(&PAYLOADS) {
            // 64 MiB under way is as much as a leader takes.
            let tasks = if bytes < 1 << 20 { TASKS } else { 8 };
            let (elements, bytes) = (1, bytes as u64);
            group.throughput(Throughput::ElementsAndBytes { elements, bytes });
            let mut bed = None;
            group.bench_function(BenchmarkId::new(medium.name, bytes), |bencher| {
                let bed = bed.get_or_insert_with(|| {
                    let commands = Commands::of(bytes as usize);
                    let tuning = Tuning::default();
                    let bed = Bed::start_tuned(&medium, 3, tasks, commands, tuning);
                    runtime.block_on(bed)
                });
                bencher.iter_custom(|count| runtime.block_on(run(&bed.load, count)));
            });
            finish(&runtime, &medium, bed);
        }
    }
    group.finish();
}

fn cluster_nodes(criterion: &mut Criterion) {
    let runtime = Runtime::new().expect("a runtime");
    let [ram, _] = media();
    let mut group = sweep(criterion, "cluster_nodes");
    group.throughput(Throughput::Elements(1));
    for nodes in sizes(&NODES) {
        let mut bed = None;
        group.bench_function(BenchmarkId::new(ram.name, nodes), |bencher| {
            let bed = bed.get_or_insert_with(|| runtime.block_on(Bed::start(&ram, nodes, TASKS)));
            bencher.iter_custom(|count| runtime.block_on(run(&bed.load, count)));
        });
        finish(&runtime, &ram, bed);
    }
    group.finish();
}

fn cluster_batch(criterion: &mut Criterion) {
    let runtime = Runtime::new().expect("a runtime");
    let [ram, _] = media();
    let mut group = sweep(criterion, "cluster_batch");
    for batch in sizes(&BATCHES) {
        group.throughput(Throughput::Elements(batch));
        let mut bed = None;
        group.bench_function(BenchmarkId::new(ram.name, batch), |bencher| {
            let bed = bed.get_or_insert_with(|| runtime.block_on(Bed::start(&ram, 3, 1)));
            bencher.iter_custom(|count| runtime.block_on(run_batches(&bed.load, batch, count)));
        });
        finish(&runtime, &ram, bed);
    }
    group.finish();
}

async fn print_followers() {
    let clients: Vec<_> = sizes(&CLIENTS[..3]).collect();
    follower::print_ratios(&clients, ratios::rounds(ROUNDS), SPAN).await;
}

/// Answers each line with a rate, so that another build can have its turn in between.
async fn take_turns(medium: &str, clients: usize) {
    let medium = media().into_iter().find(|known| known.name == medium);
    let bed = Bed::start(&medium.expect("ram or disk"), 3, clients).await;
    for line in std::io::stdin().lines() {
        line.expect("standard input");
        let rates = rates(&[&bed.load], 1, SPAN).await;
        println!("rate {:.0}", rates[0][0]);
    }
    bed.finish().await;
}

criterion_group!(
    benches,
    cluster_commit,
    cluster_payload,
    cluster_nodes,
    cluster_batch
);

fn main() {
    let runtime = Runtime::new().expect("a runtime");
    let args: Vec<String> = std::env::args().skip(1).collect();
    match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["follower", ..] => return runtime.block_on(print_followers()),
        ["turns", medium, clients, ..] => {
            let clients = clients.parse().expect("how many tasks");
            return runtime.block_on(take_turns(medium, clients));
        }
        _ => {}
    }
    benches();
    Criterion::default().configure_from_args().final_summary();
    if ratios::wanted() {
        runtime.block_on(print_followers());
    }
}
