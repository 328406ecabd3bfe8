//! `conveyor-raft pipelines`.

use std::collections::{BTreeMap, BTreeSet};

use clap::{Args, Subcommand, ValueEnum};
use serde::Serialize;

use super::apply::{self, ApplyArgs};
use super::changes::{Change, ChangeArgs, Editor, Step};
use super::drawing::{Stage, draw};
use super::names::NamespaceArgs;
use super::ports::{SharedPort, shared_ports};
use super::reads::{self, ALL};
use super::view::{ListViewArgs, View, ViewArgs, contains, passes, word};
use crate::commands::client::Client;
use crate::commands::output::{self, say};
use crate::conveyor::description::{service_of, type_word};
use crate::proto::conveyor_etl::router::{self as described, PipelineConfig};
use crate::proto::{PipelineDescription, StageDescription};
use crate::router::RouterCommand;
use crate::server::failure::Failure;

const OPERATOR_UNDOES: &str = "Conveyor's operator undoes manual changes of its pipelines within seconds. For those, \
                               change the Pipeline resource with kubectl.";

/// Show and change Conveyor's pipelines.
///
/// The commands work at any node. A pipeline is named by its id, NAMESPACE/NAME, or by NAME and --namespace.
#[derive(Debug, Args)]
#[command(after_help = OPERATOR_UNDOES)]
pub(crate) struct PipelinesArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the pipelines of all namespaces, with their state.
    #[command(after_help = "Examples:\n  \
        conveyor-raft pipelines list -c client.toml\n  \
        conveyor-raft pipelines list -n shop -l team=data --state unplaced,outdated -c client.toml")]
    List {
        #[command(flatten)]
        args: ListArgs,
        #[command(flatten)]
        shown: ListViewArgs,
    },
    /// Draw the stages of a pipeline with their sidecars, and say why one is not placed.
    Describe {
        /// Id or name of the pipeline
        pipeline: String,
        #[command(flatten)]
        namespace: NamespaceArgs,
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Create or update pipelines from Conveyor's manifests.
    ///
    /// Resources of the kind Pipeline are applied as Conveyor's operator applies them, and other kinds are skipped.
    /// Nothing is applied if any file is invalid. An update lists the fields that it changes.
    #[command(after_help = format!("{OPERATOR_UNDOES}\n\nExamples:\n  \
        conveyor-raft pipelines apply -f orders.yaml --dry-run -c client.toml\n  \
        conveyor-raft pipelines apply -R -f manifests -c client.toml"))]
    Apply(ApplyArgs),
    /// Let pipelines take records.
    #[command(after_help = OPERATOR_UNDOES)]
    Enable(NamedArgs),
    /// Stop pipelines from taking records.
    ///
    /// Each sidecar stops when it learns of this, with its next heartbeat. Offsets and checkpoints stay.
    #[command(after_help = OPERATOR_UNDOES)]
    Disable(NamedArgs),
    /// Delete pipelines.
    ///
    /// Their offsets and checkpoints stay; `offsets delete` removes those.
    #[command(after_help = OPERATOR_UNDOES)]
    Delete {
        #[command(flatten)]
        named: NamedArgs,
        /// Also delete a pipeline that is enabled
        #[arg(long)]
        force: bool,
    },
}

#[derive(Debug, Args)]
struct ListArgs {
    /// Only pipelines whose id contains this text
    text: Option<String>,

    /// Only pipelines of this namespace
    #[arg(short, long)]
    namespace: Option<String>,

    /// Only pipelines with all these labels
    #[arg(short = 'l', long, value_name = "KEY=VALUE", value_delimiter = ',', value_parser = label)]
    selector: Vec<(String, String)>,

    /// Only pipelines in one of these states
    #[arg(long, value_delimiter = ',', ignore_case = true)]
    state: Vec<State>,

    /// Only pipelines with a stage that this service runs
    #[arg(long, value_name = "NAME")]
    service: Option<String>,
}

fn label(text: &str) -> Result<(String, String), &'static str> {
    match text.split_once("==").or_else(|| text.split_once('=')) {
        Some((key, value)) if !key.ends_with('!') => Ok((key.trim().into(), value.trim().into())),
        _ => Err("expected KEY=VALUE"),
    }
}

