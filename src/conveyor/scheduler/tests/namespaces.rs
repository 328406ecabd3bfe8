//! Namespaces that repeat each other's names.

use super::world::{World, chain, generic};
use crate::conveyor::description::{SIDECAR_LABEL, WEIGHT_LABEL, stages};
use crate::conveyor::scheduler::{near_misses, placed_stages};
use crate::conveyor::selector::Selector;
use crate::router::{LocalService, RouterCommand};

const ORDERS: &str = "prod/orders";

fn register(world: &mut World, id: &str, sidecar: &str) {
    let mut register = RouterCommand::register_service(id, "sink", "10.0.0.7:1");
    if let RouterCommand::RegisterService { service_name, labels, .. } = &mut register {
        *service_name = "archive".into();
        labels.insert(SIDECAR_LABEL.into(), sidecar.into());
        labels.insert(WEIGHT_LABEL.into(), "100".into());
    }
    world.apply(register);
}

fn kept(world: &World) -> Vec<String> {
    let stages = placed_stages(world.state(), ORDERS);
    stages.iter().flat_map(|stage| Selector::parse(&stage.service).kept).map(String::from).collect()
}

fn sink<'a>(world: &'a World, source: &str) -> Option<&'a str> {
    world.path(source, ORDERS)?.pop()
}

/// A pipeline whose sink an earlier release placed in `dev`, and its source in `source`, under a new leader.
fn upgraded(source: &str) -> World {
    let mut world = World::new();
    world.start(&format!("{source}/k"), ["kafka"]);
    world.start("dev/a", ["archive"]);
    let kafka = if source == "dev" { "dev/kafka" } else { "kafka" };
    world.put(&chain(ORDERS, &[kafka, "dev/archive"]));
    world.run(25, |_| {});
    let config = chain(ORDERS, &["kafka", "archive"]);
    world.put(&config);
    let placed = &world.state().coordination.placements[ORDERS];
    let (mut placement, revision) = (Box::new(placed.placement.clone()), placed.revision);
    (placement.version, placement.stages) = (2, stages(&config));
    assert!(world.apply(RouterCommand::PlacePipeline { pipeline_id: ORDERS.into(), placement, revision }));
    world.elect();
    world
}

#[test]
fn every_rule_crosses_namespaces_only_for_a_stage_that_names_one() {
    for (pipeline, service, namespace, is_found) in [
        (ORDERS, "archive", "prod", true),
        (ORDERS, "archive", "dev", false),
        (ORDERS, "archive", "", true),
        (ORDERS, "dev/archive", "dev", true),
        (ORDERS, "dev/archive", "prod", false),
        ("orders", "archive", "dev", true),
        ("orders", "dev/archive", "prod", false),
    ] {
        for rule in ["offered", "registered", "archive"] {
            let (mut world, pod) = (World::new(), format!("{namespace}/{rule}-0"));
            world.start("prod/k", ["kafka"]);
            world.start(&pod, [if rule == "offered" { "archive".into() } else { generic("sink") }]);
            if rule == "registered" {
                register(&mut world, "a", &pod);
            }

            world.put(&chain(pipeline, &["kafka", service]));
            world.schedule(None);
            assert_eq!(world.load(&pod) == 1, is_found, "{pipeline}: {service} at {pod}");
        }
    }
}

#[test]
fn a_pod_whose_name_was_cut_gets_its_stage() {
    for len in [47, 52, 57, 58, 70] {
        let (mut world, name) = (World::new(), "a".repeat(len));
        let pod = format!("prod/{}h8r2w", &format!("{name}-75b9c8d4f7-")[..58]);
        world.put(&chain(ORDERS, &["kafka", &name]));
        world.start("prod/k", ["kafka"]);
        world.start(&pod, [generic("sink")]);
        assert_eq!(world.load(&pod), 1, "{pod}");
    }
}

#[test]
fn a_stage_placed_across_namespaces_stays_there_until_its_own_offers_a_match() {
    for namespace in ["prod", "dev"] {
        let (mut world, source) = (upgraded(namespace), &format!("{namespace}/k"));
        world.start("test/a", ["archive"]);
        world.put(&chain("prod/new", &["kafka", "archive"]));
        world.run(30, |world| assert_eq!(sink(world, source), Some("dev/a")));
        assert_eq!(world.state().sidecars_of("prod/new").count(), 0);

        // The stage's place outlasts its pod, a pause, an election and an update that gives it another id.
        world.sidecars.remove("dev/a");
        world.apply(RouterCommand::deregister_sidecar("dev/a"));
        world.run(40, |_| {});
        world.apply(RouterCommand::DisablePipeline { pipeline_id: ORDERS.into() });
        world.run(40, |_| {});
        world.elect();
        world.start("dev/b", ["archive"]);
        world.start("prod/m", ["mask"]);
        world.put(&chain(ORDERS, &["kafka", "mask", "archive"]));
        world.run(40, |_| {});
        assert_eq!(sink(&world, source), Some("dev/b"));

        world.start("prod/archive-0", [generic("sink")]);
        world.run(40, |world| assert!(sink(world, source).is_some()));
        assert_eq!(sink(&world, source), Some("prod/archive-0"));
        world.sidecars.remove("prod/archive-0");
        world.elect();
        world.run(60, |world| assert_eq!(sink(world, source), None));
    }
}

