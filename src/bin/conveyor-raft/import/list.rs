//! What the old cluster cannot list, from the operator's files: ids, and the definitions of pipelines.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use conveyor_raft::proto::conveyor_etl::router::{
    Edge, LoadBalanceStrategy, PipelineConfig, ServiceSelector, Stage, StageType,
};
use serde::Deserialize;
use serde_json::Value;

use crate::failure::{Context, Failure};
use crate::input::Source;

/// What to ask a cluster for.
#[derive(Clone, Default, Deserialize)]
#[serde(
    default,
    deny_unknown_fields,
    expecting = "an object of sources, services and groups"
)]
pub(super) struct List {
    pub(super) sources: BTreeSet<String>,
    pub(super) services: BTreeSet<String>,
    /// With the stage under which its members join, if known.
    pub(super) groups: BTreeMap<String, Option<String>>,
    #[serde(skip)]
    pub(super) pipelines: Vec<PipelineConfig>,
}

impl List {
    pub(super) fn read(paths: &[PathBuf]) -> Result<Self, Failure> {
        let mut list = Self::default();
        for path in paths {
            for item in Source::open(path)?.items {
                let added = item
                    .value
                    .map_err(Failure::new)
                    .and_then(|it| list.add(&it));
                added.context(format!("{}, {}", path.display(), item.place))?;
            }
        }
        Ok(list)
    }

    fn add(&mut self, value: &Value) -> Result<(), Failure> {
        match (value["kind"].as_str(), value["items"].as_array()) {
            (Some(_), Some(items)) => return items.iter().try_for_each(|item| self.add(item)),
            (Some("Pipeline"), _) => {
                let resource = Resource::deserialize(value).context("Pipeline")?;
                self.sources.insert(resource.spec.source.clone());
                self.pipelines.push(resource.into_config());
            }
            (Some(kind), _) => {
                let why = format!("expected resources of the kind Pipeline, found {kind:?}");
                return Err(Failure::new(why));
            }
            (None, _) => {
                let more = Self::deserialize(value)?;
                self.sources.extend(more.sources);
                self.services.extend(more.services);
                self.groups.extend(more.groups);
            }
        }
        Ok(())
    }
}

/// A Kubernetes resource of the kind `Pipeline`.
#[derive(Deserialize)]
struct Resource {
    metadata: Metadata,
    spec: Spec,
}

#[derive(Deserialize)]
struct Metadata {
    name: String,
    namespace: Option<String>,
    #[serde(default)]
    labels: BTreeMap<String, String>,
}

#[derive(Deserialize)]
struct Spec {
    source: String,
    #[serde(default)]
    steps: Vec<String>,
    sink: String,
    enabled: Option<bool>,
}

impl Resource {
    /// With the ids and defaults that Conveyor's operator sends, so that it later finds nothing to change.
    fn into_config(self) -> PipelineConfig {
        let Self { metadata, spec } = self;
        let name = metadata.name;
        let stage = |suffix: &str, kind: StageType, service: String| Stage {
            id: format!("{name}-{suffix}"),
            name: service.clone(),
            stage_type: kind.into(),
            service_selector: Some(ServiceSelector {
                service_name: service,
                load_balance: LoadBalanceStrategy::LoadBalanceRoundRobin.into(),
                ..ServiceSelector::default()
            }),
            parallelism: 1,
            ..Stage::default()
        };
        let mut stages = vec![stage("source", StageType::Source, spec.source)];
        for (nth, step) in spec.steps.into_iter().enumerate() {
            stages.push(stage(
                &format!("transform-{nth}"),
                StageType::Transform,
                step,
            ));
        }
        stages.push(stage("sink", StageType::Sink, spec.sink));
        let edges = stages.array_windows().map(|[from, to]| Edge {
            from_stage: from.id.clone(),
            to_stage: to.id.clone(),
            condition: None,
        });
        let namespace = metadata.namespace.as_deref().unwrap_or("default");
        PipelineConfig {
            id: format!("{namespace}/{name}"),
            name,
            edges: edges.collect(),
            stages,
            enabled: spec.enabled.unwrap_or(true),
            metadata: metadata.labels,
            ..PipelineConfig::default()
        }
    }
}

#[cfg(test)]
#[test]
fn a_resource_gets_the_ids_that_the_operator_gives_it() {
    let mut list = List::default();
    let resource = serde_json::json!({
        "kind": "Pipeline", "metadata": { "name": "p" },
        "spec": { "source": "a", "steps": ["b"], "sink": "c", "enabled": false },
    });
    list.add(&resource).expect("a pipeline");
    let config = &list.pipelines[0];
    assert_eq!((&*config.id, config.enabled), ("default/p", false));
    assert!(config.stages.iter().map(|it| &it.name).eq(["a", "b", "c"]));
    let edges = config.edges.iter().map(|it| [&it.from_stage, &it.to_stage]);
    assert!(edges.eq([["p-source", "p-transform-0"], ["p-transform-0", "p-sink"]]));
}
