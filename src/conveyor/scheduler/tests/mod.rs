//! The scheduler over a state machine and modelled sidecars.

mod addresses;
mod answers;
mod members;
mod namespaces;
mod rollouts;
mod seeds;
mod silence;
mod world;

use std::collections::BTreeSet;
use std::time::Instant;

use super::running_version;
use crate::conveyor::description::SIDECAR_LABEL;
use crate::conveyor::tests::pipeline;
use crate::router::{LocalService, RouterCommand, StageAssignment, StageTarget};
use world::{World, chain, edge, generic};

const DAILY: &str = "shop/daily";

/// Conveyor's example: one pod for each stage, placed and known to all.
fn running() -> World {
    let mut world = World::new();
    world.start("shop/orders-0", [generic("source")]);
    world.start("shop/mask-0", [generic("transform")]);
    world.start("shop/archive-0", [generic("sink")]);
    world.put(&chain(DAILY, &["orders", "mask", "archive"]));
    world.run(25, |_| {});
    assert_eq!(daily(&world), Some("shop/mask-0"));
    world
}

/// The sidecar that runs the second stage for the source's first replica.
fn daily(world: &World) -> Option<&str> {
    world.path("shop/orders-0", DAILY).map(|path| path[1])
}

fn waits(world: &World) -> Vec<(&str, &str)> {
    let waits = world.state().placement(DAILY).into_iter().flat_map(|placement| &placement.waits);
    waits.map(|wait| (&*wait.stage_id, &*wait.service)).collect()
}

fn version(world: &World) -> u64 {
    running_version(world.state(), &world.state().pipelines[DAILY])
}

#[test]
fn a_stage_goes_to_an_offered_name_then_a_registered_one_then_a_workload() {
    let mut world = running();
    world.start("shop/beside-0", [generic("transform")]);
    let mut register = RouterCommand::register_service("m", "transform", "10.0.0.7:1");
    if let RouterCommand::RegisterService { service_name, labels, lease_ms, .. } = &mut register {
        (*service_name, *lease_ms) = ("mask".into(), 0);
        labels.insert(SIDECAR_LABEL.into(), "shop/beside-0".into());
    }
    world.apply(register);
    world.run(40, |world| assert!(daily(world).is_some()));
    assert_eq!(daily(&world), Some("shop/beside-0"));
    let endpoint = "10.0.0.7:1".to_owned();
    assert_eq!(world.sidecars["shop/beside-0"].tables[DAILY][0].target, StageTarget::Local { endpoint });
    world.start("shop/named-0", ["mask"]);
    world.run(40, |world| assert!(daily(world).is_some()));
    assert_eq!(daily(&world), Some("shop/named-0"));
}

#[test]
fn neither_a_type_alone_nor_a_pod_of_another_namespace_gets_a_stage() {
    for (service, pod, kind, is_found) in [
        ("mask", "shop/mask-pii-75b9c8d4f7-h8r2w", "transform", false),
        ("mask", "shop/mask-75b9c8d4f7-h8r2w", "sink", false),
        ("mask", "bank/mask-75b9c8d4f7-h8r2w", "transform", false),
        ("mask", "/mask-75b9c8d4f7-h8r2w", "transform", true),
        ("transform", "bank/other-0", "transform", false),
        ("transform", "shop/other-0", "transform", true),
    ] {
        let mut world = World::new();
        world.put(&chain(DAILY, &["orders", service, "archive"]));
        world.start("shop/orders-0", [generic("source")]);
        world.start("shop/archive-0", [generic("sink")]);
        world.start(pod, [generic(kind)]);

        assert_eq!(world.state().sidecars_of(DAILY).count(), if is_found { 3 } else { 0 }, "{pod}");
        assert_eq!(waits(&world), Vec::from_iter((!is_found).then_some(("stage-1", service))));
    }
}

#[test]
fn sidecars_give_a_pipeline_up_while_the_host_runs_it() {
    let mut world = running();
    let mut config = chain(DAILY, &["orders", "mask", "archive"]);
    for (runner, expected) in [("host", None), ("sidecars", Some("shop/mask-0"))] {
        config.metadata = [("conveyor-raft/run-by".into(), runner.into())].into();
        world.put(&config);
        world.run(60, |_| {});
        assert_eq!((daily(&world), waits(&world)), (expected, vec![]));
        let described = world.state().pipelines[DAILY].description();
        assert!(described.is_some_and(|description| description.enabled && description.stages == config.stages));
    }
}

#[test]
fn a_pipeline_stops_without_a_stage_and_resumes_at_once_when_it_returns() {
    let mut world = running();
    let report = |health: &str| RouterCommand::UpdateSidecarHeartbeat {
        sidecar_id: "shop/mask-0".into(),
        timestamp: 0,
        health: [("transform".into(), health.into())].into(),
    };
    world.apply(report("unhealthy"));
    world.run(60, |_| {});
    assert_eq!((version(&world), waits(&world)), (0, vec![("stage-1", "mask")]));
    assert!(world.sidecars["shop/orders-0"].tables.is_empty());
    world.apply(report("healthy"));
    world.tick();
    assert_eq!((version(&world), waits(&world)), (1, vec![]));
}

