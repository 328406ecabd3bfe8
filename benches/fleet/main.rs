//! A fleet of Conveyor's sidecars against three `serve` processes with their default settings, and beside etcd.
//!
//! `cargo bench --bench fleet -- [shipped] [load] [overload] [placement] [write]` runs the parts that are named, or all.
//! `write` also puts the results into `docs/benchmarks.md`, with a plot and a page of details.
//!
//! * `shipped` makes the calls of Conveyor's own programs, with a sidecar on each connection and a pipeline for every 20.
//! * `load` assumes services that commit offsets.
//!   It offers rising rates, until the cluster is saturated. The fleet grows with the rate, so each sidecar keeps
//!   its usual mixture of calls. The calls are spread over all connections and timed from when they were due.
//! * `overload` offers 1.5 times the most that `load` saw answered.
//! * `placement` creates pipelines for a fleet of five sidecars for each pipeline. It then restarts a sink that half
//!   as many pipelines on 100 sources share, and times unrelated commits meanwhile.
//!
//! All but `load` use the first side that is not etcd. The variables below start with `CONVEYOR_FLEET_`. Each connection
//! needs an open file, and the nodes inherit variables such as `CONVEYOR_RAFT__RAFT__HEARTBEAT_INTERVAL_MS`.
//!
//! | variable | meaning | default |
//! |---|---|---|
//! | `SIDES` | a list of `ours`, `other` and `etcd`, each also with `-tls` | all but `other-tls` |
//! | `PROGRAM` | the program of `ours` | this build |
//! | `OTHER` | the program of `other`, such as an earlier release | none |
//! | `ETCD` | the program of `etcd` | `etcd`, if installed |
//! | `RATES` | a list of calls a second | 2,000 to 36,000 |
//! | `CONNECTIONS` | connections to all nodes together | 10,000 |
//! | `SECONDS` | the time for which a rate is measured | 5 |
//! | `ROUNDS` | runs of each side, of which the median counts | 1 |
//! | `BASE_RATE` | the base rate for `overload`, in calls a second | measured |
//! | `OVERLOAD_SECONDS` | the duration of the overload | 35 |
//! | `PIPELINES` | pipelines for `placement` | 2,000 |

mod calls;
mod generator;
mod hpack;
mod http2;
mod load;
mod options;
mod outcomes;
mod overload;
mod placement;
mod report;
#[path = "../common/servers.rs"]
mod servers;
mod shipped;
mod sockets;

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
    allow_open_files(options.connections as u64 + 100);
    hpack::check();

    let mut docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs");
    let copy = tempfile::tempdir().expect("a directory");
    if options.is_test || !has("write") {
        fs::create_dir(copy.path().join("benchmarks")).expect("a directory");
        fs::copy(
            docs.join("benchmarks.md"),
            copy.path().join("benchmarks.md"),
        )
        .expect("a copy");
        docs = copy.path().to_owned();
    }

    let mut sweeps = Vec::new();
    if load {
        sweeps = load::run(&options);
        println!("\n{}", report::summary(&sweeps));
        report::write_load(&docs, &options, &sweeps).expect("the results are written");
    }
    let add = |part, table| {
        println!("\n{table}");
        report::write_part(&docs, part, table).expect("the results are written");
    };
    if let Some(at) = options.sides.iter().position(|it| !it.is_etcd) {
        let side = &options.sides[at];
        if shipped {
            add("shipped", shipped::run(side, &options));
        }
        if overload {
            let base_rate = options.base_rate.unwrap_or_else(|| match sweeps.get(at) {
                Some(sweep) => sweep.peak(),
                None => load::sweep(side, &options).peak(),
            });
            add("overload", overload::run(side, base_rate, &options));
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
