//! The planner under random commands, elections and failed proposals, compared with the rules in their plain form.

use prost::Message;

use super::*;
use crate::conveyor::services::convert::labels;
use crate::conveyor::tests::{Replica, pipeline};
use crate::proto::conveyor_etl::router::Stage;
use crate::router::{Health, LocalService, PipelineState};
use crate::sim::Random;

const LOST_US: Micros = 30_000_000;
const SERVICES: [&str; 3] = ["mask", "read", "write"];
/// Groups with their stages: one goes by a service's name, one by a stage's id.
const GROUPS: [(&str, &str); 2] = [("g", "mask"), ("h", "s0")];
/// A member of groups that did not register through Conveyor's registry.
const FOREIGN: &str = "x";

fn pick(random: &mut Random, from: &[&str]) -> String {
    from[random.below(from.len() as u64) as usize].to_owned()
}

fn draw_config(random: &mut Random, id: &str) -> Vec<u8> {
    let stages = (0..=random.below(3)).map(|nth| Stage {
        id: format!("s{nth}"),
        name: pick(random, &SERVICES),
        parallelism: random.below(8) as u32,
        ..Stage::default()
    });
    let stages = stages.collect();
    PipelineConfig {
        stages,
        ..pipeline(id, &[])
    }
    .encode_to_vec()
}

fn draw_sidecar(random: &mut Random) -> RouterCommand {
    let sidecar_id = pick(random, &["a", "b", "c", "d"]);
    let offered = SERVICES.iter().filter(|_| random.chance(600));
    let services = offered.map(|name| LocalService {
        local_endpoint: format!("{sidecar_id}/{name}"),
        ..LocalService::from(*name)
    });
    let services = services.collect();
    match random.below(8) {
        0 => RouterCommand::deregister_sidecar(sidecar_id),
        1 | 2 => RouterCommand::RegisterSidecar {
            endpoint: format!("{sidecar_id}:{}", random.below(2)),
            sidecar_id,
            services,
            pod_name: String::new(),
            namespace: String::new(),
            lease_ms: SIDECAR_LEASE_MS,
        },
        _ => RouterCommand::UpdateSidecarHeartbeat {
            sidecar_id,
            timestamp: 0,
            health: [(
                pick(random, &SERVICES),
                pick(random, &["healthy", "healthy", "unhealthy"]),
            )]
            .into(),
        },
    }
}

fn draw_pipeline(random: &mut Random) -> RouterCommand {
    let pipeline_id = pick(random, &["p", "q", "r"]);
    let config = draw_config(random, &pipeline_id);
    match random.below(10) {
        0 => RouterCommand::DeletePipeline { pipeline_id },
        1 => RouterCommand::DisablePipeline { pipeline_id },
        2 | 3 => RouterCommand::UpdatePipeline {
            pipeline_id,
            config,
            expected_version: None,
        },
        4..7 => RouterCommand::CreatePipeline {
            pipeline_id,
            config,
            name: String::new(),
        },
        _ => RouterCommand::EnablePipeline { pipeline_id },
    }
}

fn draw_group(random: &mut Random, state: &RouterState) -> RouterCommand {
    let (group, stage) = GROUPS[random.below(2) as usize];
    let (group_id, stage_id) = (group.to_owned(), stage.to_owned());
    let service_id = pick(random, &["m0", "m1", "m2", "m3", "m4", FOREIGN]);
    let partition = random.below(8) as u32;
    match random.below(7) {
        0 => RouterCommand::CommitGroupOffset {
            service_id: state.partition_owner(group, partition).map(String::from),
            group_id,
            source_id: "orders".to_owned(),
            partition,
            offset: 1,
            generation: Some(u64::MAX),
            rewind: false,
        },
        drawn @ 1..5 if drawn == 1 || service_id != FOREIGN => RouterCommand::JoinGroup {
            service_id,
            group_id,
            stage_id,
        },
        _ => RouterCommand::LeaveGroup {
            service_id,
            group_id,
        },
    }
}

