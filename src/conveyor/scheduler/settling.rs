//! Finds out when no entry has a route to a former target any more.
//!
//! The leader keeps this in memory. A new leader starts from the changes that are unconfirmed then, which can only
//! make it wait longer.

use super::fleet::Fleet;
use super::heartbeats::is_long_lost;
use super::matching::{Need, offers};
use crate::conveyor::description::namespace_of;
use crate::router::{CONFIRMED, Id, Placement, RouterState, Runner, RunnerState};
use crate::types::Micros;

/// Whether a sidecar has received the last change of its table.
pub(super) fn has_confirmed(state: &RouterState, sidecar: &str, pipeline: &str) -> bool {
    let heartbeats = state.coordination.heartbeats_since(sidecar, pipeline);
    heartbeats.is_none_or(|count| count >= CONFIRMED)
}

/// The leaving and revoked runners of a pipeline, each with the sidecars that may have a table from before that step.
/// A sidecar that gets its table later cannot hold a runner up.
#[derive(Debug, Default)]
pub(super) struct Retiring(Vec<(Runner, Vec<Id>)>);

/// The leaving and revoked runners whose last step every live sidecar has heard of.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Progress {
    /// Those that no silent entry needs.
    pub(super) settled: Vec<Id>,
    /// The revoked ones that stay to reserve their address, each with a lost entry that may still send batches there.
    pub(super) reserved: Vec<(Id, Id)>,
}

impl Retiring {
    /// It must see each placement before the next one is planned.
    pub(super) fn progress(&mut self, state: &RouterState, fleet: &Fleet, pipeline: &str, lost_us: Micros) -> Progress {
        let mut progress = Progress::default();
        let Some(placement) = state.placement(pipeline) else {
            self.0.clear();
            return progress;
        };

        let runners = &placement.runners;
        self.0.retain(|(runner, _)| runners.contains(runner));
        for runner in runners.iter().filter(|runner| runner.state >= RunnerState::Leaving) {
            if !self.0.iter().any(|(known, _)| known == runner) {
                let unconfirmed = state.coordination.indexes.unconfirmed.of(pipeline);
                self.0.push((runner.clone(), unconfirmed.cloned().collect()));
            }
        }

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
            if !is_settled || is_needed() {
                continue;
            }

            // A revoked entry stays for its own sake, since only the placement shows that it was one.
            let concerns = |id: &Id| {
                runner.state == RunnerState::Revoked
                    && !runner.stages.is_empty()
                    && (!runner.entry || *id == runner.sidecar_id)
            };
            match awaited.iter().find(|id| concerns(id) && has_old_routes(state, placement, id, lost_us)) {
                Some(entry) => progress.reserved.push((runner.sidecar_id.clone(), entry.clone())),
                None => progress.settled.push(runner.sidecar_id.clone()),
            }
        }
        progress
    }
}

/// Whether a lost sidecar may be an entry that still runs. Unlike [`may_send`], this counts a drained one, which has
/// not heard of its drain.
fn has_old_routes(state: &RouterState, placement: &Placement, id: &str, lost_us: Micros) -> bool {
    state.sidecars.get(id).filter(|sidecar| state.displaced_by(sidecar).is_none()).is_some_and(|sidecar| {
        let is_entry = || {
            sidecar.services.iter().any(|service| service.service_type == "source")
                || placement.runner(id).is_some_and(|runner| runner.entry)
        };
        let is_pooled = state.coordination.indexes.pools_of.of(id).next().is_some();
        is_pooled || (!is_long_lost(state, sidecar, lost_us) && is_entry())
    })
}

/// Whether the live sidecar at a former target's address can only do what that target did. Old routes may lead there
/// whatever an update calls its stages, so its address need not be reserved.
pub(super) fn has_equal_successor(state: &RouterState, fleet: &Fleet, runner: &Runner) -> bool {
    let former = state.sidecars.get(&runner.sidecar_id);
    let Some(former) = former.filter(|former| !runner.entry && former.services.len() <= runner.stages.len()) else {
        return false;
    };
    state.sidecars_at(&runner.endpoint).into_iter().filter_map(|id| fleet.member(id)).any(|member| {
        member.offers.keys().eq(offers(state, former).keys())
            && member.offers.values().all(|endpoint| runner.local_endpoints.contains(endpoint))
    })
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
