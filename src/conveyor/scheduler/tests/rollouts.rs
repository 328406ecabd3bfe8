//! Pods that replace others, and tables that went astray.

use super::world::{LOST_US, World, chain, generic};
use super::{DAILY, daily};
use crate::conveyor::admission::longest_lost;
use crate::router::RouterCommand;

pub(super) fn running() -> World {
    let mut world = super::running();
    world.apply(RouterCommand::UseLevel3 {});
    world
}

pub(super) fn start_at(world: &mut World, id: &str, endpoint: &str, kind: &str) {
    world.sidecars.retain(|_, sidecar| sidecar.endpoint != endpoint);
    world.register_at(id, endpoint, vec![generic(kind)]);
    world.schedule(None);
    world.answer_registration(id);
}

pub(super) fn drain(world: &mut World, id: &str) {
    let (sidecar_id, undo) = (id.to_owned(), false);
    world.apply(RouterCommand::DrainSidecar { sidecar_id, undo });
}

pub(super) fn pipelines(world: &mut World, count: usize, sink: &str) {
    for nth in 0..count {
        world.put(&chain(&format!("shop/p{nth}"), &["orders", sink]));
    }
}

#[test]
fn a_source_at_a_targets_address_waits_only_with_the_pipelines_of_that_target() {
    for fate in ["displaced", "removed", "moved"] {
        let mut world = running();
        pipelines(&mut world, 1, "archive");
        world.start("shop/mask-1", [generic("transform")]);
        match fate {
            "removed" => _ = world.apply(RouterCommand::deregister_sidecar("shop/mask-0")),
            "moved" => start_at(&mut world, "shop/mask-0", "new:1", "transform"),
            _ => {}
        }
        world.elect();
        start_at(&mut world, "shop/orders-1", "shop/mask-0:1", "source");
        assert!(world.shown("shop/orders-1").keys().eq(["shop/p0"]), "{fate}");
        world.run(35, |world| assert!(daily(world).is_none_or(|path| path.contains("mask"))));
        assert!(world.path("shop/orders-1", DAILY).is_some(), "{fate}");
    }
}

#[test]
fn a_successor_at_the_same_address_runs_the_same_stage_at_once() {
    for mut world in [running(), super::running()] {
        start_at(&mut world, "shop/mask-1", "shop/mask-0:1", "transform");
        world.elect();
        world.run(40, |world| assert_eq!(daily(world), Some("shop/mask-1")));
    }
}

#[test]
fn a_stage_with_the_same_id_and_another_service_is_another_stage() {
    let mut world = running();
    world.put(&chain(DAILY, &["orders", "sort", "archive"]));
    start_at(&mut world, "shop/sort-0", "shop/mask-0:1", "transform");
    assert_eq!(daily(&world), None);
    world.run(40, |_| {});
    assert_eq!(daily(&world), Some("shop/sort-0"));
}

#[test]
fn heartbeats_do_not_bring_a_displaced_sidecar_back_but_a_registration_does() {
    let mut world = running();
    start_at(&mut world, "shop/mask-1", "http://SHOP/mask-0:1/", "transform");
    world.apply(RouterCommand::ClaimEndpoint { sidecar_id: "shop/mask-0".into(), if_vacant: true });
    let loads = |world: &World| ["shop/mask-0", "shop/mask-1"].map(|id| world.load(id));
    world.run(60, |world| assert_eq!(loads(world), [0, 1]));
    assert!(world.sidecars["shop/mask-0"].tables.is_empty());
    world.start("shop/mask-0", [generic("transform")]);
    assert_eq!(loads(&world), [1, 0]);
    for id in ["shop/mask-0", "shop/mask-1"] {
        world.apply(RouterCommand::deregister_sidecar(id));
    }
    assert!(world.state().coordination.endpoint_holders.is_empty());
}

#[test]
fn a_pod_that_stops_unannounced_is_left_within_25_seconds() {
    for phase in 0..30 {
        let mut world = running();
        world.run(phase % 10, |_| {});
        let is_late = phase >= 20;
        if (10..20).contains(&phase) {
            drain(&mut world, "shop/mask-0");
        }
        world.sidecars.remove("shop/mask-0");
        world.run(if is_late { 14 } else { 0 }, |_| {});
        world.start("shop/mask-1", [generic("transform")]);
        world.run(if is_late { 10 } else { 23 }, |_| {});
        assert_eq!(daily(&world), Some("shop/mask-1"), "{phase}");
    }
}

