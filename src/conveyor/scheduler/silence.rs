//! Sidecars that send no heartbeats, but may still pass records.
//!
//! Conveyor's sidecar hangs in one heartbeat for a quarter of an hour when its router's machine vanishes, and a busy
//! one is late. So a silent sidecar keeps its work until another can take it. If it is dead, the batches fail anyway.

use std::collections::BTreeSet;

use super::heartbeats::{Heard, is_long_lost};
use crate::router::{Id, OrderedMap, RouterState, SidecarState};
use crate::types::Micros;

/// An overdue or lost sidecar that is neither drained nor displaced.
#[derive(Debug)]
pub(super) struct Silent {
    pub(super) endpoint: Id,
    /// The pools that it was a member of when it was last noted.
    pub(super) pools: Vec<Id>,
    pub(super) has_source: bool,
    pub(super) is_long_lost: bool,
    /// A replica that has registered after this log time is taken for its successor.
    pub(super) succeeded_after_ms: u64,
}

impl Silent {
    pub(super) fn of(state: &RouterState, sidecar: &SidecarState, lost_us: Micros) -> Option<Self> {
        let id = &sidecar.sidecar_id;
        let is_silent = Heard::of(state, sidecar, lost_us) != Heard::Lately
            && !state.coordination.draining.contains_key(id)
            && state.displaced_by(sidecar).is_none();
        // A rollout starts the new pod just before it stops the old one. Pods that started together are peers.
        let last_ms = sidecar.lease.last_heartbeat_ms;
        let margin_ms = lost_us / 1000;
        let started_ms = sidecar.registered_at_ms.saturating_add(margin_ms);
        is_silent.then(|| Self {
            endpoint: sidecar.endpoint.clone(),
            pools: state.coordination.indexes.pools_of.of(id).cloned().collect(),
            has_source: sidecar.services.iter().any(|service| service.service_type == "source"),
            is_long_lost: is_long_lost(state, sidecar, lost_us),
            succeeded_after_ms: started_ms.clamp(last_ms.saturating_sub(margin_ms), last_ms),
        })
    }
}

/// The sidecars of those stages of a pipeline that only lost sidecars run.
pub(crate) fn rests_on(state: &RouterState, pipeline: &str, lost_us: Micros) -> BTreeSet<Id> {
    let mut lost = BTreeSet::new();
    let Some(placement) = state.placement(pipeline) else {
        return lost;
    };

    let is_lost = |id: &Id| {
        let sidecar = state.sidecars.get(id);
        sidecar.is_some_and(|sidecar| Heard::of(state, sidecar, lost_us) == Heard::Lost)
    };
    for stage in placement.stages.iter().map(|stage| &stage.stage_id) {
        let sidecars = || {
            let pools = placement.sources.iter().filter(|source| source.stages.contains(stage));
            let pools = pools.filter_map(|source| state.coordination.pools.get(&source.pool_id));
            let runners = placement.runners.iter();
            let runners = runners.filter(|runner| runner.state.is_routed() && runner.stages.contains(stage));
            pools.flat_map(OrderedMap::keys).chain(runners.map(|runner| &runner.sidecar_id))
        };
        if sidecars().all(is_lost) {
            lost.extend(sidecars().cloned());
        }
    }
    lost
}
