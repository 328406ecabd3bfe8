//! `conveyor-raft offsets`.

use std::collections::{BTreeMap, BTreeSet};

use clap::{ArgGroup, Args, Subcommand};

use super::changes::{Change, ChangeArgs, Editor, Step};
use super::names::NamespaceArgs;
use super::positions::{self, Key, Kind, Offset, Position};
use super::reads::{self, CURRENT, PAGE};
use super::target::{TargetArgs, saved, set};
use super::view::{ListViewArgs, View, passes, word};
use crate::commands::client::{Client, unanswered};
use crate::proto::state_record::Record;
use crate::router::EventTime;
use crate::server::failure::Failure;

/// Show, reset and delete the offsets and watermarks of sources, and the checkpoints of services.
///
/// The commands work at any node. Changes need an operator certificate. Stop the source or service first: one that
/// runs overwrites the change with its next commit. `groups` has the offsets of consumer groups.
#[derive(Debug, Args)]
pub(crate) struct OffsetsArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List offsets, watermarks and checkpoints.
    ///
    /// With -o json the list includes the data of checkpoints, and `offsets reset --from-file` can restore it.
    #[command(after_help = "Examples:\n  \
        conveyor-raft offsets list --source orders -c client.toml\n  \
        conveyor-raft offsets list --pipeline shop/orders -o json -c client.toml > before.json")]
    List {
        #[command(flatten)]
        args: ListArgs,
        #[command(flatten)]
        shown: ListViewArgs,
    },
    /// Set offsets or watermarks, lower or higher, or restore saved records.
    ///
    /// Without --kind, --to-offset, --to-earliest and --shift-by set offsets only, and --from-file restores every
    /// kind. The cluster keeps one checkpoint for each service, so an earlier one can come from a file only.
    #[command(after_help = "Examples:\n  \
        conveyor-raft offsets reset --source orders -p 0,1 --to-offset 5000 --dry-run -c client.toml\n  \
        conveyor-raft offsets reset --source orders --kind offset,watermark --to-earliest -c client.toml\n  \
        conveyor-raft offsets reset --from-file before.json -c client.toml\n\
        All steps of a replay: docs/conveyor/pipelines.md")]
    Reset(ResetArgs),
    /// Delete the offsets and watermarks of sources, or the checkpoints of services.
    #[command(after_help = "Examples:\n  \
        conveyor-raft offsets delete --source orders --kind watermark -c client.toml\n  \
        conveyor-raft offsets delete --service mask-0 --dry-run -c client.toml")]
    Delete(DeleteArgs),
}

#[derive(Debug, Default, Args)]
struct Selection {
    /// The offsets and watermarks of this source; may be repeated
    #[arg(long = "source", value_name = "ID")]
    sources: Vec<String>,

    /// The checkpoint of this service; may be repeated
    #[arg(long = "service", value_name = "ID")]
    services: Vec<String>,

    /// Only these partitions
    #[arg(short, long = "partition", value_name = "NUMBER", value_delimiter = ',', conflicts_with = "services")]
    partitions: Vec<u32>,

    /// Only these kinds of records
    #[arg(long = "kind", value_name = "KIND", value_delimiter = ',', ignore_case = true)]
    kinds: Vec<Kind>,
}

#[derive(Debug, Args)]
struct ListArgs {
    #[command(flatten)]
    selection: Selection,

    /// Only the records from which this pipeline resumes
    #[arg(long)]
    pipeline: Option<String>,

    #[command(flatten)]
    namespace: NamespaceArgs,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("named").args(["sources", "services", "from_file"]).multiple(true).required(true))]
struct ResetArgs {
    #[command(flatten)]
    selection: Selection,

    #[command(flatten)]
    target: TargetArgs,

    /// Event time of the watermarks that are set, such as 2026-03-01T12:00:00Z [default: none]
    #[arg(long, value_name = "TIME", value_parser = positions::event_time, conflicts_with = "from_file")]
    event_time: Option<EventTime>,

    #[command(flatten)]
    change: ChangeArgs,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("named").args(["sources", "services"]).multiple(true).required(true))]
