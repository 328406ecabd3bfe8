//! Commits a second of several libraries, with a counter as the state machine.

use std::path::Path;
use std::time::Duration;

use tokio::runtime::Runtime;

use crate::batches::Batching::{Pipeline, ProposeBatch};
use crate::cases::{CASES, Case, case};
use crate::forwarder::{JUMBO_MTU, Link};
use crate::openraft_cluster::Parts::{Deployed, Minimal};
use crate::sides::{Library, Sample, Settings, Side};

pub(crate) type Named = (&'static str, Library);

pub(crate) const SIDES: [Named; 5] = [
    ("conveyor-raft", Library::Ours(Settings::Defaults, None)),
    ("conveyor-raft, LZ4", Library::Ours(Settings::Lz4, None)),
    ("openraft, tonic and raft-log", Library::Openraft(Deployed, "cubic")),
    ("openraft, minimal", Library::Openraft(Minimal, "cubic")),
    ("conveyor-raft, direct writes", Library::Ours(Settings::DirectWrites, None)),
];
/// Between regions the minimal side gets the congestion control that suits such links best.
const WITH_BBR: Named = ("openraft, minimal, TCP BBR", Library::Openraft(Minimal, "bbr"));
const DISTANT_SIDES: [Named; 4] = [SIDES[0], SIDES[1], SIDES[2], WITH_BBR];
/// What the delay between regions adds in each direction, at most.
const WANDER: Duration = Duration::from_millis(2);
/// The lead and the span on a lossy link, where congestion control takes long to settle.
const LASTING: [Duration; 2] = [Duration::from_secs(60), Duration::from_secs(10)];

/// Most services have few commands in flight.
const FEW_CLIENTS: [usize; 3] = [1, 16, 128];

const BATCH_SIDES: [Named; 3] = [
    ("conveyor-raft, pipelines", Library::Ours(Settings::Defaults, Some(Pipeline))),
    ("conveyor-raft, propose_batch", Library::Ours(Settings::Defaults, Some(ProposeBatch))),
    SIDES[3],
];
const BATCH_CASES: [Case; 5] = [
    Case { batch: 256, ..case(1, 0, 32, 16) },
    Case { batch: 256, ..case(1, 0, 32, 128) },
    Case { batch: 256, ..case(1, 0, 32, 1 << 10) },
    Case { batch: 3, ..case(1, 0, 32, 16) },
    // The pipelines of 32 clients would exceed `Budgets::queued`, and the leader would refuse commands.
    Case { batch: 10_000, ..case(1, 0, 4, 16) },
];
/// The lead and the span with batches. Only whole ones count, so the span must hold many.
const BATCH_TIMING: [Duration; 2] = [Duration::from_millis(250), Duration::from_millis(1500)];

/// The least, the median and the greatest.
pub(crate) fn spread(values: impl Iterator<Item = f64>) -> [f64; 3] {
    let mut values: Vec<_> = values.collect();
    values.sort_by(f64::total_cmp);
    [0, values.len() / 2, values.len() - 1].map(|nth| values[nth])
}

/// The side of each sample, for the rounds of `PEERS_ROUNDS` or else the `usual` ones. Every round has the same order,
/// so that all sides have the same rest, during which the kernel may drop their pages from its cache.
pub(crate) fn order(sides: usize, usual: usize) -> impl Iterator<Item = usize> {
    let rounds = std::env::var("PEERS_ROUNDS").map_or(usual, |text| text.parse().expect("a number"));
    (0..rounds.max(1)).flat_map(move |_| 0..sides)
}

/// Prints the medians of a side's samples.
fn report(case: Case, (name, library): Named, samples: &[Sample]) {
    let spread = |of: fn(&Sample) -> f64| spread(samples.iter().map(of));
    let [low, rate, high] = spread(|sample| sample.per_second);
    print!(
        "counter, {case}: {name}: {rate:.0} commits/s ({low:.0} to {high:.0}), median {:.2} ms, p99 {:.2} ms, \
         {:.0} syncs/s, {:.1} s behind, {:.1} µs each",
        spread(|sample| sample.median_ms)[1],
        spread(|sample| sample.p99_ms)[1],
        spread(|sample| sample.syncs_per_second)[1],
        spread(|sample| sample.lag_secs)[2],
        spread(|sample| sample.processor_us)[1],
    );
    match library {
        Library::Ours(..) => println!(", {:.1} in one thread", spread(|sample| sample.busiest_us)[1]),
        // The tasks of openraft move between threads.
        Library::Openraft(..) => println!(),
    }
}

async fn compare_sides(servers: &Runtime, folder: &Path, libraries: &[(Named, Link)], case: Case) {
    let timing = match case.round_trip_ms {
        0 | 1 => [150, 500],
        _ => [400, 800],
    };
    take_turns(servers, folder, libraries, case, timing.map(Duration::from_millis), 9).await;
}

/// The sides alternate, so that all meet the same disturbances. Returns the samples of each side.
async fn take_turns(
    servers: &Runtime,
    folder: &Path,
    libraries: &[(Named, Link)],
    case: Case,
    timing: [Duration; 2],
    rounds: usize,
) -> Vec<Vec<Sample>> {
    let mut sides = start(servers, folder, libraries, case, timing).await;
    let samples = take_samples(&mut sides, case, timing, rounds).await;
    if case.round_trip_ms > 0 {
        let sides = sides.iter().zip(libraries);
        let payloads: Vec<_> = sides.map(|((_, side), (_, link))| side.check_packets(link.mtu)).collect();
        println!("the sides' packets carry {payloads:?} bytes");
    }
    finish(sides).await;
    samples
}

/// Starts the sides, and only then warms them up, so that none rests for longer before its first sample.
async fn start(
    servers: &Runtime,
    folder: &Path,
    libraries: &[(Named, Link)],
    case: Case,
    timing: [Duration; 2],
) -> Vec<(Named, Side)> {
    let mut sides = Vec::new();
    for (named, link) in libraries {
        let side = Side::start(servers, folder, named.1, case, *link).await;
        sides.push((*named, side));
    }
    Side::fill_logs(&Vec::from_iter(sides.iter().map(|(_, side)| side))).await;
    for (_, side) in &mut sides {
        side.run(timing).await;
    }
    sides
}

/// Prints the sides' figures, and returns their samples.
async fn take_samples(
    sides: &mut [(Named, Side)],
    case: Case,
    timing: [Duration; 2],
    rounds: usize,
) -> Vec<Vec<Sample>> {
    let mut samples: Vec<_> = sides.iter().map(|_| Vec::new()).collect();
    for nth in order(sides.len(), rounds) {
        samples[nth].push(sides[nth].1.run(timing).await);
    }
    for ((named, _), samples) in sides.iter().zip(&samples) {
        report(case, *named, samples);
    }
    samples
}

async fn finish(sides: Vec<(Named, Side)>) {
    for (_, side) in sides {
        side.finish().await;
    }
}

/// Each side has one long sample.
async fn lasting(servers: &Runtime, folder: &Path, libraries: &[(Named, Link)], case: Case) {
    for (named, link) in libraries {
        let mut side = Side::start(servers, folder, named.1, case, *link).await;
        Side::fill_logs(&[&side]).await;
        report(case, *named, &[side.run(LASTING).await]);
        side.finish().await;
    }
}

/// The cases of these rows, counted from 1, or all.
fn chosen(cases: &[Case], rows: &[usize]) -> impl Iterator<Item = Case> {
    let chosen = (1..).zip(cases).filter(|(row, _)| rows.is_empty() || rows.contains(row));
    chosen.map(|(_, case)| *case)
}

/// Measures these rows of [`CASES`], counted from 1, or all.
///
/// The last three are between regions, with a round trip of 30 to 34 ms. Each command takes a round trip, so 1,024
/// clients make at most 32,000 commits a second there. A quorum hides a slow follower, so each line also says how far
/// the slowest one was behind.
pub(crate) async fn network(servers: &Runtime, folder: &Path, rows: &[usize]) {
    for case in chosen(&CASES, rows) {
        let link = Link::of(case);
        if case.round_trip_ms > 1 {
            let wander = WANDER;
            let sides = DISTANT_SIDES.map(|side| (side, Link { wander, ..link }));
            match case.lost_ppm {
                0 => compare_sides(servers, folder, &sides, case).await,
                _ => lasting(servers, folder, &sides, case).await,
            }
        } else {
            compare_sides(servers, folder, &SIDES.map(|side| (side, link)), case).await;
        }
    }
}

/// Measures these of the first three rows of [`CASES`], or all three, at an MTU of 9000, with
/// offloads and then without.
pub(crate) async fn jumbo(servers: &Runtime, folder: &Path, rows: &[usize]) {
    for offloads in [true, false] {
        println!("MTU {JUMBO_MTU}, {} offloads", if offloads { "with" } else { "without" });
        for case in chosen(&CASES[..3], rows) {
            let link = Link { mtu: JUMBO_MTU, offloads, ..Link::of(case) };
            compare_sides(servers, folder, &SIDES.map(|side| (side, link)), case).await;
        }
    }
}

/// Measures with these numbers of clients, or with [`FEW_CLIENTS`], and commands of 128 bytes at a round trip of 1 ms.
pub(crate) async fn few_clients(servers: &Runtime, folder: &Path, counts: &[usize]) {
    let counts = if counts.is_empty() { &FEW_CLIENTS } else { counts };
    for &clients in counts {
        let case = case(1, 0, clients, 128);
        // LZ4 and direct writes are for large batches.
        let sides = [0, 2, 3].map(|nth| (SIDES[nth], Link::of(case)));
        compare_sides(servers, folder, &sides, case).await;
    }
}

/// Measures these rows of [`BATCH_CASES`], counted from 1, or all. Rates count commands, and latencies are of whole
/// batches. A ratio is taken within each round, whose samples met the most similar disturbances.
pub(crate) async fn batches(servers: &Runtime, folder: &Path, rows: &[usize]) {
    for case in chosen(&BATCH_CASES, rows) {
        let sides = BATCH_SIDES.map(|side| (side, Link::of(case)));
        let samples = take_turns(servers, folder, &sides, case, BATCH_TIMING, 3).await;

        let (openraft, ours) = samples.split_last().expect("openraft is the last side");
        for ((name, _), ours) in BATCH_SIDES.iter().zip(ours) {
            let ratios = ours.iter().zip(openraft).map(|(ours, theirs)| ours.per_second / theirs.per_second);
            let [low, ratio, high] = spread(ratios);
            println!("counter, {case}: {name}: {ratio:.2} times the minimal openraft ({low:.2} to {high:.2})");
        }
    }
}

pub(crate) async fn loopback(servers: &Runtime, folder: &Path) {
    for case in [1, 64, 1024].map(|clients| case(0, 0, clients, 128)) {
        let sides = [0, 2, 3].map(|nth| (SIDES[nth], Link::of(case)));
        compare_sides(servers, folder, &sides, case).await;
    }
}
