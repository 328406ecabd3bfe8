//! Assigns stages and partitions while the cluster is at feature level 1, as the release before did: its nodes could
//! not apply the commands of the [scheduler](super::scheduler), and may lead again at any time.
//!
//! One full pass follows an election; from then on each change concerns only the pipelines and groups that it touches. The
//! [fleet] says who runs a stage.

mod fleet;
pub(super) mod recent;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use crate::router::limits::MAX_PARTITIONS;
use crate::router::{
    GroupState, Id, RouterCommand, RouterState, StageAssignment, StageTarget, StateKey,
};
use crate::types::Micros;

use super::description::{SIDECAR_LEASE_MS, described, service_of};
use super::partitions::{is_ours, spread};
use crate::proto::conveyor_etl::router::PipelineConfig;
use fleet::{Fleet, Placement};

#[derive(Default)]
pub(super) struct Planner {
    /// A sidecar without a heartbeat for so long is lost.
    lost_us: Micros,
    fleet: Fleet,
    /// The moment of active time after which a sidecar is lost, unless a heartbeat came since.
    deadlines: BTreeSet<(Micros, Id)>,
    lost: HashSet<Id>,
    /// Pipelines with a stage that no sidecar can run, by its service.
    waiting: HashMap<Id, BTreeSet<Id>>,
    /// Stages by their ids and by their services' names: groups may go by either.
    stages: HashMap<String, StageUse>,
    /// The keys of `stages` that a pipeline has.
    names: HashMap<Id, Vec<String>>,
    /// The pipelines that have to be considered again.
    pipelines: BTreeSet<Id>,
    /// The groups that have to be considered again.
    groups: BTreeSet<Id>,
}

/// Who has to do with a stage.
#[derive(Default)]
struct StageUse {
    /// The partitions that pipelines ask for.
    parallelism: BTreeMap<Id, u32>,
    groups: BTreeSet<Id>,
}

impl Planner {
    /// Knows the whole fleet before it plans: with a part of it, stages would be taken from the rest.
    pub(super) fn new(state: &RouterState, lost_us: Micros) -> Self {
        let mut planner = Self {
            lost_us,
            pipelines: state.pipelines.keys().cloned().collect(),
            ..Self::default()
        };
        for id in state.sidecars.keys() {
            planner.sidecar(state, id);
        }
        planner
    }

    /// Takes in the keys of records that changed.
    pub(super) fn note(&mut self, state: &RouterState, keys: &[String]) {
        for key in keys {
            match StateKey::parse(key) {
                Some(StateKey::Sidecar(id)) => self.sidecar(state, &id),
                Some(StateKey::Pipeline(id)) => {
                    self.pipelines.insert(Id::from(&*id));
                }
                Some(StateKey::Group(id)) => self.group(state, &id),
                _ => {}
            }
        }
    }

    /// Takes in a sidecar that changed: its pipelines, and those that wait for what it offers, are placed anew.
    fn sidecar(&mut self, state: &RouterState, id: &str) {
        let was_alive = !self.lost.remove(id) && self.fleet.contains(id);
        let Some(sidecar) = state.sidecars.get(id) else {
            self.pipelines.extend(self.fleet.take(id));
            return;
        };
        let id = &sidecar.sidecar_id;
        let until = self.alive_until(state, id);
        match until {
            None => drop(self.lost.insert(id.clone())),
            Some(until) if !was_alive => drop(self.deadlines.insert((until, id.clone()))),
            Some(_) => {}
        }
        let offered = self.fleet.put(sidecar, until.is_some());
        self.wake(offered);
        self.pipelines.extend(self.fleet.pipelines_of(id).cloned());
    }

    /// The active time until which a sidecar needs no heartbeat; none if it is lost or gone.
    fn alive_until(&self, state: &RouterState, id: &str) -> Option<Micros> {
        let renewed = state.sidecars.get(id)?.lease.renewed_us;
        Some(renewed.saturating_add(self.lost_us)).filter(|until| *until >= state.active_us())
    }

