//! Commits a second of several libraries, with a counter as the state machine.

use std::path::Path;
use std::time::Duration;

use tokio::runtime::Runtime;

use crate::calls::Call;
use crate::cases::{CASES, Case, case};
use crate::forwarder::{JUMBO_MTU, Link};
use crate::openraft_cluster::Parts::{Deployed, Minimal};
use crate::sides::{Library, Sample, Settings, Side};

pub(crate) type Named = (&'static str, Library);

pub(crate) const SIDES: [Named; 5] = [
    ("conveyor-raft", Library::Ours(Settings::Defaults, Call::Propose)),
    ("conveyor-raft, LZ4", Library::Ours(Settings::Lz4, Call::Propose)),
    ("openraft, tonic and raft-log", Library::Openraft(Deployed, "cubic")),
    ("openraft, minimal", Library::Openraft(Minimal, "cubic")),
    ("conveyor-raft, direct writes", Library::Ours(Settings::DirectWrites, Call::Propose)),
];
const ONCE: Named = ("conveyor-raft, propose_once", Library::Ours(Settings::Defaults, Call::ProposeOnce));
const NEAR_SIDES: [Named; 6] = [SIDES[0], ONCE, SIDES[1], SIDES[4], SIDES[2], SIDES[3]];
/// LZ4 and direct writes are for much load.
const PLAIN_SIDES: [Named; 4] = [SIDES[0], ONCE, SIDES[2], SIDES[3]];
/// Between regions the minimal side gets the congestion control that suits such links best.
const WITH_BBR: Named = ("openraft, minimal, TCP BBR", Library::Openraft(Minimal, "bbr"));
const DISTANT_SIDES: [Named; 4] = [SIDES[0], SIDES[1], SIDES[2], WITH_BBR];
/// What the delay between regions adds in each direction, at most.
const WANDER: Duration = Duration::from_millis(2);
/// The lead and the span on a lossy link, where congestion control takes long to settle.
const LASTING: [Duration; 2] = [Duration::from_secs(60), Duration::from_secs(10)];

/// Most services have few commands in flight.
const FEW_CLIENTS: [usize; 3] = [1, 16, 128];

const PACKED: Named = ("openraft, minimal, packed by hand", Library::PackedOpenraft);
const BATCH_ROWS: [(Case, Settings); 12] = [
    (batched(32, 256, 16), Settings::Defaults),
    (batched(4, 10_000, 16), Settings::Defaults),
    (Case { at_follower: true, ..batched(32, 256, 16) }, Settings::Defaults),
    (batched(32, 256, 128), Settings::Defaults),
    (batched(32, 256, 128), Settings::Lz4),
    (batched(32, 256, 1 << 10), Settings::Lz4),
    (batched(32, 2, 16), Settings::Defaults),
    (batched(32, 30, 16), Settings::Defaults),
    (batched(1, 10_000, 16), Settings::Defaults),
    (batched(1, 200_000, 16), Settings::Defaults),
    (batched(32, 256, 1 << 10), Settings::Defaults),
    (batched(4, 32, 64 << 10), Settings::Defaults),
];
/// A pipeline does not wait for room, so the leader would refuse some of the commands of a longer batch.
const LONGEST_PIPELINE: usize = 10_000;

pub(crate) const fn batched(clients: usize, batch: usize, bytes: usize) -> Case {
    Case { batch, ..case(1, 0, clients, bytes) }
}

/// The measured span of a turn: that of `PEERS_TURN_MS`, or else the usual one.
pub(crate) fn span(usual_ms: u64) -> Duration {
    let millis = std::env::var("PEERS_TURN_MS").map_or(usual_ms, |text| text.parse().expect("a number"));
    Duration::from_millis(millis)
}

/// The sides that `PEERS_SIDES` names, or all.
fn wanted(sides: &[(Named, Link)]) -> Vec<(Named, Link)> {
    let Ok(keys) = std::env::var("PEERS_SIDES") else {
        return sides.to_vec();
    };
    let mut wanted = sides.to_vec();
    wanted.retain(|((_, library), _)| keys.split(',').any(|key| key == library.key()));

    let known: Vec<_> = sides.iter().map(|((_, library), _)| library.key()).collect();
    for key in keys.split(',').filter(|key| !known.contains(key)) {
        println!("this row has no side {key:?}, only {known:?}");
    }
    wanted
}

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
        Library::Openraft(..) | Library::PackedOpenraft => println!(),
    }
}

