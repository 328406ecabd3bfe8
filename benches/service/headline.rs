//! Our side of the table, without TLS, as benchmarks of criterion. The loads share one cluster.

use std::time::Duration;

use criterion::Throughput;
use tokio::runtime::Runtime;

use crate::harness::{self, short};
use crate::load::{self, LOADS, Sizes};
use crate::map::MapClient;
use crate::servers::Servers;

/// The name of each of [`LOADS`], and its seconds. Commands get long enough to include a snapshot.
const BENCHMARKS: [(&str, u64); 3] = [("service/commands", 25), ("service/queries", 6), ("service/mixed", 6)];
/// The time for which the callers call in one iteration.
const ITERATION: Duration = Duration::from_millis(100);

pub(crate) fn track(runtime: &Runtime, sizes: Sizes, start: impl Fn() -> (Servers, MapClient)) {
    let mut cluster = None;
    for (load, (name, seconds)) in LOADS.into_iter().zip(BENCHMARKS) {
        let mut criterion = harness::criterion(10, seconds);
        let mut group = harness::group(&mut criterion, "headline");
        group.throughput(Throughput::Elements(1));
        group.bench_function(name, |bencher| {
            let (servers, store) = cluster.get_or_insert_with(|| {
                let (servers, store) = start();
                runtime.block_on(load::fill(&store, sizes.keys));
                (servers, store)
            });
            bencher.iter_custom(|count| {
                let sizes =
                    Sizes { duration: ITERATION * if short() { 0 } else { count as u32 }, snapshots: 0, ..sizes };
                runtime.block_on(load.time_per_call(store, servers, sizes)) * count as u32
            });
            servers.assert_running();
        });
    }
}
