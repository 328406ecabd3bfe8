//! `conveyor-raft import`: reads both clusters, writes what the new one lacks, and reads both again.

mod list;
mod read;
mod records;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use clap::Args;
use list::List;
use read::Reader;
use records::{Compared, Record, Records};
use serde::Serialize;

use crate::client::{BATCH, ClientError, Session};
use crate::commands::client::{Client, ClientArgs, failure, gravest, may_have_effect, unanswered};
use crate::commands::output::{count, say};
use crate::router::RouterCommand;
use crate::server::failure::{Context, Failure};

/// The service that creates groups, since only a member can.
const MEMBER: &str = "conveyor-raft-import";

/// Copy the state of a running cluster of Conveyor's own router into this one.
///
/// Copies offsets, watermarks, checkpoints and the offsets of groups, and creates pipelines from their definitions.
/// Run it after commits to the old cluster have stopped, and before consumers use the new one. The old cluster is only
/// read. The command can be repeated, and never lowers an offset.
///
/// At the end both sides are compared; the exit code is 1 if they differ. What the old cluster does not tell is listed
/// as unknown.
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  \
        kubectl get pipelines -A -o json > pipelines.json\n  \
        echo '{\"sources\":[\"orders\"],\"services\":[\"mask-0\"],\"groups\":{\"maskers\":\"mask\"}}' > ids.json\n  \
        conveyor-raft import --from http://old:50051 ids.json pipelines.json -c client.toml")]
pub(crate) struct ImportArgs {
    /// The old cluster's leader: http://HOST:PORT
    #[arg(long, value_name = "URL")]
    from: String,

    /// JSON files with Pipeline resources, or with ids beyond those that the old node lists: sources, services, and
    /// each group with the stage id under which its members join
    #[arg(value_name = "FILE")]
    files: Vec<PathBuf>,

    /// Replace checkpoints and pipelines of the new cluster that differ
    #[arg(long)]
    overwrite: bool,

    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Default, Serialize)]
struct Report {
    copied: u64,
    equal: u64,
    /// Further in the new cluster.
    ahead: u64,
    /// Reasons by record.
    different: BTreeMap<String, String>,
    unknown: Vec<String>,
}

pub(crate) async fn run(args: ImportArgs) -> Result<(), Failure> {
    let named = List::read(&args.files)?;
    let client = Client::new(args.client)?;
    let old = client.channel_as(&args.from, None).await;
    let mut from = Reader::new(&client, old.context("old cluster")?, true);

    let mut list = named.clone();
    from.discover(&mut list).await?;
    let mut both = async || {
        let old = from.records(&mut list).await?;
        let mut to = Reader::new(&client, client.any().await?, false);
        Ok::<_, Failure>((old, to.records(&mut list.clone()).await?))
    };

    // Opened first, since it waits for a leader.
    let session = match client.cluster.open_session().await {
        Ok(session) => session,
        // A session that may have been opened changes no record.
        Err(error) if may_have_effect(error.certainty()) => return Err(unanswered(error)),
        Err(error) => return Err(client.failure_at_leader(error).await),
    };
    let mut writer = Writer { session, refused: BTreeMap::new() };

    let (mut old, new) = both().await?;
    old.retain(|name, record| match record.compare(new.get(name)) {
        Compared::Missing | Compared::Behind => true,
        Compared::Different => args.overwrite,
        Compared::Equal | Compared::Ahead => false,
    });
    writer.write(&old, &new, &named).await?;
    // The session would expire anyway.
    let _ = writer.session.close().await;
    let copied = old.keys().filter(|name| !writer.refused.contains_key(*name)).count() as u64;

    let (again, new) = both().await?;
    old.extend(again);
    let mut report = Report { copied, different: writer.refused, unknown: unknown(&named, &old), ..Report::default() };
    report.compare(&old, &new);

    client.print(&report, Report::print)?;
    match report.different.len() {
        0 => Ok(()),
        records => Err(Failure::new(format!("records that differ: {records}"))),
    }
}

struct Writer {
    session: Session,
    /// Reasons by record.
    refused: BTreeMap<String, String>,
}

impl Writer {
    async fn write(&mut self, due: &Records, new: &Records, named: &List) -> Result<(), Failure> {
        let groups: BTreeSet<_> = due.values().filter_map(Record::group).collect();
        for group in groups {
            let Some(Some(stage)) = named.groups.get(group) else {
                continue;
            };
            let commands = [
                RouterCommand::register_service(MEMBER, "sink", "import.invalid:1"),
                RouterCommand::JoinGroup {
                    service_id: MEMBER.to_owned(),
                    group_id: group.clone(),
                    stage_id: stage.clone(),
                },
                RouterCommand::deregister_service(MEMBER),
            ];
            let name = format!("group {group:?}");
            self.send(commands.map(|command| (&name, command))).await?;
        }

        let (small, large): (Vec<_>, Vec<_>) = due.iter().partition(|(_, record)| record.progress().is_some());
        // Pipelines sort last, so that none starts before its offsets and checkpoints are there.
        for batch in small.chunks(BATCH).chain(large.chunks(1)) {
            let commands = batch.iter().flat_map(|&(name, record)| {
                record.commands(new.contains_key(name)).into_iter().map(move |command| (name, command))
            });
            self.send(commands).await?;
        }
        Ok(())
    }

