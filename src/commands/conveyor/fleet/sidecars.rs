//! `conveyor-raft sidecars`.

use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use serde::Serialize;
use tokio::time::Instant;

use super::changes::{Change, ChangeArgs, Editor, Step};
use super::names::NamespaceArgs;
use super::reads::{self, ALL};
use super::view::{ListViewArgs, View, ViewArgs, age, contains, passes, word};
use crate::commands::client::Client;
use crate::commands::output::{self, say};
use crate::proto::{SidecarDescription, SidecarService};
use crate::router::RouterCommand;
use crate::server::failure::{Exit, Failure};
use crate::server::units::Unit;

/// The interval of reads while `drain --wait` waits.
const POLL: Duration = Duration::from_secs(1);

/// Show, drain and remove Conveyor's sidecars.
///
/// The commands work at any node. A sidecar is named by its id, NAMESPACE/POD, or by POD and --namespace.
#[derive(Debug, Args)]
pub(crate) struct SidecarsArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the sidecars of all namespaces, lost ones included.
    #[command(after_help = "Examples:\n  \
        conveyor-raft sidecars list --state lost -c client.toml\n  \
        conveyor-raft sidecars list --pipeline shop/orders -c client.toml")]
    List {
        #[command(flatten)]
        args: ListArgs,
        #[command(flatten)]
        shown: ListViewArgs,
    },
    /// Show a sidecar with its services and the stages that it runs.
    Describe {
        /// Id of the sidecar, or name of its pod
        sidecar: String,
        #[command(flatten)]
        namespace: NamespaceArgs,
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Move the stages of sidecars to other sidecars.
    ///
    /// A sidecar keeps the stages that no other sidecar can run. It gets no new ones until `drain --undo`, or until it
    /// registers again. With --wait, this is the preStop hook of a pod, as in examples/deploy/stage.yaml.
    #[command(after_help = "Example:\n  \
        conveyor-raft sidecars drain shop/mask-0 --wait -c client.toml")]
    Drain(DrainArgs),
    /// Remove sidecars with the services that are bound to them.
    ///
    /// Conveyor's sidecar registers only at its start. One that is removed while it runs keeps its routes until its
    /// pod is restarted, so drain it first.
    #[command(after_help = "Example:\n  conveyor-raft sidecars remove --lost --dry-run -c client.toml")]
    Remove(RemoveArgs),
}

#[derive(Debug, Args)]
struct ListArgs {
    /// Only sidecars whose id contains this text
    text: Option<String>,

    /// Only sidecars of this namespace
    #[arg(short, long)]
    namespace: Option<String>,

    /// Only sidecars in one of these states
    #[arg(long, value_delimiter = ',', ignore_case = true)]
    state: Vec<State>,

    /// Only sidecars that have routes of the pipeline with this id
    #[arg(long, value_name = "ID")]
    pipeline: Option<String>,
}

#[derive(Debug, Args)]
struct DrainArgs {
    /// Ids of the sidecars, or names of their pods
    #[arg(required = true, value_name = "SIDECAR")]
    sidecars: Vec<String>,

    #[command(flatten)]
    namespace: NamespaceArgs,

    /// Let the sidecars have stages again
    #[arg(long)]
    undo: bool,

    /// Wait until the sidecars have no pipelines, and fail after this time, in seconds or with a unit as in 5m
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, require_equals = true, default_missing_value = "120",
          value_parser = Unit::Seconds.any::<u32>(), conflicts_with = "undo")]
    wait: Option<u32>,

    #[command(flatten)]
    change: ChangeArgs,
}

#[derive(Debug, Args)]
struct RemoveArgs {
    /// Ids of the sidecars, or names of their pods
    #[arg(required_unless_present = "lost", value_name = "SIDECAR")]
    sidecars: Vec<String>,

    #[command(flatten)]
    namespace: NamespaceArgs,

    /// Remove all lost sidecars, or those of --namespace
    #[arg(long, conflicts_with = "sidecars")]
    lost: bool,

    /// Also remove a sidecar that is not lost and still has routes
    #[arg(long)]
    force: bool,

