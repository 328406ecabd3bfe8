//! What an update changes in a pipeline, in the words of its manifest.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::Serialize;

use crate::conveyor::description::service_of;
use crate::proto::conveyor_etl::router::{PipelineConfig, StageType};

#[derive(Serialize)]
pub(super) struct Difference {
    field: String,
    from: Option<String>,
    to: Option<String>,
    /// The steps that records no longer pass.
    removed: Vec<String>,
    added: Vec<String>,
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [from, to] = [&self.from, &self.to].map(|side| side.as_deref().unwrap_or("(none)"));
        write!(f, "{}: {from} -> {to}", self.field)?;
        for (verb, steps) in [("removes", &self.removed), ("adds", &self.added)] {
            if !steps.is_empty() {
                write!(f, "; {verb} {}", steps.join(", "))?;
            }
        }
        Ok(())
    }
}

fn services<'a>(config: &'a PipelineConfig, types: &[StageType]) -> Vec<&'a str> {
    config.stages.iter().filter(|stage| types.contains(&stage.stage_type())).map(service_of).collect()
}

fn steps(config: &PipelineConfig) -> Vec<&str> {
    services(config, &[StageType::Transform, StageType::Unspecified])
}

/// The fields of a manifest, and the settings that only `RouterAdmin` can make and that a manifest therefore resets.
fn fields(config: &PipelineConfig) -> BTreeMap<String, String> {
    let mut all = BTreeMap::new();
    let mut set = |field: &str, value: String| {
        all.extend((!value.is_empty()).then(|| (field.to_owned(), value)));
    };

    set("name", config.name.clone());
    set("description", config.description.clone());
    set("enabled", config.enabled.to_string());
    set("source", services(config, &[StageType::Source]).join(", "));
    set("steps", format!("[{}]", steps(config).join(", ")));
    set("sink", services(config, &[StageType::Sink]).join(", "));

    for stage in &config.stages {
        let mut set = |field, value| set(&format!("stages.{}.{field}", stage.id), value);
        if stage.parallelism > 1 {
            set("parallelism", stage.parallelism.to_string());
        }
        if !stage.routing_rules.is_empty() {
            set("routing_rules", stage.routing_rules.len().to_string());
        }
        if let Some(selector) = &stage.service_selector {
            set("group_id", selector.group_id.clone());
        }
    }

    let edges = config.edges.iter().map(|edge| (&edge.from_stage, &edge.to_stage, edge.condition.is_some()));
    let chain = config.stages.array_windows().map(|[a, b]| (&a.id, &b.id, false));
    let shown = |(from, to, has_condition)| {
        if has_condition { format!("{from} to {to} on a condition") } else { format!("{from} to {to}") }
    };
    if edges.clone().eq(chain) {
        set("edges", "a chain".to_owned())
    } else {
        set("edges", Vec::from_iter(edges.map(shown)).join(", "))
    }

    let labels = config.metadata.iter();
    all.extend(labels.map(|(key, value)| (format!("labels.{key}"), value.clone())));
    all
}

/// The items of `all` that remain after each of `others` has cancelled one.
fn without(all: &[&str], others: &[&str]) -> Vec<String> {
    let mut left = all.to_vec();
    for other in others {
        if let Some(at) = left.iter().position(|service| service == other) {
            left.remove(at);
        }
    }
    left.into_iter().map(str::to_owned).collect()
}

pub(super) fn between(before: &PipelineConfig, after: &PipelineConfig) -> Vec<Difference> {
    let mut from = fields(before);
    let mut to = fields(after);
    if from == to {
        // Only details can differ, such as the ids of stages.
        for (fields, config) in [(&mut from, before), (&mut to, after)] {
            let stages = config.stages.iter().enumerate();
            fields.extend(stages.map(|(nth, stage)| (format!("stages.{nth}"), format!("{stage:?}"))));
        }
    }

    let all: BTreeSet<_> = from.keys().chain(to.keys()).collect();
    let changed = all.into_iter().filter(|field| from.get(*field) != to.get(*field));
    let difference = |field: &String| {
        let [old, new] = match &**field {
            "steps" => [before, after].map(steps),
            _ => Default::default(),
        };
        Difference {
            field: field.clone(),
            from: from.get(field).cloned(),
            to: to.get(field).cloned(),
            removed: without(&old, &new),
            added: without(&new, &old),
        }
    };
    changed.map(difference).collect()
}

#[cfg(test)]
#[test]
fn every_change_is_named() {
    let config = |steps: &[&str], sink: &str| {
        let spec = serde_json::json!({ "source": "read", "steps": steps, "sink": sink });
        let resource = serde_json::json!({ "metadata": { "name": "p" }, "spec": spec });
        crate::commands::conveyor::manifest::pipeline_of(&resource).expect("valid")
    };
    let after = config(&["a", "b"], "lake");
    let said = |before: &_| Vec::from_iter(between(before, &after).iter().map(ToString::to_string));

    assert!(said(&after).is_empty());
    assert_eq!(said(&config(&["b", "a"], "lake")), ["steps: [b, a] -> [a, b]"]);
    assert_eq!(
        said(&config(&["a", "mask", "a"], "s3")),
        ["sink: s3 -> lake", "steps: [a, mask, a] -> [a, b]; removes mask, a; adds b"]
    );

    let mut before = after.clone();
    before.stages[1].name = "other".to_owned();
    assert!(said(&before)[0].contains("other"));
    (before.enabled, before.stages[0].parallelism) = (false, 8);
    before.metadata.insert("team".to_owned(), "data".to_owned());
    before.edges.truncate(1);
    let all = [
        "edges: p-source to p-transform-0 -> a chain",
        "enabled: false -> true",
        "labels.team: data -> (none)",
        "stages.p-source.parallelism: 8 -> (none)",
    ];
    assert_eq!(said(&before), all);
}
