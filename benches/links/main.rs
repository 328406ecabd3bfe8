//! Replication over links with a delay and loss: commits at the leader and through a follower, and a snapshot.
//!
//! The logs are on disk and the peers use QUIC, over the tests' network in memory, so this needs no root. That network
//! makes no system calls, and its timers add up to a millisecond each way. `benches/peers/run network` sends the same
//! loads through the kernel.

mod cases;
mod clients;
mod cluster;
mod commands;
mod counter;
#[path = "../common/medium.rs"]
mod medium;
#[allow(dead_code, reason = "the tests use the rest")]
#[path = "../../tests/quic/support/memnet.rs"]
mod memnet;
#[path = "../../src/types/random.rs"]
mod random;

/// Where `memnet` finds its generator.
mod common {
    pub(crate) mod random {
        pub(crate) use crate::random::Random;
    }
}

use std::net::SocketAddr;
use std::time::Duration;

use cases::{CASES, Case, DISTANT};
use cluster::{Nodes, Setup};
use commands::Commands;
use conveyor_raft::RaftTransport;
use criterion::{Criterion, SamplingMode, Throughput, criterion_group, criterion_main};
use memnet::{Link, MemNet};
use tokio::runtime::Runtime;

/// The lead and the span of a sample.
const TURN: [Duration; 2] = [Duration::from_millis(200), Duration::from_millis(800)];

/// Whether each benchmark only has to run once.
fn short() -> bool {
    std::env::args().any(|arg| arg == "--test")
}

fn setup(case: Case) -> Setup {
    let link = Link {
        delay: Duration::from_millis(case.round_trip_ms) / 2,
        lost_ppm: case.lost_ppm,
        ..Link::default()
    };
    let net = MemNet::new(1, link);
    let addresses = (1..=case.nodes).map(|id| SocketAddr::from(([198, 18, 0, id], 7000)));
    Setup::new(addresses, move |options, sink| {
        let socket = net.socket(options.listen);
        RaftTransport::bind_over(options, sink, socket)
    })
}

/// Benchmarks `sample`, which returns the time for `amount`, on a cluster of its own.
fn bench(
    criterion: &mut Criterion,
    (name, case): (&str, Case),
    amount: Throughput,
    setup: impl Fn(Case) -> Setup,
    sample: impl AsyncFn(&mut Nodes) -> Duration,
) {
    let (runtime, [_, disk]) = (Runtime::new().expect("a runtime"), medium::media());
    let mut group = criterion.benchmark_group(name);
    group.sample_size(10).sampling_mode(SamplingMode::Flat);
    group.warm_up_time(Duration::from_secs(1));
    group.measurement_time(Duration::from_secs(10));
    group.throughput(amount);
    let mut nodes = None;
    group.bench_function(case.to_string(), |bencher| {
        let start = || runtime.block_on(Nodes::start(&disk.folder(), setup(case)));
        let nodes = nodes.get_or_insert_with(start);
        bencher.iter_custom(|count| (0..count).map(|_| runtime.block_on(sample(nodes))).sum());
    });
    if let Some(nodes) = nodes {
        runtime.block_on(nodes.finish());
    }
}

fn commits(criterion: &mut Criterion) {
    let at_leader = CASES.map(|case| ("leader", case));
    // The cases differ only in their numbers.
    let skipped = if short() { CASES.len() - 1 } else { 0 };
    for &(name, case) in at_leader[skipped..].iter().chain(&[("follower", DISTANT)]) {
        let sample = async |nodes: &mut Nodes| {
            if !short() {
                nodes.warm_up().await;
            }
            let node = match name {
                "leader" => nodes.leader(),
                _ => nodes.follower(),
            };
            let clients = if short() { 4 } else { case.clients };
            let proposer = nodes.proposer(node, Commands::of(case.bytes));
            let answers = clients::run(&proposer, clients, TURN).await;
            TURN[1] / answers.len().max(1) as u32
        };
        bench(
            criterion,
            (name, case),
            Throughput::Elements(1),
            setup,
            sample,
        );
    }
}

fn snapshot(criterion: &mut Criterion) {
    let bytes = if short() { 1 << 20 } else { 256 << 20 };
    let setup = |case| setup(case).with_state(bytes);
    let amount = Throughput::Bytes(bytes);
    bench(
        criterion,
        ("snapshot", DISTANT),
        amount,
        setup,
        Nodes::send_snapshot,
    );
}

criterion_group!(benches, commits, snapshot);
criterion_main!(benches);
