//! Checks a resource of the kind `Pipeline`, and makes its pipeline.

use serde::Deserialize;

use super::yaml::{Fields, Node};
use crate::proto::conveyor_etl::router::{
    Edge, LoadBalanceStrategy, PipelineConfig, ServiceSelector, Stage, StageType,
};
use crate::server::failure::Failure;
use crate::text::pasted_character;

/// The namespace of a resource that names none.
pub(crate) const DEFAULT_NAMESPACE: &str = "default";

/// The fields of `metadata` that Kubernetes knows and a pipeline does not use.
const OTHER_METADATA: &[&str] = &[
    "annotations",
    "creationTimestamp",
    "deletionGracePeriodSeconds",
    "deletionTimestamp",
    "finalizers",
    "generateName",
    "generation",
    "managedFields",
    "ownerReferences",
    "resourceVersion",
    "selfLink",
    "uid",
];

/// The fields of `dlq` in Conveyor's definitions and READMEs.
const DLQ: [&str; 6] = ["sink", "enabled", "maxRetries", "backoffMs", "retryBackoffMs", "maxRetryBackoffMs"];

pub(super) struct Resource<'a> {
    top: Fields<'a>,
    metadata: Fields<'a>,
    labels: Fields<'a>,
    spec: Fields<'a>,
    dlq: Fields<'a>,
}

/// The pipeline of a resource that Kubernetes has already checked.
pub(crate) fn pipeline_of(resource: &serde_json::Value) -> Result<PipelineConfig, Failure> {
    let node = Node::deserialize(resource)?;
    Resource::new(top_level(&node)?)?.config(DEFAULT_NAMESPACE)
}

pub(super) fn top_level(node: &Node) -> Result<Fields<'_>, Failure> {
    Fields::of(node).ok_or_else(|| Failure::new("expected a resource with kind, metadata and spec"))
}

/// Kubernetes reads YAML 1.1, in which `yes` and `off` are booleans too.
fn is_on(node: &Node, field: &str) -> Result<bool, Failure> {
    let word = node.text(field)?;
    match &*word.to_lowercase() {
        _ if matches!(node, Node::Null) => Ok(true),
        "true" | "yes" | "y" | "on" => Ok(true),
        "false" | "no" | "n" | "off" => Ok(false),
        _ => Err(Failure::new(format!("{field} is {word:?}: write true or false"))),
    }
}

fn required(node: &Node, field: &str) -> Result<String, Failure> {
    match node.text(field)? {
        "" => Err(Failure::new(format!("{field} is missing or empty"))),
        text => Ok(text.to_owned()),
    }
}

