//! The tables of one pipeline that sidecars have, or may still have.

use std::borrow::Cow;

use super::fleet::Fleet;
use super::settling::{Progress, has_confirmed, has_equal_successor};
use crate::conveyor::delivery::predecessors;
use crate::router::{
    Id, OrderedMap, PipelineState, Placement, RouterState, Runner, RunnerState, StageTarget, is_same_address,
};
use crate::types::LogIndex;

pub(super) struct Known<'a> {
    pub(super) state: &'a RouterState,
    pub(super) pipeline: &'a Id,
    pub(super) placement: Cow<'a, Placement>,
    /// The revision of the placement, or 0 if the state has none.
    pub(super) revision: LogIndex,
    pub(super) progress: Progress,
    /// Whether all runners are known to stem from the wanted version, so that equal ids mean equal stages.
    pub(super) has_one_version: bool,
}

impl<'a> Known<'a> {
    pub(super) fn new(state: &'a RouterState, pipeline: &'a Id) -> Self {
        let (placement, revision) = match state.coordination.placements.get(pipeline) {
            Some(placed) => (Cow::Borrowed(&placed.placement), placed.revision),
            None => (Cow::Owned(adopted(state, pipeline)), 0),
        };
        Self { state, pipeline, placement, revision, progress: Progress::default(), has_one_version: false }
    }

    /// Takes the runners out of the placement that reserve an address only from an equal successor.
    pub(super) fn take_succeeded(&mut self, fleet: &Fleet) -> Vec<Runner> {
        let reserved = self.progress.reserved.iter().filter_map(|(id, _)| self.placement.runner(id));
        let succeeded: Vec<_> =
            reserved.filter(|runner| has_equal_successor(self.state, fleet, runner)).cloned().collect();
        if !succeeded.is_empty() {
            self.placement.to_mut().runners.retain(|runner| !succeeded.contains(runner));
        }
        succeeded
    }

    /// The lost entry for which this sidecar's address is reserved, if there is one.
    pub(super) fn reserved_for(&self, sidecar: &Id) -> Option<&Id> {
        let endpoint = &self.state.sidecars.get(sidecar)?.endpoint;
        let is_there = |id: &Id| self.placement.runner(id).is_some_and(|at| is_same_address(&at.endpoint, endpoint));
        self.progress.reserved.iter().find(|(id, _)| is_there(id)).map(|(_, entry)| entry)
    }

    /// Whether a sidecar has received the last change of its table.
    pub(super) fn has_confirmed(&self, sidecar: &str) -> bool {
        has_confirmed(self.state, sidecar, self.pipeline)
    }

    pub(super) fn has_table(&self, sidecar: &str) -> bool {
        let sidecar = self.state.sidecars.get(sidecar);
        sidecar.is_some_and(|sidecar| sidecar.assignments.contains_key(self.pipeline))
    }

    /// The silent runners on which these stages can rest while no other sidecar is heard from.
    ///
    /// Replicas that share a dead router fall silent a few seconds apart, so routes can have moved to one that never
    /// got its table. They then return to the one that is leaving.
    pub(super) fn silent_runners(&self, fleet: &Fleet, entry: bool, stages: &[Id]) -> Vec<Id> {
        let silent = self.placement.runners.iter().filter(|runner| {
            (runner.state.is_routed() || (runner.state == RunnerState::Leaving && self.has_one_version))
                && runner.stages == stages
                && fleet.is_only_silent(runner)
                && !self.conflicts(&runner.sidecar_id, entry, stages)
        });
        let rank = |runner: &Runner| {
            let heartbeats = self.state.coordination.heartbeats_since(&runner.sidecar_id, self.pipeline);
            (heartbeats == Some(0), !runner.state.is_routed())
        };
        let best = silent.clone().map(rank).min();
        let best = silent.filter(|runner| Some(rank(runner)) == best);
        best.map(|runner| runner.sidecar_id.clone()).collect()
    }

    /// Whether a silent member of a pool runs all of these stages.
    pub(super) fn has_silent_entry(&self, fleet: &Fleet, stages: &[&Id]) -> bool {
        let sources = self.placement.sources.iter();
        let sources = sources.filter(|source| stages.iter().all(|stage| source.stages.contains(stage)));
        let pools = sources.filter_map(|source| self.state.coordination.pools.get(&source.pool_id));
        pools.flat_map(OrderedMap::keys).any(|id| fleet.silent(id).is_some())
    }