#[test]
fn an_update_that_cannot_be_placed_leaves_the_old_version_running_and_repairs_it() {
    let mut world = running();
    world.put(&chain(DAILY, &["orders", "mask-v2", "archive"]));
    world.run(20, |world| assert_eq!(daily(world), Some("shop/mask-0")));
    assert_eq!((version(&world), waits(&world)), (1, vec![("stage-1", "mask-v2")]));
    world.sidecars.remove("shop/mask-0");
    world.start("shop/mask-1", [generic("transform")]);
    world.run(45, |_| {});
    assert_eq!((version(&world), daily(&world)), (1, Some("shop/mask-1")));
    world.start("shop/mask-v2-0", [generic("transform")]);
    world.run(40, |world| assert!(daily(world).is_some()));
    assert_eq!((version(&world), daily(&world)), (2, Some("shop/mask-v2-0")));
}

#[test]
fn a_drained_sidecar_gives_its_stage_away_without_a_refused_batch_or_keeps_it() {
    let mut world = running();
    let sidecar_id = "shop/mask-0".to_owned();
    world.apply(RouterCommand::DrainSidecar { sidecar_id, undo: false });
    world.run(30, |world| assert_eq!(daily(world), Some("shop/mask-0")));
    world.start("shop/mask-1", [generic("transform")]);
    world.run(60, |world| assert!(daily(world).is_some()));
    assert_eq!((daily(&world), world.load("shop/mask-0")), (Some("shop/mask-1"), 0));
}

#[test]
fn the_stage_of_a_lost_sidecar_goes_to_one_that_was_heard_from_lately() {
    let mut world = running();
    world.start("shop/mask-1", [generic("transform")]);
    world.sidecars.remove("shop/mask-1");
    world.run(12, |_| {});
    world.sidecars.remove("shop/mask-0");
    world.start("shop/mask-2", [generic("transform")]);
    world.run(45, |world| assert_eq!(world.load("shop/mask-1"), 0));
    assert_eq!(daily(&world), Some("shop/mask-2"));
}

#[test]
fn work_spreads_to_newcomers_gradually_and_stays_in_an_even_fleet() {
    let mut world = World::new();
    world.start("shop/orders-0", [generic("source")]);
    world.start("shop/archive-0", [generic("sink")]);
    let pipelines: Vec<_> = (0..100).map(|nth| format!("shop/p{nth}")).collect();
    pipelines.iter().for_each(|id| world.put(&chain(id, &["orders", "archive"])));
    world.run(25, |_| {});

    (1..4).for_each(|nth| world.start(&format!("shop/archive-{nth}"), [generic("sink")]));
    world.run(5, |_| {});
    assert!((1..=15).contains(&world.moves), "{}", world.moves);

    world.run(115, |world| {
        assert!(pipelines.iter().all(|id| world.path("shop/orders-0", id).is_some()));
    });
    assert_eq!([0, 1, 2, 3].map(|nth| world.load(&format!("shop/archive-{nth}"))), [25; 4]);

    let before = (world.commands, world.moves);
    world.elect();
    world.run(30, |_| {});
    assert_eq!(before, (world.commands, 75));
}

#[test]
fn the_replicas_of_a_source_spread_over_those_behind_it_also_after_some_have_gone() {
    let mut world = running();
    (1..6).for_each(|nth| world.start(&format!("shop/orders-{nth}"), [generic("source")]));
    (1..3).for_each(|nth| world.start(&format!("shop/mask-{nth}"), [generic("transform")]));
    for (gone, seconds, each) in [(&[][..], 50, 2), (&[1, 2, 4], 1220, 1)] {
        gone.iter().for_each(|nth| drop(world.sidecars.remove(&format!("shop/orders-{nth}"))));
        world.run(seconds, |_| {});
        let sources = world.sidecars.keys().filter(|id| id.contains("orders"));
        let masks: Vec<_> = sources.map(|id| world.path(id, DAILY).expect("acknowledged")[1]).collect();
        let count = |nth| masks.iter().filter(|id| **id == format!("shop/mask-{nth}")).count();
        assert_eq!([0, 1, 2].map(count), [each; 3]);
    }
}

#[test]
fn a_sidecar_with_two_sources_gets_the_stages_of_both_or_no_table() {
    let mut world = World::new();
    let mut config = chain(DAILY, &["orders", "mask", "archive", "refunds"]);
    config.stages[3].stage_type = config.stages[0].stage_type;
    config.edges[2] = edge(3, 2);
    world.put(&config);

    for service in ["orders", "mask", "archive", "refunds"] {
        world.start(service, [service]);
    }
    world.start("both", ["orders", "refunds"]);

    world.run(25, |_| {});
    assert_eq!(world.path("refunds", DAILY), Some(vec!["archive", "refunds"]));
    assert_eq!(world.path("both", DAILY), Some(vec!["both", "mask", "archive", "both"]));

    // The drained sidecar stays the only replica of one source, and leaves the other.
    let (sidecar_id, undo) = ("both".to_owned(), false);
    world.apply(RouterCommand::DrainSidecar { sidecar_id, undo });
    world.sidecars.remove("refunds");
    world.run(50, |world| assert!(world.path("both", DAILY).is_none_or(|path| path.contains(&"mask"))));
}

