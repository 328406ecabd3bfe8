//! The `conveyor-raft` program: runs a node or a trial cluster, and talks to either.

mod backup;
mod balancer;
mod certs;
mod client;
mod completions;
mod conveyor;
mod health;
mod help;
mod identity;
mod input;
mod leadership;
mod members;
mod msgpack;
mod output;
mod pace;
mod propose;
mod query;
mod snapshot;
mod split;
mod status;
mod top;
mod upgrade;
mod wal;
mod watch;

use std::process::ExitCode;

use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand};

use self::conveyor::{dev, fleet, import, state};
use crate::server::failure::Failure;
use crate::server::program::{Host, ServeArgs, config_check, process, recover, serve};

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
    after_help = "Exit codes: 0 done; 1 failed; 2 invalid command line; 3 unavailable, retry later (nothing \
                  was done); 4 not allowed; 5 outcome unknown\n\n\
                  Quick start:\n  \
                  echo '{\"CreatePipeline\":{\"pipeline_id\":\"a\"}}' | conveyor-raft dev --input -\n\n\
                  Help for a command: conveyor-raft help COMMAND"
)]
struct Cli {
    #[command(subcommand)]
    command: Command,

    #[command(flatten)]
    log: process::LogArgs,
}

// The order decides under which heading `help::grouped` lists a command.
#[derive(Debug, Subcommand)]
enum Command {
    Dev(dev::DevArgs),
    Serve(ServeArgs),
    Config(config_check::ConfigArgs),
    Certs(certs::CertsArgs),

    Propose(propose::ProposeArgs),
    Query(query::QueryArgs),
    Watch(watch::WatchArgs),

    Status(status::StatusArgs),
    Top(top::TopArgs),
    Health(health::HealthArgs),
    Members(members::MembersArgs),
    #[command(visible_alias = "transfer")]
    TransferLeadership(leadership::TransferArgs),
    Leave(leadership::LeaveArgs),
    Snapshot(snapshot::SnapshotArgs),
    Upgrade(upgrade::UpgradeArgs),

    Backup(backup::BackupArgs),
    Wal(wal::WalArgs),
    Recover(recover::RecoverArgs),

    State(state::StateArgs),
    Pipelines(fleet::pipelines::PipelinesArgs),
    Sidecars(fleet::sidecars::SidecarsArgs),
    Groups(fleet::groups::GroupsArgs),
    Offsets(fleet::offsets::OffsetsArgs),
    Import(import::ImportArgs),

    Completions(completions::CompletionsArgs),
    Man(completions::ManArgs),
}

/// Runs the command that the process's arguments name.
pub fn main() -> ExitCode {
    let matches = help::grouped(Cli::command()).get_matches();
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    process::run(&matches, run(cli, &matches))
}

async fn run(Cli { command, log }: Cli, matches: &ArgMatches) -> Result<(), Failure> {
    match command {
        Command::Dev(args) => dev::run(args).await,
        Command::Certs(args) => certs::run(args),
        Command::Serve(args) => serve::run(Host::router(), args, log.log).await,
        Command::Propose(args) => propose::run(args).await,
        Command::Query(args) => query::run(args).await,
        Command::State(args) => state::run(args).await,
        Command::Watch(args) => watch::run(args, matches).await,
        Command::Pipelines(args) => fleet::pipelines::run(args).await,
        Command::Sidecars(args) => fleet::sidecars::run(args).await,
        Command::Groups(args) => fleet::groups::run(args).await,
        Command::Offsets(args) => fleet::offsets::run(args).await,
        Command::Status(args) => status::run(args).await,
        Command::Top(args) => top::run(args).await,
        Command::Members(args) => members::run(args).await,
        Command::TransferLeadership(args) => leadership::transfer(args).await,
        Command::Health(args) => health::run(args).await,
        Command::Leave(args) => leadership::leave(args).await,
        Command::Snapshot(args) => snapshot::run(args, matches).await,
        Command::Upgrade(args) => upgrade::run(args).await,
        Command::Backup(args) => backup::run(args).await,
        Command::Import(args) => import::run(args).await,
        Command::Wal(args) => wal::run(args),
        Command::Recover(args) => recover::run(&Host::router(), args).await,
        Command::Config(args) => config_check::run(&Host::router(), args).await,
        Command::Completions(args) => completions::completions(&args),
        Command::Man(args) => completions::man(&args),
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
        left.extend(command.get_subcommands().filter(|it| it.get_name() != "help"));
        let name = command.get_name();
        let flag = |long| command.get_arguments().find(|it| it.get_long() == Some(long));
        let reports = !command.has_subcommands() && !["serve", "completions", "man"].contains(&name);
        assert!(!reports || flag("output").is_some(), "{name}: no -o json");
        for long in ["output", "endpoint", "config"] {
            let has_short = flag(long).is_none_or(|it| it.get_short() == long.chars().next());
            assert!(has_short, "{name} --{long}");
        }
    }
}
