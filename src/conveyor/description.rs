//! What Conveyor's description of a pipeline, and the labels of its services, say to the scheduler.

use std::collections::BTreeSet;

use prost::Message;

use crate::proto::conveyor_etl::router::{PipelineConfig, Stage, StageType};
use crate::router::{Id, PipelineState, PlacedStage, ServiceState};

/// Conveyor's sidecars register once, so one that is silent stays known for a day, and a heartbeat brings it back. A
/// sidecar's record has no labels: the odd milliseconds mark it as registered here.
pub(super) const SIDECAR_LEASE_MS: u32 = 24 * 60 * 60 * 1000 + 53;
/// The label that every service of Conveyor's registry has.
pub(super) const WEIGHT_LABEL: &str = "conveyor-etl/weight";
/// The sidecar of a service. The record's own field would tie the service to the sidecar's lease of a day.
pub(super) const SIDECAR_LABEL: &str = "conveyor-etl/sidecar";
/// The routes of one pipeline spread over so many replicas of a stage, or over its parallelism if that is higher. The
/// limit keeps a placement small in a fleet of any size.
const REPLICAS: u32 = 16;
const MOST_REPLICAS: u32 = 256;

/// Conveyor's description of a pipeline; `None` if the pipeline's config is something else.
pub(super) fn described(pipeline: &PipelineState) -> Option<PipelineConfig> {
    let config = PipelineConfig::decode(&*pipeline.config).ok()?;
    (*config.id == *pipeline.pipeline_id).then_some(config)
}

/// The service that runs a stage.
pub(super) fn service_of(stage: &Stage) -> &str {
    let selector = stage.service_selector.as_ref();
    let selected = selector.map_or("", |selector| &selector.service_name);
    let names = [selected, &stage.name, &stage.id];
    names
        .into_iter()
        .find(|name| !name.is_empty())
        .unwrap_or("")
}

/// Whether a service was registered through Conveyor's own registry.
pub(super) fn is_conveyors(service: &ServiceState) -> bool {
    service.labels.contains_key(WEIGHT_LABEL)
}

/// The namespace in an id `namespace/name`; empty if there is none.
pub(super) fn namespace_of(id: &str) -> &str {
    id.split_once('/').map_or("", |(namespace, _)| namespace)
}

/// The stages of a pipeline. Without a source stage, records enter at the first one.
pub(super) fn stages(config: &PipelineConfig) -> Vec<PlacedStage> {
    let is_source = |stage: &&Stage| stage.stage_type() == StageType::Source;
    let sources: Vec<_> = config.stages.iter().filter(is_source).collect();
    let reach: Vec<_> = match sources.len() {
        0 | 1 => Vec::new(),
        _ => sources
            .iter()
            .map(|it| (&it.id, reached(config, &it.id)))
            .collect(),
    };
    let placed = |stage: &Stage| {
        let feeding = reach
            .iter()
            .filter(|(_, reached)| reached.contains(&*stage.id));
        let fed_by: Vec<Id> = feeding.map(|(source, _)| source.as_str().into()).collect();
        PlacedStage {
            stage_id: stage.id.as_str().into(),
            service: service_of(stage).into(),
            service_type: type_word(stage.stage_type()).into(),
            replicas: stage.parallelism.clamp(REPLICAS, MOST_REPLICAS),
            fed_by: if fed_by.len() < reach.len() {
                fed_by
            } else {
                Vec::new()
            },
        }
    };
    let mut stages: Vec<_> = config.stages.iter().map(placed).collect();
    let is_root = |stage: &Stage| edges(config).all(|(_, to)| to != stage.id);
    if sources.is_empty()
        && let Some(root) = config.stages.iter().position(is_root)
    {
        stages[..=root].rotate_right(1);
    }
    stages
}

fn type_word(stage_type: StageType) -> &'static str {
    match stage_type {
        StageType::Unspecified => "",
        StageType::Source => "source",
        StageType::Transform => "transform",
        StageType::Sink => "sink",
    }
}

/// Edges and routing rules, whatever their conditions: the sidecar evaluates none.
fn edges(config: &PipelineConfig) -> impl Iterator<Item = (&str, &str)> {
    let rules = config.stages.iter().flat_map(|stage| {
        let targets = stage.routing_rules.iter().flat_map(|it| &it.target_stages);
        targets.map(|to| (&*stage.id, &**to))
    });
    let edges = config.edges.iter();
    edges
        .map(|it| (&*it.from_stage, &*it.to_stage))
        .chain(rules)
}

/// The stages behind a source.
fn reached<'a>(config: &'a PipelineConfig, source: &'a str) -> BTreeSet<&'a str> {
    let edges: BTreeSet<_> = edges(config).collect();
    let (mut reached, mut open) = (BTreeSet::new(), vec![source]);
    while let Some(stage) = open.pop() {
        let next = edges
            .range((stage, "")..)
            .take_while(|(from, _)| *from == stage);
        open.extend(next.map(|(_, to)| *to).filter(|to| reached.insert(*to)));
    }
    reached
}

/// The name of a pod without the suffix that Kubernetes adds for a Deployment, StatefulSet, DaemonSet or Job.
pub(super) fn workload(pod: &str) -> &str {
    // The alphabet of generated names has no vowels, so that a word at the end of a name is not taken for one.
    let is_generated = |part: &str| {
        part.bytes()
            .all(|it| b"bcdfghjklmnpqrstvwxz2456789".contains(&it))
    };
    let is_hash = |part: &str| match part.len() {
        6 | 7 => is_generated(part),
        8..=10 => is_generated(part) || part.bytes().all(|it| it.is_ascii_hexdigit()),
        _ => false,
    };
    let Some((rest, last)) = pod.rsplit_once('-') else {
        return pod;
    };
    let is_ordinal = !last.is_empty() && last.bytes().all(|it| it.is_ascii_digit());
    match rest.rsplit_once('-') {
        Some((name, hash)) if last.len() == 5 && is_hash(hash) => name,
        _ if is_ordinal || (last.len() == 5 && is_generated(last)) => rest,
        _ => pod,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_loses_only_the_suffix_that_kubernetes_adds() {
        for (pod, expected) in [
            ("mask-5f6d7c8b9d-n4t6v", "mask"),
            ("mask-pii-75b9c8d4f7-h8r2w", "mask-pii"),
            ("mask-v2-75b9c8d4-h8r2w", "mask-v2"),
            ("mask-29012345-h8r2w", "mask"),
            ("mask-pii-h8r2w", "mask-pii"),
            ("mask-secret-h8r2w", "mask-secret"),
            ("mask-pii-0", "mask-pii"),
            ("mask-2-10", "mask-2"),
            ("mask-cards", "mask-cards"),
            ("mask", "mask"),
            ("mask-", "mask-"),
        ] {
            assert_eq!(workload(pod), expected, "{pod}");
        }
    }
}
