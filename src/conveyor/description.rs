//! What Conveyor's description of a pipeline, and the labels of its services, say to the scheduler.

use std::collections::BTreeSet;

use prost::Message;

use crate::proto::PipelineRecord;
use crate::proto::conveyor_etl::router::{PipelineConfig, Stage, StageType};
use crate::router::{Id, PipelineState, PlacedStage, ServiceState};
pub(super) use crate::router::{SIDECAR_LABEL, namespace_of};

/// Conveyor's sidecars register once, so one that is silent stays known for a day, and a heartbeat brings it back. A
/// sidecar's record has no labels: the odd milliseconds mark it as registered here.
pub(super) const SIDECAR_LEASE_MS: u32 = 24 * 60 * 60 * 1000 + 53;
/// The label that every service of Conveyor's registry has.
pub(super) const WEIGHT_LABEL: &str = "conveyor-etl/weight";
/// The key of a pipeline's metadata that says who runs it. It is a valid label in Kubernetes.
const RUN_BY: &str = "conveyor-raft/run-by";
/// The routes of one pipeline spread over this many replicas of a stage, or over its parallelism if that is higher. The
/// limit keeps a placement small in a fleet of any size.
const REPLICAS: u32 = 16;
const MOST_REPLICAS: u32 = 256;

impl PipelineState {
    /// The description that `RouterAdmin` or `pipelines apply` has stored, with the pipeline's present `enabled`. It is
    /// `None` if the config is something else.
    ///
    /// ```
    /// # fn example(state: &conveyor_raft::RouterState) {
    /// let described = state.pipelines.values().filter_map(|pipeline| pipeline.description());
    /// for pipeline in described.filter(|pipeline| pipeline.enabled && pipeline.is_run_by_host()) {
    ///     println!("{} has {} stages", pipeline.id, pipeline.stages.len());
    /// }
    /// # }
    /// ```
    pub fn description(&self) -> Option<PipelineConfig> {
        decode(&self.pipeline_id, &self.config, self.enabled)
    }
}

impl PipelineRecord {
    /// [`PipelineState::description`] for a record that a client has read or watched.
    ///
    /// ```
    /// let record = conveyor_raft::proto::PipelineRecord { pipeline_id: "orders".into(), ..Default::default() };
    /// assert_eq!(record.description(), None);
    /// ```
    pub fn description(&self) -> Option<PipelineConfig> {
        decode(&self.pipeline_id, &self.config, self.enabled)
    }
}

impl PipelineConfig {
    /// Whether its metadata has `conveyor-raft/run-by` = `host`, which says that the program around the router runs the
    /// pipeline. The leader then places it on no sidecar, and does not count it as unplaced.
    ///
    /// ```
    /// let mut pipeline = conveyor_raft::proto::conveyor_etl::router::PipelineConfig::default();
    /// pipeline.metadata.insert("conveyor-raft/run-by".into(), "host".into());
    /// assert!(pipeline.is_run_by_host());
    /// ```
    pub fn is_run_by_host(&self) -> bool {
        self.metadata.get(RUN_BY).is_some_and(|run_by| run_by == "host")
    }
}

/// The stored bytes never say `enabled`, so that switching a pipeline on or off makes no new version.
fn decode(id: &str, config: &[u8], enabled: bool) -> Option<PipelineConfig> {
    let config = PipelineConfig::decode(config).ok()?;
    (config.id == id).then_some(PipelineConfig { enabled, ..config })
}

pub(super) fn is_run_by_host(pipeline: &PipelineState) -> bool {
    pipeline.description().is_some_and(|config| config.is_run_by_host())
}

/// The service that runs a stage.
pub(crate) fn service_of(stage: &Stage) -> &str {
    let selector = stage.service_selector.as_ref();
    let selected = selector.map_or("", |selector| &selector.service_name);
    let names = [selected, &stage.name, &stage.id];
    names.into_iter().find(|name| !name.is_empty()).unwrap_or("")
}

/// Whether a service was registered through Conveyor's own registry.
pub(super) fn is_conveyors(service: &ServiceState) -> bool {
    service.labels.contains_key(WEIGHT_LABEL)
}

/// The stages of a pipeline. Without a source stage, records enter at the first one.
pub(super) fn stages(config: &PipelineConfig) -> Vec<PlacedStage> {
    let is_source = |stage: &&Stage| stage.stage_type() == StageType::Source;
    let sources: Vec<_> = config.stages.iter().filter(is_source).collect();
    let reach: Vec<_> = match sources.len() {
        0 | 1 => Vec::new(),
        _ => sources.iter().map(|source| (&source.id, reached(config, &source.id))).collect(),
    };

    let placed = |stage: &Stage| {
        let feeding = reach.iter().filter(|(_, reached)| reached.contains(&*stage.id));
        let fed_by: Vec<Id> = feeding.map(|(source, _)| source.as_str().into()).collect();
        PlacedStage {
            stage_id: stage.id.as_str().into(),
            service: service_of(stage).into(),
            service_type: type_word(stage.stage_type()).into(),
            replicas: stage.parallelism.clamp(REPLICAS, MOST_REPLICAS),
            fed_by: if fed_by.len() < reach.len() { fed_by } else { Vec::new() },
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

pub(crate) fn type_word(stage_type: StageType) -> &'static str {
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
        let targets = stage.routing_rules.iter().flat_map(|rule| &rule.target_stages);
        targets.map(|to| (&*stage.id, &**to))
    });
    config.edges.iter().map(|edge| (&*edge.from_stage, &*edge.to_stage)).chain(rules)
}

/// The stages behind a source.
fn reached<'a>(config: &'a PipelineConfig, source: &'a str) -> BTreeSet<&'a str> {
    let edges: BTreeSet<_> = edges(config).collect();
    let mut reached = BTreeSet::new();
    let mut open = vec![source];
    while let Some(stage) = open.pop() {
        let next = edges.range((stage, "")..).take_while(|(from, _)| *from == stage);
        open.extend(next.map(|(_, to)| *to).filter(|to| reached.insert(*to)));
    }
    reached
}
