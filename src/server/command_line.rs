//! The command line of a host.

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

use super::builder::ServerBuilder;
use super::config::ServeArgs;
use super::failure::Failure;
use super::host::Host;
use super::program::{backup, config_check, process, recover, serve, upgrade_check};
use crate::state_machine::StateMachine;

/// Run a node of this service, or work on its files.
#[derive(Parser)]
#[command(
    after_help = "For commands that this program lacks, such as `certs` and `members`, see docs/operations/running.md."
)]
struct Cli {
    #[command(subcommand)]
    command: Command,

    #[command(flatten)]
    log: process::LogArgs,
}

#[derive(Subcommand)]
enum Command {
    Serve(ServeArgs),
    Config(config_check::ConfigArgs),
    /// Try this program on a node's data.
    #[command(subcommand)]
    Upgrade(Upgrade),
    /// Verify and restore backup files.
    #[command(subcommand)]
    Backup(Backup),
    Recover(recover::RecoverArgs),
}

#[derive(Subcommand)]
enum Upgrade {
    Check(upgrade_check::CheckArgs),
}

#[derive(Subcommand)]
enum Backup {
    Verify(backup::FileArgs),
    Restore(backup::RestoreArgs),
}

impl<S: StateMachine> ServerBuilder<S> {
    /// Runs the command that the process's arguments name, and returns the exit code for `main`, as in the
    /// [module's example](super). The commands are `serve`, `config check`, `upgrade check`, `backup verify`,
    /// `backup restore` and `recover`, with the flags and the output of the `conveyor-raft` program. Without arguments
    /// it prints its help. `all_commands` adds the other commands of that program.
    ///
    /// It blocks, and has a runtime of its own. It logs to standard error, unless you have installed a subscriber.
    /// `serve` also raises the limit of open files, has glibc return freed memory, stops on SIGTERM and Ctrl-C, and
    /// reloads on SIGHUP. To keep these things to yourself, use [`start`](Self::start).
    ///
    /// The runtime of `serve` has a worker for each core, or as many as `TOKIO_WORKER_THREADS` says, but at most a
    /// third of the threads that the process can start. `serve` exits with 1 if it had to
    /// [cancel a task](Self::task_stop_timeout) when it stopped.
    pub fn run(self) -> ExitCode {
        self.run_with(std::env::args_os().skip(1))
    }

    /// As [`run`](Self::run), for a program that has further commands. `args` begin with the name of the command.
    ///
    /// ```no_run
    /// # use {conveyor_raft::{RouterStateMachine, server::ServerBuilder}, std::process::ExitCode};
    /// # fn example(builder: ServerBuilder<RouterStateMachine>, report: fn() -> ExitCode) -> ExitCode {
    /// #[derive(clap::Parser)]
    /// #[command(after_help = "Further commands: serve, config, upgrade, backup, recover")]
    /// enum Cli {
    ///     Report,
    ///     #[command(external_subcommand)]
    ///     Node(Vec<String>),
    /// }
    ///
    /// match <Cli as clap::Parser>::parse() {
    ///     Cli::Report => report(),
    ///     Cli::Node(args) => builder.run_with(args),
    /// }
    /// # }
    /// ```
    pub fn run_with(self, args: impl IntoIterator<Item = impl Into<OsString>>) -> ExitCode {
        self.host.run(args.into_iter().map(Into::into).collect())
    }
}

impl Host {
    fn run(mut self, args: Vec<OsString>) -> ExitCode {
        if let Some(all_commands) = self.all_commands.take() {
            return all_commands(self, args);
        }

        match parse(args) {
            Ok((matches, cli)) => process::outside_runtime(move || process::run(&matches, self.execute(cli))),
            Err(error) => process::print_usage(&error),
        }
    }

    async fn execute(self, Cli { command, log }: Cli) -> Result<(), Failure> {
        match command {
            Command::Serve(args) => serve::run(self, args, log.log).await,
            Command::Config(args) => config_check::run(&self, args).await,
            Command::Upgrade(Upgrade::Check(args)) => upgrade_check::run(&self, &args),
            Command::Backup(Backup::Verify(args)) => backup::verify(&self, &args),
            Command::Backup(Backup::Restore(args)) => backup::restore(&self, &args).await,
            Command::Recover(args) => recover::run(&self, args).await,
        }
    }
}

fn parse(mut args: Vec<OsString>) -> Result<(clap::ArgMatches, Cli), clap::Error> {
    if args.is_empty() {
        args.push("help".into());
    }
    let program = std::env::args_os().next().unwrap_or_default();
    let name = Path::new(&program).file_name().unwrap_or_default();
    let command = process::with_name_in_examples(Cli::command(), &name.to_string_lossy());
    let matches = command.try_get_matches_from([program].into_iter().chain(args))?;
    Cli::from_arg_matches(&matches).map(|cli| (matches, cli))
}
