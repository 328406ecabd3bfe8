//! The results as lines and as a page.

use std::fmt::Write as _;

use crate::common::medium::{Medium, file_system, raw_sync};
use crate::kept::{Measured, OfSide};
use crate::sides::{
    COUNTING_DISK, COUNTING_RAM, ETCD_DISK, HASHICORP_DISK, HASHICORP_MEMORY, OPENRAFT_DISK,
    OPENRAFT_MEMORY, OPENRAFT_RAM, OURS_GRPC,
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

This page shows how many commands conveyor-raft, openraft, hashicorp/raft and etcd commit with three nodes on one
machine. `benches/peers/run cluster` writes it, and [Benchmarks](../benchmarks.md#beside-other-libraries) sums it up.

Each client has one command of 128 bytes outstanding. All sides take turns of a second in one run, and the last three
quarters of each turn count. The figures are medians of the rounds. On the RAM file system sync calls are issued but
nothing is kept, so only the rows for the disk are durable. [The raw data](cluster.ndjson) has every round, and the
machine's load and sync time before and after.

The other libraries run a counter as their state machine, and so do the rows of conveyor-raft that say `counting`. Its
other rows run Conveyor's router state. The machine and the versions were:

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
";

const PLOTS: &str = "
![commits per second by clients](cluster-throughput.svg)

![median time of a proposal by commits per second](cluster-latency.svg)
";

const ABOUT_RATIOS: &str = "
## Ratios

Each figure says how many times as many commands conveyor-raft commits as the other side. It is the median of the
rounds, with the quartiles in brackets.

";

/// What is compared round by round: what to call it, ours, the other.
const RATIOS: [(&str, &str, &str); 6] = [
    (
        "openraft over TCP, disk, both counting",
        COUNTING_DISK,
        OPENRAFT_DISK,
    ),
    (
        "openraft over TCP, RAM file system, both counting",
        COUNTING_RAM,
        OPENRAFT_RAM,
    ),
    (
        "openraft in memory by calls, ours on the RAM file system, both counting",
        COUNTING_RAM,
        OPENRAFT_MEMORY,
    ),
    (
        "hashicorp/raft over TCP, disk, both counting",
        COUNTING_DISK,
        HASHICORP_DISK,
    ),
    (
        "hashicorp/raft over TCP in memory, ours on the RAM file system, both counting",
        COUNTING_RAM,
        HASHICORP_MEMORY,
    ),
    ("etcd, disk, both through gRPC", OURS_GRPC, ETCD_DISK),
];

/// A table with a column for each number of clients.
fn table<'a>(all: &[Measured], rows: impl Iterator<Item = (&'a str, Vec<String>)>) -> String {
    let line = |first: &str, cells: &[String]| format!("| {first} | {} |\n", cells.join(" | "));
    let clients: Vec<_> = all.iter().map(|it| it.clients.to_string()).collect();
    let mut table = line("clients", &clients) + "|---|" + &"---|".repeat(all.len()) + "\n";
    rows.for_each(|(first, cells)| table += &line(first, &cells));
    table
}

/// A row for each side that is called over gRPC, or for each of the others.
fn sides(all: &[Measured], over_grpc: bool, cell: impl Fn(&OfSide) -> String) -> String {
    let sides = all.iter().flat_map(|it| &it.sides);
    let names = sides
        .filter(|it| it.is_over_grpc() == over_grpc)
        .map(|it| &*it.name);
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
    let tables = |over_grpc| {
        let [rates, latencies] = [thousands, latency].map(|cell| sides(all, over_grpc, cell));
        format!(
            "### Thousand commits a second\n\n{rates}\n### Milliseconds for a command, p50/p99\n\n{latencies}"
        )
    };
    [
        METHOD,
        &machines(all),
        "\n## Libraries, called in their own process\n\n",
        &tables(false),
        PLOTS,
        "\n## Servers, called over gRPC\n\n",
        &tables(true),
        ABOUT_RATIOS,
        &table(all, ratios),
        SETUP,
    ]
    .concat()
}