/// Prints the rate of each of our sides as a ratio to each of openraft's. A ratio is taken within each round, whose
/// samples met the most similar disturbances.
fn report_ratios(case: Case, libraries: &[(Named, Link)], samples: &[Vec<Sample>]) {
    let sides = libraries.iter().map(|(named, _)| *named).zip(samples);
    let (ours, theirs): (Vec<_>, Vec<_>) = sides.partition(|((_, library), _)| matches!(library, Library::Ours(..)));
    for ((name, _), ours) in &ours {
        for ((peer, _), theirs) in &theirs {
            let ratios = ours.iter().zip(theirs.iter()).map(|(ours, theirs)| ours.per_second / theirs.per_second);
            let [low, ratio, high] = spread(ratios);
            println!("ratio, {case}: {name}: {ratio:.2} ({low:.2} to {high:.2}) of {peer}");
        }
    }
}

async fn compare_sides(servers: &Runtime, folder: &Path, libraries: &[(Named, Link)], case: Case) {
    let timing = match case.round_trip_ms {
        0 | 1 => [Duration::from_millis(150), span(500)],
        _ => [Duration::from_millis(400), span(800)],
    };
    take_turns(servers, folder, libraries, case, timing, 9).await;
}

/// The sides alternate, so that all meet the same disturbances.
async fn take_turns(
    servers: &Runtime,
    folder: &Path,
    libraries: &[(Named, Link)],
    case: Case,
    timing: [Duration; 2],
    rounds: usize,
) {
    let libraries = &wanted(libraries)[..];
    let mut sides = start(servers, folder, libraries, case, timing).await;
    let samples = take_samples(&mut sides, case, timing, rounds).await;
    report_ratios(case, libraries, &samples);
    if case.round_trip_ms > 0 {
        let sides = sides.iter().zip(libraries);
        let payloads: Vec<_> = sides.map(|((_, side), (_, link))| side.check_packets(link.mtu)).collect();
        println!("the sides' packets carry {payloads:?} bytes");
    }
    finish(sides).await;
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
    for (named, link) in &wanted(libraries) {
        let mut side = Side::start(servers, folder, named.1, case, *link).await;
        Side::fill_logs(&[&side]).await;
        report(case, *named, &[side.run(LASTING).await]);
        side.finish().await;
    }
}

/// The cases of these rows, counted from 1, or all.
pub(crate) fn chosen<T: Copy>(cases: &[T], rows: &[usize]) -> impl Iterator<Item = T> {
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
            compare_sides(servers, folder, &NEAR_SIDES.map(|side| (side, link)), case).await;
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
        let sides = PLAIN_SIDES.map(|side| (side, Link::of(case)));
        compare_sides(servers, folder, &sides, case).await;
    }
}

/// Measures these rows of [`BATCH_ROWS`], counted from 1, or all. Rates count commands, and latencies are of whole
/// batches.
pub(crate) async fn batches(servers: &Runtime, folder: &Path, rows: &[usize]) {
    for (case, settings) in chosen(&BATCH_ROWS, rows) {
        let [batch, pipeline] = match settings {
            Settings::Lz4 => ["conveyor-raft, propose_batch, LZ4", "conveyor-raft, pipelines, LZ4"],
            _ => ["conveyor-raft, propose_batch", "conveyor-raft, pipelines"],
        };
        let mut sides: Vec<Named> = vec![(batch, Library::Ours(settings, Call::ProposeBatch))];
        if case.batch <= LONGEST_PIPELINE {
            sides.push((pipeline, Library::Ours(settings, Call::Pipeline)));
        }
        sides.extend([SIDES[2], SIDES[3], PACKED]);
        let sides: Vec<_> = sides.into_iter().map(|side| (side, Link::of(case))).collect();

        // Only whole batches count, so a turn must hold some.
        let usual_ms = if case.batch > 100_000 { 4000 } else { 800 };
        take_turns(servers, folder, &sides, case, [Duration::from_millis(200), span(usual_ms)], 5).await;
    }
}

pub(crate) async fn loopback(servers: &Runtime, folder: &Path) {
    for case in [1, 64, 1024].map(|clients| case(0, 0, clients, 128)) {
        let sides = PLAIN_SIDES.map(|side| (side, Link::of(case)));
        compare_sides(servers, folder, &sides, case).await;
    }
}
