//! Finds out when no live entry has a route to a former target any more.
//!
//! The leader keeps this in memory. A new leader starts from the changes that are unconfirmed then, which can only
//! make it wait longer.

use super::fleet::Fleet;
use crate::router::{CONFIRMED, Id, RouterState, Runner, RunnerState};

/// Whether a sidecar has received the last change of its table.
pub(super) fn has_confirmed(state: &RouterState, sidecar: &str, pipeline: &str) -> bool {
    let heartbeats = state.level2.heartbeats_since(sidecar, pipeline);
    heartbeats.is_none_or(|count| count >= CONFIRMED)
}

/// The leaving and revoked runners of a pipeline, each with the sidecars that may have a table from before that step.
/// A sidecar that gets its table later cannot hold a runner up.
#[derive(Debug, Default)]
pub(super) struct Retiring(Vec<(Runner, Vec<Id>)>);

impl Retiring {
    /// Returns the runners whose last step every live sidecar has heard of. It must see each placement before the
    /// next one is planned.
    pub(super) fn settled(
        &mut self,
        state: &RouterState,
        fleet: &Fleet,
        pipeline: &str,
    ) -> Vec<Id> {
        let runners = state.placement(pipeline).map_or(&[][..], |it| &it.runners);
        self.0.retain(|(runner, _)| runners.contains(runner));
        for runner in runners.iter().filter(|it| it.state >= RunnerState::Leaving) {
            if !self.0.iter().any(|(known, _)| known == runner) {
                let unconfirmed = state.level2.indexes.unconfirmed.of(pipeline);
                self.0
                    .push((runner.clone(), unconfirmed.cloned().collect()));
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
            settled.extend(is_settled.then(|| runner.sidecar_id.clone()));
        }
        settled
    }
}
