//! A fleet of Conveyor's sidecars against three `serve` processes with their default settings, and beside etcd.
//!
//! `headline/router` is a benchmark of the router's writes from 900 connections.
//!
//! `cargo bench --bench fleet -- [shipped] [load] [overload] [placement]` runs the parts that are named.
//!
//! * `shipped` makes the calls of Conveyor's own programs, with a sidecar on each connection and a
//!   pipeline for every 20.
//! * `load` assumes services that commit offsets. It offers rising rates, until the cluster is saturated. The fleet
//!   grows with the rate, so each sidecar keeps its usual mixture of calls. The calls are spread over all connections
//!   and timed from when they were due.
//! * `overload` limits the processor time of the nodes, measures their closed-loop rate, and offers up
//!   to three times as much.
//! * `placement` creates pipelines for a fleet of five sidecars for each pipeline. It then restarts a sink that half
//!   as many pipelines on 100 sources share, and times unrelated commits meanwhile.
//!
//! `load` uses all sides, and `overload` those without TLS if there are any. The others use the first side that is not
//! etcd. The variables below start with `CONVEYOR_FLEET_`. Each connection needs an open file, and the nodes inherit
//! variables such as `CONVEYOR_RAFT__RAFT__HEARTBEAT_INTERVAL_MS`.
//!
//! | variable | meaning | default |
//! |---|---|---|
//! | `SIDES` | a list of `ours`, `other` and `etcd`, each also with `-tls` | all but `other-tls` |
//! | `PROGRAM` | the program of `ours` | this build |
//! | `OTHER` | the program of `other`, such as an earlier release | none |
//! | `ETCD` | the program of `etcd` | `etcd`, if installed |
//! | `RATES` | a list of calls a second | 2,000 to 36,000 |
//! | `CONNECTIONS` | connections to all nodes together | 10,000, and 900 for `overload` and `headline/router` |
//! | `SECONDS` | the time for which `load` measures a rate | 5 |
//! | `ROUNDS` | runs of each side in `load`, of which the median counts | 1 |
//! | `CORES` | the processor time of each node in `overload` | 0.2 |
//! | `PIPELINES` | pipelines for `placement` | 2,000 |

mod calls;
mod etcd;
#[path = "../common/etcd_messages.rs"]
mod etcd_messages;
mod generator;
#[path = "../common/harness.rs"]
mod harness;
mod headline;
mod hpack;
mod http2;
mod load;
mod options;
mod outcomes;
mod overload;
mod placement;
#[path = "../common/servers.rs"]
mod servers;
mod shipped;
mod sockets;
mod table;
mod throttle;

use rustix::process::{Resource, getrlimit, setrlimit};

use harness::ARGS;
use options::Options;

const PARTS: [&str; 4] = ["shipped", "load", "overload", "placement"];

fn main() {
    if ARGS.runs_criterion(&PARTS) {
        headline::track(allow_connections);
    }
    ARGS.mention("fleet", &PARTS);
    let [shipped, load, overload, placement] = PARTS.map(|part| ARGS.runs_load(part));
    if !(shipped || load || overload || placement) {
        return;
    }
    let options = Options::read(ARGS.is_brief());
    let connections = if shipped || load || placement { options.connections } else { options.overload_connections };
    allow_connections(connections);
    hpack::check();
    http2::check();

    if load {
        let sweeps = load::run(&options);
        println!("\n{}", load::summary(&sweeps));
    }
    if overload {
        let has_tls = options.sides.iter().all(|side| side.has_tls);
        let sides = options.sides.iter().filter(|side| side.has_tls == has_tls);
        let runs: Vec<_> = sides.map(|side| overload::run(side, &options)).collect();
        if !runs.is_empty() {
            println!("\n{}", overload::table(&runs));
        }
    }
    if let Some(side) = options.sides.iter().find(|side| !side.is_etcd) {
        if shipped {
            println!("\n{}", shipped::run(side, &options));
        }
        if placement {
            println!("\n{}", placement::run(side, &options));
        }
    }
}

/// Raises the limit of open files as far as allowed, for this process and for the servers.
fn allow_connections(connections: usize) {
    let needed = connections as u64 + 100;
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    setrlimit(Resource::Nofile, files).expect("a higher limit of open files");
    let is_enough = files.current.is_none_or(|limit| limit >= needed);
    assert!(is_enough, "needs ulimit -n {needed}");
}
