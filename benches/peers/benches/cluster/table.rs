//! The results as lines and as a page.

use std::fmt::Write as _;

use crate::common::medium::{Medium, file_system, raw_sync};
use crate::kept::{Measured, OfSide};
use crate::sides::{
    COUNTING_DISK, COUNTING_RAM, ETCD_DISK, HASHICORP_DISK, HASHICORP_MEMORY, OPENRAFT_DISK,
    OPENRAFT_MEMORY, OPENRAFT_RAM, OURS_DISK, OURS_GRPC, OURS_RAM,
};

/// The machine, as it says itself.
pub(crate) fn machine() -> String {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    let cpu = read("/proc/cpuinfo");
    let model = cpu.lines().find_map(|line| line.strip_prefix("model name"));
    let model = model.map_or("unknown processor", |it| {
        it.trim_start_matches(['\t', ' ', ':'])
    });
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    let kernel = read("/proc/sys/kernel/osrelease");
    format!("{cores} cores of {model}, Linux {}", kernel.trim())
}

/// What the machine is and its media do by themselves.
pub(crate) fn surroundings(media: &[Medium; 2]) -> String {
    let load = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let load = load.split(' ').next().unwrap_or_default();
    let mut all = format!("{}, load {load}", machine());
    for medium in media {
        let folder = medium.folder();
        let floor = raw_sync(&folder);
        let floor = floor.map_or_else(|error| error.to_string(), |it| format!("{it:.1?}"));
        let (name, kind) = (medium.name, file_system(&folder));
        // Writing to a string cannot fail.
        let _ = write!(all, "; raw 4 KiB write and sync, {name} ({kind}): {floor}");
    }
    all
}

pub(crate) fn ratio(quartiles: Option<[f64; 3]>) -> String {
    quartiles.map_or_else(
        || "not measured".to_owned(),
        |[low, middle, high]| format!("{middle:.2} ({low:.2}–{high:.2})"),
    )
}

fn thousands(side: &OfSide) -> String {
    format!("{:.1}", side.median(|it| it.per_second) / 1e3)
}

/// Median and 99th percentile, milliseconds.
pub(crate) fn latency(side: &OfSide) -> String {
    let [p50, p99] = [side.median(|it| it.p50), side.median(|it| it.p99)];
    format!("{:.2}/{:.1}", p50 / 1e3, p99 / 1e3)
}

/// A line for each side, to be read while the rest is measured.
pub(crate) fn rows(measured: &Measured) -> String {
    let row = |side: &OfSide| {
        let (clients, name) = (measured.clients, &side.name);
        let (rate, times) = (thousands(side), latency(side));
        format!("{clients} clients, {name}: {rate} k/s, p50/p99 {times} ms\n")
    };
    measured.sides.iter().map(row).collect()
}

const METHOD: &str = "\
# Clusters compared

How many commands conveyor-raft, openraft, hashicorp/raft and etcd commit with three nodes on one machine. Written by
`benches/peers/run cluster`.

Each client has one command of 128 bytes outstanding. For each number of clients all sides take turns of a second in one
run, and the last three quarters of each turn count; figures are medians. On the RAM file system sync calls are issued
and nothing is kept: only the disk's rows are durable. [Every round](cluster.ndjson), with the load and a raw sync of
the machine before and after.

";

const SETUP: &str = "
## Setup

| | peers | log | state machine | clients | settings beside defaults |
|---|---|---|---|---|---|
| conveyor-raft | QUIC, mutual TLS 1.3, loopback MTU (65,500) unless stated | mapped, synced | router; `counting`: a counter | tasks in the nodes' process | election timeout 1–2 s, heartbeat 100 ms |
| conveyor-raft, gRPC | the same, three `conveyor-raft serve` processes | the same | router, a source a client | another process, unary gRPC without TLS to the leader, 16 connections | the same |
| openraft, by calls | function calls, as in its own benchmark | map in memory | counter | tasks in the nodes' process | as in its benchmark: 16 threads, 1024 entries an append, election timeout 0.2–2 s |
| openraft, TCP | plain TCP, pipelined by `stream_append` | a preallocated file a node, group sync, entries also in memory; cannot restart | counter | the same | the same; election timeout from 1 s, leader sends while it syncs |
| hashicorp/raft | plain TCP | in memory, or synced BoltDB with a cache of 512 entries | counter, by batch | goroutines in the nodes' process | 1024 entries an append |
| etcd | plain TCP, three processes | its own, synced | key-value store, a key a client | another process, gRPC without TLS to the leader, 16 connections | election timeout 2 s |

