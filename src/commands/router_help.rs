//! What a program of Conveyor's router adds to the shared commands.

use clap::{Args, Command};

use super::propose::RouterArgs;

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

pub(super) fn add_to(all: Command) -> Command {
    all.mut_subcommand("propose", |propose| {
        add(RouterArgs::augment_args(propose), PROPOSE).after_help(PROPOSE_EXAMPLES)
    })
    .mut_subcommand("query", |query| add(query, QUERY))
    .mut_subcommand("watch", |watch| add(watch, WATCH))
    .mut_subcommand("top", |top| if cfg!(feature = "cli") { add(top, TOP) } else { top })
    .mut_subcommand("wal", |wal| wal.mut_subcommand("verify", |verify| add(verify, VERIFY)))
}

fn add(command: Command, paragraph: &str) -> Command {
    let shared = command.get_long_about().map(ToString::to_string).unwrap_or_default();
    command.long_about(format!("{shared}\n\n{paragraph}"))
}
