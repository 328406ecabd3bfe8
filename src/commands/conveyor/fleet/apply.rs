//! `conveyor-raft pipelines apply`.

use std::collections::HashMap;
use std::path::PathBuf;
use std::time::Instant;

use clap::Args;
use prost::Message;
use tonic::transport::Channel;

use super::changes::{Change, ChangeArgs, Editor};
use super::differences;
use super::reads::{CURRENT, PAGE};
use crate::commands::client::{Client, answer, fail_over, read, unanswered};
use crate::commands::conveyor::manifest::Manifests;
use crate::commands::output::{note, printable};
use crate::proto::ListPipelinesRequest;
use crate::proto::conveyor_etl::router::router_admin_client::RouterAdminClient;
use crate::proto::conveyor_etl::router::{CreatePipelineRequest, PipelineConfig, UpdatePipelineRequest};
use crate::proto::router_client::RouterClient;
use crate::router::{PipelineFilter, RouterCommand};
use crate::server::failure::{Context, Exit, Failure};

#[derive(Debug, Args)]
pub(super) struct ApplyArgs {
    /// File or directory of manifests in YAML or JSON, or - for standard input; may be repeated
    #[arg(short, long = "filename", visible_alias = "file", value_name = "PATH", required = true, num_args = 1..)]
    files: Vec<PathBuf>,

    /// Also read the subdirectories of a directory
    #[arg(short = 'R', long)]
    recursive: bool,

    /// Namespace of the pipelines; a manifest that names another is refused [default: the manifest's, or default]
    #[arg(short, long)]
    namespace: Option<String>,

    #[command(flatten)]
    change: ChangeArgs,
}

pub(super) async fn run(args: ApplyArgs) -> Result<(), Failure> {
    let manifests = Manifests::read(&args.files, args.recursive, args.namespace)?;
    for (id, config) in &manifests.pipelines {
        check(config).context(format!("pipeline {id:?}"))?;
    }

    for warning in &manifests.warnings {
        note!("warning: {}", printable(warning));
    }
    tell_what_is_ignored(&manifests);

    let mut editor = Editor::new(args.change)?;
    let stored = editor.client.cluster.list_pipelines(PipelineFilter::default(), CURRENT);
    let (stored, endpoint) = stored.with_size(PAGE).all_with_endpoint().await.map_err(unanswered)?;
    // The writes have a connection of their own, and a proxy may allow only one.
    editor.client.disconnect()?;
    let mut answered = Answered { endpoint, channel: None };
    let stored = stored.pipelines;
    let stored: HashMap<_, _> = stored.iter().map(|record| (&record.pipeline_id, record)).collect();

    let mut changes = Vec::new();
    let mut outcome = Ok(());
    for (id, config) in &manifests.pipelines {
        let before = stored.get(id).map(|record| PipelineConfig {
            enabled: record.enabled,
            ..PipelineConfig::decode(&*record.config).unwrap_or_default()
        });
        let is_same = before.as_ref() == Some(config);
        let action = match before {
            None => "created",
            Some(_) if is_same => Change::UNCHANGED,
            Some(_) => "updated",
        };

        if !editor.dry_run && !is_same {
            let written = write(&editor.client, &mut answered, config, before.is_some()).await;
            outcome = written.context(format!("pipeline {id}"));
        }
        if outcome.is_err() {
            break;
        }

        let updated = before.filter(|_| !is_same);
        changes.push(Change {
            differences: updated.map_or_else(Vec::new, |old| differences::between(&old, config)),
            ..Change::new("pipeline", id, action)
        });
    }

    editor.report(&changes)?;
    outcome
}

