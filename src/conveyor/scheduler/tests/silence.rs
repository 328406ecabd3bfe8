//! Sidecars that send no heartbeats, but go on passing records.

use super::rollouts::{drain, pipelines, running, start_at};
use super::world::{LOST_US, World, chain, generic};
use super::{DAILY, daily, version};
use crate::conveyor::description::SIDECAR_LABEL;
use crate::conveyor::scheduler::rests_on;
use crate::conveyor::tests::pipeline;
use crate::router::RouterCommand;

fn silence(world: &mut World, id: &str, seconds: u64) {
    world.sidecars.get_mut(id).expect("runs").silent_until = world.second + seconds;
}

/// Every replica of the source has its batches acknowledged, in every pipeline.
fn flows(world: &World) {
    for id in world.sidecars.keys().filter(|id| id.contains("orders")) {
        for pipeline in world.state().pipelines.keys() {
            assert!(world.path(id, pipeline).is_some(), "{pipeline} at {id}");
        }
    }
}

/// Two replicas of the source, each with its own of the transform.
fn doubled() -> World {
    let mut world = running();
    world.start("shop/orders-1", [generic("source")]);
    world.start("shop/mask-1", [generic("transform")]);
    world.run(70, flows);
    world
}

/// Nothing is decided while these sidecars fall silent, another node leads, and they return.
fn changes_nothing(mut world: World, silent: &[&str], resting: &[&str]) {
    let commands = world.commands;
    silent.iter().for_each(|id| silence(&mut world, id, 70));
    world.run(50, flows);
    world.elect();
    world.run(10, flows);
    let found = rests_on(world.state(), DAILY, LOST_US);
    assert_eq!(Vec::from_iter(found.iter().map(|id| &**id)), resting);
    world.run(30, flows);
    assert!(rests_on(world.state(), DAILY, LOST_US).is_empty());
    assert_eq!(world.commands, commands, "{silent:?}");
}

#[test]
fn silence_alone_changes_no_table() {
    let all = ["shop/archive-0", "shop/mask-0", "shop/orders-0"];
    for silent in [&all[..1], &all[2..], &all] {
        changes_nothing(running(), silent, silent);
    }
    let sources = ["shop/orders-0", "shop/orders-1"];
    changes_nothing(doubled(), &sources[..1], &[]);
    changes_nothing(doubled(), &sources, &sources);
}

#[test]
fn a_silent_sidecar_keeps_all_of_several_stages() {
    let stages = ["orders", "mask", "sort", "archive"];
    for config in [chain(DAILY, &stages), pipeline(DAILY, &stages)] {
        for silent in ["orders", "target"] {
            let mut world = World::new();
            world.start("orders", ["orders", "mask"]);
            world.start("target", ["sort", "archive"]);
            world.put(&config);
            world.run(25, |_| {});
            changes_nothing(world, &[silent], &[silent]);
        }
    }
}

#[test]
fn a_silent_sidecar_keeps_its_stage_when_the_registration_of_its_service_ends() {
    let mut world = running();
    let mut register = RouterCommand::register_service("m", "transform", "10.0.0.7:1");
    if let RouterCommand::RegisterService { service_name, labels, .. } = &mut register {
        *service_name = "sort".into();
        labels.insert(SIDECAR_LABEL.into(), "shop/mask-0".into());
    }
    world.apply(register);
    world.put(&chain(DAILY, &["orders", "sort", "archive"]));
    world.run(11, flows);
    silence(&mut world, "shop/mask-0", 100);
    world.run(15, flows);
    world.apply(RouterCommand::deregister_service("m"));
    world.run(50, flows);
    assert_eq!(version(&world), 2);
}

#[test]
fn a_lost_sidecar_gets_no_new_work_and_loses_its_own_for_any_other_cause() {
    for (id, replica, kind) in
        [("shop/mask-0", "shop/mask-1", "transform"), ("shop/orders-0", "shop/orders-1", "source")]
    {
        for cause in ["replica", "address", "address at level 2", "drain", "removal"] {
            let mut world = if cause.ends_with('2') { super::running() } else { running() };
            world.sidecars.remove(id);
            world.run(35, |_| {});
            world.put(&chain("shop/new", &["orders", "mask", "archive"]));
            world.tick();
            assert_eq!((world.load(id), version(&world)), (1, 1));
            match cause {
                "replica" => world.start(replica, [generic(kind)]),
                "drain" => drain(&mut world, id),
                "removal" => _ = world.apply(RouterCommand::deregister_sidecar(id)),
                _ => start_at(&mut world, "shop/other-0", &format!("{id}:1"), "sink"),
            }
            world.schedule(None);
            assert!(rests_on(world.state(), DAILY, LOST_US).is_empty(), "{cause}");
            world.run(22, |_| {});
            let loads = [id, "shop/archive-0"].map(|sidecar| world.load(sidecar));
            assert_eq!(loads, [0, 2 * usize::from(cause == "replica")], "{id}: {cause}");
        }
    }
}

#[test]
fn routes_return_from_a_replica_that_fell_silent_before_it_got_its_table() {
    let mut world = running();
    world.heartbeat("shop/mask-0", true);
    silence(&mut world, "shop/mask-0", 200);
    world.run(8, flows);
    world.start("shop/mask-1", [generic("transform")]);
    silence(&mut world, "shop/mask-1", 200);
    world.run(6, |_| {});
    assert_eq!(world.load("shop/mask-1"), 1);
    world.run(18, |_| {});
    world.run(60, flows);
}

#[test]
fn a_silent_source_keeps_its_targets_when_work_spreads_but_holds_up_no_drain() {
    let mut world = running();
    pipelines(&mut world, 3, "archive");
    world.run(25, |_| {});
    silence(&mut world, "shop/orders-0", 200);
    world.start("shop/archive-1", [generic("sink")]);
    world.run(70, flows);
    assert_eq!(world.load("shop/archive-1"), 2);
    drain(&mut world, "shop/archive-0");
    world.run(25, |_| {});
    assert_eq!(world.load("shop/archive-0"), 0);
}

#[test]
fn a_silent_source_holds_up_no_update() {
    let mut world = doubled();
    world.sidecars.remove("shop/orders-1");
    world.start("shop/sort-0", [generic("transform")]);
    world.put(&chain(DAILY, &["orders", "sort", "archive"]));
    world.run(50, flows);
    assert_eq!((daily(&world), world.load("shop/mask-1")), (Some("shop/sort-0"), 0));
}

#[test]
fn sources_that_seemed_to_have_a_successor_refuse_nothing_until_they_are_back() {
    let mut world = doubled();
    silence(&mut world, "shop/orders-0", 90);
    silence(&mut world, "shop/orders-1", 90);
    world.start("shop/orders-2", [generic("source")]);
    world.run(80, flows);
    assert_eq!(world.load("shop/orders-1"), 0);
    world.run(60, flows);
}
