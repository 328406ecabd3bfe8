//! Reads files and directories of manifests, in YAML or JSON.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use super::names;
use super::resource::{DEFAULT_NAMESPACE, Resource, top_level};
use super::yaml::{self, Node};
use crate::proto::conveyor_etl::router::PipelineConfig;
use crate::server::failure::{Context, Failure};
use crate::text::{read_text, whole_text};

/// Conveyor's other kinds. They describe workloads, of which the router keeps nothing.
const OTHER_KINDS: [&str; 5] = ["Source", "Transform", "Sink", "ConveyorCluster", "RouterCluster"];

/// What some files describe.
#[derive(Default)]
pub(crate) struct Manifests {
    /// The pipelines by ID.
    pub(crate) pipelines: BTreeMap<String, PipelineConfig>,
    /// The number of other resources, by kind.
    pub(crate) skipped: BTreeMap<String, u64>,
    /// The ids of the pipelines with a dead-letter queue, which the operator does not send to the router either.
    pub(crate) with_dlq: Vec<String>,
    pub(crate) warnings: Vec<String>,
    /// The namespace that the command line gave.
    pub(super) namespace: Option<String>,
}

impl Manifests {
    /// Reads files, directories, and standard input for `-`.
    ///
    /// # Errors
    /// If any file is invalid or none has a pipeline, so that nothing of a faulty set is applied.
    pub(crate) fn read(paths: &[PathBuf], recursive: bool, namespace: Option<String>) -> Result<Self, Failure> {
        let mut all = Self { namespace, ..Self::default() };
        for path in paths {
            if path == Path::new("-") {
                let text = whole_text(Box::new(std::io::stdin())).context("cannot read standard input")?;
                all.add_text(&text).context("standard input")?;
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
        for (nth, document) in (1..).zip(yaml::documents(text)?) {
            let resources = separate(document);
            if let count @ 2.. = resources.len() {
                self.warnings.push(format!(
                    "document {nth} has {count} resources, of which kubectl would read only the last: \
                     separate them by lines of ---"
                ));
            }
            for resource in &resources {
                self.add(resource, "").context(format!("document {nth}"))?;
            }
        }
        Ok(())
    }

    /// Adds a pipeline or a list, and counts other resources. The items of a `PipelineList` have an `implied` kind.
    fn add(&mut self, resource: &Node, implied: &str) -> Result<(), Failure> {
        let top = top_level(resource)?;
        let version = top.get("apiVersion").text("apiVersion")?;
        let kind = match top.get("kind").text("kind")? {
            _ if top.values.is_empty() => return Ok(()),
            "" if implied.is_empty() => {
                return Err(Failure::new("kind is missing: expected kind: Pipeline"));
            }
            "" => implied,
            kind => kind,
        };
        if let Some(field @ ("apiVersion" | "kind" | "items")) = top.repeated {
            return Err(Failure::new(format!(
                "duplicate field {field:?}: begin each item of a list with \"- \", and each document with a line of ---"
            )));
        }

        // The README of Conveyor's operator has the earlier names, such as EtlPipeline.
        let lower = kind.to_lowercase();
        let is = |name: &str| lower.trim_start_matches("etl").eq_ignore_ascii_case(name);
        // Other projects have a kind Pipeline too.
        let is_ours = version.is_empty() || version.to_lowercase().starts_with("conveyor");

        if is("List") || (is_ours && is("PipelineList")) {
            let implied = if is("List") { "" } else { "Pipeline" };
            let mut items = (1..).zip(top.get("items").items("items")?);
            return items.try_for_each(|(nth, resource)| self.add(resource, implied).context(format!("item {nth}")));
        }

        let name = if !is_ours {
            format!("{kind} ({version})")
        } else if is("Pipeline") {
            return self.add_pipeline(&Resource::new(top)?);
        } else if OTHER_KINDS.into_iter().any(is) || kind.ends_with("List") {
            kind.to_owned()
        } else {
            return Err(Failure::new(format!("Conveyor has no kind {kind:?}")));
        };
        *self.skipped.entry(name).or_default() += 1;
        Ok(())
    }

    fn add_pipeline(&mut self, resource: &Resource<'_>) -> Result<(), Failure> {
        resource.check()?;
        let namespace = self.namespace.as_deref();
        let config = resource.config(namespace.unwrap_or(DEFAULT_NAMESPACE))?;
        let id = config.id.clone();
        if let Some(given) = namespace.filter(|namespace| id != format!("{namespace}/{}", config.name)) {
            return Err(Failure::new(format!("pipeline {id} is not in the namespace {given} of --namespace")));
        }

        match self.pipelines.get(&id) {
            Some(first) if *first != config => {
                Err(Failure::new(format!("pipeline {id} is defined twice, with differences")))
            }
            Some(_) => Ok(()),
            None => {
                let warnings = resource.warnings().into_iter().chain(names::warnings(&config));
                self.warnings.extend(warnings.map(|warning| format!("pipeline {id}: {warning}")));
                self.with_dlq.extend(resource.has_dlq().then(|| id.clone()));
                self.pipelines.insert(id, config);
                Ok(())
            }
        }
    }
}

/// Splits a document wherever its first key comes again, if that is `apiVersion` or `kind`. Conveyor's README shows
/// several resources without a `---` between them.
fn separate(document: Node) -> Vec<Node> {
    let Node::Map(entries) = document else {
        return vec![document];
    };
    let mut resources: Vec<Vec<(String, Node)>> = Vec::new();
    for (key, value) in entries {
        let may_begin = key == "apiVersion" || key == "kind";
        match resources.last_mut() {
            Some(last) if !may_begin || last[0].0 != key => last.push((key, value)),
            _ => resources.push(vec![(key, value)]),
        }
    }
    resources.into_iter().map(Node::Map).collect()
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
        } else if [".yaml", ".yml", ".json"].iter().any(|extension| name.ends_with(extension)) {
            found.push(entry.path());
        }
    }
    Ok(found)
}
