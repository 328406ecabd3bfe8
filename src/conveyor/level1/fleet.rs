//! Which sidecar runs a stage: a function of the sidecars that are alive.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use crate::router::limits::MAX_ASSIGNMENTS;
use crate::router::{Health, Id, SidecarState, StageAssignment, StageTarget};

use crate::conveyor::description::service_of;
use crate::proto::conveyor_etl::router::PipelineConfig;

/// The sidecars, what they offer, and how many pipelines each has.
#[derive(Debug, Default)]
pub(super) struct Fleet {
    sidecars: HashMap<Id, Member>,
    /// By the service that they offer, those with the fewest pipelines first.
    by_service: HashMap<Id, BTreeSet<(usize, Id)>>,
    /// The sidecars of each pipeline.
    placed: HashMap<Id, Vec<Id>>,
}

#[derive(Debug)]
struct Member {
    endpoint: Id,
    /// Local endpoints by service.
    services: BTreeMap<Id, Id>,
    /// The services that are not unhealthy; none while the sidecar is lost.
    offers: BTreeSet<Id>,
    pipelines: BTreeSet<Id>,
}

/// The stages of a pipeline that each sidecar is told of, by sidecar.
pub(super) type Placement = BTreeMap<Id, Vec<StageAssignment>>;

impl Fleet {
    pub(super) fn contains(&self, sidecar: &str) -> bool {
        self.sidecars.contains_key(sidecar)
    }

    /// Takes in a sidecar as it is now. Returns the services that it did not offer until now.
    pub(super) fn put(&mut self, sidecar: &SidecarState, is_alive: bool) -> Vec<Id> {
        let services = sidecar.services.iter();
        let usable = services
            .clone()
            .filter(|it| is_alive && it.health != Health::Unhealthy);
        let offers: BTreeSet<_> = usable.map(|it| it.service_name.clone()).collect();
        let services = services.map(|it| (it.service_name.clone(), it.local_endpoint.clone()));
        let (offered, pipelines) = match self.remove(&sidecar.sidecar_id) {
            Some(old) => (old.offers, old.pipelines),
            None => {
                for pipeline in sidecar.assignments.keys() {
                    let placed = self.placed.entry(pipeline.clone()).or_default();
                    placed.push(sidecar.sidecar_id.clone());
                }
                (
                    BTreeSet::new(),
                    sidecar.assignments.keys().cloned().collect(),
                )
            }
        };
        for service in &offers {
            let all = self.by_service.entry(service.clone()).or_default();
            all.insert((pipelines.len(), sidecar.sidecar_id.clone()));
        }
        let new = offers.difference(&offered).cloned().collect();
        let member = Member {
            endpoint: sidecar.endpoint.clone(),
            services: services.collect(),
            offers,
            pipelines,
        };
        self.sidecars.insert(sidecar.sidecar_id.clone(), member);
        new
    }

    /// Takes out a sidecar, and returns the pipelines that it had.
    pub(super) fn take(&mut self, sidecar: &str) -> BTreeSet<Id> {
        self.remove(sidecar)
            .map_or_else(BTreeSet::new, |member| member.pipelines)
    }

    fn remove(&mut self, sidecar: &str) -> Option<Member> {
        let (id, member) = self.sidecars.remove_entry(sidecar)?;
        for service in &member.offers {
            if let Some(all) = self.by_service.get_mut(service) {
                all.remove(&(member.pipelines.len(), id.clone()));
            }
        }
        Some(member)
    }

    /// The pipelines that a sidecar has.
    pub(super) fn pipelines_of(&self, sidecar: &str) -> impl Iterator<Item = &Id> {
        let member = self.sidecars.get(sidecar).into_iter();
        member.flat_map(|member| &member.pipelines)
    }

    /// Notes which sidecars have a pipeline from now on. Returns the services of full sidecars that have room again.
    pub(super) fn set_placement(&mut self, pipeline: &Id, placement: &Placement) -> Vec<Id> {
        let mut freed = Vec::new();
        for sidecar in self.placed.remove(pipeline).unwrap_or_default() {
            if !placement.contains_key(&sidecar) {
                let member = self.sidecars.get(&sidecar).into_iter();
                let full = member.filter(|it| it.pipelines.len() >= MAX_ASSIGNMENTS);
                freed.extend(full.flat_map(|it| &it.offers).cloned());
                self.set_pipeline(&sidecar, pipeline, false);
            }
        }
        for sidecar in placement.keys() {
            self.set_pipeline(sidecar, pipeline, true);
        }
        if !placement.is_empty() {
            let sidecars = placement.keys().cloned().collect();
            self.placed.insert(pipeline.clone(), sidecars);
        }
        freed
    }

