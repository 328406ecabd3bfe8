//! The addresses to which a lost source may still send batches.

use super::rollouts::{drain, running, start_at};
use super::world::{World, chain, generic};
use super::{DAILY, daily, version};
use crate::router::RouterCommand;

const HUNG: &str = "shop/orders-0";
const LIVE: &str = "shop/orders-1";
const FREED: &str = "shop/archive-0:1";

/// One of two sources hangs in a heartbeat, and goes on passing records.
fn hanging() -> World {
    let mut world = running();
    world.start(LIVE, [generic("source")]);
    world.run(25, |_| {});
    world.sidecars.get_mut(HUNG).expect("runs").silent_until = u64::MAX;
    world
}

/// The sink's pod is replaced by one at another address.
fn replace_sink(world: &mut World) {
    world.sidecars.remove("shop/archive-0");
    world.start("shop/archive-1", [generic("sink")]);
}

/// The workloads that an acknowledged batch passes.
fn workloads<'a>(world: &'a World, source: &str) -> Option<Vec<&'a str>> {
    let path = world.path(source, DAILY)?;
    let mut names: Vec<_> = path.into_iter().map(|id| id["shop/".len()..].split('-').next().expect("a name")).collect();
    names.sort_unstable();
    Some(names)
}

fn passes_each_once_or_is_refused(world: &World) {
    for source in [HUNG, LIVE] {
        assert!(workloads(world, source).is_none_or(|names| names == ["archive", "mask", "orders"]), "{source}");
    }
}

#[test]
fn no_other_stage_gets_an_address_to_which_a_lost_source_may_send() {
    for (newcomer, kind) in [("shop/mask-1", "transform"), ("shop/orders-2", "source")] {
        for event in ["none", "drained sink", "removed sink", "drained source", "successor", "recreated"] {
            let mut world = hanging();
            match event {
                "drained sink" => {
                    world.start("shop/archive-2", [generic("sink")]);
                    drain(&mut world, "shop/archive-0");
                    world.run(70, |_| {});
                }
                "removed sink" => _ = world.apply(RouterCommand::deregister_sidecar("shop/archive-0")),
                "drained source" => drain(&mut world, HUNG),
                "successor" => world.start("shop/orders-3", [generic("source")]),
                "recreated" => _ = world.apply(RouterCommand::DeletePipeline { pipeline_id: DAILY.into() }),
                _ => {}
            }
            replace_sink(&mut world);
            world.run(80, |_| {});
            world.elect();

            if event == "recreated" {
                world.put(&chain(DAILY, &["orders", "mask", "archive"]));
            }
            start_at(&mut world, newcomer, FREED, kind);
            world.run(60, passes_each_once_or_is_refused);
            assert_eq!(world.load(newcomer), 0, "{newcomer}, {event}");
            assert!(world.path(LIVE, DAILY).is_some(), "{newcomer}, {event}");
        }
    }
}

#[test]
fn an_address_is_free_once_the_source_is_back_or_known_to_be_gone() {
    for end in ["back", "removed", "displaced", "long lost"] {
        let mut world = hanging();
        replace_sink(&mut world);
        world.sidecars.remove("shop/mask-0");
        start_at(&mut world, "shop/mask-1", FREED, "transform");
        world.run(70, passes_each_once_or_is_refused);
        let waits = &world.state().placement(DAILY).expect("placed").waits;
        assert!(waits[0].reason.contains(HUNG) && waits[0].reason.contains("sidecars remove"), "{waits:?}");

        match end {
            "back" => world.sidecars.get_mut(HUNG).expect("runs").silent_until = 0,
            "removed" => {
                world.sidecars.remove(HUNG);
                world.apply(RouterCommand::deregister_sidecar(HUNG));
            }
            "displaced" => start_at(&mut world, "shop/other-0", "shop/orders-0:1", "sink"),
            _ => {
                world.sidecars.remove(HUNG);
                world.run(1130, |_| {});
            }
        }
        world.run(45, passes_each_once_or_is_refused);
        assert!(world.path(LIVE, DAILY).is_some(), "{end}");
    }
}

#[test]
fn a_reserved_address_serves_the_same_workload_at_once_and_stays_reserved() {
    let mut world = hanging();
    world.sidecars.remove("shop/archive-0");
    world.apply(RouterCommand::DisablePipeline { pipeline_id: DAILY.into() });
    world.run(70, |_| {});
    world.elect();
    world.apply(RouterCommand::EnablePipeline { pipeline_id: DAILY.into() });
    start_at(&mut world, "shop/archive-2", FREED, "sink");
    world.run(11, passes_each_once_or_is_refused);
    assert!(world.path(LIVE, DAILY).is_some() && world.path(HUNG, DAILY).is_some());

    world.start("shop/archive-1", [generic("sink")]);
    start_at(&mut world, "shop/mask-1", FREED, "transform");
    world.run(90, passes_each_once_or_is_refused);
    assert_eq!(world.load("shop/mask-1"), 0);
}

#[test]
fn a_lost_source_holds_up_no_update_that_renumbers_the_stages() {
    let mut world = hanging();
    world.run(35, |_| {});
    world.start("shop/sort-0", [generic("transform")]);
    world.put(&chain(DAILY, &["orders", "sort", "mask", "archive"]));
    world.run(45, |_| {});
    assert_eq!(version(&world), 2);
    assert_eq!(workloads(&world, LIVE), Some(vec!["archive", "mask", "orders", "sort"]));
    assert_eq!(workloads(&world, HUNG), Some(vec!["archive", "mask", "orders"]));
}

#[test]
fn a_lost_target_reserves_no_address() {
    let mut world = running();
    replace_sink(&mut world);
    world.sidecars.remove("shop/mask-0");
    start_at(&mut world, "shop/mask-1", FREED, "transform");
    world.run(55, |_| {});
    assert_eq!(daily(&world), Some("shop/mask-1"));
}
