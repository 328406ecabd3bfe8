//! Conveyor's Kubernetes resources of the kind `Pipeline`, and the pipelines that its operator makes of them.

mod files;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use conveyor_raft::proto::conveyor_etl::router::{
    Edge, LoadBalanceStrategy, PipelineConfig, ServiceSelector, Stage, StageType,
};
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::failure::Failure;

pub(crate) use files::Manifests;

/// The namespace of a resource that names none.
pub(crate) const DEFAULT_NAMESPACE: &str = "default";

/// A resource of any kind, or a list of them, with the fields that a pipeline has.
///
/// YAML is read into these types directly, so that a name such as `007` or a label such as `1.10` stays as typed.
#[derive(Deserialize)]
#[serde(
    rename_all = "camelCase",
    expecting = "a resource with kind, metadata and spec"
)]
pub(crate) struct Resource {
    api_version: Option<String>,
    kind: Option<String>,
    metadata: Option<Metadata>,
    spec: Option<Spec>,
    items: Option<Vec<Resource>>,
    #[serde(flatten)]
    other: BTreeMap<String, IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(expecting = "name and namespace, indented below metadata")]
struct Metadata {
    name: Option<String>,
    namespace: Option<String>,
    labels: Option<BTreeMap<String, String>>,
    #[serde(flatten)]
    other: BTreeMap<String, IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(expecting = "source, steps and sink, indented below spec")]
struct Spec {
    source: Option<String>,
    steps: Option<Vec<Option<String>>>,
    sink: Option<String>,
    enabled: Option<Switch>,
    dlq: Option<BTreeMap<String, IgnoredAny>>,
    #[serde(flatten)]
    other: BTreeMap<String, IgnoredAny>,
}

/// Kubernetes reads YAML 1.1, in which `yes` and `off` are booleans too.
#[derive(Deserialize)]
#[serde(untagged, expecting = "enabled must be true or false")]
enum Switch {
    Boolean(bool),
    Word(String),
}

impl Switch {
    fn is_on(&self) -> Result<bool, Failure> {
        match self {
            Self::Boolean(on) => Ok(*on),
            Self::Word(word) => match &*word.to_lowercase() {
                "true" | "yes" | "y" | "on" => Ok(true),
                "false" | "no" | "n" | "off" => Ok(false),
                _ => Err(Failure::new(format!(
                    "spec.enabled is {word:?}: write true or false"
                ))),
            },
        }
    }
}

fn required(value: Option<String>, field: &str) -> Result<String, Failure> {
    let value = value.filter(|value| !value.is_empty());
    value.ok_or_else(|| Failure::new(format!("{field} is missing or empty")))
}

impl Resource {
    /// The pipeline with the ids and defaults that Conveyor's operator sends, so that it later finds nothing to change.
    /// `namespace` applies if the resource names none.
    pub(crate) fn into_config(self, namespace: &str) -> Result<PipelineConfig, Failure> {
        let (metadata, spec) = (
            self.metadata.unwrap_or_default(),
            self.spec.unwrap_or_default(),
        );
        let name = required(metadata.name, "metadata.name")?;
        let source = required(spec.source, "spec.source")?;
        let sink = required(spec.sink, "spec.sink")?;
        let steps = spec.steps.into_iter().flatten();
        let steps = steps.map(|step| required(step, "an item of spec.steps"));
        let steps = steps.collect::<Result<Vec<_>, _>>()?;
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
        let mut stages = vec![stage("source", StageType::Source, source)];
        for (nth, step) in steps.into_iter().enumerate() {
            stages.push(stage(
                &format!("transform-{nth}"),
                StageType::Transform,
                step,
            ));
        }
        stages.push(stage("sink", StageType::Sink, sink));
        let edges = stages.array_windows().map(|[from, to]| Edge {
            from_stage: from.id.clone(),
            to_stage: to.id.clone(),
            condition: None,
        });
        let named = metadata.namespace.filter(|named| !named.is_empty());
        Ok(PipelineConfig {
            id: format!("{}/{name}", named.as_deref().unwrap_or(namespace)),
            name,
            edges: edges.collect(),
            stages,
            enabled: spec.enabled.map_or(Ok(true), |it| it.is_on())?,
            metadata: metadata.labels.unwrap_or_default(),
            ..PipelineConfig::default()
        })
    }
}