struct DeleteArgs {
    #[command(flatten)]
    selection: Selection,

    #[command(flatten)]
    change: ChangeArgs,
}

type Positions = BTreeMap<Key, Position>;

impl Selection {
    fn names_ids(&self) -> bool {
        !self.sources.is_empty() || !self.services.is_empty()
    }

    fn has(&self, (kind, id, partition): &Key) -> bool {
        let ids = if partition.is_some() { &self.sources } else { &self.services };
        (!self.names_ids() || ids.contains(id))
            && passes(&self.kinds, kind)
            && partition.map_or(self.partitions.is_empty(), |partition| passes(&self.partitions, &partition))
    }

    fn among(&self, all: impl IntoIterator<Item = Position>) -> Positions {
        all.into_iter().map(|position| (position.key(), position)).filter(|(key, _)| self.has(key)).collect()
    }

    async fn read(&self, client: &Client) -> Result<Positions, Failure> {
        if !self.names_ids() {
            // No call lists these records alone.
            let pick = |record| Position::of(record).filter(|position| self.has(&position.key()));
            return Ok(self.among(reads::records(client, pick).await?));
        }

        let cluster = &client.cluster;
        let mut all = Vec::new();
        for source in &self.sources {
            let pages = cluster.get_source_offsets(source, None, CURRENT);
            let offsets = pages.with_size(PAGE).all().await.map_err(unanswered)?.offsets;
            all.extend(offsets.into_iter().map(Record::SourceOffset));
            let pages = cluster.get_watermarks(source, None, CURRENT);
            let watermarks = pages.with_size(PAGE).all().await.map_err(unanswered)?.watermarks;
            all.extend(watermarks.into_iter().map(Record::Watermark));
        }

        for service in &self.services {
            let found = cluster.get_service_checkpoint(service, CURRENT).await;
            all.extend(found.map_err(unanswered)?.checkpoint.map(Record::Checkpoint));
        }

        Ok(self.among(all.into_iter().filter_map(Position::of)))
    }

    /// Refuses a change of a source or service of which nothing is selected, since its id may be misspelt.
    fn check_found(&self, found: &Positions) -> Result<(), Failure> {
        let sources = self.sources.iter().map(|id| ("source", id, true));
        let services = self.services.iter().map(|id| ("service", id, false));
        for (what, id, is_source) in sources.chain(services) {
            if !found.keys().any(|key| key.1 == *id && key.2.is_some() == is_source) {
                return Err(Failure::new(format!(
                    "no record of {what} {id:?} is selected; `offsets list` shows all; nothing was changed"
                )));
            }
        }
        if found.is_empty() { Err(Failure::new("no record is selected; nothing was changed")) } else { Ok(()) }
    }
}

pub(crate) async fn run(args: OffsetsArgs) -> Result<(), Failure> {
    match args.command {
        Command::List { args, shown } => {
            let view = View::new(shown.view)?;
            view.run(async || list(&args, &view).await).await
        }
        Command::Reset(args) => reset(args).await,
        Command::Delete(args) => delete(args).await,
    }
}

async fn list(args: &ListArgs, view: &View) -> Result<(), Failure> {
    let found = match args.pipeline.clone() {
        Some(name) => args.selection.among(of_pipeline(&view.client, &args.namespace, name).await?),
        None => args.selection.read(&view.client).await?,
    };
    let found: Vec<_> = found.into_values().collect();
    let titles = ["ID", "KIND", "PARTITION", "VALUE", "TIME"];
    view.list("records", &found, titles, |position| {
        let (kind, id, partition) = position.key();
        let (value, time) = position.shown();
        let partition = partition.map(|partition| partition.to_string()).unwrap_or_default();
        [id, word(&kind), partition, value, time.unwrap_or_default()]
    })
}

