//! Committed commands per second of a real cluster in one process.
//!
//! `cluster_commit/{ram,disk}/N`: three nodes; N tasks, each with exactly one `propose` of a 128-byte
//! command outstanding; no batch call, no barrier. An element is a proposal that returned applied. On the
//! RAM file system every sync call is issued but the medium keeps nothing: the whole software path,
//! not durability. Beside it, each by itself what is varied:
//! * `cluster_payload/{ram,disk}/BYTES`: the command's size. 64 tasks, and 8 for the largest, 1 MiB. Up to
//!   128 bytes it is an offset, beyond it a pipeline's configuration.
//! * `cluster_nodes/ram/N`: how many nodes there are, for 64 tasks.
//! * `cluster_batch/ram/N`: N commands at a time through one pipeline, each time answered in full.
//!
//! After all, or alone with `-- mtu`: clusters at Ethernet's MTU and at the loopback's in turns, and their
//! ratio.
//!
//! After all, or alone with `-- follower`: the same tasks at the leader and through a follower in turns, and their
//! ratio, with a response codec and without.
//!
//! With `-- shards`, alone: 1, 4 and 16 clusters in this process, which share 1024 tasks, on the disk.
//!
//! With `-- turns ram 64`, alone: a cluster for so many tasks. For each line of standard input it works for half
//! a second and prints commands per second: `benches/turns` has two builds take turns that way.

mod common;
#[path = "common/follower.rs"]
mod follower;

use std::time::Duration;

use common::bed::{Bed, rates, run, run_batches};
use common::load::Commands;
use common::medium::{Medium, media};
use common::ratios::{self, quartiles};
use common::tuning::{ETHERNET_MTU, Tuning};
use criterion::measurement::WallTime;
use criterion::{
    BenchmarkGroup, BenchmarkId, Criterion, SamplingMode, Throughput, criterion_group,
};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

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

/// Goals are ratios; here both sides meet the same disturbances.
async fn print_mtus() {
    let [ram, _] = media();
    let rounds = ratios::rounds(ROUNDS);
    for clients in sizes(&CLIENTS) {
        let start = async |mtu| {
            let tuning = Tuning {
                mtu,
                ..Tuning::default()
            };
            Bed::start_tuned(&ram, 3, clients, Commands::Usual, tuning).await
        };
        let beds = [start(None).await, start(Some(ETHERNET_MTU)).await];
        let rates = rates(&beds.each_ref().map(|bed| &bed.load), rounds, SPAN).await;
        let ratios = rates[1]
            .iter()
            .zip(&rates[0])
            .map(|(one, other)| one / other);
        let [low, ratio, high] = quartiles(ratios.collect());
        let [loopback, ethernet] = [0, 1].map(|nth| quartiles(rates[nth].clone())[1]);
        for bed in beds {
            bed.finish().await;
        }
        println!(
            "{clients:>5} clients: MTU of the loopback {loopback:>8.0}/s, {ETHERNET_MTU} {ethernet:>8.0}/s x{ratio:.2} ({low:.2} to {high:.2})"
        );
    }
}

async fn print_followers() {
    let clients: Vec<_> = sizes(&CLIENTS[..3]).collect();
    follower::print_ratios(&clients, ratios::rounds(ROUNDS), SPAN).await;
}

/// A number in the status of this process.
fn of_process(figure: &str) -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").expect("the status");
    let line = status.lines().find_map(|line| line.strip_prefix(figure));
    let number = line.and_then(|line| line.split_whitespace().next()?.parse().ok());
    number.expect(figure)
}

async fn print_shards() {
    let [_, disk] = media();
    let threads_before = of_process("Threads:");
    for count in [1, 4, 16] {
        let mut beds = Vec::new();
        for _ in 0..count {
            beds.push(Bed::start(&disk, 3, 1024 / count).await);
        }
        let (nodes, mut rates) = (3 * count as u64, Vec::new());
        let commands = 200_000 / count as u64;
        for _ in 0..ROUNDS {
            let loads = beds.iter().map(|bed| bed.load.clone());
            let runs = loads.map(|load| async move { run(&load, commands).await });
            let took = runs.collect::<JoinSet<_>>().join_all().await;
            let took = took.into_iter().max().unwrap_or_default();
            rates.push((commands * count as u64) as f64 / took.as_secs_f64());
        }
        let [low, rate, high] = quartiles(rates);
        let mib = (of_process("RssAnon:") >> 10) / nodes;
        let threads = (of_process("Threads:") - threads_before) / nodes;
        for bed in beds {
            bed.finish().await;
        }
        println!(
            "{count:>2} clusters: {rate:.0} commits/s ({low:.0} to {high:.0}); a node has {mib} MiB and {threads} threads"
        );
    }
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
        ["mtu", ..] => return runtime.block_on(print_mtus()),
        ["follower", ..] => return runtime.block_on(print_followers()),
        ["shards", ..] => return runtime.block_on(print_shards()),
        ["turns", medium, clients, ..] => {
            let clients = clients.parse().expect("how many tasks");
            return runtime.block_on(take_turns(medium, clients));
        }
        _ => {}
    }
    benches();
    Criterion::default().configure_from_args().final_summary();
    if ratios::wanted() {
        runtime.block_on(print_mtus());
        runtime.block_on(print_followers());
    }
}