#[derive(Debug, Args)]
struct NamedArgs {
    /// Ids or names of the pipelines
    #[arg(required = true, value_name = "PIPELINE")]
    pipelines: Vec<String>,

    #[command(flatten)]
    namespace: NamespaceArgs,

    #[command(flatten)]
    change: ChangeArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
enum State {
    /// The current version takes records
    Running,
    /// An earlier version takes records while the current one is rolled out
    Updating,
    /// An earlier version takes records, since a stage of the current one has no sidecar
    Outdated,
    /// The pipeline is enabled and takes no records
    Unplaced,
    /// The pipeline is enabled, and the router's host runs it instead of sidecars
    Hosted,
    /// The pipeline is disabled
    Disabled,
}

#[derive(Serialize)]
struct Pipeline {
    id: String,
    state: State,
    version: u64,
    /// 0 if no version takes records.
    running_version: u64,
    labels: BTreeMap<String, String>,
    created_at: String,
    updated_at: String,
    /// The stages of the current version.
    stages: Vec<Stage>,
    /// The stages of an earlier version that still runs.
    running_stages: Vec<Stage>,
    /// Reasons for not being placed that concern no single stage.
    waits_for: Vec<String>,
    /// The sidecars of the stages that only silent ones run.
    rests_on: BTreeSet<String>,
    /// All silent sidecars that have routes, also beside live replicas. They hear of no change of those routes.
    silent: BTreeSet<String>,
    /// The ports on which sidecars of several stages listen, which only `describe` reads.
    shared_ports: Vec<SharedPort>,
}

impl From<PipelineDescription> for Pipeline {
    fn from(description: PipelineDescription) -> Self {
        let PipelineDescription { running_version, mut waits, .. } = description;
        let record = description.pipeline.unwrap_or_default();
        // A pipeline that was proposed as a command may have any bytes as its configuration.
        let config = record.description().unwrap_or_default();
        let is_behind = (1..record.version).contains(&running_version);
        let state = match running_version {
            _ if !record.enabled => State::Disabled,
            0 if config.is_run_by_host() => State::Hosted,
            0 => State::Unplaced,
            _ if !is_behind => State::Running,
            _ if waits.is_empty() => State::Updating,
            _ => State::Outdated,
        };

        let is_resting = |stage: &&StageDescription| stage.sidecars.iter().all(|sidecar| sidecar.state != "active");
        let rests_on = silent(description.stages.iter().filter(is_resting));
        let silent = silent(description.stages.iter());

        let mut placed: Vec<_> = description.stages.into_iter().map(placed_stage).collect();
        let mut stages: Vec<_> = config.stages.iter().map(|stage| described_stage(stage, &config)).collect();
        for stage in &mut stages {
            let own = waits.extract_if(.., |wait| wait.stage_id == stage.id);
            stage.waits_for = own.map(|wait| wait.reason).reduce(|a, b| format!("{a}, and for {b}"));
            let same = |other: &&mut Stage| other.id == stage.id && other.service == stage.service;
            if let Some(placed) = placed.iter_mut().find(same).filter(|_| !is_behind) {
                stage.sidecars = std::mem::take(&mut placed.sidecars);
                stage.kept_in = std::mem::take(&mut placed.kept_in);
            }
        }
        if !is_behind {
            // Without a description, the placement alone knows the stages.
            let placed = std::mem::take(&mut placed);
            if stages.is_empty() {
                stages = placed;
            }
        }

        Self {
            id: record.pipeline_id,
            state,
            version: record.version,
            running_version,
            labels: config.metadata,
            created_at: output::time(record.created_at_ms),
            updated_at: output::time(record.updated_at_ms),
            stages,
            running_stages: placed,
            rests_on,
            silent,
            shared_ports: Vec::new(),
            waits_for: waits.into_iter().map(|wait| wait.reason).collect(),
        }
    }
}

fn silent<'a>(stages: impl Iterator<Item = &'a StageDescription>) -> BTreeSet<String> {
    let sidecars = stages.flat_map(|stage| &stage.sidecars);
    sidecars.filter(|sidecar| sidecar.state == "silent").map(|sidecar| sidecar.sidecar_id.clone()).collect()
}