    fn set_pipeline(&mut self, sidecar: &str, pipeline: &Id, has: bool) {
        let Some((id, _)) = self.sidecars.get_key_value(sidecar) else {
            return;
        };
        let id = id.clone();
        let Some(member) = self.sidecars.get_mut(sidecar) else {
            return;
        };
        let before = member.pipelines.len();
        match has {
            true => member.pipelines.insert(pipeline.clone()),
            false => member.pipelines.remove(pipeline),
        };
        let now = member.pipelines.len();
        if now == before {
            return;
        }
        for service in &member.offers {
            if let Some(all) = self.by_service.get_mut(service) {
                all.remove(&(before, id.clone()));
                all.insert((now, id.clone()));
            }
        }
    }

    /// Whether a sidecar is alive, and has this service in health.
    pub(super) fn offers(&self, sidecar: &Id, service: &str) -> bool {
        let member = self.sidecars.get(sidecar);
        member.is_some_and(|member| member.offers.contains(service))
    }

    /// Who runs the stages of a pipeline. `current`: the sidecars that run them now, by stage.
    ///
    /// A stage stays where it runs; else it joins another stage of the pipeline whose sidecar offers its service; else
    /// it goes to the sidecar with the fewest pipelines, then the lowest id. A lost or unhealthy sidecar keeps a
    /// stage that no other can run, since records would pass by a stage that is left out.
    pub(super) fn place(&self, config: &PipelineConfig, current: &HashMap<&str, Id>) -> Placement {
        let stages = || config.stages.iter().map(|stage| (stage, service_of(stage)));
        let mut runners: BTreeMap<&str, Id> = stages()
            .filter_map(|(stage, service)| {
                let runner = current.get(stage.id.as_str())?;
                let stays = self.offers(runner, service);
                stays.then(|| (stage.id.as_str(), runner.clone()))
            })
            .collect();
        for (stage, service) in stages() {
            if runners.contains_key(stage.id.as_str()) {
                continue;
            }
            let beside = runners.values().find(|id| self.offers(id, service));
            let idlest = || {
                let (count, id) = self.by_service.get(service)?.first()?;
                (*count < MAX_ASSIGNMENTS).then_some(id)
            };
            let keeps = || {
                let runner = current.get(stage.id.as_str())?;
                let member = self.sidecars.get(runner)?;
                member.services.contains_key(service).then_some(runner)
            };
            if let Some(runner) = beside.or_else(idlest).or_else(keeps).cloned() {
                runners.insert(&stage.id, runner);
            }
        }
        let all: BTreeSet<&Id> = runners.values().collect();
        let routes = |own: &Id| {
            let placed = stages().filter_map(|(stage, service)| {
                let runner = runners.get(stage.id.as_str())?;
                let member = self.sidecars.get(runner)?;
                let target = match runner == own {
                    true => StageTarget::Local {
                        endpoint: member
                            .services
                            .get(service)
                            .map(Into::into)
                            .unwrap_or_default(),
                    },
                    false => StageTarget::Remote {
                        sidecar_id: runner.into(),
                        endpoint: (&member.endpoint).into(),
                    },
                };
                Some(StageAssignment {
                    stage_id: stage.id.clone(),
                    target,
                })
            });
            placed.collect()
        };
        all.into_iter().map(|id| (id.clone(), routes(id))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conveyor::tests::{pipeline, sidecar};

    /// The runner of each stage.
    fn runners(placement: &Placement) -> Vec<(&str, &str)> {
        let mut all = Vec::new();
        for (id, stages) in placement {
            let own = stages
                .iter()
                .filter(|it| matches!(it.target, StageTarget::Local { .. }));
            all.extend(own.map(|stage| (stage.stage_id.as_str(), id.as_str())));
        }
        all.sort_unstable();
        all
    }

    fn fleet(members: &[(&str, &[&str])]) -> Fleet {
        let mut fleet = Fleet::default();
        for (id, services) in members {
            fleet.put(&sidecar(id, services), true);
        }
        fleet
    }

    #[test]
    fn stages_share_a_sidecar_where_one_offers_their_services() {
        let fleet = fleet(&[
            ("a", &["read"]),
            ("b", &["mask", "write"]),
            ("c", &["mask"]),
        ]);
        let placement = fleet.place(&pipeline("p", &["read", "mask", "write"]), &HashMap::new());
        assert_eq!(
            runners(&placement),
            [("mask", "b"), ("read", "a"), ("write", "b")]
        );
        let local = StageTarget::Local {
            endpoint: "127.0.0.1:8080/mask".into(),
        };
        let remote = StageTarget::Remote {
            sidecar_id: "a".into(),
            endpoint: "a:50053".into(),
        };
        let stages = &placement["b"];
        assert_eq!([&stages[0].target, &stages[1].target], [&remote, &local]);
    }

    #[test]
    fn a_stage_stays_until_its_sidecar_is_gone() {
        let mut fleet = fleet(&[("b", &["mask"])]);
        let config = pipeline("p", &["mask"]);
        let current = HashMap::from([("mask", Id::from("b"))]);
        fleet.put(&sidecar("a", &["mask"]), true);
        assert_eq!(runners(&fleet.place(&config, &current)), [("mask", "b")]);
        fleet.take("b");
        assert_eq!(runners(&fleet.place(&config, &current)), [("mask", "a")]);
        fleet.take("a");
        assert!(fleet.place(&config, &current).is_empty());
    }

    #[test]
    fn pipelines_are_spread_evenly() {
        let mut fleet = fleet(&[("a", &["mask"]), ("b", &["mask"]), ("c", &["mask"])]);
        let mut counts = BTreeMap::new();
        for nth in 0..9 {
            let id = format!("p{nth}");
            let placement = fleet.place(&pipeline(&id, &["mask"]), &HashMap::new());
            let sidecar = placement.keys().next().expect("a sidecar").clone();
            fleet.set_placement(&id.into(), &placement);
            *counts.entry(sidecar).or_insert(0) += 1;
        }
        assert!(counts.len() == 3 && counts.values().all(|count| *count == 3));
    }

    #[test]
    fn a_pipeline_without_sidecars_no_longer_counts() {
        let mut fleet = fleet(&[("a", &["mask"]), ("b", &["mask"])]);
        let config = pipeline("p", &["mask"]);
        let placement = fleet.place(&config, &HashMap::new());
        fleet.set_placement(&"p".into(), &placement);
        let next = fleet.place(&config, &HashMap::new());
        assert_eq!(runners(&next), [("mask", "b")]);
        fleet.set_placement(&"p".into(), &Placement::new());
        let next = fleet.place(&config, &HashMap::new());
        assert_eq!(runners(&next), [("mask", "a")]);
    }

    #[test]
    fn a_sidecar_with_all_the_pipelines_that_it_can_have_gets_no_more() {
        let mut fleet = fleet(&[("a", &["mask"])]);
        let config = pipeline("p", &["mask"]);
        let placement = fleet.place(&config, &HashMap::new());
        for nth in 0..MAX_ASSIGNMENTS {
            assert!(!fleet.place(&config, &HashMap::new()).is_empty());
            fleet.set_placement(&format!("p{nth}").into(), &placement);
        }
        assert!(fleet.place(&config, &HashMap::new()).is_empty());
        fleet.put(&sidecar("b", &["mask"]), true);
        let next = fleet.place(&config, &HashMap::new());
        assert_eq!(runners(&next), [("mask", "b")]);
        assert_eq!(fleet.set_placement(&"p0".into(), &next), [Id::from("mask")]);
    }

    #[test]
    fn an_unhealthy_service_runs_no_new_stage() {
        let mut fleet = Fleet::default();
        let mut one = sidecar("a", &["mask"]);
        assert_eq!(fleet.put(&one, true), [Id::from("mask")]);
        let services = one.services.iter().cloned().map(|mut service| {
            service.health = Health::Unhealthy;
            service
        });
        one.services = services.collect();
        assert!(fleet.put(&one, true).is_empty());
        assert!(
            fleet
                .place(&pipeline("p", &["mask"]), &HashMap::new())
                .is_empty()
        );
    }
}