impl<'a> Resource<'a> {
    pub(super) fn new(top: Fields<'a>) -> Result<Self, Failure> {
        let below = |parent: &Fields<'a>, key| {
            let why = || format!("expected fields as KEY: VALUE, indented below {key} or merged by <<: *ANCHOR");
            Fields::of(parent.get(key)).ok_or_else(|| Failure::new(why()))
        };
        let metadata = below(&top, "metadata")?;
        let spec = below(&top, "spec")?;
        Ok(Self { labels: below(&metadata, "labels")?, dlq: below(&spec, "dlq")?, top, metadata, spec })
    }

    pub(super) fn has_dlq(&self) -> bool {
        !self.dlq.values.is_empty()
    }

    /// Refuses unknown and repeated fields: with `steps` misspelt or wrongly indented, records would reach the sink
    /// unprocessed.
    pub(super) fn check(&self) -> Result<(), Failure> {
        let unknown = |field: &str, place: &str, known: &[&str]| {
            let known = known.join(", ");
            let cure = pasted_character(field).unwrap_or_default();
            Err(Failure::new(format!(
                "unknown field {field:?} {place}, which has {known}: check its spelling and indentation {cure}"
            )))
        };

        let check = |fields: &Fields<'_>, place, known: &[&str], ignored: &[&str]| {
            if let Some(field) = fields.repeated.filter(|key| known.contains(key)) {
                return Err(Failure::new(format!(
                    "duplicate field {field:?} {place}: remove one, or separate resources by a line of ---"
                )));
            }
            let field = fields.values.keys().find(|key| !known.contains(key) && !ignored.contains(key));
            field.map_or(Ok(()), |field| unknown(field, place, known))
        };

        let known = ["apiVersion", "kind", "metadata", "spec"];
        check(&self.top, "at the top level", &known, &["status"])?;
        let known = ["name", "namespace", "labels"];
        check(&self.metadata, "in metadata", &known, OTHER_METADATA)?;
        let known = ["source", "steps", "sink", "enabled", "dlq"];
        check(&self.spec, "in spec", &known, &[])?;

        // Nothing in `dlq` affects routes, unless it belongs to `spec`.
        let misplaced = self.dlq.values.keys().find(|key| strsim::osa_distance(key, "steps") <= 1);
        misplaced.map_or(Ok(()), |field| unknown(field, "in spec.dlq", &DLQ))
    }

    /// What is accepted, but may not be what the author meant.
    pub(super) fn warnings(&self) -> Vec<String> {
        let metadata = &self.metadata;
        let spec = &self.spec;
        let unknown = self.dlq.values.keys().filter(|key| !DLQ.contains(key));
        let mut all = Vec::from_iter(unknown.map(|key| format!("unknown field {key:?} in spec.dlq")));

        if is_on(self.dlq.get("enabled"), "").is_ok_and(|on| !on) && !spec.values.contains_key("enabled") {
            all.push("enabled is indented below dlq, so the pipeline itself is enabled".to_owned());
        }
        for fields in [&self.top, metadata, &self.labels, spec] {
            all.extend(
                fields.replaced.map(|key| {
                    format!("the << below {key:?} replaces its value, as in kubectl: put << first to keep it")
                }),
            );
        }

        let names = [metadata.get("name"), metadata.get("namespace"), spec.get("source"), spec.get("sink")];
        let steps = spec.get("steps").items("").unwrap_or_default();
        for node in names.into_iter().chain(steps).chain(self.labels.values.values().copied()) {
            if let Some(text) = node.number_or_boolean() {
                all.push(format!("Kubernetes would refuse {text} without quotes"));
            }
        }
        all
    }

    /// The pipeline with the ids and defaults that Conveyor's operator sends, so that it later finds nothing to change.
    /// `namespace` applies if the resource names none.
    pub(super) fn config(&self, namespace: &str) -> Result<PipelineConfig, Failure> {
        let metadata = &self.metadata;
        let spec = &self.spec;
        let name = required(metadata.get("name"), "metadata.name")?;
        let source = required(spec.get("source"), "spec.source")?;
        let sink = required(spec.get("sink"), "spec.sink")?;
        let steps = spec.get("steps").items("spec.steps")?.iter();
        let steps = steps.map(|step| required(step, "an item of spec.steps")).collect::<Result<Vec<_>, _>>()?;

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
            stages.push(stage(&format!("transform-{nth}"), StageType::Transform, step));
        }
        stages.push(stage("sink", StageType::Sink, sink));
        let edges = stages.array_windows().map(|[from, to]| Edge {
            from_stage: from.id.clone(),
            to_stage: to.id.clone(),
            condition: None,
        });

        let named = metadata.get("namespace").text("metadata.namespace")?;
        let namespace = if named.is_empty() { namespace } else { named };
        let labels = self.labels.values.iter().map(|(&key, value)| {
            let value = value.text(&format!("the label {key:?}"))?;
            Ok((key.to_owned(), value.to_owned()))
        });

        Ok(PipelineConfig {
            id: format!("{namespace}/{name}"),
            name,
            edges: edges.collect(),
            stages,
            enabled: is_on(spec.get("enabled"), "spec.enabled")?,
            metadata: labels.collect::<Result<_, Failure>>()?,
            ..PipelineConfig::default()
        })
    }
}
