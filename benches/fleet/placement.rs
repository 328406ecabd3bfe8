//! The time in which new pipelines are placed on a registered fleet, and what a sink's restart costs other callers.

use crate::calls::{Call, Kind, REPLICAS, create_pipeline, register_replica};
use crate::generator::{Fleet, IN_FLIGHT};
use crate::options::{Options, Side};
use crate::servers::NODES;
use crate::table::{Table, thousands};

pub(crate) fn run(side: &Side, options: &Options) -> Table {
    let sidecars = options.pipelines * REPLICAS.len() as u32;
    let mut fleet = Fleet::start(side, options);
    let start = fleet.now();
    fleet.add_bare_sidecars(sidecars, options.pipelines);
    let registered = fleet.now() - start;
    fleet.run_for(options.warm_up());

    let start = fleet.now();
    fleet.command((0..options.pipelines).map(|pipeline| create_pipeline(pipeline, pipeline)), IN_FLIGHT);
    let created = fleet.now() - start;
    // Every sidecar offers a service that exactly one pipeline needs.
    fleet.await_assignments(sidecars);
    let placed = fleet.now() - start;
    drop(fleet);

    let [sidecars, pipelines] = [sidecars, options.pipelines].map(|count| thousands(count.into()));
    let rows = [
        (format!("{sidecars} sidecars are registered"), registered),
        (format!("{pipelines} pipelines of three stages are created"), created),
        ("they are created and placed, on every node".to_owned(), placed),
    ];
    let rows = rows.map(|(what, seconds)| (what, format!("in {seconds:.2} s")));
    Table::of_pairs(["placement", &side.name], rows.into_iter().chain(restart(side, options)))
}

/// All pipelines share 100 sources, a transform and 16 sinks, one of which returns at a new address.
fn restart(side: &Side, options: &Options) -> [(String, String); 2] {
    let stages = [[0; 100].as_slice(), &[1], &[2; 16]].concat();
    let sidecars = stages.len() as u32;
    let pipelines = options.pipelines.div_ceil(2);
    let mut fleet = Fleet::start(side, options);
    let replicas = (0..).zip(stages).map(|(nth, stage)| register_replica(nth, stage, nth));
    fleet.command(replicas, IN_FLIGHT);
    fleet.keep_alive(0..sidecars, |kind| kind == Kind::Heartbeat);
    fleet.command((0..pipelines).map(|pipeline| create_pipeline(pipeline, 0)), IN_FLIGHT);
    fleet.await_assignments(sidecars * pipelines);

    // The old address is forgotten after two heartbeats, which changes each placement once more.
    let seconds = if options.is_test { 0.2 } else { 30.0 };
    let commit = Call::all_of(0).find(|call| call.kind == Kind::SourceOffset).expect("a call");
    let longest_commit = |fleet: &mut Fleet| {
        let end = fleet.now() + seconds;
        let mut longest = 0.0_f64;
        while let start = fleet.now()
            && start < end
        {
            fleet.command((0..NODES).map(|_| commit.request((start * 1e6) as u64)), NODES);
            longest = longest.max(fleet.now() - start);
            fleet.run_for(0.002);
        }
        format!("{:.0} ms", longest * 1e3)
    };
    let before = longest_commit(&mut fleet);
    fleet.command(std::iter::once(register_replica(sidecars - 1, 2, sidecars)), 1);
    let pipelines = thousands(pipelines.into());
    [
        (format!("longest commit beside {pipelines} pipelines on 100 sources"), before),
        ("the same after one of their sinks restarts".to_owned(), longest_commit(&mut fleet)),
    ]
}