/// Names the first of some silent sidecars, and counts the others.
fn name_silent<'a>(mut sidecars: impl Iterator<Item = &'a String>) -> Option<String> {
    let first = sidecars.next()?;
    Some(match sidecars.count() {
        0 => format!("the silent sidecar {first}"),
        more => format!("the silent sidecar {first} and {more} more"),
    })
}

fn placed_stage(stage: StageDescription) -> Stage {
    Stage {
        id: stage.stage_id,
        service: stage.service,
        service_type: stage.service_type,
        sidecars: stage.sidecars,
        kept_in: stage.kept_in,
        ..Stage::default()
    }
}

fn described_stage(stage: &described::Stage, config: &PipelineConfig) -> Stage {
    let edges = config.edges.iter().filter(|edge| edge.from_stage == stage.id);
    Stage {
        id: stage.id.clone(),
        service: service_of(stage).to_owned(),
        service_type: type_word(stage.stage_type()).to_owned(),
        next: edges.map(|edge| edge.to_stage.clone()).collect(),
        ..Stage::default()
    }
}

pub(crate) async fn run(args: PipelinesArgs) -> Result<(), Failure> {
    match args.command {
        Command::List { mut args, shown } => {
            args.namespace.take_if(|_| shown.all_namespaces);
            let view = View::new(shown.view)?;
            view.run(async || list(&args, &view).await).await
        }
        Command::Describe { pipeline, namespace, view } => {
            let view = View::new(view)?;
            let names = [pipeline];
            let show = async || {
                for mut found in find(&view.client, &namespace, &names).await? {
                    let sidecars = reads::sidecars(&view.client, ALL).await?;
                    let records = sidecars.iter().filter_map(|description| description.sidecar.as_ref());
                    found.shared_ports = shared_ports(
                        found.stages.iter().chain(&found.running_stages),
                        records.map(|record| (&*record.sidecar_id, &*record.endpoint)),
                    );
                    view.print(&found, |pipeline| describe(pipeline, &view))?;
                }
                Ok(())
            };
            view.run(show).await
        }
        Command::Apply(args) => apply::run(args).await,
        Command::Enable(named) => change(named, |pipeline| Ok(switch(pipeline, true))).await,
        Command::Disable(named) => change(named, |pipeline| Ok(switch(pipeline, false))).await,
        Command::Delete { named, force } => change(named, |pipeline| delete(pipeline, force)).await,
    }
}

async fn read(client: &Client, id: &str) -> Result<Vec<Pipeline>, Failure> {
    Ok(reads::pipelines(client, id).await?.into_iter().map(Pipeline::from).collect())
}

/// The line of `top` that counts the pipelines by state.
pub(crate) async fn summary(client: &Client) -> Result<String, Failure> {
    let all = read(client, ALL).await?;
    let counts = State::value_variants().iter().filter_map(|state| {
        let count = all.iter().filter(|pipeline| pipeline.state == *state).count() as u64;
        (count > 0).then(|| format!("{} {}", output::count(count), word(state)))
    });
    let counts = counts.reduce(|a, b| format!("{a}, {b}"));
    Ok(format!("pipelines: {}", counts.as_deref().unwrap_or("none")))
}

async fn find(client: &Client, namespace: &NamespaceArgs, names: &[String]) -> Result<Vec<Pipeline>, Failure> {
    let read = async |id: &str| read(client, id).await;
    namespace.read("pipeline", names, read, |pipeline| &pipeline.id).await
}

