//! The `conveyor-raft` program: the commands of any host, and those for Conveyor's router.

mod dev;
pub(super) mod fleet;
mod import;
mod manifest;
mod state;

use std::process::ExitCode;

use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand};

use super::completions::{self, CompletionsArgs};
use super::shared::SharedCommand;
use super::{EXIT_CODES, help};
use crate::server::failure::Failure;
use crate::server::program::{Host, process};

/// Operate and call any conveyor-raft cluster, or run one as Conveyor's router.
///
/// Several nodes keep one state: a command is applied once a majority has it on disk, and each node applies the same
/// commands in the same order. One node leads and takes the commands; if it fails, the others elect another within a
/// fraction of a second.
#[derive(Debug, Parser)]
#[command(
    version,
    propagate_version = true,
    arg_required_else_help = true,
    after_help = format!(
        "{EXIT_CODES}\n\nQuick start:\n  \
         echo '{{\"CreatePipeline\":{{\"pipeline_id\":\"a\"}}}}' | conveyor-raft dev --input -\n\n\
         Help for a command: conveyor-raft help COMMAND"
    )
)]
pub(super) struct Cli {
    #[command(subcommand)]
    command: Command,

    #[command(flatten)]
    log: process::LogArgs,
}

// The order decides under which heading `help::grouped` lists a command.
#[derive(Debug, Subcommand)]
enum Command {
    Dev(dev::DevArgs),
    #[command(flatten)]
    Shared(SharedCommand),

    State(state::StateArgs),
    Pipelines(fleet::pipelines::PipelinesArgs),
    Sidecars(fleet::sidecars::SidecarsArgs),
    Groups(fleet::groups::GroupsArgs),
    Offsets(fleet::offsets::OffsetsArgs),
    Import(import::ImportArgs),

    Completions(CompletionsArgs),
}

/// Runs the command of `conveyor-raft` that the process's arguments name. This is no part of the API.
pub fn run_program() -> ExitCode {
    let matches = help::grouped(Cli::command()).get_matches();
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    process::run(&matches, run(cli, &matches))
}

async fn run(Cli { command, log }: Cli, matches: &ArgMatches) -> Result<(), Failure> {
    match command {
        Command::Dev(args) => dev::run(args).await,
        Command::Shared(command) => command.run(Host::router(), matches, log.log).await,
        Command::State(args) => state::run(args).await,
        Command::Pipelines(args) => fleet::pipelines::run(args).await,
        Command::Sidecars(args) => fleet::sidecars::run(args).await,
        Command::Groups(args) => fleet::groups::run(args).await,
        Command::Offsets(args) => fleet::offsets::run(args).await,
        Command::Import(args) => import::run(args).await,
        Command::Completions(args) => completions::run(&args, Cli::command()),
    }
}

#[cfg(test)]
#[test]
fn the_command_line_is_well_formed() {
    Cli::command().debug_assert();
}

#[cfg(test)]
#[test]
fn all_commands_have_the_same_short_flags() {
    let mut program = <Cli as clap::CommandFactory>::command();
    program.build();
    let mut left = vec![&program];
    while let Some(command) = left.pop() {
        left.extend(command.get_subcommands().filter(|command| command.get_name() != "help"));
        let name = command.get_name();
        let flag = |long| command.get_arguments().find(|arg| arg.get_long() == Some(long));
        let reports = !command.has_subcommands() && !["serve", "completions"].contains(&name);
        assert!(!reports || flag("output").is_some(), "{name}: no -o json");
        for long in ["output", "endpoint", "config"] {
            let has_short = flag(long).is_none_or(|arg| arg.get_short() == long.chars().next());
            assert!(has_short, "{name} --{long}");
        }
    }
}
