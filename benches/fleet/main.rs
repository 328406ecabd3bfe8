//! A fleet of Conveyor's sidecars against three `serve` processes with their default settings, and beside etcd.
//!
//! `cargo bench --bench fleet -- [shipped] [load] [overload] [placement] [write]` runs the parts that are named, or all.
//! `write` also puts the results into `docs/benchmarks.md`, with a plot and a page of details.
//!
//! * `shipped` makes the calls of Conveyor's own programs, with a sidecar on each connection and a pipeline for every 20.
//! * `load` assumes services that commit offsets.
//!   It offers rising rates, until the cluster is saturated. The fleet grows with the rate, so each sidecar keeps
//!   its usual mixture of calls. The calls are spread over all connections and timed from when they were due.
//! * `overload` limits the processor time of the nodes, measures their closed-loop rate, and offers up to three times as much.
//! * `placement` creates pipelines for a fleet of five sidecars for each pipeline. It then restarts a sink that half
//!   as many pipelines on 100 sources share, and times unrelated commits meanwhile.
//!
//! `load` uses all sides, and `overload` those without TLS if there are any. The others use the first side that is not etcd.
//! The variables below start with `CONVEYOR_FLEET_`. Each connection needs an open file, and the nodes inherit variables such
//! as `CONVEYOR_RAFT__RAFT__HEARTBEAT_INTERVAL_MS`.
//!
//! | variable | meaning | default |
//! |---|---|---|
//! | `SIDES` | a list of `ours`, `other` and `etcd`, each also with `-tls` | all but `other-tls` |
//! | `PROGRAM` | the program of `ours` | this build |
//! | `OTHER` | the program of `other`, such as an earlier release | none |
//! | `ETCD` | the program of `etcd` | `etcd`, if installed |
//! | `RATES` | a list of calls a second | 2,000 to 36,000 |
//! | `CONNECTIONS` | connections to all nodes together | 10,000, and 900 for `overload` |
//! | `SECONDS` | the time for which `load` measures a rate | 5 |
//! | `ROUNDS` | runs of each side in `load`, of which the median counts | 1 |
//! | `CORES` | the processor time of each node in `overload` | 0.2 |
//! | `PIPELINES` | pipelines for `placement` | 2,000 |

mod calls;
mod etcd;
#[path = "../common/etcd_messages.rs"]
mod etcd_messages;
mod generator;
mod hpack;
mod http2;
mod load;
mod options;
mod outcomes;
mod overload;
mod placement;
mod plots;
mod report;
#[path = "../common/servers.rs"]
mod servers;
mod shipped;
mod sockets;
mod table;
mod throttle;

use std::fs;
use std::path::Path;

use rustix::process::{Resource, getrlimit, setrlimit};

use options::Options;

const PARTS: [&str; 4] = ["shipped", "load", "overload", "placement"];

fn main() {
    let has = |word: &str| std::env::args().any(|argument| argument == word);
    // `cargo test --benches` only checks that the bench builds.
    if !has("--bench") {
        return;
    }
    // Cargo passes a filter that is meant for another bench to this one too.
    let mut filters = std::env::args().skip(1);
    let is_filtered = filters.any(|it| !it.starts_with('-') && it != "write");
    let [shipped, load, overload, placement] = PARTS.map(|part| !is_filtered || has(part));
    if !(shipped || load || overload || placement) {
        return println!("fleet has the parts {}", PARTS.join(", "));
    }
    let options = Options::read(has("--test"));
    let connections = if shipped || load || placement {
        options.connections
    } else {
        options.overload_connections
    };
    allow_open_files(connections as u64 + 100);
    hpack::check();
    http2::check();

    let mut docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs");
    let copy = tempfile::tempdir().expect("a directory");
    if options.is_test || !has("write") {
        fs::create_dir(copy.path().join("benchmarks")).expect("a directory");
        for page in [report::OVERVIEW, report::DETAILS] {
            fs::copy(docs.join(page), copy.path().join(page)).expect("a copy");
        }
        docs = copy.path().to_owned();
    }

    if load {
        let sweeps = load::run(&options);
        println!("\n{}", report::summary(&sweeps));
        report::write_load(&docs, &options, &sweeps).expect("the results are written");
    }
    if overload {
        let has_tls = options.sides.iter().all(|side| side.has_tls);
        let sides = options.sides.iter().filter(|side| side.has_tls == has_tls);
        let runs: Vec<_> = sides.map(|side| overload::run(side, &options)).collect();
        if !runs.is_empty() {
            println!("\n{}", overload::table(&runs));
            report::write_overload(&docs, &options, &runs).expect("the results are written");
        }
    }
    let add = |part, table| {
        println!("\n{table}");
        report::write_part(&docs.join(report::OVERVIEW), part, table)
            .expect("the results are written");
    };
    if let Some(side) = options.sides.iter().find(|side| !side.is_etcd) {
        if shipped {
            add("shipped", shipped::run(side, &options));
        }
        if placement {
            add("placement", placement::run(side, &options));
        }
    }
}

/// Raises the limit of open files as far as allowed, for this process and for the servers.
fn allow_open_files(needed: u64) {
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    setrlimit(Resource::Nofile, files).expect("a higher limit of open files");
    let is_enough = files.current.is_none_or(|limit| limit >= needed);
    assert!(is_enough, "needs ulimit -n {needed}");
}
