//! Replication over links with a delay and loss: commits at the leader and through a follower, and a snapshot.
//!
//! The logs are on disk and the peers use QUIC, over the tests' network in memory, so this needs no root. That network
//! makes no system calls, and its timers add up to a millisecond each way. `benches/peers/run network` sends the same
//! loads through the kernel.
//!
//! `headline/map` and `headline/counter/BYTES` are the README's map and counter, and `steady/driver` is the
//! processor time of the drivers alone. The groups `leader`, `follower`, `busiest_thread` and `snapshot` run
//! only when they are named.
//!
//! The group `busiest_thread` tracks what limits a machine with cores to spare: the processor time that the busiest
//! thread of any node spends on a command, with the network threads on. Its nodes use real sockets on loopback, with
//! the packets of Ethernet. It needs Linux.

mod cases;
mod clients;
mod cluster;
mod commands;
mod counter;
#[cfg(all(feature = "testing", target_os = "linux"))]
mod driver;
#[path = "../common/harness.rs"]
mod harness;
mod large_map;
#[path = "../cluster/map.rs"]
#[allow(dead_code, reason = "the latencies and the bytes at the disk")]
mod map;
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

use cases::{CASES, Case, DISTANT, case};
use cluster::{Nodes, Setup};
use commands::Commands;
use conveyor_raft::RaftTransport;
use criterion::Throughput;
use harness::{ARGS, short};
use memnet::{Link, MemNet};
use random::Random;
use threads::Threads;
use tokio::runtime::Runtime;

/// The network threads that give each of four followers one, beside the first and the accepting one.
const ENOUGH_THREADS: usize = 6;

/// The bytes of UDP in a frame of Ethernet.
const ETHERNET_PAYLOAD: u16 = 1452;

/// The lead and the span of an iteration. A distant link takes longer to fill.
fn timing(case: Case) -> [Duration; 2] {
    let millis = match case.round_trip_ms {
        _ if short() => [0, 300],
        0 | 1 => [150, 500],
        _ => [200, 800],
    };
    millis.map(Duration::from_millis)
}

fn setup(case: Case) -> Setup {
    let link =
        Link { delay: Duration::from_millis(case.round_trip_ms) / 2, lost_ppm: case.lost_ppm, ..Link::default() };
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
    (group, name): (&str, String),
    case: Case,
    amount: Throughput,
    setup: impl Fn(Case) -> Setup,
    sample: impl AsyncFn(&mut Nodes) -> Duration,
) {
    let runtime = Runtime::new().expect("a runtime");
    let disk = harness::disk_unless_short(medium::media());
    let mut criterion = harness::criterion(10, 10);
    let mut group = harness::group(&mut criterion, group);
    group.throughput(amount);
    let mut nodes = None;
    group.bench_function(name, |bencher| {
        let start = || runtime.block_on(Nodes::start(&disk.folder(), setup(case)));
        let nodes = nodes.get_or_insert_with(start);
        bencher.iter_custom(|count| (0..count).map(|_| runtime.block_on(sample(nodes))).sum());
    });
    if let Some(nodes) = nodes {
        runtime.block_on(nodes.finish());
    }
}

fn commits(group: &str, name: String, case: Case) {
    let sample = async |nodes: &mut Nodes| {
        if !ARGS.is_brief() {
            nodes.warm_up().await;
        }
        let node = match group {
            "follower" => nodes.follower(),
            _ => nodes.leader(),
        };
        let clients = if short() { 4 } else { case.clients };
        let proposer = nodes.proposer(node, Commands::of(case.bytes));
        let answers = clients::run(&proposer, clients, timing(case)).await;
        timing(case)[1] / answers.len().max(1) as u32
    };
    bench((group, name), case, Throughput::Elements(1), setup, sample);
}

fn busiest_thread() {
    let near = CASES.into_iter().filter(|case| case.round_trip_ms == 1);
    let count = if short() { 1 } else { CASES.len() };
    for mut case in near.take(count).filter(|_| cfg!(target_os = "linux")) {
        case.round_trip_ms = 0;
        let sample = async |nodes: &mut Nodes| {
            if !ARGS.is_brief() {
                nodes.warm_up().await;
            }
            let clients = if short() { 4 } else { case.clients };
            let proposer = nodes.proposer(nodes.leader(), Commands::of(case.bytes));
            let threads = Threads::now();
            let first = nodes.leader().applied_index();
            clients::run(&proposer, clients, timing(case)).await;
            let commands = nodes.leader().applied_index() - first;
            threads.busiest_since() / commands.max(1) as u32
        };
        let name = ("busiest_thread", case.to_string());
        bench(name, case, Throughput::Elements(1), on_loopback, sample);
    }
}

fn snapshot() {
    let bytes = if short() { 1 << 20 } else { 256 << 20 };
    let setup = |case| setup(case).with_state(bytes);
    let name = ("snapshot", DISTANT.to_string());
    let amount = Throughput::Bytes(bytes);
    bench(name, DISTANT, amount, setup, Nodes::send_snapshot);
}

fn main() {
    if !ARGS.runs_criterion(&[]) {
        return;
    }
    #[cfg(all(feature = "testing", target_os = "linux"))]
    driver::track();
    large_map::track(|| setup(case(1, 0, map::CLIENTS, map::VALUE_BYTES)));
    // The cases differ only in their numbers, so a test takes one.
    let count = |all| if short() { 1 } else { all };
    for case in CASES.into_iter().take(count(2)) {
        commits("headline", format!("counter/{}", case.bytes), case);
    }
    if ARGS.includes_long() {
        for &case in &CASES[CASES.len() - count(CASES.len())..] {
            commits("leader", case.to_string(), case);
        }
        commits("follower", DISTANT.to_string(), DISTANT);
        busiest_thread();
        snapshot();
    }
    ARGS.mention("links", &["leader", "follower", "busiest_thread", "snapshot"]);
}