    /// Considers anew the pipelines that wait for these services.
    fn wake(&mut self, services: Vec<Id>) {
        let waiting = services.iter().filter_map(|it| self.waiting.remove(it));
        self.pipelines.extend(waiting.flatten());
    }

    fn group(&mut self, state: &RouterState, id: &str) {
        if let Some(group) = state.groups.get(id) {
            let stage = self.stages.entry((&group.stage_id).into()).or_default();
            stage.groups.insert(group.group_id.clone());
            self.groups.insert(group.group_id.clone());
        }
    }

    /// Finds sidecars whose heartbeats ended or came back.
    pub(super) fn check_heartbeats(&mut self, state: &RouterState) {
        let revived = self
            .lost
            .iter()
            .filter(|id| self.alive_until(state, id).is_some());
        for id in revived.cloned().collect::<Vec<_>>() {
            self.sidecar(state, &id);
        }
        while self.next_loss().is_some_and(|at| at < state.active_us())
            && let Some((_, id)) = self.deadlines.pop_first()
        {
            match self.alive_until(state, &id) {
                Some(until) => drop(self.deadlines.insert((until, id))),
                None => self.sidecar(state, &id),
            }
        }
    }

    /// The active time before which no sidecar is lost.
    pub(super) fn next_loss(&self) -> Option<Micros> {
        self.deadlines.first().map(|(until, _)| *until)
    }

    /// The commands for what has changed. They have to be applied, or to have [failed](Self::failed), before the next
    /// call.
    pub(super) fn plan(&mut self, state: &RouterState) -> Vec<RouterCommand> {
        let mut commands = Vec::new();
        for id in std::mem::take(&mut self.pipelines) {
            self.place(state, &id, &mut commands);
        }
        for id in std::mem::take(&mut self.groups) {
            let group = state.groups.get(&*id);
            commands.extend(group.and_then(|group| self.assign(state, group)));
        }
        commands
    }

    /// Considers anew what a command was about that failed.
    pub(super) fn failed(&mut self, command: RouterCommand) {
        match command {
            RouterCommand::AssignPipeline { pipeline_id, .. }
            | RouterCommand::RevokePipeline { pipeline_id, .. } => {
                self.pipelines.insert(pipeline_id.into());
            }
            RouterCommand::AssignPartitions { group_id, .. } => {
                self.groups.insert(group_id.into());
            }
            _ => {}
        }
    }

    /// The commands that give a pipeline to the sidecars that are to have it.
    fn place(&mut self, state: &RouterState, id: &Id, commands: &mut Vec<RouterCommand>) {
        self.forget_stages(id);
        let pipeline = state.pipelines.get(&**id);
        let config = pipeline.and_then(|pipeline| described(pipeline));
        let placement = match (pipeline, config) {
            (Some(pipeline), Some(config)) if pipeline.enabled => {
                let current = runners(state, id);
                let current = current
                    .iter()
                    .map(|(stage, it)| (stage.as_str(), it.clone()));
                let placement = self.fleet.place(&config, &current.collect());
                self.note_stages(id, &config, &placement);
                placement
            }
            // Only what Conveyor described is assigned here.
            (Some(_), None) => return,
            _ => Placement::new(),
        };
        self.keep(state, id, &placement, commands);
    }

    fn forget_stages(&mut self, id: &Id) {
        for name in self.names.remove(id).unwrap_or_default() {
            if let Some(waiting) = self.waiting.get_mut(name.as_str())
                && waiting.remove(id)
                && waiting.is_empty()
            {
                self.waiting.remove(name.as_str());
            }
            if let Some(stage) = self.stages.get_mut(&name) {
                stage.parallelism.remove(id);
                if stage.parallelism.is_empty() && stage.groups.is_empty() {
                    self.stages.remove(&name);
                }
            }
        }
    }

