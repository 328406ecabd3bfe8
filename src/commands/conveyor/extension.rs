//! What a program of Conveyor's router adds to the shared commands.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{ArgMatches, Args, Command, FromArgMatches};
use prost::Message;
use serde_json::Value;

use crate::client::{ClientError, Session};
use crate::commands::client::unanswered;
use crate::commands::host;
use crate::commands::input::Shape;
use crate::commands::program::{Extension, Machine};
use crate::commands::propose::{self, CommandOutcome, ProposeArgs, Results};
use crate::commands::serde_command::SerdeCommand;
use crate::node::{ReadConsistency, decode_command};
use crate::proto::{self, ProposeResponse, WatchedValue};
use crate::router::RouterStateMachine;
use crate::router::json::{self, Line};
use crate::server::failure::Failure;
use crate::server::program::Host;
use crate::session::OnRefusal;

pub(in crate::commands) const ROUTER: Machine = Machine::Extended(&Extension {
    augment,
    propose: |args, matches| Box::pin(run_propose(args, matches)),
    shape: <Line as propose::Command>::SHAPE,
    feed: |feed| Box::pin(propose::feed(feed, parse)),
    counts: |client| {
        Box::pin(
            async move { Ok(client.cluster.summary(ReadConsistency::Linearizable).await.map_err(unanswered)?.counts) },
        )
    },
    query_hint: "Conveyor's router is read with `state`",
    watch: |client, options| client.cluster.watch(options).0,
    watched_value,
    describe: |payload| serde_json::to_string(&decode_command::<RouterStateMachine>(payload).ok()?).ok(),
    #[cfg(feature = "cli")]
    top_line: Some(|client| Box::pin(super::fleet::pipelines::summary(client))),
    #[cfg(not(feature = "cli"))]
    top_line: None,
});

const DEV_EXAMPLES: &str = "Examples:\n  \
    echo '{\"CreatePipeline\":{\"pipeline_id\":\"a\"}}' | {program} dev --input -\n  \
    {program} dev --nodes 1 --dir demo";
const PROPOSE: &str = "The commands are those of Conveyor's router, unless you give --serde. One that the router \
    rejects has no effect and gives the exit code 1; the first ten are listed at the end.";
const PROPOSE_EXAMPLES: &str = "Examples:\n  \
    {program} propose --endpoint http://127.0.0.1:50051 \
    '{\"RegisterSidecar\":{\"sidecar_id\":\"shop/a\",\"endpoint\":\"10.0.0.1:50053\"}}'\n  \
    {program} propose --endpoint https://10.0.0.1:50051 --certs certs --file day.ndjson --pace=60\n  \
    {program} propose --endpoint unix:1.sock --serde '{\"Set\":{\"key\":\"colour\",\"value\":\"red\"}}'";
const QUERY: &str = "The service must answer with `typed_queries`. Conveyor's router is read with `state`.";
const WATCH: &str = "Conveyor's router always serves watches. Its keys are /sidecars/ID, /services/ID, /pipelines/ID, \
    /assignments/SIDECAR/PIPELINE, /locations/NAME/SIDECAR, /groups/ID, /offsets/source/SOURCE/PARTITION, \
    /offsets/group/GROUP/SOURCE/PARTITION, /watermarks/SOURCE/PARTITION and /checkpoints/SERVICE; in an id, / is \
    written %2F and % is written %25.";
const TOP: &str = "A line below the table counts Conveyor's pipelines by state.";
const VERIFY: &str = "The log of Conveyor's router is always refused if its snapshot is missing.";

// The flags that a program of the router adds. A doc comment here would replace the help of the command.
#[derive(Debug, Args)]
struct RouterArgs {
    /// The cluster runs a serde state of its own. Commands are any JSON that serde would write for their type
    #[arg(long, conflicts_with = "pace")]
    serde: bool,

    /// Send each command at its recorded time: as long after the first one as the `at_ms` fields say. Optional
    /// speed-up factor: --pace=60 replays an hour in a minute
    #[arg(
        long,
        value_name = "FACTOR",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "1",
        value_parser = crate::commands::pace::factor,
        requires = "file"
    )]
    pace: Option<f64>,
}

impl Host {
    /// Runs the command line of a host of the router that has called `all_commands`.
    pub(crate) fn run_as_router(self, args: Vec<OsString>, version: String) -> ExitCode {
        host::run(self, args, version, ROUTER)
    }
}

fn augment(all: Command) -> Command {
    all.mut_subcommand("propose", |propose| {
        add(RouterArgs::augment_args(propose), PROPOSE).after_help(PROPOSE_EXAMPLES)
    })
    .mut_subcommand("dev", |dev| dev.after_help(DEV_EXAMPLES))
    .mut_subcommand("query", |query| add(query, QUERY))
    .mut_subcommand("watch", |watch| add(watch, WATCH))
    .mut_subcommand("top", |top| if cfg!(feature = "cli") { add(top, TOP) } else { top })
    .mut_subcommand("wal", |wal| wal.mut_subcommand("verify", |verify| add(verify, VERIFY)))
}

fn add(command: Command, paragraph: &str) -> Command {
    let shared = command.get_long_about().map(ToString::to_string).unwrap_or_default();
    command.long_about(format!("{shared}\n\n{paragraph}"))
}

async fn run_propose(args: ProposeArgs, matches: &ArgMatches) -> Result<(), Failure> {
    let router = RouterArgs::from_arg_matches(matches)?;
    if router.serde {
        let advice = "if it runs Conveyor's router, leave out --serde";
        return propose::run_for_serde_state(args, SerdeCommand::untyped, advice).await;
    }
    propose::propose_all(args, parse, router.pace, None).await
}

fn parse(value: Value) -> Result<Line, String> {
    json::parse(value).map_err(|error| error.to_string())
}

impl propose::Command for Line {
    const SHAPE: Shape = Shape::Object;

    fn encoded_len(&self) -> usize {
        proto::RouterCommand::from(self.command.clone()).encoded_len()
    }

    fn at_ms(&self) -> Option<u64> {
        self.at_ms
    }

    async fn propose(session: &Session, lines: Vec<Self>, on_refusal: OnRefusal) -> Result<Results, ClientError> {
        let commands = lines.into_iter().map(|line| line.command).collect();
        let results = session.propose_router_batch(commands, on_refusal).await?.into_iter();
        Ok(results.map(|result| result.map(outcome)).collect())
    }
}

fn outcome(response: ProposeResponse) -> CommandOutcome {
    match response.unchanged {
        true => CommandOutcome::Unchanged(response.into()),
        false => CommandOutcome::Applied(response.into()),
    }
}

/// A record without its kind, which is part of the key. One that this release cannot read is null.
fn watched_value(bytes: &[u8]) -> Result<Value, Failure> {
    Ok(match serde_json::to_value(WatchedValue::decode(bytes).unwrap_or_default().value)? {
        Value::Object(kinds) => kinds.into_iter().next().map_or(Value::Null, |(_, record)| record),
        other => other,
    })
}
