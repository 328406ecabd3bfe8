//! Finds out when no entry has a route to a former target any more.
//!
//! The leader keeps this in memory. A new leader starts from the changes that are unconfirmed then, which can only
//! make it wait longer.

use super::fleet::Fleet;
use super::matching::Need;
use crate::conveyor::description::namespace_of;
use crate::router::{CONFIRMED, Id, Placement, RouterState, Runner, RunnerState};

/// Whether a sidecar has received the last change of its table.
pub(super) fn has_confirmed(state: &RouterState, sidecar: &str, pipeline: &str) -> bool {
    let heartbeats = state.coordination.heartbeats_since(sidecar, pipeline);
    heartbeats.is_none_or(|count| count >= CONFIRMED)
}

/// The leaving and revoked runners of a pipeline, each with the sidecars that may have a table from before that step.
/// A sidecar that gets its table later cannot hold a runner up.
#[derive(Debug, Default)]
pub(super) struct Retiring(Vec<(Runner, Vec<Id>)>);

impl Retiring {
    /// Returns the runners whose last step every live sidecar has heard of, and that no silent entry needs. It must see
    /// each placement before the next one is planned.
    pub(super) fn settled(&mut self, state: &RouterState, fleet: &Fleet, pipeline: &str) -> Vec<Id> {
        let Some(placement) = state.placement(pipeline) else {
            self.0.clear();
            return Vec::new();
        };

        let runners = &placement.runners;
        self.0.retain(|(runner, _)| runners.contains(runner));
        for runner in runners.iter().filter(|runner| runner.state >= RunnerState::Leaving) {
            if !self.0.iter().any(|(known, _)| known == runner) {
                let unconfirmed = state.coordination.indexes.unconfirmed.of(pipeline);
                self.0.push((runner.clone(), unconfirmed.cloned().collect()));
            }
        }

        let mut settled = Vec::new();
        for (runner, awaited) in &mut self.0 {
            // This runs at each tick, so it stops at the first sidecar that is still awaited.
            let mut is_settled = true;
            awaited.retain(|id| {
                let stays = !is_settled || !has_confirmed(state, id, pipeline);
                is_settled = is_settled && (!stays || fleet.member(id).is_none());
                stays
            });

            let is_needed = || {
                runner.state == RunnerState::Leaving
                    && !state.coordination.draining.contains_key(&runner.sidecar_id)
                    && awaited.iter().any(|id| may_send(fleet, placement, id))
                    && is_replica(fleet, pipeline, placement, runner)
            };
            if is_settled && !is_needed() {
                settled.push(runner.sidecar_id.clone());
            }
        }
        settled
    }
}

/// Whether a silent sidecar may still send batches along its old routes.
fn may_send(fleet: &Fleet, placement: &Placement, sidecar: &str) -> bool {
    fleet.silent(sidecar).is_some_and(|silent| {
        let is_entry = placement.runner(sidecar).is_some_and(|runner| runner.entry);
        is_entry || !silent.pools.is_empty() || (silent.has_source && !silent.is_long_lost)
    })
}

/// Whether a target could go on with its stages, so that it leaves only for balance or because it is silent. An update
/// does not wait for silent entries, which may be dead.
fn is_replica(fleet: &Fleet, pipeline: &str, placement: &Placement, runner: &Runner) -> bool {
    let id = &runner.sidecar_id;
    match fleet.silent(id) {
        Some(silent) => !silent.is_long_lost,
        None => runner.stages.iter().all(|own| {
            let stage = placement.stages.iter().find(|stage| stage.stage_id == *own);
            stage.is_some_and(|stage| fleet.satisfies(id, &Need::new(stage, namespace_of(pipeline))))
        }),
    }
}
