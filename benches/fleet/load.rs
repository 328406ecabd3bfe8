//! Latency and processor time at rising rates.

use crate::generator::Fleet;
use crate::options::{Options, Side};
use crate::outcomes::{LATENCY_LIMIT, Summary};
use crate::servers::{NODES, processor_seconds};
use crate::table::{Table, thousands};

/// The measurement at one rate.
pub(crate) struct Point {
    pub(crate) offered: f64,
    pub(crate) sidecars: u32,
    pub(crate) calls: Summary,
    /// The processors that each node and the generator kept busy.
    pub(crate) nodes: [f64; NODES],
    generator: f64,
    /// The bytes of the largest node.
    pub(crate) memory: f64,
    /// The terms that began meanwhile.
    terms: u64,
}

impl Point {
    fn is_sustained(&self) -> bool {
        self.calls.share_within(LATENCY_LIMIT) >= 0.99
    }

    /// The processor time of all nodes for an answered call, in microseconds.
    pub(crate) fn cost(&self) -> f64 {
        self.nodes.iter().sum::<f64>() * 1e6 / self.calls.answered
    }

    fn print(&self) {
        let calls = &self.calls;
        let each = self.nodes.map(|cores| format!("{cores:.2}")).join("+");
        let mut remarks = calls.reasons();
        if self.terms > 0 {
            remarks += &format!(" ({} new terms)", self.terms);
        }
        println!(
            "{:>8.0} {:>8.0} {:>8} {:>8.1} {:>8.1} {:>7.1}% {:>8.0} {each:>15} {:>9.0} {:>5.0}  {remarks}",
            self.offered,
            calls.answered,
            calls.refused(),
            calls.percentile(50) * 1e3,
            calls.percentile(99) * 1e3,
            calls.share_within(LATENCY_LIMIT) * 100.0,
            self.cost(),
            self.generator * 1e6 / self.offered,
            self.memory / f64::from(1 << 20),
        );
    }
}

/// One cluster at rising rates.
pub(crate) struct Sweep {
    pub(crate) side: String,
    pub(crate) points: Vec<Point>,
    pub(crate) connection_memory: f64,
}

impl Sweep {
    /// The highest rate that was sustained.
    pub(crate) fn best(&self) -> Option<&Point> {
        self.points.iter().rfind(|point| point.is_sustained())
    }

    /// The most calls a second that were answered, however late.
    pub(crate) fn peak(&self) -> f64 {
        let answered = self.points.iter().map(|point| point.calls.answered);
        answered.fold(0.0, f64::max)
    }
}

/// Measures the sides alternately, and returns for each the round with the median result.
pub(crate) fn run(options: &Options) -> Vec<Sweep> {
    let mut sides: Vec<Vec<Sweep>> = options.sides.iter().map(|_| Vec::new()).collect();
    for _ in 0..options.rounds {
        for (side, rounds) in options.sides.iter().zip(&mut sides) {
            rounds.push(sweep(side, options));
        }
    }
    let median = |mut rounds: Vec<Sweep>| {
        rounds.sort_by_key(|sweep| sweep.best().map(|point| point.offered as u64));
        rounds.swap_remove((rounds.len() - 1) / 2)
    };
    sides.into_iter().map(median).collect()
}

fn sweep(side: &Side, options: &Options) -> Sweep {
    let mut fleet = Fleet::start(side, options);
    println!("\n{}: {} connections, {:.1} KiB each", side.name, options.connections, fleet.connection_memory / 1024.0);
    println!(" offered answered  refused   p50 ms   p99 ms in 50 ms  µs/call      processors generator   MiB");
    let mut points: Vec<Point> = Vec::new();
    for &rate in &options.rates {
        fleet.grow_to(rate);
        fleet.offer(rate);
        fleet.run_for(options.warm_up());
        let point = observe(&mut fleet, rate, options.seconds);
        point.print();
        // A single stall can spoil a rate below the cluster's limit, so one such rate does not end the sweep.
        let is_second = !point.is_sustained() && points.last().is_some_and(|last| !last.is_sustained());
        let is_saturated = point.calls.share_within(LATENCY_LIMIT) < 0.5;
        let has_collapsed = point.calls.answered < 0.75 * rate;
        points.push(point);
        if is_saturated && (is_second || has_collapsed) {
            break;
        }
    }
    Sweep { side: side.name.clone(), points, connection_memory: fleet.connection_memory }
}

/// Measures a fleet that offers `rate` calls a second, and then ends that load.
pub(crate) fn observe(fleet: &mut Fleet, rate: f64, seconds: f64) -> Point {
    let read_clocks = |fleet: &Fleet| {
        let own = processor_seconds(std::process::id());
        (fleet.now(), fleet.servers.processor_seconds(), own)
    };
    let first_term = fleet.term();
    let (start, nodes_before, own_before) = read_clocks(fleet);
    fleet.run_for(seconds);
    let (end, nodes, own) = read_clocks(fleet);
    let memory = fleet.servers.memory().into_iter().fold(0.0, f64::max);
    Point {
        offered: rate,
        sidecars: fleet.sidecars,
        calls: Summary::of(&fleet.finish(), start..end),
        nodes: std::array::from_fn(|node| (nodes[node] - nodes_before[node]) / (end - start)),
        generator: (own - own_before) / (end - start),
        memory,
        terms: fleet.term() - first_term,
    }
}

/// The highest rate that each side sustained.
pub(crate) fn summary(sweeps: &[Sweep]) -> Table {
    let rows = sweeps.iter().map(|sweep| {
        let of_best = |cell: fn(&Point) -> String| sweep.best().map_or("none".to_owned(), cell);
        vec![
            sweep.side.clone(),
            of_best(|best| thousands(best.offered)),
            of_best(|best| thousands(best.sidecars.into())),
            of_best(|best| format!("{:.0} µs", best.cost())),
            thousands(sweep.peak()),
            format!("{:.0} KiB", sweep.connection_memory / 1024.0),
        ]
    });
    let heading = [
        "",
        "calls a second with p99 within 50 ms",
        "sidecars that make them",
        "processor time a call at that rate",
        "most calls answered a second",
        "memory a connection",
    ];
    Table::new(&heading, rows)
}
