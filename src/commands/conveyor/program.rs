//! The `conveyor-raft` program: the commands of any host, and those for Conveyor's router.

use std::process::ExitCode;

use clap::{ArgMatches, FromArgMatches, Subcommand};

use super::extension::ROUTER;
use super::{fleet, import, state};
use crate::commands::help;
use crate::commands::invocation::Invocation;
use crate::commands::program::Program;
use crate::server::ServerBuilder;
use crate::server::failure::Failure;
use crate::server::program::process;

const ABOUT: &str = "Operate and call any conveyor-raft cluster, or run one as Conveyor's router";
const INTRODUCTION: &str = "Several nodes keep one state: a command is applied once a majority has it on disk, and \
    each node applies the same commands in the same order. One node leads and takes the commands; if it fails, the \
    others elect another within a fraction of a second.";
const QUICK_START: &str = r#"echo '{"CreatePipeline":{"pipeline_id":"a"}}' | conveyor-raft dev --input -"#;

#[derive(Debug, Subcommand)]
enum Command {
    State(state::StateArgs),
    Pipelines(fleet::pipelines::PipelinesArgs),
    Sidecars(fleet::sidecars::SidecarsArgs),
    Groups(fleet::groups::GroupsArgs),
    Offsets(fleet::offsets::OffsetsArgs),
    Import(import::ImportArgs),
}

fn program() -> Program {
    Program {
        invocation: Invocation::new(vec!["conveyor-raft".into()], &[]),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        machine: ROUTER,
        // It calls other services too.
        has_query: true,
        add_own: Command::augment_subcommands,
        own_read: Some("state"),
        has_plain_trial: true,
    }
}

pub(in crate::commands) fn command_line() -> clap::Command {
    let line = program().command_line(QUICK_START);
    line.about(ABOUT).long_about(format!("{ABOUT}.\n\n{INTRODUCTION}")).arg_required_else_help(true)
}

/// Runs the command of `conveyor-raft` that the process's arguments name. This is no part of the API.
pub fn run_program() -> ExitCode {
    let matches = help::grouped(command_line()).get_matches();
    process::run(&matches, run(&matches))
}

async fn run(matches: &ArgMatches) -> Result<(), Failure> {
    if !matches.subcommand_name().is_some_and(Command::has_subcommand) {
        return program().execute(ServerBuilder::router().host, matches).await;
    }
    match Command::from_arg_matches(matches)? {
        Command::State(args) => state::run(args).await,
        Command::Pipelines(args) => fleet::pipelines::run(args).await,
        Command::Sidecars(args) => fleet::sidecars::run(args).await,
        Command::Groups(args) => fleet::groups::run(args).await,
        Command::Offsets(args) => fleet::offsets::run(args).await,
        Command::Import(args) => import::run(args).await,
    }
}

#[cfg(test)]
#[test]
fn the_command_line_is_well_formed() {
    command_line().debug_assert();
}

#[cfg(test)]
#[test]
fn all_commands_have_the_same_short_flags() {
    let mut program = command_line();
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