async fn list(args: &ListArgs, view: &View) -> Result<(), Failure> {
    let mut all = read(&view.client, ALL).await?;
    all.retain(|pipeline| {
        let namespace = pipeline.id.split_once('/').map(|(namespace, _)| namespace);
        let has_label = |(key, value): &(String, String)| pipeline.labels.get(key) == Some(value);
        let runs = |service: &String| pipeline.stages.iter().any(|stage| stage.service == *service);
        contains(&pipeline.id, args.text.as_deref())
            && (args.namespace.is_none() || args.namespace.as_deref() == namespace)
            && args.selector.iter().all(has_label)
            && passes(&args.state, &pipeline.state)
            && args.service.as_ref().is_none_or(runs)
    });

    let titles = ["PIPELINE", "STATE", "VERSION", "STAGES", "SIDECARS", "WAITS FOR"];
    view.list("pipelines", &all, titles, |pipeline| {
        let stages = pipeline.stages.iter().chain(&pipeline.running_stages);
        let sidecars = stages.flat_map(|stage| &stage.sidecars).map(|sidecar| &sidecar.sidecar_id);
        let waiting = pipeline.stages.iter().filter(|stage| stage.waits_for.is_some());
        let waiting = waiting
            .map(|stage| stage.service.clone())
            .chain(pipeline.waits_for.iter().cloned())
            .chain(pipeline.silent.iter().map(|id| format!("{id} (silent)")));
        [
            pipeline.id.clone(),
            word(&pipeline.state),
            pipeline.version.to_string(),
            pipeline.stages.len().to_string(),
            sidecars.collect::<BTreeSet<_>>().len().to_string(),
            match &waiting.collect::<Vec<_>>()[..] {
                [first, more @ ..] if !more.is_empty() && view.width.is_some() => {
                    format!("{first} +{}", more.len())
                }
                all => all.join(","),
            },
        ]
    })
}

fn describe(pipeline: &Pipeline, view: &View) {
    let Pipeline { version, running_version, .. } = pipeline;
    let state = match pipeline.state {
        State::Unplaced => "unplaced: it takes no records".to_owned(),
        State::Hosted => "hosted: the router's host runs it instead of sidecars".to_owned(),
        State::Updating => format!("updating: version {running_version} still takes records"),
        State::Outdated => {
            format!("outdated: version {running_version} runs until version {version} is placed")
        }
        state => word(&state),
    };
    let labels = pipeline.labels.iter().map(|(key, value)| format!("{key}={value}"));

    view.field("Pipeline", &pipeline.id);
    view.field("State", &state);
    view.field("Waits for", &pipeline.waits_for.join("; "));

    if let Some(sidecars) = name_silent(pipeline.rests_on.iter()) {
        let text = format!("{sidecars}; records pass only if such a sidecar still runs");
        view.field("Rests on", &text);
    }
    if let Some(sidecars) = name_silent(pipeline.silent.difference(&pipeline.rests_on)) {
        let text = format!("{sidecars} may have missed a change of the routes, and then refuses records");
        view.field("Warning", &text);
    }
    for SharedPort { port, services } in &pipeline.shared_ports {
        let text = format!(
            "the sidecars of {} share the port {port}, so records can skip a stage when an address is reused; give \
             each workload its own port in CONVEYOR_SIDECAR_LISTEN",
            services.join(", ")
        );
        view.field("Warning", &text);
    }

    view.field("Labels", &labels.collect::<Vec<_>>().join(", "));
    view.field("Created", &pipeline.created_at);
    view.field("Updated", &pipeline.updated_at);

    match &pipeline.stages[..] {
        [] => say!("\nVersion {version} describes no stages."),
        stages => say!("\nStages of version {version}:\n{}", draw(stages, view.width)),
    }
    if !pipeline.running_stages.is_empty() {
        let drawn = draw(&pipeline.running_stages, view.width);
        say!("\nStages that are placed now:\n{drawn}");
    }
}

async fn change(args: NamedArgs, step: impl Fn(&Pipeline) -> Result<Step, Failure>) -> Result<(), Failure> {
    let editor = Editor::new(args.change)?;
    let found = find(&editor.client, &args.namespace, &args.pipelines).await?;
    editor.run(found.iter().map(step).collect::<Result<_, _>>()?).await
}

fn switch(pipeline: &Pipeline, on: bool) -> Step {
    let command = RouterCommand::switch_pipeline(pipeline.id.clone(), on);
    let action = if on { "enabled" } else { "disabled" };
    let needed = on == (pipeline.state == State::Disabled);
    Step::when(needed, command, Change::new("pipeline", &pipeline.id, action))
}

fn delete(pipeline: &Pipeline, force: bool) -> Result<Step, Failure> {
    let pipeline_id = pipeline.id.clone();
    if pipeline.state != State::Disabled && !force {
        return Err(Failure::new(format!(
            "pipeline {pipeline_id} is enabled: disable it first, or give --force; nothing was changed"
        )));
    }
    let change = Change::new("pipeline", &pipeline_id, "deleted");
    Ok(Step(RouterCommand::DeletePipeline { pipeline_id }, vec![change]))
}
