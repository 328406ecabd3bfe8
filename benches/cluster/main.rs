//! Committed commands a second of three nodes in one process, with their logs and QUIC.
//!
//! Each client is a task with one command in flight, which is the router's unless the state is a map. On the RAM file
//! system every sync call is issued but nothing is kept, so those figures show the software alone.
//!
//! * `cluster_commit/{ram,disk}/N` has N clients at the leader, with commands of 128 bytes.
//! * `cluster_ways/...` gives a counter batches, pipelines or `propose_once` from many callers, on the RAM file system.
//! * `offsets/node/{batch,packed}` gives a serde map batches from 32 callers, or each batch as one command.
//!
//! The others run only when they are named:
//!
//! * `cluster_payload/{ram,disk}/BYTES` varies the size of a command, with 64 clients, or 8 for 1 MiB.
//! * `cluster_lz4/{ram,disk}/BYTES` is the same with compression. Both send records of the example day.
//! * `cluster_state/{btree,imbl,router}` has 300,000 keys, 1,024 clients and a linearizable reader at each node, on
//!   disk. The maps get `propose_once` and the router `propose`. Each run is long enough to include a snapshot.
//! * `-- follower` compares the leader with a follower, which take turns.
//! * `-- store` fills a map in redb from 256 clients, with `CONVEYOR_BENCH_STORE_MB` (250) in values of 1,000 bytes,
//!   and then adds a member to the idle cluster.
//! * `-- turns MEDIUM CLIENTS BYTES leader|follower` works for half a second for each line of standard input, and
//!   prints its rate and processor time. `benches/turns` uses this to compare two builds.

#[path = "../common/mod.rs"]
mod common;
mod load;
mod map;
#[path = "../common/offsets.rs"]
mod offsets;
mod states;
mod store;
mod ways;

use std::time::Duration;

use common::harness::{self, ARGS, short};
use common::medium::{Medium, media};
use conveyor_raft::PeerCompression;
use criterion::{BenchmarkId, Throughput};
use load::{Load, Role, Sample};
use tokio::runtime::Runtime;

/// Numbers of clients, each with the bytes of a command.
const CLIENTS: [(usize, usize); 4] = [(1, 128), (64, 128), (1024, 128), (4096, 128)];
const PAYLOADS: [(usize, usize); 3] = [(64, 1 << 10), (64, 16 << 10), (8, 1 << 20)];
const ROUNDS: usize = 7;
const SAMPLE_TIME: Duration = Duration::from_millis(500);

/// Each case starts a cluster, so a run that only shows that the bench works takes one.
fn cases<T: Copy>(all: &[T]) -> impl Iterator<Item = T> {
    let count = if short() { 1 } else { all.len() };
    all.iter().copied().take(count)
}

fn track(runtime: &Runtime, name: &str, all: &[(usize, usize)], compression: PeerCompression) {
    let varies_size = all == PAYLOADS;
    let mut criterion = harness::criterion(20, 3);
    let mut group = harness::group(&mut criterion, name);
    // The group `cluster_commit` shows that both media work.
    let count = if short() && varies_size { 1 } else { 2 };
    for medium in media().into_iter().take(count) {
        for (clients, bytes) in cases(all) {
            group.throughput(Throughput::ElementsAndBytes { elements: 1, bytes: bytes as u64 });
            // Started by the first sample, so that a list or a filter starts nothing.
            let mut load = None;
            let id = BenchmarkId::new(medium.name, if varies_size { bytes } else { clients });
            group.bench_function(id, |bencher| {
                let start = || runtime.block_on(Load::start(&medium, clients, bytes, compression));
                let load = load.get_or_insert_with(start);
                bencher.iter_custom(|count| runtime.block_on(load.run(count)));
            });
            if let Some(load) = load {
                runtime.block_on(load.finish());
                medium.print_floor();
            }
        }
    }
    group.finish();
}

async fn compare_roles(disk: &Medium) {
    let mut table = "| clients | at the leader | through a follower | ratio | processor time a command, µs |\n\
        |---|---|---|---|---|"
        .to_owned();
    for (clients, bytes) in cases(&CLIENTS[..3]) {
        let mut load = Load::start(disk, clients, bytes, PeerCompression::None).await;
        let mut rounds = Vec::new();
        for _ in 0..if ARGS.is_brief() { 1 } else { ROUNDS } {
            let at_leader = load.run_for(Role::Leader, SAMPLE_TIME).await;
            rounds.push((at_leader, load.run_for(Role::Follower, SAMPLE_TIME).await));
        }
        load.finish().await;
        let median = |figure: fn(&(Sample, Sample)) -> f64| {
            let mut all: Vec<_> = rounds.iter().map(figure).collect();
            all.sort_by(f64::total_cmp);
            all[all.len() / 2]
        };
        table += &format!(
            "\n| {clients} | {:.0} | {:.0} | {:.2} | {:.1} and {:.1} |",
            median(|(leader, _)| leader.rate),
            median(|(_, follower)| follower.rate),
            median(|(leader, follower)| follower.rate / leader.rate),
            median(|(leader, _)| leader.processor_us),
            median(|(_, follower)| follower.processor_us),
        );
    }
    disk.print_floor();
    println!("{table}");
}

async fn take_turns(medium: &str, clients: &str, bytes: &str, role: &str) {
    let medium = media().into_iter().find(|known| known.name == medium);
    let [clients, bytes] = [clients, bytes].map(|text| text.parse().expect("a number"));
    let role = match role {
        "leader" => Role::Leader,
        "follower" => Role::Follower,
        _ => panic!("{role:?} is neither leader nor follower"),
    };
    let mut load = Load::start(&medium.expect("ram or disk"), clients, bytes, PeerCompression::None).await;
    for line in std::io::stdin().lines() {
        line.expect("standard input");
        let Sample { rate, processor_us } = load.run_for(role, SAMPLE_TIME).await;
        println!("rate {rate:.0} {processor_us:.2}");
    }
    load.finish().await;
}

fn main() {
    let runtime = Runtime::new().expect("a runtime");
    let words: Vec<&str> = ARGS.words.iter().map(String::as_str).collect();
    if let ["turns", medium, clients, bytes, role, ..] = words[..] {
        return runtime.block_on(take_turns(medium, clients, bytes, role));
    }
    if ARGS.runs_criterion(&["follower", "store"]) {
        track(&runtime, "cluster_commit", &CLIENTS, PeerCompression::None);
        ways::track(&runtime);
        ways::track_offsets(&runtime);
        if ARGS.includes_long() {
            track(&runtime, "cluster_payload", &PAYLOADS, PeerCompression::None);
            track(&runtime, "cluster_lz4", &PAYLOADS, PeerCompression::Lz4);
            states::track(&runtime);
        }
    }
    let long = ["cluster_payload", "cluster_lz4", "cluster_state", "follower", "store"];
    ARGS.mention("cluster", &long);
    let [_, disk] = media();
    if ARGS.runs_load("follower") {
        runtime.block_on(compare_roles(&disk));
    }
    if ARGS.runs_load("store") {
        runtime.block_on(store::print_table(&disk));
    }
}
