//! The router's gRPC writes as a benchmark of criterion.
//!
//! The calls are those of the part `load`, but in a closed loop, since the search for a rate with a good p99 takes
//! minutes. The connections fit the usual limit of 1,024 open files.

use std::time::Duration;

use criterion::Throughput;

use crate::generator::Fleet;
use crate::harness::{self, short};
use crate::options::Options;
use crate::overload::rate_at;

/// The seconds for which the fleet calls in one iteration.
const ITERATION: f64 = 0.25;

pub(crate) fn track(prepare: impl Fn(usize)) {
    let (sidecars, in_flight) = if short() { (12, 4) } else { (900, 1024) };
    let start = || {
        let options = Options::with_sides(short(), "ours");
        let connections = options.overload_connections;
        prepare(connections);
        let mut fleet = Fleet::start_with(&options.sides[0], &options, connections, &[]);
        fleet.add_sidecars_with_leases(sidecars);
        fleet
    };
    let mut criterion = harness::criterion(10, 12);
    let mut fleet = None;
    let mut group = harness::group(&mut criterion, "headline");
    group.throughput(Throughput::Elements(1));
    group.bench_function("router", |bencher| {
        let fleet = fleet.get_or_insert_with(start);
        bencher.iter_custom(|count| {
            // On busy cores, a short run may see no answer at all.
            let rate = rate_at(fleet, in_flight, ITERATION * count as f64).max(1.0);
            Duration::from_secs_f64(count as f64 / rate)
        });
    });
}
