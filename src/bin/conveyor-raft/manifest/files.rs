//! Reads files and directories of manifests, in YAML or JSON.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use conveyor_raft::proto::conveyor_etl::router::PipelineConfig;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_yaml_ng::Deserializer;

use super::{DEFAULT_NAMESPACE, Resource};
use crate::failure::{Context, Failure};
use crate::input::{pasted_character, read_standard_input, read_text};

/// Conveyor's other kinds. They describe workloads, of which the router keeps nothing.
const OTHER_KINDS: [&str; 5] = [
    "Source",
    "Transform",
    "Sink",
    "ConveyorCluster",
    "EtlRouterCluster",
];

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

/// What some files describe.
#[derive(Default)]
pub(crate) struct Manifests {
    /// The pipelines by ID.
    pub(crate) pipelines: BTreeMap<String, PipelineConfig>,
    /// The number of other resources, by kind.
    pub(crate) skipped: BTreeMap<String, u64>,
    /// The ids of the pipelines with a dead-letter queue, which the operator does not send to the router either.
    pub(crate) with_dlq: Vec<String>,
    /// The namespace that the command line gave.
    pub(super) namespace: Option<String>,
}

/// What decides whether the rest of a document is read.
#[derive(Deserialize)]
#[serde(
    rename_all = "camelCase",
    expecting = "a resource with kind, metadata and spec"
)]
struct Header {
    api_version: Option<String>,
    kind: Option<String>,
}

impl Manifests {
    /// Reads files, directories, and standard input for `-`.
    ///
    /// # Errors
    /// If any file is invalid or none has a pipeline, so that nothing of a faulty set is applied.
    pub(crate) fn read(
        paths: &[PathBuf],
        recursive: bool,
        namespace: Option<String>,
    ) -> Result<Self, Failure> {
        let mut all = Self {
            namespace,
            ..Self::default()
        };
        for path in paths {
            if path == Path::new("-") {
                all.add_text(&read_standard_input()?)
                    .context("standard input")?;
                continue;
            }
            for file in files(path, recursive)? {
                all.add_text(&read_text(&file)?).context(file.display())?;
            }
        }
        if all.pipelines.is_empty() {
            let is_shallow = !recursive && paths.iter().any(|path| path.is_dir());
            let cure = is_shallow.then_some("; -R also reads subdirectories");
            return Err(Failure::new(format!(
                "the input has no resource of the kind Pipeline{}",
                cure.unwrap_or_default()
            )));
        }
        Ok(all)
    }

    pub(super) fn add_text(&mut self, text: &str) -> Result<(), Failure> {
        // Files that were joined keep their byte order marks.
        let text = &text.replace('\u{feff}', "");
        let explained = |error| explain(&error, text);
        let documents = Deserializer::from_str(text).zip(Deserializer::from_str(text));
        for (nth, (header, whole)) in (1..).zip(documents) {
            let Some(header) = Option::<Header>::deserialize(header).map_err(explained)? else {
                continue;
            };
            let place = format!("document {nth}");
            let wanted = self.wants(header.api_version.as_deref(), header.kind.as_deref());
            if wanted.context(&place)? {
                let resource = Resource::deserialize(whole).map_err(explained)?;
                self.add(resource).context(&place)?;
            }
        }
        Ok(())
    }

    /// Whether a resource is a pipeline or a list. Counts the others.
    fn wants(&mut self, api_version: Option<&str>, kind: Option<&str>) -> Result<bool, Failure> {
        let kind = kind.ok_or_else(|| Failure::new("kind is missing: expected kind: Pipeline"))?;
        let is = |name: &str| kind.eq_ignore_ascii_case(name);
        // Other projects have a kind Pipeline too.
        let is_ours = api_version.is_none_or(|it| it.to_lowercase().starts_with("conveyor"));
        if is("List") || (is_ours && (is("Pipeline") || is("PipelineList"))) {
            return Ok(true);
        }
        let name = match api_version {
            Some(version) if !is_ours => format!("{kind} ({version})"),
            _ if OTHER_KINDS.into_iter().any(is) || kind.ends_with("List") => kind.to_owned(),
            _ => return Err(Failure::new(format!("Conveyor has no kind {kind:?}"))),
        };
        *self.skipped.entry(name).or_default() += 1;
        Ok(false)
    }

    fn add(&mut self, resource: Resource) -> Result<(), Failure> {
        let kind = resource.kind.as_deref().unwrap_or_default();
        if kind.eq_ignore_ascii_case("Pipeline") {
            return self.add_pipeline(resource);
        }
        for (nth, item) in (1..).zip(resource.items.into_iter().flatten()) {
            let place = format!("item {nth}");
            let wanted = self.wants(item.api_version.as_deref(), item.kind.as_deref());
            if wanted.context(&place)? {
                self.add(item).context(&place)?;
            }
        }
        Ok(())
    }