#[test]
fn log_and_snapshot_grow_with_sidecars_plus_pipelines() {
    let sizes = |sidecars: usize, pipelines: usize| {
        let mut world = World::new();
        world.register("shop/archive-0", vec![generic("sink")]);
        for nth in 0..sidecars {
            let local_endpoint = format!("127.0.0.1:{nth}");
            let own = LocalService { local_endpoint, ..generic("source") };
            world.register(&format!("shop/orders-{nth}"), vec![own]);
        }
        (0..pipelines).for_each(|nth| world.put(&chain(&format!("shop/p{nth}"), &["orders", "archive"])));
        world.schedule(None);
        assert_eq!(world.load("shop/orders-7"), pipelines);
        [world.bytes, world.snapshot().len()]
    };
    let (small, large) = (sizes(20, 10), sizes(200, 100));
    assert!((0..2).all(|nth| large[nth] < 11 * small[nth]), "{small:?}, {large:?}");
}

/// `CONVEYOR_SCHEDULER_PIPELINES=2000` makes 10,000 sidecars, and `--nocapture` shows the time.
#[test]
fn one_sidecar_that_comes_or_goes_concerns_only_its_pipelines() {
    let count = std::env::var("CONVEYOR_SCHEDULER_PIPELINES").map_or(200, |count| count.parse().expect("a number"));
    let mut world = World::new();
    for nth in 0..count {
        let names = ["orders", "mask", "archive"].map(|service| format!("{service}-{}", nth / 10));
        world.put(&chain(&format!("shop/p{nth}"), &names.each_ref().map(String::as_str)));
        for (pod, (name, kind)) in
            [(0, "source"), (1, "transform"), (1, "transform"), (2, "sink"), (2, "sink")].into_iter().enumerate()
        {
            world.register(&format!("shop/{}-{}", names[name], 5 * nth + pod), vec![generic(kind)]);
        }
    }

    let begun = Instant::now();
    world.schedule(None);
    println!("{count} pipelines on {} sidecars: placed in {:?}", 5 * count, begun.elapsed());
    let state = world.state();
    assert!(state.pipelines.values().all(|pipeline| running_version(state, pipeline) == 1));

    let (load, before) = (world.load("shop/mask-0-1"), (world.considered, world.commands));
    world.start("shop/mask-0-999999", [generic("transform")]);
    assert_eq!((world.considered, world.commands), before);
    world.apply(RouterCommand::deregister_sidecar("shop/mask-0-1"));
    world.schedule(None);
    assert!(load > 0);
    assert_eq!((world.considered, world.commands), (before.0 + load, before.1 + load));
}

#[test]
fn tables_of_level_1_are_revoked_before_their_sidecars_get_other_roles() {
    let mut world = World::new();
    let stages = ["read", "mask"];
    for own in stages {
        world.register(own, vec![own.into()]);
        let table = stages.map(|stage| {
            if stage == own {
                StageAssignment::from(stage)
            } else {
                StageAssignment {
                    stage_id: stage.into(),
                    target: StageTarget::Remote { sidecar_id: stage.into(), endpoint: format!("{stage}:1") },
                }
            }
        });
        world.apply(RouterCommand::assign_pipeline("p", own, table));
    }

    world.put(&pipeline("p", &stages));
    world.schedule(None);
    assert_eq!(world.state().sidecars_of("p").count(), 0);
    world.run(35, |_| {});
    assert_eq!(world.path("read", "p"), Some(vec!["mask", "read"]));
}

#[test]
fn only_groups_without_members_and_offsets_go_by_themselves() {
    let mut world = World::new();
    let mut service = RouterCommand::register_service("m", "sink", "e");
    if let RouterCommand::RegisterService { lease_ms, .. } = &mut service {
        *lease_ms = 0;
    }
    world.apply(service);

    for group in ["unused", "with-offsets", "with-members"] {
        let lines = [
            r#"{"JoinGroup":{"service_id":"m","group_id":#,"stage_id":"s"}}"#,
            r#"{"CommitGroupOffset":{"group_id":"with-offsets","source_id":"s","partition":0,"offset":1}}"#,
            r#"{"LeaveGroup":{"service_id":"m","group_id":#}}"#,
        ];
        for line in &lines[..if group == "with-members" { 1 } else { 3 }] {
            let line = crate::router::json::parse_line(&line.replace('#', &format!("{group:?}")));
            world.apply(line.expect("parses").expect("one").command);
        }
    }

    for (seconds, count) in [(25, 3), (10, 2)] {
        world.run(seconds, |_| {});
        assert_eq!(world.state().groups.len(), count);
    }
    let left: BTreeSet<&str> = world.state().groups.keys().map(|id| &**id).collect();
    assert_eq!(left, ["with-members", "with-offsets"].into());
}
