//! The load of Conveyor as it is shipped: a heartbeat of each sidecar every 10 s, and the operator's reconciles.

use crate::calls::{Call, REPLICAS, create_pipeline};
use crate::generator::{Fleet, IN_FLIGHT};
use crate::load::observe;
use crate::options::{Options, Side};
use crate::table::{Table, thousands};

const SIDECARS_PER_PIPELINE: u32 = 20;
/// The most replicas that a stage behind the source gets.
const TARGETS: u32 = 16;
/// The seconds between two heartbeats, in which the whole fleet is heard once.
const PERIOD: f64 = 10.0;

/// Each situation, with the seconds between two reconciles of a pipeline, and by how many nodes the sidecars
/// have moved. A node does not know which tables a sidecar that comes from another one has, so its answers
/// go through all pipelines.
const SITUATIONS: [(&str, f64, usize); 3] =
    [("steady", 60.0, 0), ("busy operator", 1.0 / 3.0, 0), ("reconnected", 60.0, 1)];

pub(crate) fn run(side: &Side, options: &Options) -> Table {
    let heading = [
        "pipelines with the same sidecars",
        "situation",
        "calls a second",
        "refused",
        "p50 and p99, ms",
        "cores of all nodes",
        "of the busiest",
        "memory of a node, MiB",
    ];
    let sharing: &[u32] = if options.is_test { &[2] } else { &[1, 10] };
    let rows = sharing.iter().flat_map(|sharing| measure(side, *sharing, options));
    Table::new(&heading, rows)
}

/// The assignments of one pipeline on each pool.
fn assignments(sidecars: u32, pools: u32) -> u32 {
    let mut replicas = vec![[0; 3]; pools as usize];
    for sidecar in 0..sidecars as usize {
        let pool = sidecar / REPLICAS.len() % pools as usize;
        replicas[pool][REPLICAS[sidecar % REPLICAS.len()]] += 1;
    }
    let used = |[sources, transforms, sinks]: [u32; 3]| sources + transforms.min(TARGETS) + sinks.min(TARGETS);
    replicas.into_iter().map(used).sum()
}

/// Each pool of sidecars offers the stages of `sharing` pipelines.
fn measure(side: &Side, sharing: u32, options: &Options) -> [Vec<String>; 3] {
    let sidecars = options.connections as u32;
    let pools = sidecars.div_ceil(SIDECARS_PER_PIPELINE * sharing);
    let pipelines = 0..pools * sharing;
    let mut fleet = Fleet::start(side, options);
    fleet.add_bare_sidecars(sidecars, pools);
    let creations = pipelines.clone().map(|pipeline| create_pipeline(pipeline, pipeline % pools));
    fleet.command(creations, IN_FLIGHT);
    fleet.await_assignments(assignments(sidecars, pools) * sharing);
    let seconds = if options.is_test { options.seconds } else { PERIOD };
    // The first heartbeats deliver the new tables.
    fleet.run_for(seconds);
    SITUATIONS.map(|(situation, period, moved)| {
        fleet.moved = moved;
        let reconciles = pipelines.clone().flat_map(|pipeline| Call::reconcile(pipeline, pools));
        fleet.repeat(reconciles, period);
        let rate = f64::from(sidecars) / PERIOD + 2.0 * f64::from(pipelines.end) / period;
        let point = observe(&mut fleet, rate, seconds);
        let [p50, p99] = [50, 99].map(|percent| point.calls.percentile(percent) * 1e3);
        vec![
            sharing.to_string(),
            situation.to_owned(),
            thousands(point.calls.answered),
            thousands(point.calls.refused() as f64),
            format!("{p50:.0} and {p99:.0}"),
            format!("{:.2}", point.nodes.iter().sum::<f64>()),
            format!("{:.2}", point.nodes.into_iter().fold(0.0, f64::max)),
            thousands(point.memory / f64::from(1 << 20)),
        ]
    })
}