/// The records that Conveyor's control plane returns when the pipeline resumes.
async fn of_pipeline(client: &Client, namespace: &NamespaceArgs, name: String) -> Result<Vec<Position>, Failure> {
    let ids = async |id: &str| {
        let pipelines = reads::pipelines(client, id).await?.into_iter();
        Ok(pipelines.filter_map(|description| Some(description.pipeline?.pipeline_id)).collect())
    };
    let mut own = Selection::default();
    for id in namespace.read("pipeline", &[name], ids, String::as_str).await? {
        // This answer lacks the offsets inside checkpoints, so only its ids are taken.
        let found = reads::pipeline_checkpoints(client, &id).await?;
        let marked = found.watermarks.into_iter().map(|watermark| watermark.source_id);
        own.sources.extend(found.source_offsets.into_keys().chain(marked).collect::<BTreeSet<_>>());
        own.services.extend(found.service_checkpoints.into_iter().map(|checkpoint| checkpoint.service_id));
    }
    if own.names_ids() { Ok(own.read(client).await?.into_values().collect()) } else { Ok(Vec::new()) }
}

async fn reset(args: ResetArgs) -> Result<(), Failure> {
    let ResetArgs { mut selection, target, event_time, change } = args;
    let saved = match &target.from_file {
        Some(file) => Some(selection.among(saved(file, "offsets list")?)),
        None => {
            check_numbered(&mut selection, event_time)?;
            None
        }
    };

    let editor = Editor::new(change)?;
    let current = selection.read(&editor.client).await?;
    let wanted = match saved {
        Some(saved) => saved,
        None => numbered(&selection, &current, &target, event_time)?,
    };
    selection.check_found(&wanted)?;

    let mut steps = Vec::new();
    for (key, position) in wanted {
        let before = current.get(&key);
        let mut change = set(positions::change(&key), before.map(Position::value), position.value());
        let command = position.set()?;
        // Checkpoints with one id can still differ.
        if before.cloned().map(Position::set).transpose()?.as_ref() != Some(&command) {
            change.action = "reset";
        }
        steps.push(Step(command, vec![change]));
    }
    editor.run(steps).await
}

/// Checks that the selected records can be set to a number. Without a kind, offsets are selected.
fn check_numbered(selection: &mut Selection, event_time: Option<EventTime>) -> Result<(), Failure> {
    if !selection.services.is_empty() || selection.kinds.contains(&Kind::Checkpoint) {
        return Err(Failure::new(
            "a checkpoint has no number: restore a saved one with --from-file, or remove it with `offsets delete`",
        ));
    }
    if event_time.is_some() && !selection.kinds.contains(&Kind::Watermark) {
        return Err(Failure::new("--event-time needs --kind watermark"));
    }
    if selection.kinds.is_empty() {
        selection.kinds.push(Kind::Offset);
    }
    Ok(())
}

/// The new values of the selected records, and of named partitions that have no record yet.
fn numbered(
    selection: &Selection,
    current: &Positions,
    target: &TargetArgs,
    event_time: Option<EventTime>,
) -> Result<Positions, Failure> {
    let mut keys: Vec<_> = current.keys().cloned().collect();
    for source in &selection.sources {
        for partition in &selection.partitions {
            keys.extend(selection.kinds.iter().map(|kind| (*kind, source.clone(), Some(*partition))));
        }
    }

    let each = keys.into_iter().map(|key| {
        let before = current.get(&key).and_then(Position::number);
        let number = target.of(before, &positions::change(&key))?;
        let source = key.1.clone();
        let partition = key.2.unwrap_or_default();
        let position = match key.0 {
            Kind::Watermark => Position::Watermark { source, partition, position: number, event_time },
            _ => Position::Offset(Offset { source, partition, offset: number }),
        };
        Ok((key, position))
    });
    each.collect()
}

async fn delete(args: DeleteArgs) -> Result<(), Failure> {
    let editor = Editor::new(args.change)?;
    let found = args.selection.read(&editor.client).await?;
    args.selection.check_found(&found)?;
    let steps = found.into_iter().map(|(key, position)| {
        let change = Change { from: Some(position.value()), ..positions::change(&key) };
        Step(positions::delete(key), vec![change])
    });
    editor.run(steps.collect()).await
}
