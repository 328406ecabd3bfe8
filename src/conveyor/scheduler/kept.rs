//! Stages that an earlier release placed across namespaces. Each keeps those namespaces until its selector changes or
//! the pipeline's own namespace offers a match.

use std::collections::BTreeSet;

use super::fleet::Fleet;
use super::known::Known;
use super::matching::Need;
use crate::conveyor::description::{self, namespace_of};
use crate::conveyor::selector::Selector;
use crate::router::{Id, OrderedMap, PlacedStage, RouterState, Runner, StageTarget};

fn is_kept(stage: &PlacedStage) -> bool {
    !Selector::parse(&stage.service).kept.is_empty()
}

fn configured(state: &RouterState, pipeline: &str) -> Vec<PlacedStage> {
    let config = state.pipelines.get(pipeline).and_then(|pipeline| pipeline.description());
    config.map(|config| description::stages(&config)).unwrap_or_default()
}

/// The stages that were placed last, or else those of the pipeline. Their selectors name the kept namespaces, also
/// while an earlier release still leads.
pub(crate) fn placed_stages(state: &RouterState, pipeline: &str) -> Vec<PlacedStage> {
    let placed = state.placement(pipeline).map(|placement| placement.stages.clone());
    let placed = placed.filter(|stages| !stages.is_empty());
    let mut stages = placed.unwrap_or_else(|| configured(state, pipeline));
    let own = namespace_of(pipeline);
    for stage in stages.iter_mut().filter(|stage| !own.is_empty() && !is_kept(stage)) {
        let inside = ["", own, namespace_of(&stage.service)];
        let (sidecars, is_running) = sidecars_of(state, pipeline, &stage.stage_id);
        let all: BTreeSet<_> = sidecars.into_iter().map(|sidecar| state.sidecar_namespace(sidecar)).collect();
        let kept: Vec<_> = all.iter().copied().filter(|namespace| !inside.contains(namespace)).collect();
        if is_running || kept.len() == all.len() {
            stage.service = Selector { name: &stage.service, kept }.to_service();
        }
    }
    stages
}

/// The sidecars that run a stage and `true`, or those that a stopped stage waits for and `false`.
fn sidecars_of<'a>(state: &'a RouterState, pipeline: &'a str, stage: &Id) -> (Vec<&'a Id>, bool) {
    let Some(placement) = state.placement(pipeline) else {
        let runs = |id: &&Id| {
            let table = state.sidecars.get(*id).and_then(|sidecar| sidecar.assignments.get(pipeline));
            let mut routes = table.into_iter().flat_map(|table| &table.stages);
            routes.any(|route| route.stage_id == stage.as_str() && matches!(route.target, StageTarget::Local { .. }))
        };
        return (state.sidecars_of(pipeline).filter(runs).collect(), true);
    };

    let pools = placement.sources.iter().filter(|source| source.stages.contains(stage));
    let members = pools.filter_map(|source| state.coordination.pools.get(&source.pool_id)).flat_map(OrderedMap::keys);
    let runners = placement.runners.iter().filter(|runner| runner.stages.contains(stage));
    // An id without a namespace may have passed to a pod of another namespace.
    let is_same = |runner: &Runner| {
        let sidecar = state.sidecars.get(&runner.sidecar_id);
        sidecar.is_some_and(|sidecar| {
            sidecar.endpoint == runner.endpoint || sidecar.namespace == namespace_of(&sidecar.sidecar_id)
        })
    };

    let routed = runners.clone().filter(|runner| runner.state.is_routed() && is_same(runner));
    let running: Vec<_> = members.chain(routed.map(|runner| &runner.sidecar_id)).collect();
    if running.is_empty() && runners.clone().all(is_same) && !placement.stages.is_empty() {
        (runners.map(|runner| &runner.sidecar_id).collect(), false)
    } else {
        (running, true)
    }
}

/// Marks the kept stages of a placement that an earlier release may have made.
pub(super) fn adopt(known: &mut Known<'_>) {
    let stages = placed_stages(known.state, known.pipeline);
    if !stages.iter().any(is_kept) || stages == known.placement.stages {
        return;
    }
    let placement = known.placement.to_mut();
    let is_pooled =
        |stage: &PlacedStage| placement.sources.iter().any(|source| source.stages.contains(&stage.stage_id));
    if stages.iter().any(|stage| is_kept(stage) && is_pooled(stage)) {
        // Pipelines that keep nothing share these pools. This one gets its own in the same step.
        placement.sources.clear();
    }
    placement.stages = stages;
}

/// The `wanted` stages with the namespaces that they still keep, or `None` if they keep none.
pub(super) fn inherited(known: &Known<'_>, fleet: &Fleet, wanted: &[PlacedStage]) -> Option<Vec<PlacedStage>> {
    let mut stages = None;
    for placed in known.placement.stages.iter().filter(|stage| is_kept(stage)) {
        let name = Selector::parse(&placed.service).name;
        // Conveyor's operator numbers its stages, so their ids change when a step is inserted.
        for (nth, stage) in wanted.iter().enumerate() {
            if stage.service == name && fleet.find(&Need::new(stage, namespace_of(known.pipeline))).is_none() {
                stages.get_or_insert_with(|| wanted.to_vec())[nth].service = placed.service.clone();
            }
        }
    }
    stages
}

/// The stages that the placement of a disabled pipeline has to remember.
pub(super) fn while_disabled(known: &Known<'_>, fleet: &Fleet) -> Vec<PlacedStage> {
    inherited(known, fleet, &configured(known.state, known.pipeline)).unwrap_or_default()
}
