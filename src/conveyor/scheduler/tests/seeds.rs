//! Sidecars come, go, fall silent and take each other's addresses. Answers and leaders are lost, pipelines change, and
//! two namespaces use the same names. After every step, a batch that is pushed at any source passes every stage once,
//! within its namespace, or is refused. `CONVEYOR_SCHEDULER_SEEDS` is the number of runs.
//!
//! This rests on the assumptions that `docs/conveyor/placement.md` states:
//!
//! 1. The batch's entry is not lost, or has had an answer since. The batch of one of Conveyor's own sidecars that is
//!    lost still passes the services of some version.
//! 2. No sidecar that the batch reaches has missed the answers to its last two counted heartbeats. One that has
//!    missed six in a row has had a round of checks since.
//! 3. A sidecar that is removed or displaced has stopped.
//!
//! The tables converge without the first two.

use std::collections::{BTreeMap, BTreeSet};

use super::world::{World, chain, edge, generic};
use crate::conveyor::delivery::is_withheld;
use crate::conveyor::description::{namespace_of, service_of};
use crate::proto::conveyor_etl::router::{PipelineConfig, StageType};
use crate::router::{LocalService, REPEATED, RouterCommand};
use crate::sim::Random;
use crate::types::test_tier::by_tier;

const SOURCES: [&str; 2] = ["orders", "refunds"];
const TRANSFORMS: [&str; 3] = ["mask", "mask-pii", "sort"];
const PIPELINES: [&str; 3] = ["shop/a", "shop/b", "test/a"];

const NAMESPACES: [&str; 2] = ["shop", "test"];

struct Run {
    world: World,
    random: Random,
    /// Whether sidecars are Conveyor's own, with one service and a generic name, or offer several by their names.
    is_real: bool,
    pods: usize,
    /// The services of each sidecar that was started.
    offers: BTreeMap<String, Vec<&'static str>>,
    /// The addresses of the pods that have stopped, in that order.
    addresses: Vec<String>,
    /// The second until which all answers to a sidecar are lost.
    deaf_until: BTreeMap<String, u64>,
    /// The sidecars that may have missed all repetitions of a change, until their tables are right again.
    unchecked: BTreeSet<String>,
    /// Every version of each pipeline.
    versions: BTreeMap<&'static str, Vec<PipelineConfig>>,
    acknowledged: usize,
}

/// The stages that a batch passes in a sidecar with these services, or none if that is no source of the pipeline.
fn expected<'a>(config: &'a PipelineConfig, services: &[&str]) -> BTreeSet<&'a str> {
    let sources = config.stages.iter().filter(|stage| stage.stage_type() == StageType::Source);
    let sources = sources.filter(|stage| services.contains(&service_of(stage)));
    let mut stages: BTreeSet<&str> = sources.map(|stage| &*stage.id).collect();
    for _ in &config.stages {
        let next = config.edges.iter().filter(|edge| stages.contains(&*edge.from_stage));
        stages.extend(next.map(|edge| &*edge.to_stage).collect::<Vec<_>>());
    }
    stages
}

impl Run {
    fn below(&mut self, count: usize) -> usize {
        self.random.below(count as u64) as usize
    }