/// The planner of a new leader, whose watch begins with the whole state.
fn elected(state: &RouterState) -> Planner {
    let mut planner = Planner::new(state, LOST_US);
    planner.note(state, &GROUPS.map(|(id, _)| format!("/groups/{id}")));
    planner
}

/// The sidecars that are alive and have this service in health, with the number of their pipelines.
fn able(state: &RouterState, service: &str) -> BTreeSet<(usize, Id)> {
    let alive = state
        .sidecars
        .values()
        .filter(|it| it.lease.renewed_us + LOST_US >= state.active_us());
    let able = alive.filter(|it| {
        let mut own = it.services.iter();
        own.any(|it| *it.service_name == *service && it.health != Health::Unhealthy)
    });
    able.map(|it| (it.assignments.len(), it.sidecar_id.clone()))
        .collect()
}

fn stages_in_use(pipeline: &PipelineState) -> Vec<Stage> {
    let config = described(pipeline).filter(|_| pipeline.enabled);
    config.unwrap_or_default().stages
}

fn check_pipeline(before: &RouterState, state: &RouterState, pipeline: &PipelineState) {
    let id = &pipeline.pipeline_id;
    let (ran, runs) = (runners(before, id), runners(state, id));
    let mut routes = Vec::new();
    for stage in stages_in_use(pipeline) {
        let able: Vec<_> = able(state, &stage.name)
            .into_iter()
            .map(|(_, id)| id)
            .collect();
        let (ran, runs) = (ran.get(&stage.id), runs.get(&stage.id));
        if able.is_empty() {
            let offers = |id: &&Id| {
                state.sidecars[&***id]
                    .services
                    .iter()
                    .any(|it| *it.service_name == *stage.name)
            };
            assert_eq!(runs, ran.filter(offers), "{id}: no other can run {stage:?}");
        } else if ran.is_some_and(|it| able.contains(it)) {
            assert_eq!(runs, ran, "{id}: {stage:?} stays");
        } else {
            assert!(
                runs.is_some_and(|it| able.contains(it)),
                "{id}: {stage:?} at {runs:?}"
            );
        }
        routes.extend(runs.map(|runner| (stage, runner)));
    }
    let all: BTreeSet<_> = routes.iter().map(|(_, runner)| *runner).collect();
    assert_eq!(state.sidecars_of(id).collect::<BTreeSet<_>>(), all, "{id}");
    for own in all {
        let expected = routes.iter().map(|(stage, runner)| StageAssignment {
            stage_id: stage.id.clone(),
            target: match *runner == own {
                true => StageTarget::Local {
                    endpoint: format!("{own}/{}", stage.name),
                },
                false => StageTarget::Remote {
                    sidecar_id: runner.to_string(),
                    endpoint: state.sidecars[&***runner].endpoint.to_string(),
                },
            },
        });
        assert_eq!(assigned(state, own, id), Some(&expected.collect()));
    }
}

