//! Derives the tables of a pipeline's sidecars from its placement.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::coordination::CoordinationIndexes;
use super::{Assignment, Coordination, Placed, RouterState};
use crate::router::{Id, Runner, RunnerState, StageAssignment, StageTarget};

/// Distinct tables that are remembered, so that the replicas of a source share theirs.
const SHARED: usize = 32;

/// The tables of one pipeline.
pub(crate) struct Tables<'a> {
    pipeline: &'a Id,
    placed: &'a Placed,
    /// The targets that records pass, by stage.
    targets: BTreeMap<&'a Id, Vec<&'a Runner>>,
    made: Vec<Arc<Assignment>>,
}

impl<'a> Tables<'a> {
    pub(crate) fn new(pipeline: &'a Id, placed: &'a Placed) -> Self {
        let mut targets = BTreeMap::<_, Vec<_>>::new();
        for runner in placed.placement.runners.iter().filter(|runner| !runner.entry && runner.state.is_routed()) {
            for stage in &runner.stages {
                targets.entry(stage).or_default().push(runner);
            }
        }
        Self { pipeline, placed, targets, made: Vec::new() }
    }

    /// The table of a sidecar, if it has one. A table is never empty: the sidecar would drop the records.
    pub(crate) fn of(&mut self, records: &Coordination, sidecar: &str) -> Option<Arc<Assignment>> {
        let stages = self.routes(records, sidecar).filter(|routes| !routes.is_empty())?;
        if let Some(same) = self.made.iter().find(|table| table.stages == stages) {
            return Some(Arc::clone(same));
        }
        let table = Arc::new(Assignment { pipeline_id: self.pipeline.clone(), stages, revision: self.placed.revision });
        if self.made.len() < SHARED {
            self.made.push(Arc::clone(&table));
        }
        Some(table)
    }

    fn routes(&self, records: &Coordination, sidecar: &str) -> Option<Vec<StageAssignment>> {
        let placement = &self.placed.placement;
        if let Some(runner) = placement.runner(sidecar) {
            let own = runner.stages.iter().zip(&runner.local_endpoints);
            match (runner.entry, runner.state == RunnerState::Revoked) {
                (false, false) => return Some(own.map(local).collect()),
                (true, false) => return self.entry(&own.collect(), 0),
                // Routes may still lead to a former target, so it cannot be an entry yet.
                (false, true) => return None,
                (true, true) => {}
            }
        }

        let mut own = BTreeMap::new();
        let mut slot = None;
        for source in &placement.sources {
            let pool = records.pools.get(&source.pool_id);
            if let Some(member) = pool.and_then(|pool| pool.get(sidecar)) {
                own.extend(source.stages.iter().zip(member.local_endpoints.iter()));
                slot.get_or_insert(member.slot);
            }
        }
        self.entry(&own, slot? as usize)
    }

    /// The table of an entry that runs the stages `own` itself; none if a stage behind it has no sidecar.
    fn entry(&self, own: &BTreeMap<&Id, &Id>, slot: usize) -> Option<Vec<StageAssignment>> {
        let mut routes = Vec::new();
        for stage in &self.placed.placement.stages {
            let id = &stage.stage_id;
            let is_fed = || stage.fed_by.is_empty() || stage.fed_by.iter().any(|feeder| own.contains_key(feeder));
            if let Some(endpoint) = own.get(id) {
                routes.push(local((id, endpoint)));
            } else if !stage.is_source() && is_fed() {
                let targets = self.targets.get(id)?;
                let target = targets[slot % targets.len()];
                // A target runs all its stages for each route that leads to it.
                if target.stages.first() == Some(id) {
                    routes.push(remote(id, target));
                }
            }
        }
        Some(routes)
    }
}

fn local((stage, endpoint): (&Id, &Id)) -> StageAssignment {
    StageAssignment { stage_id: stage.into(), target: StageTarget::Local { endpoint: endpoint.into() } }
}

fn remote(stage: &Id, target: &Runner) -> StageAssignment {
    StageAssignment {
        stage_id: stage.into(),
        target: StageTarget::Remote { sidecar_id: (&target.sidecar_id).into(), endpoint: (&target.endpoint).into() },
    }
}

impl RouterState {
    /// Computes the indexes of the coordination records, and the tables that snapshots leave out.
    pub(super) fn derive_coordination(&mut self) {
        Arc::make_mut(&mut self.coordination).indexes = CoordinationIndexes::rebuild(&self.coordination);
        for (pipeline, placed) in &self.coordination.placements {
            let mut tables = Tables::new(pipeline, placed);
            for holder in self.coordination.holders(&placed.placement) {
                if let Some(table) = tables.of(&self.coordination, holder)
                    && let Some(sidecar) = self.sidecars.get_mut(holder)
                {
                    let assignments = &mut Arc::make_mut(sidecar).assignments;
                    assignments.insert(pipeline.clone(), table);
                }
            }
        }
    }
}
