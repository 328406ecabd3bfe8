//! What the old cluster cannot list, from the operator's files: ids, and the definitions of pipelines.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use serde::Deserialize;
use serde_json::Value;

use crate::commands::conveyor::manifest::pipeline_of;
use crate::commands::input::{Shape, Source};
use crate::proto::conveyor_etl::router::PipelineConfig;
use crate::server::failure::{Context, Failure};

/// What to ask a cluster for.
#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "an object of sources, services and groups")]
pub(super) struct List {
    pub(super) sources: BTreeSet<String>,
    pub(super) services: BTreeSet<String>,
    /// The groups, each with the stage under which its members join, if known.
    pub(super) groups: BTreeMap<String, Option<String>>,
    #[serde(skip)]
    pub(super) pipelines: Vec<PipelineConfig>,
}

impl List {
    pub(super) fn read(paths: &[PathBuf]) -> Result<Self, Failure> {
        let mut list = Self::default();
        for path in paths {
            for item in Source::open(path, Shape::Object)?.items() {
                let added = item.value.map_err(Failure::new).and_then(|json| list.add(&json));
                added.context(format!("{}, {}", path.display(), item.place))?;
            }
        }
        Ok(list)
    }

    fn add(&mut self, value: &Value) -> Result<(), Failure> {
        match (value["kind"].as_str(), value["items"].as_array()) {
            (Some(_), Some(items)) => return items.iter().try_for_each(|item| self.add(item)),
            (Some("Pipeline"), _) => {
                let config = pipeline_of(value).context("Pipeline")?;
                self.sources.extend(config.stages.first().map(|source| source.name.clone()));
                self.pipelines.push(config);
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