/// Refuses the names that a node would refuse, before any pipeline is written.
fn check(config: &PipelineConfig) -> Result<(), Failure> {
    let create = RouterCommand::CreatePipeline {
        pipeline_id: config.id.clone(),
        name: config.name.clone(),
        config: config.encode_to_vec(),
    };
    create.validate_names().and_then(|()| create.validate())?;

    let count = config.stages.len();
    let most = crate::router::limits::MAX_STAGES;
    if count > most {
        let why = format!("it has {count} stages, and at most {most} are allowed");
        return Err(Failure::new(why));
    }

    for name in config.stages.iter().flat_map(|stage| [&stage.name, &stage.id]) {
        let assign = RouterCommand::assign_pipeline("pipeline", "sidecar", [name.as_str()]);
        let valid = assign.validate_names().and_then(|()| assign.validate());
        valid.map_err(|error| Failure::new(format!("stage {name:?}: {}", error.why)))?;
    }
    Ok(())
}

fn tell_what_is_ignored(manifests: &Manifests) {
    let skipped: Vec<_> = manifests.skipped.iter().map(|(kind, count)| format!("{count} {kind}")).collect();
    if !skipped.is_empty() {
        note!("note: skipped {}: the router keeps only pipelines", skipped.join(", "));
    }
    if !manifests.with_dlq.is_empty() {
        let ids = manifests.with_dlq.join(", ");
        note!("note: dlq has no effect on routes, as under Conveyor's operator: {ids}");
    }
}

/// The endpoint that has answered last, and the connection of the last change.
struct Answered {
    endpoint: String,
    channel: Option<Channel>,
}

/// Makes the call that Conveyor's operator makes.
async fn write(client: &Client, answered: &mut Answered, config: &PipelineConfig, exists: bool) -> Result<(), Failure> {
    let call = async |node| {
        let mut admin = RouterAdminClient::new(node);
        let pipeline_id = config.id.clone();
        let config = Some(config.clone());
        let (success, error) = if exists {
            let request = client.request(UpdatePipelineRequest { pipeline_id, config });
            answer(admin.update_pipeline(request).await).map(|response| (response.success, response.error))?
        } else {
            let request = client.request(CreatePipelineRequest { config });
            answer(admin.create_pipeline(request).await).map(|response| (response.success, response.error))?
        };
        success.then_some(()).ok_or_else(|| Failure::new(error))
    };

    // The first endpoint also comes last, twice. It may be a balancer, and two of its five nodes may hang.
    let mut endpoints = client.endpoints().to_vec();
    let position = endpoints.iter().position(|endpoint| *endpoint == answered.endpoint);
    endpoints.rotate_left(position.map_or(0, |position| position + 1));
    endpoints.insert(0, answered.endpoint.clone());
    endpoints.push(answered.endpoint.clone());

    let attempt = async |endpoint: &str| {
        let channel = match answered.channel.take() {
            Some(channel) => channel,
            None => live_channel(client, endpoint).await?,
        };
        call(channel.clone()).await?;
        *answered = Answered { endpoint: endpoint.to_owned(), channel: Some(channel) };
        Ok(())
    };
    // A repeated update could undo a newer one, so it goes on only while nothing was done.
    fail_over(&endpoints, |exit| exit == Exit::Unavailable, attempt).await
}

/// A new connection on which a node has answered, since a dead endpoint would leave a change's outcome unknown.
async fn live_channel(client: &Client, endpoint: &str) -> Result<Channel, Failure> {
    /// A balancer gives each connection to its next node, and two of five may be down.
    const DIALS: usize = 3;
    let began = Instant::now();
    let mut dialled = dial_and_ask(client, endpoint).await;
    for _ in 1..DIALS {
        if dialled.is_err() && began.elapsed() < client.timeout() {
            dialled = dial_and_ask(client, endpoint).await;
        }
    }
    dialled
}

/// Asks a node for an empty page of its own pipelines. A proxy may allow no other read than that of `apply`.
async fn dial_and_ask(client: &Client, endpoint: &str) -> Result<Channel, Failure> {
    let channel = client.channel(endpoint).await?;
    let request = client.request(ListPipelinesRequest { after: Some(char::MAX.into()), ..Default::default() });
    match read(RouterClient::new(channel.clone()).list_pipelines(request).await) {
        Err(failure) if failure.exit() == Exit::Unavailable => Err(failure),
        // A refusal is an answer too.
        _ => Ok(channel),
    }
}
