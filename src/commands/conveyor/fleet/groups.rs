//! `conveyor-raft groups`.

use std::collections::{BTreeMap, BTreeSet};

use clap::{Args, Subcommand, ValueEnum};
use futures_util::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};

use super::changes::{Change, ChangeArgs, Editor, Step};
use super::names::not_found;
use super::reads::{CURRENT, PAGE};
use super::target::{TargetArgs, saved, set};
use super::view::{ListViewArgs, View, ViewArgs, contains, passes, ranges, word};
use crate::commands::client::{Client, unanswered};
use crate::commands::output::say;
use crate::proto::{GroupMember, GroupRecord};
use crate::router::RouterCommand;
use crate::server::failure::Failure;

/// The reads that a list has in progress at a time.
const CONCURRENT: usize = 16;

/// Show, reset and delete consumer groups.
///
/// The commands work at any node. Changes need an operator certificate, and a group with members refuses them.
#[derive(Debug, Args)]
pub(crate) struct GroupsArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the consumer groups, with the sum of their lag.
    #[command(after_help = "Example:\n  conveyor-raft groups list --state empty -c client.toml")]
    List {
        #[command(flatten)]
        args: ListArgs,
        #[command(flatten)]
        shown: ListViewArgs,
    },
    /// Show the members of a group with their partitions, and its offsets with their lag.
    ///
    /// The lag is the offset that the source has committed, less that of the group.
    Describe {
        /// Id of the group
        group: String,
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Set the offsets of a group without members, lower or higher.
    ///
    /// All selected offsets change together.
    #[command(after_help = "Examples:\n  \
        conveyor-raft groups describe maskers -o json -c client.toml > before.json\n  \
        conveyor-raft groups reset maskers --source orders --shift-by -1000 --dry-run -c client.toml\n  \
        conveyor-raft groups reset maskers --from-file before.json -c client.toml\n\
        All steps of a replay: docs/conveyor/pipelines.md")]
    Reset(ResetArgs),
    /// Delete groups without members, and their offsets.
    Delete(DeleteArgs),
}

#[derive(Debug, Args)]
struct ListArgs {
    /// Only groups whose id contains this text
    text: Option<String>,

    /// Only groups in one of these states
    #[arg(long, value_delimiter = ',', ignore_case = true)]
    state: Vec<State>,

    /// Only groups of the stage with this id
    #[arg(long, value_name = "ID")]
    stage: Option<String>,

    /// Only groups that have this service as a member
    #[arg(long, value_name = "SERVICE")]
    member: Option<String>,
}

#[derive(Debug, Args)]
struct Selection {
    /// Only the offsets of this source
    #[arg(long, value_name = "ID")]
    source: Option<String>,

    /// Only these partitions of the source
    #[arg(short, long = "partition", value_name = "NUMBER", value_delimiter = ',', requires = "source")]
    partitions: Vec<u32>,
}

impl Selection {
    fn has(&self, offset: &Offset) -> bool {
        passes(self.source.as_slice(), &offset.source) && passes(&self.partitions, &offset.partition)
    }
}

#[derive(Debug, Args)]
struct ResetArgs {
    /// Id of the group
    group: String,

    #[command(flatten)]
    selection: Selection,

    #[command(flatten)]
    target: TargetArgs,

    #[command(flatten)]
    change: ChangeArgs,
}

#[derive(Debug, Args)]
#[command(mut_arg("source", |arg| arg.help("Delete only the offsets of this source, and keep the groups")))]
struct DeleteArgs {
    /// Ids of the groups
    #[arg(required = true, value_name = "GROUP")]
    groups: Vec<String>,

    #[command(flatten)]
    selection: Selection,

    #[command(flatten)]
    change: ChangeArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
enum State {
    /// The partitions are assigned to the current members
    Stable,
    /// The members have changed since the last assignment
    Rebalancing,
    /// The group has no members
    Empty,
}

#[derive(Serialize)]
struct Group {
    id: String,
    stage: String,
    state: State,
    generation: u64,
    members: Vec<GroupMember>,
    /// The sum over the partitions whose source has committed an offset.
    lag: Option<u64>,
    /// `list` does not show them.
    offsets: Vec<Offset>,
}

#[derive(Serialize, Deserialize)]
struct Offset {
    source: String,
    partition: u32,
    offset: u64,
    /// What the source itself has committed for the partition.
    source_offset: Option<u64>,
    lag: Option<u64>,
}

/// What `reset --from-file` takes of a description.
#[derive(Deserialize)]
struct Saved {
    offsets: Vec<Offset>,
}

impl From<GroupRecord> for Group {
    fn from(record: GroupRecord) -> Self {
        let state = match record.members.is_empty() {
            true => State::Empty,
            false if record.assigned_generation == record.generation => State::Stable,
            false => State::Rebalancing,
        };
        Self {
            id: record.group_id,
            stage: record.stage_id,
            state,
            generation: record.generation,
            members: record.members,
            lag: None,
            offsets: Vec::new(),
        }
    }
}

impl Group {
    /// Reads the group with its offsets.
    async fn read(client: &Client, id: &str) -> Result<Self, Failure> {
        let Some(record) = client.cluster.get_group(id, CURRENT).await.map_err(unanswered)?.group else {
            let all = all(client).await?;
            return Err(not_found("group", id, all.iter().map(|group| &*group.id)));
        };
        Self::from(record).with_offsets(client).await
    }

