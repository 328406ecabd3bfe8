//! How many commands the answers to heartbeats have.

use super::daily;
use super::rollouts::{pipelines, running};
use super::world::{World, generic};
use crate::router::RouterCommand;

const SOURCE: &str = "shop/orders-0";

fn sizes(world: &mut World, count: usize) -> Vec<usize> {
    (0..count).map(|_| world.heartbeat(SOURCE, true)).collect()
}

/// The source has one table, and has yet to hear of nine more.
fn changed() -> World {
    let mut world = running();
    sizes(&mut world, 6);
    pipelines(&mut world, 9, "archive");
    world.schedule(None);
    world
}

#[test]
fn a_change_is_sent_once_and_checks_are_rare() {
    let sizes = sizes(&mut changed(), 61);
    assert_eq!((sizes[0], sizes[1..].iter().sum()), (9, 2));
}

#[test]
fn a_new_connection_gets_the_recent_changes_and_then_one_round_of_checks() {
    let mut world = changed();
    world.heartbeat(SOURCE, false);
    assert_eq!(sizes(&mut world, 14), [&[9][..], &[1; 10], &[0; 3]].concat());
    // The second of these nodes remembers older tables, which are no reason to repeat the newer ones.
    pipelines(&mut world, 11, "archive");
    world.tick();
    sizes(&mut world, 6);
    for _ in 0..2 {
        world.sidecars.get_mut(SOURCE).expect("runs").connection += 1;
        assert_eq!(sizes(&mut world, 14), [&[1; 12][..], &[0; 2]].concat());
    }
}

#[test]
fn a_caller_with_a_deadline_gets_a_change_six_times_and_then_checks() {
    let mut world = changed();
    world.sidecars.get_mut(SOURCE).expect("runs").has_deadline = true;
    assert_eq!(sizes(&mut world, 40), [&[9; 6][..], &[1; 30], &[0; 4]].concat());
}

#[test]
fn the_first_answer_after_any_number_of_failed_calls_has_all_changes() {
    let mut world = changed();
    for _ in 0..10 {
        world.apply(RouterCommand::UpdateSidecarHeartbeat {
            sidecar_id: SOURCE.into(),
            timestamp: 0,
            health: Default::default(),
        });
    }
    assert_eq!(sizes(&mut world, 2), [9, 0]);
}

/// A proxy can keep a connection to each node, and spread the heartbeats of one sidecar over them.
#[test]
fn a_node_undoes_what_another_has_told_between_two_of_its_answers() {
    let mut world = changed();
    sizes(&mut world, 1);
    let id = || "shop/p0".to_owned();
    for (connection, command, tables) in [
        (1, RouterCommand::DisablePipeline { pipeline_id: id() }, 9),
        (0, RouterCommand::EnablePipeline { pipeline_id: id() }, 10),
    ] {
        world.apply(command);
        world.tick();
        world.sidecars.get_mut(SOURCE).expect("runs").connection = connection;
        world.heartbeat(SOURCE, true);
        assert_eq!(world.sidecars[SOURCE].tables.len(), tables);
    }
}

#[test]
fn the_source_of_a_silent_target_gets_changes_but_no_checks() {
    let mut world = running();
    world.sidecars.get_mut("shop/mask-0").expect("runs").silent_until = u64::MAX;
    world.run(60, |_| {});
    world.sidecars.get_mut(SOURCE).expect("runs").connection += 1;
    pipelines(&mut world, 2, "archive");
    world.schedule(None);
    assert_eq!(sizes(&mut world, 41), [&[2][..], &[0; 40]].concat());
    world.heartbeat("shop/mask-0", true);
    assert_eq!(sizes(&mut world, 4), [1, 1, 1, 0]);
}

#[test]
fn a_restore_leads_no_route_to_a_pod_that_has_gone_since_the_backup() {
    let mut world = running();
    world.run(60, |_| {});
    let backup = world.snapshot();
    world.sidecars.remove("shop/mask-0");
    world.start("shop/mask-1", [generic("transform")]);
    world.run(40, |_| {});
    world.restore(&backup);
    sizes(&mut world, 3);
    assert_eq!(daily(&world), Some("shop/mask-1"));
}