    fn add_pipeline(&mut self, resource: Resource) -> Result<(), Failure> {
        check_fields(&resource)?;
        let has_dlq = resource.spec.as_ref().is_some_and(|it| it.dlq.is_some());
        let namespace = self.namespace.as_deref();
        let config = resource.into_config(namespace.unwrap_or(DEFAULT_NAMESPACE))?;
        let id = config.id.clone();
        if let Some(given) = namespace.filter(|it| id != format!("{it}/{}", config.name)) {
            return Err(Failure::new(format!(
                "pipeline {id} is not in the namespace {given} of --namespace"
            )));
        }
        match self.pipelines.get(&id) {
            Some(first) if *first != config => Err(Failure::new(format!(
                "pipeline {id} is defined twice, with differences"
            ))),
            Some(_) => Ok(()),
            None => {
                self.with_dlq.extend(has_dlq.then(|| id.clone()));
                self.pipelines.insert(id, config);
                Ok(())
            }
        }
    }
}

/// Refuses unknown fields: with `steps` misspelt or wrongly indented, records would reach the sink unprocessed.
fn check_fields(resource: &Resource) -> Result<(), Failure> {
    let check = |fields: &BTreeMap<String, IgnoredAny>, allowed: &[&str], place, known| {
        let Some(field) = fields.keys().find(|it| !allowed.contains(&it.as_str())) else {
            return Ok(());
        };
        let cure = pasted_character(field).unwrap_or_default();
        Err(Failure::new(format!(
            "unknown field {field:?} {place}, which has {known}: check its spelling and indentation {cure}"
        )))
    };
    let top = "apiVersion, kind, metadata and spec";
    check(&resource.other, &["status"], "at the top level", top)?;
    if let Some(metadata) = &resource.metadata {
        let known = "name, namespace and labels";
        check(&metadata.other, OTHER_METADATA, "in metadata", known)?;
    }
    let Some(spec) = &resource.spec else {
        return Ok(());
    };
    let known = "source, steps, sink, enabled and dlq";
    check(&spec.other, &[], "in spec", known)?;
    let retries = ["sink", "maxRetries", "retryBackoffMs", "maxRetryBackoffMs"];
    let known = "sink, maxRetries, retryBackoffMs and maxRetryBackoffMs";
    let mut dlq = spec.dlq.iter();
    dlq.try_for_each(|dlq| check(dlq, &retries, "in spec.dlq", known))
}

/// Adds the usual causes to an error of the parser, which does not name them.
fn explain(error: &serde_yaml_ng::Error, text: &str) -> Failure {
    let line = error.location().map(|at| at.line().saturating_sub(1));
    let line = line.and_then(|at| text.lines().nth(at)).unwrap_or_default();
    let error = error.to_string();
    let indentation = &line[..line.len() - line.trim_start().len()];
    let cure = if indentation.contains('\t') {
        "(the line has a tab: indent with spaces)".to_owned()
    } else if error.contains("duplicate field `apiVersion`") {
        "(separate resources by a line of ---)".to_owned()
    } else if text.lines().any(|line| line.starts_with("```")) {
        "(remove the lines of ``` that were copied with it)".to_owned()
    } else if line.contains("{{") {
        "(this is a template: render it first, as with helm template)".to_owned()
    } else {
        pasted_character(line).unwrap_or_default()
    };
    Failure::new(format!("{error} {cure}"))
}

/// The file itself, or the manifests of a directory in the order of their names.
fn files(path: &Path, recursive: bool) -> Result<Vec<PathBuf>, Failure> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let entries = fs::read_dir(path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let mut entries = entries.context(format!("cannot read {}", path.display()))?;
    entries.sort_by_key(fs::DirEntry::file_name);
    let mut found = Vec::new();
    for entry in entries {
        let name = entry.file_name().to_string_lossy().to_lowercase();
        // Editors, macOS and mounted config maps leave hidden copies beside the files.
        if name.starts_with('.') {
            continue;
        }
        // A link to a directory is not followed, since it may lead in a circle.
        if entry.file_type()?.is_dir() {
            if recursive {
                found.extend(files(&entry.path(), recursive)?);
            }
        } else if [".yaml", ".yml", ".json"]
            .iter()
            .any(|it| name.ends_with(it))
        {
            found.push(entry.path());
        }
    }
    Ok(found)
}