![commits per second by clients](cluster-throughput.svg)

![median time of a proposal by commits per second](cluster-latency.svg)
";

/// What is compared round by round: what to call it, ours, the other.
const RATIOS: [(&str, &str, &str); 9] = [
    (
        "openraft over TCP, RAM file system, both counting",
        COUNTING_RAM,
        OPENRAFT_RAM,
    ),
    (
        "openraft over TCP, disk, both counting",
        COUNTING_DISK,
        OPENRAFT_DISK,
    ),
    (
        "openraft over TCP, disk, ours with the router's state",
        OURS_DISK,
        OPENRAFT_DISK,
    ),
    (
        "hashicorp/raft over TCP in memory, ours on the RAM file system, both counting",
        COUNTING_RAM,
        HASHICORP_MEMORY,
    ),
    ("etcd, disk, both through gRPC", OURS_GRPC, ETCD_DISK),
    (
        "openraft in memory by calls, both counting",
        COUNTING_RAM,
        OPENRAFT_MEMORY,
    ),
    // For the goals P1 and P2 of docs/benchmarks.md.
    (
        "openraft in memory by calls, ours with the router's state",
        OURS_RAM,
        OPENRAFT_MEMORY,
    ),
    (
        "hashicorp/raft, BoltDB, ours with the router's state",
        OURS_DISK,
        HASHICORP_DISK,
    ),
    ("etcd, disk, ours without gRPC", OURS_DISK, ETCD_DISK),
];

/// A table with a column for each number of clients.
fn table<'a>(all: &[Measured], rows: impl Iterator<Item = (&'a str, Vec<String>)>) -> String {
    let line = |first: &str, cells: &[String]| format!("| {first} | {} |\n", cells.join(" | "));
    let clients: Vec<_> = all.iter().map(|it| it.clients.to_string()).collect();
    let mut table = line("clients", &clients) + "|---|" + &"---|".repeat(all.len()) + "\n";
    rows.for_each(|(first, cells)| table += &line(first, &cells));
    table
}

/// A row for each side.
fn sides(all: &[Measured], cell: impl Fn(&OfSide) -> String) -> String {
    let names = all.iter().flat_map(|it| &it.sides).map(|it| &*it.name);
    let mut seen = Vec::new();
    names.for_each(|name| {
        if !seen.contains(&name) {
            seen.push(name);
        }
    });
    let of = |name| {
        let cells = all.iter().map(|it| it.side(name));
        let cells = cells.map(|it| it.map_or_else(|| "not measured".to_owned(), &cell));
        (name, cells.collect())
    };
    table(all, seen.into_iter().map(of))
}

/// Each machine with its versions, once.
fn machines(all: &[Measured]) -> String {
    let mut lines: Vec<String> = Vec::new();
    for it in all {
        let [before, _] = &it.surroundings;
        let machine = before.split(", load ").next().unwrap_or_default();
        let mut parts = vec![machine, &it.versions];
        parts.extend(it.skipped.iter().map(|line| &**line));
        let line = parts.join("; ");
        if !lines.contains(&line) {
            lines.push(line);
        }
    }
    lines.iter().map(|line| format!("* {line}\n")).collect()
}

/// The whole page.
pub(crate) fn page(all: &[Measured]) -> String {
    let ratios = RATIOS.iter().map(|&(name, ours, other)| {
        let cells = all.iter().map(|it| ratio(it.ratio(ours, other)));
        (name, cells.collect())
    });
    [
        METHOD,
        &machines(all),
        "\n## Thousand commits a second\n\n",
        &sides(all, thousands),
        "\n## Milliseconds for a command, p50/p99\n\n",
        &sides(all, latency),
        "\n## Ratios\n\nHow many times as many commands conveyor-raft commits as the other side, by round: median (quartiles).\n\n",
        &table(all, ratios),
        SETUP,
    ]
    .concat()
}
