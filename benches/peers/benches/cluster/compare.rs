//! Commits a second of several libraries, which take turns.

use std::path::Path;
use std::time::Duration;

use conveyor_raft::CongestionControl::{Cubic, LossTolerant};
use tokio::runtime::Runtime;

use crate::cases::{CASES, Case, DISTANT, case};
use crate::forwarder::{JUMBO_MTU, MTU};
use crate::sides::{Library, Side, Turn};

/// A side's name, its library, and the MTU of its network.
type Named = (&'static str, Library, u16);

const OURS: Named = ("conveyor-raft", Library::Ours(LossTolerant), MTU);
const OPENRAFT: Named = ("openraft, TCP Cubic", openraft("cubic", false), MTU);
const OVER_NETWORK: [Named; 5] = [
    OURS,
    OPENRAFT,
    ("openraft, TCP Cubic, TLS", openraft("cubic", true), MTU),
    ("openraft, TCP BBR", openraft("bbr", false), MTU),
    ("conveyor-raft, plain Cubic", Library::Ours(Cubic), MTU),
];

const fn openraft(tcp: &'static str, tls: bool) -> Library {
    Library::Openraft { tcp, tls }
}

/// The lowest, the median and the highest value.
fn spread(turns: &[Turn], of: fn(&Turn) -> f64) -> [f64; 3] {
    let mut values: Vec<_> = turns.iter().map(of).collect();
    values.sort_by(f64::total_cmp);
    [0, values.len() / 2, values.len() - 1].map(|nth| values[nth])
}

/// Prints a line for each library, and returns their median rates.
async fn in_turns(servers: &Runtime, folder: &Path, libraries: &[Named], case: Case) -> Vec<f64> {
    let rounds = std::env::var("PEERS_ROUNDS").map_or(5, |it| it.parse().expect("a number"));
    let turn = match case.round_trip_ms {
        0 | 1 => [250, 750],
        _ => [500, 1500],
    };
    let (turn, mut sides) = (turn.map(Duration::from_millis), Vec::new());
    for (_, library, mtu) in libraries {
        let mut side = Side::start(servers, folder, *library, case, *mtu).await;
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
    for ((name, library, _), (side, turns)) in libraries.iter().zip(sides) {
        let [low, rate, high] = spread(&turns, |it| it.per_second);
        let [_, p99, _] = spread(&turns, |it| it.p99_ms);
        print!("{case}: {name}: {rate:.0} commits/s ({low:.0} to {high:.0}), p99 {p99:.1} ms");
        match library {
            // It runs in another process.
            Library::Hashicorp => println!(),
            _ => println!(", {:.1} µs each", spread(&turns, |it| it.processor_us)[1]),
        }
        rates.push(rate);
        side.finish().await;
    }
    rates
}

/// Measures these rows of the table, counted from 1, or all. Draws the plot if they include those between regions.
pub(crate) async fn network(servers: &Runtime, folder: &Path, rows: &[usize]) {
    let (mut distant, is_distant) = (Vec::new(), |case: &Case| case.round_trip_ms > 1);
    for (row, case) in (1..).zip(CASES) {
        if rows.is_empty() || rows.contains(&row) {
            // On the short link the processor is the limit, so one kind of congestion control is enough.
            let count = if is_distant(&case) {
                OVER_NETWORK.len()
            } else {
                3
            };
            let rates = in_turns(servers, folder, &OVER_NETWORK[..count], case).await;
            distant.extend(is_distant(&case).then_some((case, rates)));
        }
    }
    if distant.len() == CASES.into_iter().filter(is_distant).count() {
        let file = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../docs/benchmarks/network.svg"
        );
        crate::plot::draw(file, &OVER_NETWORK.map(|it| it.0), &distant).expect("a plot");
    }
}

/// The rows of the table with jumbo frames, beside conveyor-raft without them.
pub(crate) async fn jumbo(servers: &Runtime, folder: &Path) {
    let libraries = [
        OURS,
        ("conveyor-raft, jumbo", OURS.1, JUMBO_MTU),
        ("openraft, TCP Cubic, jumbo", OPENRAFT.1, JUMBO_MTU),
    ];
    for case in CASES {
        in_turns(servers, folder, &libraries, case).await;
    }
}

/// Tells a limit of the protocol from one of the machine: fewer clients and a longer round trip both take less
/// processor time, but the latter keeps as many bytes in flight.
pub(crate) async fn limit(servers: &Runtime, folder: &Path) {
    for (round_trip_ms, clients) in [(30, 256), (30, 512), (30, 1024), (60, 1024)] {
        let case = case(round_trip_ms, 0, clients, DISTANT.bytes);
        let rates = in_turns(servers, folder, &[OURS, OPENRAFT], case).await;
        let limit = clients as f64 * 1e3 / round_trip_ms as f64;
        let [ours, theirs] = [0, 1].map(|nth| rates[nth] / limit * 100.0);
        println!("{case}: {ours:.0} % and {theirs:.0} % of the limit of {limit:.0}");
    }
}

pub(crate) async fn loopback(servers: &Runtime, folder: &Path) {
    let mut libraries = vec![OURS, ("openraft", OPENRAFT.1, MTU)];
    match crate::hashicorp::program() {
        Ok(_) => libraries.push(("hashicorp/raft", Library::Hashicorp, MTU)),
        Err(why) => eprintln!("hashicorp/raft is skipped: it {why}"),
    }
    for clients in [1, 64, 1024] {
        in_turns(servers, folder, &libraries, case(0, 0, clients, 128)).await;
    }
}
