//! Commits a second of several libraries.

use std::path::Path;
use std::time::Duration;

use conveyor_raft::PeerCompression;
use tokio::runtime::Runtime;

use crate::cases::{CASES, Case, case};
use crate::forwarder::{JUMBO_MTU, Link};
use crate::openraft_cluster::Parts::{Deployed, Minimal};
use crate::sides::{Library, Side, Turn};

type Named = (&'static str, Library);

const SIDES: [Named; 4] = [
    ("conveyor-raft", Library::Ours(PeerCompression::None)),
    ("conveyor-raft, LZ4", Library::Ours(PeerCompression::Lz4)),
    (
        "openraft, tonic and raft-log",
        Library::Openraft(Deployed, "cubic"),
    ),
    ("openraft, minimal", Library::Openraft(Minimal, "cubic")),
];
/// Between regions the minimal side gets the congestion control that suits such links best.
const WITH_BBR: Named = (
    "openraft, minimal, TCP BBR",
    Library::Openraft(Minimal, "bbr"),
);
const DISTANT_SIDES: [Named; 4] = [SIDES[0], SIDES[1], SIDES[2], WITH_BBR];
/// What the delay between regions adds in each direction, at most.
const WANDER: Duration = Duration::from_millis(2);
/// The lead and the span on a lossy link, where congestion control takes long to settle.
const LASTING: [Duration; 2] = [Duration::from_secs(60), Duration::from_secs(10)];

/// Prints the medians of a side's turns, and returns its rate.
fn report(case: Case, (name, library): Named, turns: &[Turn]) -> f64 {
    let spread = |of: fn(&Turn) -> f64| {
        let mut values: Vec<_> = turns.iter().map(of).collect();
        values.sort_by(f64::total_cmp);
        [0, values.len() / 2, values.len() - 1].map(|nth| values[nth])
    };
    let [low, rate, high] = spread(|it| it.per_second);
    print!(
        "{case}: {name}: {rate:.0} commits/s ({low:.0} to {high:.0}), p99 {:.1} ms, {:.1} s behind, {:.1} µs each",
        spread(|it| it.p99_ms)[1],
        spread(|it| it.lag_secs)[2],
        spread(|it| it.processor_us)[1],
    );
    match library {
        Library::Ours(_) => println!(", {:.1} in one thread", spread(|it| it.busiest_us)[1]),
        // Its tasks move between threads.
        Library::Openraft(..) => println!(),
    }
    rate
}

/// The sides take short turns, so that all meet the same disturbances. Returns their median rates.
async fn in_turns(
    servers: &Runtime,
    folder: &Path,
    libraries: &[(Named, Link)],
    case: Case,
) -> Vec<f64> {
    let rounds = std::env::var("PEERS_ROUNDS").map_or(9, |it| it.parse().expect("a number"));
    let turn = match case.round_trip_ms {
        0 | 1 => [150, 500],
        _ => [400, 800],
    };
    let (turn, mut sides) = (turn.map(Duration::from_millis), Vec::new());
    for ((_, library), link) in libraries {
        let mut side = Side::start(servers, folder, *library, case, *link).await;
        // The first turn warms up.
        side.run(turn).await;
        sides.push((side, Vec::new()));
    }
    for round in 0..usize::max(rounds, 1) {
        for nth in 0..libraries.len() {
            let (side, turns) = &mut sides[(nth + round) % libraries.len()];
            turns.push(side.run(turn).await);
        }
    }
    let mut rates = Vec::new();
    for ((named, _), (side, turns)) in libraries.iter().zip(sides) {
        rates.push(report(case, *named, &turns));
        side.finish().await;
    }
    rates
}

/// Each side has one long turn. Returns their rates at its end.
async fn lasting(
    servers: &Runtime,
    folder: &Path,
    libraries: &[(Named, Link)],
    case: Case,
) -> Vec<f64> {
    let mut rates = Vec::new();
    for (named, link) in libraries {
        let mut side = Side::start(servers, folder, named.1, case, *link).await;
        rates.push(report(case, *named, &[side.run(LASTING).await]));
        side.finish().await;
    }
    rates
}

/// Measures these rows of the table, counted from 1, or all. Draws the plot if they include those between regions.
pub(crate) async fn network(servers: &Runtime, folder: &Path, rows: &[usize]) {
    let (mut distant, is_distant) = (Vec::new(), |case: &Case| case.round_trip_ms > 1);
    let chosen = |(row, _): &(usize, Case)| rows.is_empty() || rows.contains(row);
    for (_, case) in (1..).zip(CASES).filter(chosen) {
        let link = Link::of(case);
        if is_distant(&case) {
            let sides = DISTANT_SIDES.map(|it| {
                (
                    it,
                    Link {
                        wander: WANDER,
                        ..link
                    },
                )
            });
            let rates = match case.lost_ppm {
                0 => in_turns(servers, folder, &sides, case).await,
                _ => lasting(servers, folder, &sides, case).await,
            };
            distant.push((case, rates));
        } else {
            in_turns(servers, folder, &SIDES.map(|it| (it, link)), case).await;
        }
    }
    if distant.len() == CASES.into_iter().filter(is_distant).count() {
        let file = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../docs/benchmarks/network.svg"
        );
        crate::plot::draw(file, &DISTANT_SIDES.map(|it| it.0), &distant).expect("a plot");
    }
}

/// What jumbo frames and compression gain on devices without offloads.
pub(crate) async fn jumbo(servers: &Runtime, folder: &Path) {
    for case in CASES.into_iter().take(3) {
        let link = Link {
            offloads: false,
            ..Link::of(case)
        };
        let jumbo = (
            ("conveyor-raft, MTU 9000", SIDES[0].1),
            Link {
                mtu: JUMBO_MTU,
                ..link
            },
        );
        in_turns(
            servers,
            folder,
            &[(SIDES[0], link), (SIDES[1], link), jumbo],
            case,
        )
        .await;
    }
}

pub(crate) async fn loopback(servers: &Runtime, folder: &Path) {
    for case in [1, 64, 1024].map(|clients| case(0, 0, clients, 128)) {
        let sides = [0, 2, 3].map(|nth| (SIDES[nth], Link::of(case)));
        in_turns(servers, folder, &sides, case).await;
    }
}