    /// Whether a silent sidecar runs a stage.
    pub(super) fn has_silent(&self, fleet: &Fleet, stage: &Id) -> bool {
        let mut routed = self.placement.runners.iter().filter(|runner| runner.state.is_routed());
        routed.any(|runner| runner.stages.contains(stage) && fleet.is_only_silent(runner))
            || self.has_silent_entry(fleet, &[stage])
    }

    /// The number of members of the largest pool, silent ones included.
    pub(super) fn entries(&self) -> usize {
        let sources = self.placement.sources.iter();
        let pools = sources.filter_map(|source| self.state.coordination.pools.get(&source.pool_id));
        pools.map(OrderedMap::len).max().unwrap_or(0)
    }

    /// Whether a sidecar must first give up its earlier role, or wait for that of its address to end. While some
    /// sidecars had heard of the new one and others had not, a batch could skip a stage, pass one twice, or circle.
    pub(super) fn conflicts(&self, sidecar: &str, entry: bool, stages: &[Id]) -> bool {
        let has_other_role = match self.placement.runner(sidecar) {
            Some(runner) => runner.entry != entry || (!entry && runner.stages != stages),
            None => !entry && (self.has_table(sidecar) || !self.has_confirmed(sidecar)),
        };
        has_other_role || self.predecessor(sidecar, entry, stages).is_some()
    }

    /// A target that had this sidecar's address for other stages.
    pub(super) fn predecessor(&self, id: &str, entry: bool, stages: &[Id]) -> Option<&Runner> {
        let sidecar = self.state.sidecars.get(id)?;
        predecessors(&self.placement, sidecar).find(|other| {
            let differs = entry || other.stages != stages;
            let own = self.placement.runner(id);
            if own.is_some_and(|own| own.state != RunnerState::Revoked && own.endpoint == sidecar.endpoint) {
                // Two sidecars that an earlier release let share an address must not revoke each other in turns.
                differs && other.state == RunnerState::Revoked
            } else {
                differs || !self.has_one_version
            }
        })
    }
}

/// The assignments of a pipeline without a placement, as runners that are to lose them. They stem from feature level 1
/// or from another program, so routes may lead to any of these sidecars, unless none has a route.
fn adopted(state: &RouterState, pipeline: &Id) -> Placement {
    let holders = || state.sidecars_of(pipeline).filter_map(|id| state.sidecars.get(id));
    let mut routes = holders().filter_map(|sidecar| sidecar.assignments.get(pipeline)).flat_map(|table| &table.stages);
    let entry = routes.all(|route| matches!(route.target, StageTarget::Local { .. }));
    let runners = holders().map(|sidecar| Runner {
        sidecar_id: sidecar.sidecar_id.clone(),
        endpoint: sidecar.endpoint.clone(),
        entry,
        state: RunnerState::Revoked,
        stages: Vec::new(),
        local_endpoints: Vec::new(),
    });
    Placement { runners: runners.collect(), ..Placement::default() }
}

/// Whether a placement has an entry, and a sidecar for every stage behind it.
pub(super) fn takes_records(state: &RouterState, placement: &Placement) -> bool {
    let routed = || placement.runners.iter().filter(|runner| runner.state.is_routed());
    let sources = || placement.sources.iter();
    let has_members = sources().any(|source| state.coordination.pools.contains_key(&source.pool_id));
    let is_run = |stage: &Id| {
        let mut parts = sources().map(|source| &source.stages).chain(routed().map(|runner| &runner.stages));
        parts.any(|stages| stages.contains(stage))
    };
    (has_members || routed().any(|runner| runner.entry)) && placement.stages.iter().all(|stage| is_run(&stage.stage_id))
}

/// The version of a pipeline that takes records; 0 if none does.
pub(crate) fn running_version(state: &RouterState, pipeline: &PipelineState) -> u64 {
    let id = &pipeline.pipeline_id;
    match state.placement(id) {
        Some(placement) if takes_records(state, placement) => placement.version,
        None if state.sidecars_of(id).next().is_some() => pipeline.version,
        _ => 0,
    }
}