    #[command(flatten)]
    change: ChangeArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
enum State {
    /// The sidecar sends heartbeats and can get stages
    Live,
    /// The sidecar is being drained and still has routes
    Draining,
    /// The sidecar has no routes and gets none
    Drained,
    /// The sidecar has been silent for so long that it keeps only the stages that no other can run
    Lost,
    /// Another sidecar has registered at its endpoint, so it gets no stages
    Displaced,
}

#[derive(Serialize)]
struct Sidecar {
    id: String,
    state: State,
    /// Whether it was drained, which a lost sidecar may have been too.
    draining: bool,
    namespace: String,
    pod: String,
    workload: String,
    endpoint: String,
    /// The sidecar that has taken its endpoint.
    #[serde(skip_serializing_if = "String::is_empty")]
    displaced_by: String,
    registered_at: String,
    silent_ms: u64,
    services: Vec<SidecarService>,
    pipelines: Vec<String>,
    /// The pipelines whose changed or revoked routes it may not have received yet.
    unconfirmed: Vec<String>,
    /// The sidecar's stages, which only `describe` reads.
    stages: Vec<Work>,
}

/// A stage that a sidecar runs.
#[derive(Serialize)]
struct Work {
    pipeline: String,
    stage: String,
    service: String,
    state: String,
}

impl From<SidecarDescription> for Sidecar {
    fn from(description: SidecarDescription) -> Self {
        let record = description.sidecar.unwrap_or_default();
        let state = match description.draining {
            _ if description.lost => State::Lost,
            _ if !description.displaced_by.is_empty() => State::Displaced,
            false => State::Live,
            true if description.pipelines.is_empty() && description.unconfirmed.is_empty() => State::Drained,
            true => State::Draining,
        };

        Self {
            id: record.sidecar_id,
            state,
            draining: description.draining,
            namespace: record.namespace,
            pod: record.pod_name,
            workload: description.workload,
            endpoint: record.endpoint,
            displaced_by: description.displaced_by,
            registered_at: output::time(record.registered_at_ms),
            silent_ms: description.silent_ms,
            services: record.services,
            pipelines: description.pipelines,
            unconfirmed: description.unconfirmed,
            stages: Vec::new(),
        }
    }
}

impl Sidecar {
    /// Names the pipelines for which it may still pass on records, if there are any.
    fn routes(&self) -> Option<String> {
        let mut all = self.pipelines.iter().chain(&self.unconfirmed);
        let first = all.next().filter(|_| self.state != State::Lost)?;
        let more = all.any(|pipeline| pipeline != first).then_some(" and of other pipelines");
        let more = more.unwrap_or_default();
        Some(format!("sidecar {} still has routes of {first}{more}", self.id))
    }
}

pub(crate) async fn run(args: SidecarsArgs) -> Result<(), Failure> {
    match args.command {
        Command::List { mut args, shown } => {
            args.namespace.take_if(|_| shown.all_namespaces);
            let view = View::new(shown.view)?;
            view.run(async || list(&args, &view).await).await
        }
        Command::Describe { sidecar, namespace, view } => {
            let view = View::new(view)?;
            let names = [sidecar];
            let show = async || {
                for mut sidecar in find(&view.client, &namespace, &names).await? {
                    sidecar.stages = stages_of(&view.client, &sidecar.id).await?;
                    view.print(&sidecar, |sidecar| describe(sidecar, &view))?;
                }
                Ok(())
            };
            view.run(show).await
        }
        Command::Drain(args) => drain(args).await,
        Command::Remove(args) => remove(args).await,
    }
}

async fn read(client: &Client, id: &str) -> Result<Vec<Sidecar>, Failure> {
    Ok(reads::sidecars(client, id).await?.into_iter().map(Sidecar::from).collect())
}

async fn find(client: &Client, namespace: &NamespaceArgs, names: &[String]) -> Result<Vec<Sidecar>, Failure> {
    let read = async |id: &str| read(client, id).await;
    namespace.read("sidecar", names, read, |sidecar| &sidecar.id).await
}

async fn stages_of(client: &Client, sidecar: &str) -> Result<Vec<Work>, Failure> {
    let mut found = Vec::new();
    for description in reads::pipelines(client, ALL).await? {
        let pipeline = description.pipeline.unwrap_or_default().pipeline_id;
        for stage in description.stages {
            let own = stage.sidecars.into_iter().find(|placed| placed.sidecar_id == sidecar);
            found.extend(own.map(|own| Work {
                pipeline: pipeline.clone(),
                stage: stage.stage_id,
                service: stage.service,
                state: own.state,
            }));
        }
    }
    Ok(found)
}

async fn list(args: &ListArgs, view: &View) -> Result<(), Failure> {
    let mut all = read(&view.client, ALL).await?;
    all.retain(|sidecar| {
        contains(&sidecar.id, args.text.as_deref())
            && passes(args.namespace.as_slice(), &sidecar.namespace)
            && passes(&args.state, &sidecar.state)
            && args.pipeline.iter().all(|id| sidecar.pipelines.contains(id))
    });

    let titles = ["SIDECAR", "STATE", "SILENT", "PIPELINES", "SERVICES"];
    view.list("sidecars", &all, titles, |sidecar| {
        let services = sidecar.services.iter().map(|service| &*service.service_name);
        [
            sidecar.id.clone(),
            word(&sidecar.state),
            age(sidecar.silent_ms),
            sidecar.pipelines.len().to_string(),
            services.collect::<Vec<_>>().join(","),
        ]
    })
}

fn describe(sidecar: &Sidecar, view: &View) {
    view.field("Sidecar", &sidecar.id);
    view.field("State", &word(&sidecar.state));
    view.field("Silent for", &age(sidecar.silent_ms));
    view.field("Endpoint", &sidecar.endpoint);
    if !sidecar.displaced_by.is_empty() {
        view.field("Displaced by", &sidecar.displaced_by);
    }
    view.field("Namespace", &sidecar.namespace);
    view.field("Pod", &sidecar.pod);
    view.field("Workload", &sidecar.workload);
    view.field("Registered", &sidecar.registered_at);
    view.field("Pipelines", &sidecar.pipelines.join(", "));
    view.field("Unconfirmed", &sidecar.unconfirmed.join(", "));

    if !sidecar.services.is_empty() {
        say!("");
        let rows = sidecar.services.iter().map(|service| {
            [&service.service_name, &service.service_type, &service.health, &service.local_endpoint].map(String::clone)
        });
        view.table(["SERVICE", "TYPE", "HEALTH", "ENDPOINT"], rows);
    }

    if !sidecar.stages.is_empty() {
        say!("");
        let rows = sidecar.stages.iter();
        let rows = rows.map(|work| [&work.pipeline, &work.stage, &work.service, &work.state].map(String::clone));
        view.table(["PIPELINE", "STAGE", "SERVICE", "STATE"], rows);
    }
}

/// Repeats a read while no node can answer it. Kubernetes stops a pod as soon as its hook fails, so the restart of a
/// node must not end the wait for a drain.
async fn patiently<T>(give_up: Instant, read: impl AsyncFn() -> Result<T, Failure>) -> Result<T, Failure> {
    loop {
        match read().await {
            Err(failure) if failure.exit() == Exit::Unavailable && Instant::now() < give_up => {
                tokio::time::sleep(POLL).await
            }
            done => return done,
        }
    }
}

async fn drain(args: DrainArgs) -> Result<(), Failure> {
    let editor = Editor::new(args.change)?;
    let undo = args.undo;
    let give_up = Instant::now() + Duration::from_secs(args.wait.unwrap_or(0).into());
    let named = async || find(&editor.client, &args.namespace, &args.sidecars).await;
    let found = patiently(give_up, named).await?;

    let steps = found.iter().map(|sidecar| {
        let sidecar_id = sidecar.id.clone();
        let change = Change::new("sidecar", &sidecar.id, if undo { "undrained" } else { "draining" });
        Step::when(sidecar.draining == undo, RouterCommand::DrainSidecar { sidecar_id, undo }, change)
    });
    editor.run(steps.collect()).await?;

    let Some(seconds) = args.wait.filter(|_| !editor.dry_run) else {
        return Ok(());
    };
    for Sidecar { id, .. } in &found {
        let current = async || Ok(read(&editor.client, id).await?.pop());
        while let Some(now) = patiently(give_up, &current).await?
            && let Some(routes) = now.routes()
        {
            if !now.draining {
                return Err(Failure::new(format!(
                    "{routes}, and its drain has ended: it registered again, or the drain was undone"
                )));
            }
            if Instant::now() >= give_up {
                return Err(Failure::new(format!(
                    "after {seconds} s, {routes}; it keeps the stages that no other sidecar can run, and \
                     `sidecars describe` shows them"
                )));
            }
            tokio::time::sleep(POLL).await;
        }
    }
    Ok(())
}

async fn remove(args: RemoveArgs) -> Result<(), Failure> {
    let editor = Editor::new(args.change)?;
    let mut found;
    if args.lost {
        found = read(&editor.client, ALL).await?;
        let namespace = args.namespace.namespace.as_slice();
        found.retain(|sidecar| sidecar.state == State::Lost && passes(namespace, &sidecar.namespace));
        if found.is_empty() {
            output::note!("no lost sidecars found");
        }
    } else {
        found = find(&editor.client, &args.namespace, &args.sidecars).await?;
    }

    if let Some(routes) = found.iter().find_map(Sidecar::routes).filter(|_| !args.force) {
        return Err(Failure::new(format!(
            "{routes}, and would keep them: drain it first, or give --force; nothing was changed"
        )));
    }

    let steps = found.iter().map(|sidecar| {
        let change = Change::new("sidecar", &sidecar.id, "removed");
        Step(RouterCommand::deregister_sidecar(&sidecar.id), vec![change])
    });
    editor.run(steps.collect()).await
}