    async fn with_offsets(self, client: &Client) -> Result<Self, Failure> {
        let pages = client.cluster.get_group_offsets(&self.id, None, CURRENT);
        let offsets = pages.with_size(PAGE).all().await.map_err(unanswered)?.offsets;
        let offsets = offsets.into_iter().map(|record| Offset {
            source: record.source_id,
            partition: record.partition,
            offset: record.offset,
            source_offset: None,
            lag: None,
        });
        Ok(Self { offsets: offsets.collect(), ..self })
    }

    /// The state refuses such a change too, but a dry run does not reach it.
    fn refuse_if_in_use(&self) -> Result<(), Failure> {
        let Some(member) = self.members.first() else {
            return Ok(());
        };
        let id = &self.id;
        let count = self.members.len();
        let one = &member.service_id;
        Err(Failure::new(format!(
            "group {id} has members ({count}, such as {one}): stop them, and wait until they have left or expired; \
             nothing was changed"
        )))
    }

    fn offset(&self, source: &str, partition: u32) -> Change {
        Change {
            source: Some(source.to_owned()),
            partition: Some(partition),
            ..Change::new("group", &self.id, "deleted")
        }
    }

    fn nothing_selected(&self) -> Failure {
        let id = &self.id;
        Failure::new(format!("no offset of group {id} is selected; `groups describe` shows its offsets"))
    }
}

pub(crate) async fn run(args: GroupsArgs) -> Result<(), Failure> {
    match args.command {
        Command::List { args, shown } => {
            let view = View::new(shown.view)?;
            view.run(async || list(&args, &view).await).await
        }
        Command::Describe { group, view } => {
            let view = View::new(view)?;
            let show = async || {
                let mut found = [Group::read(&view.client, &group).await?];
                read_lag(&view.client, &mut found).await?;
                view.print(&found[0], |group| describe(group, &view))
            };
            view.run(show).await
        }
        Command::Reset(args) => reset(args).await,
        Command::Delete(args) => delete(args).await,
    }
}

async fn all(client: &Client) -> Result<Vec<Group>, Failure> {
    let pages = client.cluster.list_groups(CURRENT).with_size(PAGE);
    let groups = pages.all().await.map_err(unanswered)?.groups;
    Ok(groups.into_iter().map(Group::from).collect())
}

/// Reads each source once, however many groups share it.
async fn read_lag(client: &Client, groups: &mut [Group]) -> Result<(), Failure> {
    let offsets = groups.iter().flat_map(|group| &group.offsets);
    let sources: BTreeSet<_> = offsets.map(|offset| offset.source.clone()).collect();
    let reads = stream::iter(sources).map(async |source| {
        let pages = client.cluster.get_source_offsets(&source, None, CURRENT);
        let ends = pages.with_size(PAGE).all().await.map_err(unanswered)?.offsets;
        let ends: BTreeMap<_, _> = ends.iter().map(|end| (end.partition, end.offset)).collect();
        Ok::<_, Failure>((source, ends))
    });
    let ends: BTreeMap<_, _> = reads.buffered(CONCURRENT).try_collect().await?;

    for group in groups {
        for committed in &mut group.offsets {
            committed.source_offset = ends[&committed.source].get(&committed.partition).copied();
            committed.lag = committed.source_offset.map(|end| end.saturating_sub(committed.offset));
        }
        let lags = group.offsets.iter().filter_map(|offset| offset.lag);
        group.lag = lags.reduce(u64::saturating_add);
    }
    Ok(())
}

async fn list(args: &ListArgs, view: &View) -> Result<(), Failure> {
    let mut all = all(&view.client).await?;
    all.retain(|group| {
        let has = |member: &String| group.members.iter().any(|joined| joined.service_id == *member);
        contains(&group.id, args.text.as_deref())
            && passes(&args.state, &group.state)
            && passes(args.stage.as_slice(), &group.stage)
            && args.member.as_ref().is_none_or(has)
    });

    let reads = stream::iter(all).map(|group| group.with_offsets(&view.client));
    let mut all: Vec<_> = reads.buffered(CONCURRENT).try_collect().await?;
    read_lag(&view.client, &mut all).await?;
    all.iter_mut().for_each(|group| group.offsets.clear());

    let titles = ["GROUP", "STATE", "MEMBERS", "GENERATION", "STAGE", "LAG"];
    view.list("groups", &all, titles, |group| {
        [
            group.id.clone(),
            word(&group.state),
            group.members.len().to_string(),
            group.generation.to_string(),
            group.stage.clone(),
            group.lag.map(|lag| lag.to_string()).unwrap_or_default(),
        ]
    })
}

fn describe(group: &Group, view: &View) {
    view.field("Group", &group.id);
    view.field("State", &word(&group.state));
    view.field("Stage", &group.stage);
    view.field("Generation", &group.generation.to_string());

    if !group.members.is_empty() {
        say!("");
        let rows = group.members.iter().map(|member| [member.service_id.clone(), ranges(&member.partitions)]);
        view.table(["MEMBER", "PARTITIONS"], rows);
    }

    if group.offsets.is_empty() {
        return;
    }
    let number = |known: Option<u64>| known.map(|number| number.to_string()).unwrap_or_default();
    let rows = group.offsets.iter().map(|offset| {
        let owner = group.members.iter().find(|member| member.partitions.contains(&offset.partition));
        [
            offset.source.clone(),
            offset.partition.to_string(),
            offset.offset.to_string(),
            number(offset.source_offset),
            number(offset.lag),
            owner.map(|member| member.service_id.clone()).unwrap_or_default(),
        ]
    });
    say!("");
    view.table(["SOURCE", "PARTITION", "OFFSET", "SOURCE OFFSET", "LAG", "OWNER"], rows);
}

async fn reset(args: ResetArgs) -> Result<(), Failure> {
    let editor = Editor::new(args.change)?;
    let selection = &args.selection;
    let group = Group::read(&editor.client, &args.group).await?;
    group.refuse_if_in_use()?;

    let place = |offset: &Offset| (offset.source.clone(), offset.partition);
    let current: BTreeMap<_, _> = group.offsets.iter().map(|committed| (place(committed), committed.offset)).collect();

    let mut wanted = BTreeMap::new();
    if let Some(file) = &args.target.from_file {
        let saved = saved::<Saved>(file, "groups describe")?;
        let selected = saved.iter().flat_map(|group| &group.offsets).filter(|offset| selection.has(offset));
        wanted.extend(selected.map(|committed| (place(committed), committed.offset)));
    } else {
        let named = selection.source.iter();
        let named = named.flat_map(|source| selection.partitions.iter().map(|partition| (source.clone(), *partition)));
        let existing = group.offsets.iter().filter(|offset| selection.has(offset));
        for place in existing.map(place).chain(named) {
            let record = group.offset(&place.0, place.1);
            let offset = args.target.of(current.get(&place).copied(), &record)?;
            wanted.insert(place, offset);
        }
    }

    if wanted.is_empty() {
        return Err(group.nothing_selected());
    }

    let mut offsets = BTreeMap::<_, BTreeMap<_, _>>::new();
    let mut changes = Vec::new();
    for (place, offset) in wanted {
        let from = current.get(&place).map(u64::to_string);
        let (source, partition) = place;
        changes.push(set(group.offset(&source, partition), from, offset.to_string()));
        offsets.entry(source).or_default().insert(partition, offset);
    }

    let command = RouterCommand::ResetGroupOffsets { group_id: group.id, offsets };
    editor.run(vec![Step(command, changes)]).await
}

async fn delete(mut args: DeleteArgs) -> Result<(), Failure> {
    let editor = Editor::new(args.change)?;
    let mut steps = Vec::new();
    args.groups.sort();
    args.groups.dedup();

    for id in args.groups {
        let group = Group::read(&editor.client, &id).await?;
        group.refuse_if_in_use()?;

        let deleted = |committed: &Offset| Change {
            from: Some(committed.offset.to_string()),
            ..group.offset(&committed.source, committed.partition)
        };
        let selected: Vec<_> = group.offsets.iter().filter(|offset| args.selection.has(offset)).collect();
        if args.selection.source.is_none() {
            let changes = selected.into_iter().map(deleted).chain([Change::new("group", &id, "deleted")]).collect();
            steps.push(Step(RouterCommand::DeleteGroup { group_id: id }, changes));
            continue;
        }

        if selected.is_empty() {
            return Err(group.nothing_selected());
        }
        steps.extend(selected.into_iter().map(|offset| {
            let command = RouterCommand::DeleteGroupOffsets {
                group_id: id.clone(),
                source_id: offset.source.clone(),
                partition: Some(offset.partition),
            };
            Step(command, vec![deleted(offset)])
        }));
    }

    editor.run(steps).await
}