#[test]
fn the_upgrade_moves_a_stage_to_its_match_at_home_without_a_refused_batch() {
    let mut world = upgraded("prod");
    world.start("prod/archive-0", [generic("sink")]);
    world.run(40, |world| assert!(sink(world, "prod/k").is_some()));
    assert_eq!((sink(&world, "prod/k"), kept(&world)), (Some("prod/archive-0"), vec![]));
}

#[test]
fn a_changed_selector_or_a_deleted_pipeline_keeps_nothing() {
    let mut world = upgraded("prod");
    assert_eq!(kept(&world), ["dev"]);
    for service in ["dev/archive", "archive"] {
        world.put(&chain(ORDERS, &["kafka", service]));
        world.run(30, |_| {});
        world.elect();
        assert!(kept(&world).is_empty());
    }
    assert_eq!(world.state().placement(ORDERS).expect("placed").waits.len(), 1);

    let mut world = upgraded("prod");
    world.run(5, |_| {});
    world.apply(RouterCommand::DeletePipeline { pipeline_id: ORDERS.into() });
    world.run(40, |_| {});
    assert_eq!(world.state().placement(ORDERS), None);
}

#[test]
fn a_pod_of_another_namespace_with_the_id_of_a_runner_inherits_nothing() {
    let mut world = World::new();
    world.start("prod/k", ["kafka"]);
    world.put(&chain(ORDERS, &["kafka", "archive"]));
    for (own, load) in [("prod", 1), ("dev", 0)] {
        let mut register = RouterCommand::register_sidecar("a", format!("{own}:1"), ["archive"]);
        if let RouterCommand::RegisterSidecar { namespace, .. } = &mut register {
            *namespace = own.into();
        }
        world.apply(register);
        world.elect();
        world.schedule(None);
        assert_eq!((world.load("a"), kept(&world)), (load, vec![]));
    }
}

#[test]
fn assignments_of_level_1_keep_their_namespace_too() {
    let mut world = World::new();
    for (sidecar, service, stage) in [("prod/k", "kafka", "stage-0"), ("dev/a", "archive", "stage-1")] {
        world.register(sidecar, vec![service.into()]);
        world.apply(RouterCommand::assign_pipeline(ORDERS, sidecar, [stage]));
    }
    world.put(&chain(ORDERS, &["kafka", "archive"]));
    world.elect();
    world.run(60, |_| {});
    assert_eq!(sink(&world, "prod/k"), Some("dev/a"));
}

#[test]
fn groups_and_checkpoints_keep_their_namespace_after_their_services_are_gone() {
    let mut world = World::new();
    world.apply(RouterCommand::UseLevel3 {});
    for (name, parallelism) in [("dev", 8), ("prod", 2)] {
        let mut config = chain(&format!("{name}/orders"), &["kafka", "archive"]);
        config.stages[1].parallelism = parallelism;
        world.put(&config);
        register(&mut world, name, &format!("{name}/a"));

        world.apply(RouterCommand::EnterGroup {
            service_id: name.into(),
            group_id: name.into(),
            stage_id: "archive".into(),
        });
        world.apply(RouterCommand::SaveServiceCheckpoint {
            service_id: name.into(),
            checkpoint_id: "c".into(),
            data: Vec::new(),
            source_offsets: Default::default(),
        });

        world.schedule(None);
        assert_eq!(world.state().groups[name].owners.len(), parallelism as usize);
    }

    for gone in ["none", "dev", "prod"] {
        world.apply(RouterCommand::deregister_service(gone));
        world.elect();
        let found = |namespace| world.state().checkpoints_of(ORDERS, [("archive", namespace)]).services;
        assert_eq!((found("prod"), found("")), (["prod"].into(), ["dev", "prod"].into()));
    }
}

#[test]
fn near_misses_say_what_each_sidecar_lacks() {
    let stage = &stages(&chain(ORDERS, &["kafka", "archive"]))[1];
    let second = LocalService { service_name: "other".into(), ..generic("sink") };
    for (pod, services, lost_us, expected) in [
        ("dev/archive-0", vec![generic("sink")], u64::MAX, Some("by naming dev/archive")),
        ("prod/archive-0", vec![generic("source")], u64::MAX, Some("has a source, but no sink")),
        ("prod/archive-0", vec![generic("sink"), second], u64::MAX, Some("2 services that could be meant")),
        ("prod/archive-0", vec![generic("sink")], 0, Some("is lost")),
        ("prod/archvie-0", vec![generic("sink")], u64::MAX, Some(r#""archvie""#)),
        ("prod/archive-eu-0", vec![generic("sink")], u64::MAX, Some(r#""archive-eu""#)),
        ("prod/archive-0", vec![generic("sink")], u64::MAX, None),
        ("prod/mask-0", vec![generic("sink")], u64::MAX, None),
    ] {
        let mut world = World::new();
        world.start(pod, services);
        world.tick();

        match (near_misses(world.state(), ORDERS, stage, lost_us), expected) {
            (Some(said), Some(end)) => {
                assert!(said.starts_with(pod) && said.ends_with(end), "{said}")
            }
            (said, _) => assert_eq!(said.as_deref(), expected, "{pod}"),
        }
    }
}