fn check_group(before: &GroupState, state: &RouterState) {
    let group = &state.groups[&*before.group_id];
    let stages = state.pipelines.values().flat_map(|it| stages_in_use(it));
    let stages = stages.filter(|it| [&*it.id, &*it.name].contains(&&*group.stage_id));
    let asked = stages.map(|it| it.parallelism).fold(1, u32::max);
    let mut partitions: BTreeSet<_> = (0..asked).chain(before.owners.keys().copied()).collect();
    partitions.extend(state.group_offsets(&group.group_id, None).map(|it| it.1));
    let is_done =
        before.assigned_generation == before.generation && before.owners.len() == partitions.len();
    if is_done || group.members.is_empty() || group.members.contains_key(FOREIGN) {
        return assert_eq!(group.generation, before.generation, "{before:?}");
    }
    assert_eq!(
        group.assigned_generation,
        before.generation + 1,
        "{before:?}"
    );
    assert!(
        group.owners.keys().eq(&partitions),
        "{group:?}: {partitions:?}"
    );
    let members = group.members.len();
    let (share, larger) = (partitions.len() / members, partitions.len() % members);
    let is_fair = |own: usize| own == share || own == share + 1;
    assert!(
        group.members.values().all(|own| is_fair(own.len())),
        "{group:?}"
    );
    // As few partitions move as a fair share allows.
    let had = || before.members.values().map(|own| own.len());
    let most = had().map(|own| own.min(share)).sum::<usize>()
        + had().filter(|own| *own > share).count().min(larger);
    let kept = before
        .owners
        .iter()
        .filter(|(partition, owner)| group.owners.get(*partition) == Some(*owner));
    assert_eq!(kept.count(), most, "{before:?} became {group:?}");
}

/// A planner that followed the changes knows what a new one knows, and nothing else.
fn check_knowledge(planner: &Planner, state: &RouterState) {
    let mut new = elected(state);
    assert_eq!(new.plan(state), []);
    let known = |it: &Planner| {
        let stages = it
            .stages
            .iter()
            .map(|(name, it)| (name.clone(), (it.parallelism.clone(), it.groups.clone())));
        (
            HashMap::<_, _>::from_iter(stages),
            it.waiting.clone(),
            it.names.clone(),
            it.lost.clone(),
        )
    };
    assert_eq!(known(planner), known(&new));
    for service in SERVICES {
        let next = planner
            .fleet
            .place(&pipeline("next", &[service]), &HashMap::new());
        let idlest = able(state, service).pop_first().map(|(_, id)| id);
        assert_eq!(next.into_keys().next(), idlest, "{service}");
    }
}

/// Plans until nothing is left to do. In the first round all commands may fail, as when the queue is full.
fn settle(planner: &mut Planner, replica: &mut Replica, mut keys: Vec<String>, fails: bool) {
    for round in 0..10 {
        planner.note(replica.state(), &std::mem::take(&mut keys));
        planner.check_heartbeats(replica.state());
        let commands = planner.plan(replica.state());
        if commands.is_empty() {
            return;
        }
        for command in commands {
            match fails && round == 0 {
                true => planner.failed(command),
                false => keys.extend(replica.try_apply(command).expect("accepted")),
            }
        }
    }
    panic!("the planner does not come to rest");
}

#[test]
fn assignments_follow_the_rules_after_any_commands() {
    for seed in 0..12 {
        let (mut random, mut replica) = (Random::named(seed, "planner", 0), Replica::default());
        for id in ["m0", "m1", "m2", "m3", "m4", FOREIGN] {
            let mut command = RouterCommand::register_service(id, "sink", "e");
            if let RouterCommand::RegisterService { labels: own, .. } = &mut command
                && id != FOREIGN
            {
                *own = labels(&Default::default(), &Default::default(), Default::default());
            }
            replica.apply(command);
        }
        let mut planner = elected(replica.state());
        for step in 0..100 {
            println!("seed {seed}, step {step}");
            let mut keys = Vec::new();
            for _ in 0..=random.below(4) {
                replica.seconds += random.below(3);
                let command = match random.below(3) {
                    0 => draw_sidecar(&mut random),
                    1 => draw_pipeline(&mut random),
                    _ => draw_group(&mut random, replica.state()),
                };
                keys.extend(replica.try_apply(command).unwrap_or_default());
            }
            let before = replica.state().clone();
            if random.chance(150) {
                planner = elected(&before);
            }
            settle(&mut planner, &mut replica, keys, random.chance(200));
            let state = replica.state();
            for pipeline in state.pipelines.values() {
                check_pipeline(&before, state, pipeline);
            }
            for group in before.groups.values() {
                check_group(group, state);
            }
            check_knowledge(&planner, state);
        }
    }
}