    fn any_service(&mut self) -> &'static str {
        let all = [&SOURCES[..], &TRANSFORMS, &["archive"]].concat();
        all[self.below(all.len())]
    }

    fn any_sidecar(&mut self) -> Option<String> {
        let nth = self.below(self.world.sidecars.len().max(1));
        self.world.sidecars.keys().nth(nth).cloned()
    }

    /// A new address, or more often one of the last that became free.
    fn any_address(&mut self) -> String {
        let nth = self.below(3);
        let is_free = |address: &&String| self.world.sidecars.values().all(|sidecar| sidecar.endpoint != **address);
        let free = self.addresses.iter().rev().filter(is_free).take(2).nth(nth).cloned();
        free.unwrap_or_else(|| format!("pod-{}:1", self.pods))
    }

    fn stop(&mut self, id: &str) {
        self.addresses.extend(self.world.sidecars.remove(id).map(|sidecar| sidecar.endpoint));
    }

    /// Starts a new pod, or with `id` starts one again.
    fn start(&mut self, namespace: &str, id: Option<String>, mut services: Vec<&'static str>) {
        self.pods += 1;
        if self.is_real {
            services = id.as_ref().map_or(vec![services[0]], |id| self.offers[id].clone());
        }
        let id = id.unwrap_or_else(|| format!("{namespace}/{}-{}", services[0], self.pods));

        let local = services.iter().map(|name| match (self.is_real, *name) {
            (false, name) => LocalService::from(name),
            (true, "archive") => generic("sink"),
            (true, name) if SOURCES.contains(&name) => generic("source"),
            (true, _) => generic("transform"),
        });
        let local = local.collect();

        self.stop(&id);
        let address = self.any_address();
        self.world.register_at(&id, &address, local);
        self.world.sidecars.get_mut(&id).expect("runs").has_deadline = self.pods.is_multiple_of(3);
        self.unchecked.remove(&id);

        // The answer does not always wait for the leader.
        if self.below(3) > 0 {
            self.world.schedule(None);
        }
        self.world.answer_registration(&id);
        self.offers.insert(id, services);
    }

    fn start_any(&mut self, id: Option<String>) {
        let mut services: Vec<_> = (0..=self.below(3)).map(|_| self.any_service()).collect();
        services.sort_unstable();
        services.dedup();
        let namespace = NAMESPACES[self.below(3) / 2];
        self.start(namespace, id, services);
    }

    fn put_pipeline(&mut self, id: &'static str) {
        let mut services = vec![SOURCES[self.below(2)]];
        services.extend((0..self.below(3)).map(|_| TRANSFORMS[self.below(3)]));
        services.push("archive");
        let mut config = chain(id, &services);

        let last = services.len() - 1;
        match self.below(4) {
            // A branch past the transforms.
            0 => config.edges.push(edge(0, last)),
            // A second source that feeds only the sink.
            1 => {
                let other = SOURCES[usize::from(services[0] == SOURCES[0])];
                let mut source = chain(id, &[other, ""]).stages.remove(0);
                source.id = format!("stage-{}", last + 1);
                config.stages.push(source);
                config.edges.push(edge(last + 1, last));
            }
            _ => {}
        }

        self.world.put(&config);
        self.versions.entry(id).or_default().push(config);
    }

    fn disturb(&mut self) {
        let (sidecar, pipeline) = (self.any_sidecar(), PIPELINES[self.below(3)]);
        let pipeline_id = pipeline.to_owned();
        match (self.below(60), sidecar) {
            (0..=4, _) => self.start_any(None),
            (5 | 16, Some(id)) => self.start_any(Some(id)),
            (6..=7, Some(id)) => self.stop(&id),
            (8, Some(id)) => {
                self.stop(&id);
                self.world.apply(RouterCommand::deregister_sidecar(id));
            }
            (9..=11, Some(id)) => {
                let until = self.world.second + self.below(120) as u64;
                self.world.sidecars.get_mut(&id).expect("runs").silent_until = until;
            }
            (12, Some(sidecar_id)) => {
                let undo = self.below(2) == 0;
                self.world.apply(RouterCommand::DrainSidecar { sidecar_id, undo });
            }
            (17..=18, Some(id)) => {
                self.stop(&id);
                self.start_any(None);
            }
            (19, Some(id)) => {
                let until = self.world.second + self.below(150) as u64;
                self.deaf_until.insert(id, until);
            }
            (20..=21, Some(id)) => self.world.sidecars.get_mut(&id).expect("runs").connection += 1,
            (13..=14, _) => self.put_pipeline(pipeline),
            (15, _) if self.below(2) == 0 => _ = self.world.apply(RouterCommand::DisablePipeline { pipeline_id }),
            (15, _) => _ = self.world.apply(RouterCommand::DeletePipeline { pipeline_id }),
            _ => {}
        }

        let cut = (self.below(30) == 0).then(|| self.below(3));
        self.world.schedule(cut);
    }

    /// An update may have renumbered the stages, so only their services count.
    fn check_lost_sources(&self) {
        for (id, sidecar) in self.world.sidecars.iter().filter(|(_, sidecar)| self.is_real && sidecar.is_stale) {
            for pipeline in sidecar.tables.keys().filter(|_| SOURCES.contains(&self.offers[id][0])) {
                let Some(path) = self.world.path(id, pipeline) else { continue };
                let mut targets = path.iter().filter(|at| **at != id);
                if targets.any(|at| self.world.sidecars[*at].missed >= 2 || self.unchecked.contains(*at)) {
                    continue;
                }

                let passed: BTreeSet<&str> = path.iter().map(|at| self.offers[*at][0]).collect();
                let is_whole = self.versions[pipeline.as_str()].iter().any(|config| {
                    let stages = expected(config, &self.offers[id]);
                    let stages = config.stages.iter().filter(|stage| stages.contains(&*stage.id));
                    stages.map(service_of).collect::<BTreeSet<_>>() == passed
                });
                assert!(is_whole, "{pipeline} at the lost {id} passes {path:?}");
            }
        }
    }

    fn check(&mut self) {
        self.check_lost_sources();
        let sidecars = self.world.sidecars.iter().filter(|(_, sidecar)| !sidecar.is_stale);
        for (id, sidecar) in sidecars {
            for pipeline in sidecar.tables.keys() {
                let (passed, is_acknowledged) = self.world.push(id, pipeline);
                if passed.iter().any(|(_, at)| self.world.sidecars[*at].missed >= 2 || self.unchecked.contains(*at)) {
                    continue;
                }

                let is_inside = passed.iter().all(|(_, at)| namespace_of(at) == namespace_of(pipeline));
                assert!(is_inside, "{pipeline} leaves its namespace: {passed:?}");
                let stages: BTreeSet<&str> = passed.iter().map(|(stage, _)| *stage).collect();
                assert_eq!(stages.len(), passed.len(), "{pipeline} at {id} passes {passed:?}");

                let versions = &self.versions[pipeline.as_str()];
                let services = &self.offers[id];
                // A target has a table too, but no source pushes into it.
                let is_entry = passed.iter().any(|(stage, at)| at == id && *stage == "stage-0");
                let newest = versions.last().expect("a version");
                let is_source = versions.iter().all(|config| !expected(config, services).is_empty());
                if is_acknowledged && (is_entry || is_source) {
                    // An update can give a stage's id to another service.
                    let has_services = |config: &PipelineConfig| {
                        passed.iter().all(|(stage, at)| {
                            config.stages.iter().any(|configured| {
                                configured.id == *stage && self.offers[*at] == [service_of(configured)]
                            })
                        })
                    };
                    let is_whole = versions
                        .iter()
                        .any(|config| expected(config, services) == stages && (!self.is_real || has_services(config)));
                    assert!(is_whole, "{pipeline} at {id} passes {passed:?}; newest: {newest:?}");
                    self.acknowledged += 1;
                }
            }
        }
    }

    fn second(&mut self, is_calm: bool) {
        self.world.tick();
        for id in self.world.due() {
            let is_deaf = self.deaf_until.get(&id) > Some(&self.world.second);
            let is_lost = !is_calm && (is_deaf || self.below(10) == 0);
            let before = self.world.sidecars[&id].tables.clone();
            self.world.heartbeat(&id, !is_lost);

            if self.world.sidecars[&id].missed >= REPEATED.into() {
                self.unchecked.insert(id.clone());
            }
            if !is_lost {
                let mut shown = self.world.shown(&id);
                shown.retain(|pipeline, _| !is_withheld(self.world.state(), &id, pipeline));
                if self.world.sidecars[&id].tables == shown {
                    _ = self.unchecked.remove(&id)
                } else {
                    assert!(self.unchecked.contains(&id), "{id} keeps wrong tables")
                }
            } else if self.below(8) == 0 {
                self.world.elect();
            }

            if self.world.sidecars[&id].tables != before {
                self.check();
            }
        }

        if !is_calm {
            self.disturb();
            self.check();
        }
    }

    /// With a pod for every service and time to settle, every replica of a source runs the newest version.
    fn settle(&mut self) {
        for service in [&SOURCES[..], &TRANSFORMS, &TRANSFORMS, &["archive"]].concat() {
            for namespace in NAMESPACES {
                self.start(namespace, None, vec![service]);
            }
        }
        for sidecar_id in self.world.sidecars.keys().cloned().collect::<Vec<_>>() {
            self.world.apply(RouterCommand::DrainSidecar { sidecar_id, undo: true });
        }

        // The sources that have stopped would reserve addresses for 20 minutes.
        let stopped = self.offers.iter().filter(|(id, _)| !self.world.sidecars.contains_key(*id));
        let stopped = stopped.filter(|(_, services)| self.is_real && SOURCES.contains(&services[0]));
        for id in Vec::from_iter(stopped.map(|(id, _)| id.clone())) {
            self.world.apply(RouterCommand::deregister_sidecar(id));
        }

        (0..240).for_each(|_| self.second(true));
        let commands = self.world.commands;
        (0..20).for_each(|_| self.second(true));
        assert_eq!(self.world.commands, commands, "it goes on moving");

        for (pipeline, versions) in &self.versions {
            let record = self.world.state().pipelines.get(*pipeline);
            let is_enabled = record.is_some_and(|record| record.enabled);
            assert_eq!(self.world.state().placement(pipeline).is_some(), is_enabled);
            for (id, sidecar) in &self.world.sidecars {
                let wanted = expected(versions.last().expect("a version"), &self.offers[id]);
                let (passed, is_acknowledged) = self.world.push(id, pipeline);
                assert_eq!(sidecar.tables, self.world.shown(id));
                if !is_enabled || namespace_of(id) != namespace_of(pipeline) {
                    assert!(!sidecar.tables.contains_key(*pipeline));
                } else if !wanted.is_empty() {
                    let placement = self.world.state().placement(pipeline);
                    assert!(is_acknowledged, "{pipeline} at {id}: {placement:?}");
                    assert!(passed.iter().map(|step| step.0).eq(wanted), "{pipeline} at {id}: {placement:?}");
                }
            }
        }
    }

    /// A router's machine dies, and its sidecars hang in a heartbeat while they go on passing records. Once the routes
    /// have moved, every batch that was acknowledged before is acknowledged again, also at a silent source.
    fn hang(&mut self) {
        let mut working = Vec::new();
        let until = self.world.second + 200;
        for id in self.world.sidecars.keys().cloned().collect::<Vec<_>>() {
            for (pipeline, versions) in &self.versions {
                let stages = expected(versions.last().expect("a version"), &self.offers[&id]);
                if !stages.is_empty() && self.world.path(&id, pipeline).is_some() {
                    working.push((id.clone(), *pipeline, stages.len()));
                }
            }
            if self.below(2) == 0 {
                self.world.sidecars.get_mut(&id).expect("runs").silent_until = until;
            }
        }

        (0..90).for_each(|_| self.second(true));
        for (id, pipeline, stages) in working {
            let placement = self.world.state().placement(pipeline);
            let passed = self.world.path(&id, pipeline).map(|path| path.len());
            assert_eq!(passed, Some(stages), "{pipeline} at {id}: {placement:?}");
        }
    }
}

#[test]
fn a_batch_passes_every_stage_once_or_is_refused() {
    let seeds =
        std::env::var("CONVEYOR_SCHEDULER_SEEDS").map_or(by_tier(2, 12), |count| count.parse().expect("a number"));
    let mut acknowledged = 0;
    for seed in 0..seeds {
        println!("seed {seed}");
        let mut run = Run {
            world: World::new(),
            random: Random::named(seed, "scheduler", 0),
            is_real: seed % 2 == 0,
            pods: 0,
            offers: BTreeMap::new(),
            versions: BTreeMap::new(),
            addresses: Vec::new(),
            deaf_until: BTreeMap::new(),
            unchecked: BTreeSet::new(),
            acknowledged: 0,
        };
        if seed % 3 > 0 {
            run.world.apply(RouterCommand::UseLevel3 {});
        }

        (0..12).for_each(|_| run.start_any(None));
        PIPELINES.into_iter().for_each(|pipeline| run.put_pipeline(pipeline));
        (0..300).for_each(|_| run.second(false));
        acknowledged += run.acknowledged;
        run.settle();
        if run.is_real {
            run.hang();
        }
    }

    assert!(acknowledged > 100 * seeds as usize, "{acknowledged}");
}
