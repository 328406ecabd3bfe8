//! The time in which new pipelines are placed on a registered fleet.

use crate::calls::{REPLICAS, create_pipeline};
use crate::generator::{Fleet, IN_FLIGHT, SET_UP_TIMEOUT};
use crate::options::{Options, Side};
use crate::report::{Table, thousands};
use crate::servers::NODES;

/// The seconds between two counts of the assignments. A count takes a node time for each sidecar.
const INTERVAL: f64 = 0.02;

pub(crate) fn run(side: &Side, options: &Options) -> Table {
    let sidecars = options.pipelines * REPLICAS.len() as u32;
    let mut fleet = Fleet::start(side, options);
    let start = fleet.now();
    fleet.add_bare_sidecars(sidecars);
    let registered = fleet.now() - start;
    fleet.run_for(options.warm_up());

    let start = fleet.now();
    fleet.command((0..options.pipelines).map(create_pipeline), IN_FLIGHT);
    let created = fleet.now() - start;
    // Every sidecar offers a service that exactly one pipeline needs.
    for node in 0..NODES {
        while let count = fleet.metric(node, "assignments")
            && count != u64::from(sidecars)
        {
            let is_in_time = fleet.now() < start + SET_UP_TIMEOUT;
            assert!(is_in_time, "{count} assignments for {sidecars} sidecars");
            fleet.run_for(INTERVAL);
        }
    }
    let placed = fleet.now() - start;

    let [sidecars, pipelines] = [sidecars, options.pipelines].map(|it| thousands(it.into()));
    let rows = [
        (format!("{sidecars} sidecars are registered"), registered),
        (
            format!("{pipelines} pipelines of three stages are created"),
            created,
        ),
        (
            "they are created and placed, on every node".to_owned(),
            placed,
        ),
    ];
    let rows = rows.map(|(what, seconds)| (what, format!("in {seconds:.2} s")));
    Table::of_pairs(["placement", &side.name], rows)
}
