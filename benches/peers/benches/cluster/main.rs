//! Whole clusters beside each other: conveyor-raft with everything real (mapped logs with sync,
//! QUIC with mutual TLS), on the RAM file system and on the disk, at Ethernet's MTU, and once more with a
//! state machine that only counts, and as three processes behind gRPC; openraft in memory with a call in place of a
//! network, and over TCP with logs that sync; hashicorp/raft and etcd where they are installed. The sides take turns
//! in one run; ratios within each round are what counts. raft-rs is left out because it is the protocol alone,
//! hiqlite because it replicates by openraft.
//!
//! Numbers among the arguments are numbers of clients; without any, all. `PEERS_ROUNDS` says how many turns
//! each side has. What was measured goes to `cluster.ndjson` in `docs/benchmarks`, a line for each number of
//! clients, and all lines there make `cluster.md` and its plots, unless told to run once (`--test`).
//!
//! `delayed`: two of the sides on a network with a delay instead; it only prints.
//!
//! `sweeps FOLDER`: criterion's results there of payloads, nodes and batches, as a page and plots.

#[path = "../../../common/mod.rs"]
mod common;

mod closed;
mod counting;
mod delayed;
mod etcd;
mod etcd_client;
mod forwarder;
mod grpc;
mod hashicorp;
mod kept;
mod namespace;
mod openraft_cluster;
mod openraft_serve;
mod openraft_store;
mod openraft_synced;
mod openraft_tcp;
mod plot;
mod served;
mod sides;
mod sweeps;
mod table;

use std::path::{Path, PathBuf};

use common::medium::{Medium, media};
use kept::{Measured, OfSide};
use sides::{Others, Side};
use tokio::runtime::{Builder, Runtime};

const CLIENTS: [usize; 4] = [1, 64, 1024, 4096];
const ROUNDS: usize = 5;
/// Workers of its servers' runtime in openraft's own minimal benchmark.
const OPENRAFT_WORKERS: usize = 16;

/// All sides in turns at one number of clients.
async fn measure(
    servers: &Runtime,
    media: &[Medium; 2],
    others: &Others,
    clients: usize,
    rounds: usize,
) -> Measured {
    let before = table::surroundings(media);
    let mut sides: Vec<Side> = sides::start(servers, media, others, clients).await;
    let mut came = Vec::new();
    for side in &mut sides {
        // The first turn is for what is new and cold.
        side.run(clients).await;
        came.push(OfSide {
            name: side.name.to_owned(),
            disk: side.disk,
            rounds: Vec::new(),
        });
    }
    for round in 0..rounds {
        for nth in 0..sides.len() {
            // No side always comes after the same one.
            let nth = (nth + round) % sides.len();
            came[nth].rounds.push(sides[nth].run(clients).await);
        }
    }
    for side in sides {
        side.finish().await;
    }
    Measured {
        clients,
        date: jiff::Timestamp::now().strftime("%F %H:%M").to_string(),
        surroundings: [before, table::surroundings(media)],
        versions: others.versions(),
        skipped: others.skipped(),
        sides: came,
    }
}

/// Where the results are kept.
fn results() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/benchmarks")
}

fn write(measured: Vec<Measured>) {
    let folder = results();
    std::fs::create_dir_all(&folder).expect("the folder of the results");
    let all = kept::keep(&folder.join("cluster.ndjson"), measured).expect("kept");
    plot::throughput(&folder.join("cluster-throughput.svg"), &all).expect("plotted");
    plot::latency(&folder.join("cluster-latency.svg"), &all).expect("plotted");
    std::fs::write(folder.join("cluster.md"), table::page(&all)).expect("written");
    println!("written: docs/benchmarks/cluster.md and its two plots");
}

fn main() {
    let args: Vec<String> = std::env::args().skip(1).collect();
    if let [mode, folder, ..] = &args[..]
        && mode == "sweeps"
    {
        return sweeps::write(Path::new(folder), &results()).expect("criterion's results");
    }
    let short = common::log::short();
    let workers = |count| {
        Builder::new_multi_thread()
            .worker_threads(count)
            .enable_all()
            .build()
    };
    let servers = workers(OPENRAFT_WORKERS).expect("a runtime");
    let clients = workers(2).expect("a runtime");
    let set = std::env::var("PEERS_ROUNDS").ok();
    let set = set.map_or(ROUNDS, |text| text.parse().expect("a number of rounds"));
    let (media, rounds) = (media(), if short { 1 } else { set.max(1) });
    let mut counts: Vec<usize> = args.iter().filter_map(|it| it.parse().ok()).collect();
    let delayed = args.first().is_some_and(|mode| mode == "delayed");
    if counts.is_empty() {
        counts.extend(if delayed {
            &delayed::CLIENTS[..]
        } else {
            &CLIENTS
        });
    }
    if delayed {
        let [_, disk] = &media;
        return clients.block_on(delayed::measure(&servers, disk, &counts, rounds));
    }
    let others = Others::look();
    others.skipped().iter().for_each(|line| eprintln!("{line}"));
    let mut measured = Vec::new();
    for count in counts {
        let of_count = measure(&servers, &media, &others, count, rounds);
        let of_count = clients.block_on(of_count);
        print!("{}", table::rows(&of_count));
        measured.push(of_count);
    }
    if !short {
        write(measured);
    }
}