    /// Notes what a pipeline's stages wait for, and how many partitions they ask for.
    fn note_stages(&mut self, id: &Id, config: &PipelineConfig, placement: &Placement) {
        for stage in &config.stages {
            let service = service_of(stage);
            if !placement.keys().any(|it| self.fleet.offers(it, service)) {
                self.waiting
                    .entry(service.into())
                    .or_default()
                    .insert(id.clone());
            }
            for name in [&stage.id, service] {
                let noted = self.stages.entry(name.to_owned()).or_default();
                // Several stages of a pipeline may go by one name.
                let asked = noted.parallelism.entry(id.clone()).or_default();
                *asked = stage.parallelism.max(*asked);
                self.groups.extend(noted.groups.iter().cloned());
                self.names
                    .entry(id.clone())
                    .or_default()
                    .push(name.to_owned());
            }
        }
    }

    /// The commands that turn a pipeline's assignments into these.
    fn keep(
        &mut self,
        state: &RouterState,
        id: &Id,
        placement: &Placement,
        commands: &mut Vec<RouterCommand>,
    ) {
        let freed = self.fleet.set_placement(id, placement);
        self.wake(freed);
        // An assignment that was on its way when the pipeline was deleted has no record. Other programs make such
        // assignments on purpose, to sidecars of their own.
        let before = state.sidecars_of(id).filter(|sidecar| {
            let lease = state.sidecars.get(&***sidecar).map(|it| it.lease.lease_ms);
            lease == Some(SIDECAR_LEASE_MS) || state.pipelines.contains_key(&**id)
        });
        for sidecar in before.filter(|sidecar| !placement.contains_key(*sidecar)) {
            commands.push(RouterCommand::revoke_pipeline(id, sidecar));
        }
        for (sidecar, stages) in placement {
            if assigned(state, sidecar, id) != Some(stages) {
                let stages = stages.iter().cloned();
                commands.push(RouterCommand::assign_pipeline(id, sidecar, stages));
            }
        }
    }

    /// The command that spreads the partitions of a group, if its members or partitions have changed.
    fn assign(&self, state: &RouterState, group: &GroupState) -> Option<RouterCommand> {
        let stage = self.stages.get(&*group.stage_id);
        let asked = stage
            .and_then(|stage| stage.parallelism.values().max())
            .copied();
        let known = state.group_offsets(&group.group_id, None);
        let known = known.map(|(_, partition, _)| partition);
        let owned = group.owners.keys().copied();
        let asked = asked.unwrap_or(1).clamp(1, MAX_PARTITIONS as u32);
        let partitions = (0..asked).chain(known).chain(owned);
        let partitions: BTreeSet<u32> = partitions.collect();
        let is_current = group.assigned_generation == group.generation;
        let is_spread = is_current && group.owners.len() == partitions.len();
        if is_spread || !is_ours(state, group) {
            return None;
        }
        Some(RouterCommand::AssignPartitions {
            group_id: (&group.group_id).into(),
            assignments: spread(group, &partitions, |_| false),
            generation: group.generation + 1,
        })
    }
}

fn assigned<'a>(
    state: &'a RouterState,
    sidecar: &str,
    pipeline: &str,
) -> Option<&'a Vec<StageAssignment>> {
    let assignment = state.sidecars.get(sidecar)?.assignments.get(pipeline)?;
    Some(&assignment.stages)
}

/// The sidecars that run a pipeline's stages now, by stage.
fn runners(state: &RouterState, pipeline: &str) -> HashMap<String, Id> {
    let mut runners = HashMap::new();
    for sidecar in state.sidecars_of(pipeline) {
        for stage in assigned(state, sidecar, pipeline).into_iter().flatten() {
            if matches!(stage.target, StageTarget::Local { .. }) {
                runners.insert(stage.stage_id.clone(), sidecar.clone());
            }
        }
    }
    runners
}

#[cfg(test)]
mod tests;

#[cfg(test)]
mod seeds;