    async fn send(&mut self, commands: impl IntoIterator<Item = (&String, RouterCommand)>) -> Result<(), Failure> {
        let mut refuse = |name: &String, why| _ = self.refused.entry(name.clone()).or_insert(why);
        // Checked here, since a checkpoint may be too large even for a request.
        let valid = commands.into_iter().filter(|(name, command)| {
            let checked = command.validate();
            checked.map_err(|why| refuse(name, why.to_string())).is_ok()
        });
        let (names, commands): (Vec<_>, Vec<_>) = valid.unzip();
        if commands.is_empty() {
            return Ok(());
        }

        let results = self.session.propose_batch(commands).await;
        let mut failures = Vec::new();
        for (name, result) in names.into_iter().zip(results.map_err(failure)?) {
            match result {
                Ok(_) | Err(ClientError::AnswerNotKept) => {}
                Err(ClientError::Rejected(rejection)) => match rejection.reason.as_str() {
                    "Behind" => {}
                    "FenceRequired" => refuse(name, "consumers use the group already".to_owned()),
                    _ => refuse(name, rejection.message),
                },
                Err(error @ ClientError::Invalid { .. }) => refuse(name, error.to_string()),
                Err(error) => failures.push(failure(error)),
            }
        }
        gravest(failures).context("incomplete, repeat the import")
    }
}

/// What the old cluster did not tell.
fn unknown(named: &List, old: &Records) -> Vec<String> {
    let mut found = BTreeSet::new();
    let mut notes = BTreeSet::new();
    let mut watermarks = false;

    for record in old.values() {
        match record {
            Record::Offset { group: Some(group), .. } => {
                if found.insert(("group", group)) && !matches!(named.groups.get(group), Some(Some(_))) {
                    notes.insert(format!("the stage of group {group:?}: name it in a file to create the group"));
                }
            }
            Record::Offset { source, .. } => _ = found.insert(("source", source)),
            Record::Watermark { .. } => watermarks = true,
            Record::Checkpoint { service, saved } => {
                found.insert(("service", service));
                if !saved.source_offsets.is_empty() {
                    let note = "offsets inside checkpoints: the old cluster returns one partition per source";
                    notes.insert(note.to_owned());
                }
            }
            Record::Pipeline(_) => {}
        }
    }

    let sources = named.sources.iter().map(|id| ("source", id));
    let services = named.services.iter().map(|id| ("service", id));
    let groups = named.groups.keys().map(|id| ("group", id));
    let absent = sources.chain(services).chain(groups).filter(|subject| !found.contains(subject));
    notes.extend(absent.map(|(kind, id)| format!("{kind} {id:?}: the old node has nothing under this id")));

    let general = [
        found.is_empty().then_some("all offsets: a restarted old node shows none before its next commit"),
        (!watermarks).then_some("watermarks: the old node returns none; sources report them again"),
        named.pipelines.is_empty().then_some("pipelines: no definitions were given"),
        Some("ids that are neither in the files nor listed by this old node"),
    ];
    notes.into_iter().chain(general.into_iter().flatten().map(str::to_owned)).collect()
}

impl Report {
    fn compare(&mut self, old: &Records, new: &Records) {
        for (name, record) in old {
            let mut differs = |why: &str| {
                self.different.entry(name.clone()).or_insert_with(|| why.to_owned());
            };
            match record.compare(new.get(name)) {
                Compared::Equal => self.equal += 1,
                Compared::Ahead => self.ahead += 1,
                Compared::Different => differs("the new cluster has another: --overwrite replaces it"),
                Compared::Missing | Compared::Behind => {
                    differs("changed meanwhile: stop commits to the old cluster and repeat");
                }
            }
        }
    }

    fn print(&self) {
        let different = self.different.len() as u64;
        let [copied, equal, ahead, different] = [self.copied, self.equal, self.ahead, different].map(count);
        say!("copied {copied}; now equal {equal}, further in the new cluster {ahead}, different {different}");
        for (name, why) in &self.different {
            say!("different: {name}: {why}");
        }
        for what in &self.unknown {
            say!("unknown: {what}");
        }
    }
}
