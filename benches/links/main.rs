//! Replication over links with a delay and loss: commits at the leader and through a follower, and a snapshot.
//!
//! The logs are on disk and the peers use QUIC, over the tests' network in memory, so this needs no root. That network
//! makes no system calls, and its timers add up to a millisecond each way. `benches/peers/run network` sends the same
//! loads through the kernel.
//!
//! The group `busiest_thread` tracks what limits a machine with cores to spare: the processor time that the busiest
//! thread of any node spends on a command, with the network threads on. Its nodes use real sockets on loopback, with the
//! packets of Ethernet. It needs Linux.

mod cases;
mod clients;
mod cluster;
mod commands;
mod counter;
#[path = "../common/medium.rs"]
mod medium;
#[path = "../../src/quic/tests/memnet.rs"]
mod memnet;
#[path = "../common/ports.rs"]
mod ports;
#[path = "../../src/types/random.rs"]
mod random;
mod threads;

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use cases::{CASES, Case, DISTANT};
use cluster::{Nodes, Setup};
use commands::Commands;
use conveyor_raft::RaftTransport;
use criterion::{Criterion, SamplingMode, Throughput, criterion_group, criterion_main};
use memnet::{Link, MemNet};
use random::Random;
use threads::Threads;
use tokio::runtime::Runtime;

/// The lead and the span of a sample.
const TIMING: [Duration; 2] = [Duration::from_millis(200), Duration::from_millis(800)];

/// The network threads that give each of four followers one, beside the first and the accepting one.
const ENOUGH_THREADS: usize = 6;

/// The bytes of UDP in a frame of Ethernet.
const ETHERNET_PAYLOAD: u16 = 1452;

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

fn on_loopback(case: Case) -> Setup {
    let addresses = ports::free_addresses(Ipv4Addr::LOCALHOST, case.nodes.into());
    Setup::new(addresses, |mut options, sink| {
        options.mtu = Some(ETHERNET_PAYLOAD);
        RaftTransport::bind_on_threads(options, Default::default(), ENOUGH_THREADS, sink)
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
            let answers = clients::run(&proposer, clients, TIMING).await;
            TIMING[1] / answers.len().max(1) as u32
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

fn busiest_thread(criterion: &mut Criterion) {
    let near = CASES.into_iter().filter(|case| case.round_trip_ms == 1);
    let count = if short() { 1 } else { CASES.len() };
    for mut case in near.take(count).filter(|_| cfg!(target_os = "linux")) {
        case.round_trip_ms = 0;
        let sample = async |nodes: &mut Nodes| {
            if !short() {
                nodes.warm_up().await;
            }
            let clients = if short() { 4 } else { case.clients };
            let proposer = nodes.proposer(nodes.leader(), Commands::of(case.bytes));
            let (threads, first) = (Threads::now(), nodes.leader().applied_index());
            clients::run(&proposer, clients, TIMING).await;
            let commands = nodes.leader().applied_index() - first;
            threads.busiest_since() / commands.max(1) as u32
        };
        let (name, amount) = (("busiest_thread", case), Throughput::Elements(1));
        bench(criterion, name, amount, on_loopback, sample);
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

criterion_group!(benches, commits, busiest_thread, snapshot);
criterion_main!(benches);