#[test]
fn new_sources_do_not_hold_up_a_drain_and_a_registration_ends_it() {
    let mut world = running();
    world.start("shop/mask-1", [generic("transform")]);
    drain(&mut world, "shop/mask-0");
    for nth in 1..=12 {
        world.start(&format!("shop/orders-{nth}"), [generic("source")]);
        world.run(5, |world| {
            let mut sources = world.sidecars.keys().filter(|id| id.contains("orders"));
            assert!(sources.all(|id| world.path(id, DAILY).is_some()));
        });
    }
    assert!(world.sidecars["shop/mask-0"].tables.is_empty());
    world.start("shop/mask-0", [generic("transform")]);
    assert_eq!(world.load("shop/mask-0"), 1);
}

#[test]
fn only_a_lost_sidecar_gives_way() {
    let mut world = running();
    for (id, lost) in [("shop/mask-0", None), ("shop/archive-0", Some("shop/mask-0"))] {
        world.sidecars.remove(id);
        world.run(18, |_| {});
        assert_eq!(longest_lost(world.state(), LOST_US).map(|id| id.as_str()), lost);
    }
}

#[test]
fn a_round_of_checks_mends_all_tables_after_lost_answers_and_a_restore() {
    let mut world = running();
    world.start("shop/lake-0", [generic("sink")]);
    pipelines(&mut world, 150, "archive");
    world.run(80, |_| {});

    let ids: Vec<_> = world.sidecars.keys().cloned().collect();
    let mend = |world: &mut World| {
        assert_ne!(world.sidecars["shop/orders-0"].tables, world.shown("shop/orders-0"));
        for id in &ids {
            (0..151).for_each(|_| assert!(world.heartbeat(id, true) <= 1));
            assert_eq!(world.sidecars[id].tables, world.shown(id), "{id}");
        }
    };

    let backup = world.snapshot();
    pipelines(&mut world, 140, "lake");
    world.apply(RouterCommand::DeletePipeline { pipeline_id: DAILY.into() });
    for _ in 0..20 {
        world.tick();
        ids.iter().for_each(|id| _ = world.heartbeat(id, false));
    }

    // The nodes restart, so only the state remembers the deleted pipeline.
    world.restore(&world.snapshot());
    mend(&mut world);

    world.restore(&backup);
    mend(&mut world);
}

#[test]
fn a_sinks_restart_takes_small_batches_and_then_none_until_it_is_settled() {
    let mut world = running();
    (1..50).for_each(|nth| world.register(&format!("shop/orders-{nth}"), vec![generic("source")]));
    pipelines(&mut world, 40, "archive");
    world.schedule(None);
    start_at(&mut world, "shop/archive-0", "new:1", "sink");
    assert!((128..=256).contains(&world.largest_batch), "{}", world.largest_batch);
    let considered = world.considered;
    world.run(5, |_| {});
    assert_eq!(world.considered, considered);
}

#[test]
fn an_update_that_only_waits_for_a_present_target_is_completed() {
    let mut world = running();
    world.start("shop/refunds-0", [generic("source")]);
    for source in ["orders", "refunds"] {
        world.put(&chain("shop/p", &[source, "archive"]));
        world.schedule(None);
    }
    world.run(35, |_| {});
    assert!(world.path("shop/refunds-0", "shop/p").is_some());
}

#[test]
fn a_sidecar_for_a_stage_that_only_some_sources_could_run_brings_the_others_in() {
    let mut world = World::new();
    world.start("both", ["orders", "archive"]);
    world.start("plain", ["orders"]);
    world.put(&chain(DAILY, &["orders", "archive"]));
    world.run(25, |world| assert_eq!(world.load("plain"), 0));
    world.start("sink", ["archive"]);
    world.run(35, |_| {});
    assert_eq!(world.path("plain", DAILY), Some(vec!["plain", "sink"]));
}

/// Nodes of an earlier release must come to the same state, so only level 3 keeps a revocation after its repetitions.
#[test]
fn the_state_keeps_revocations_only_from_level_3_on() {
    for (mut world, is_kept) in [(super::running(), false), (running(), true)] {
        let pipeline_id = DAILY.into();
        world.apply(RouterCommand::DeletePipeline { pipeline_id });
        world.run(80, |_| {});
        let count = world.state().coordination.heartbeats_since("shop/mask-0", DAILY);
        assert_eq!(count.is_some(), is_kept);
    }
}
