//! [`ServerBuilder::all_commands`]: the command line of a host that needs no `conveyor-raft` beside it.

mod wording;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{ArgMatches, Args, FromArgMatches, Subcommand};

use super::completions::{self, CompletionsArgs};
use super::dev::{self, Calls, DevArgs};
use super::invocation::Invocation;
use super::propose::{self, SerdeProposeArgs};
use super::serde_command::{Parse, SerdeCommand};
use super::shared::SharedCommand;
use super::{EXIT_CODES, help};
use crate::server::ServerBuilder;
use crate::server::failure::Failure;
use crate::server::own_command::set_own_command;
use crate::server::program::{Host, process};
use crate::state_machine::StateMachine;

impl<S: StateMachine> ServerBuilder<S> {
    /// Gives [`run`](Self::run) and [`run_with`](Self::run_with) every command of `conveyor-raft` that is not
    /// Conveyor's, so that one program runs, calls and operates your service. It needs the feature `commands`.
    /// `--version` prints `version`, and that of this library.
    ///
    /// ```no_run
    /// # use conveyor_raft::{InMemory, SerdeStateMachine, server::ServerBuilder};
    /// # fn example<Shop: SerdeStateMachine + Default>() -> std::process::ExitCode {
    /// ServerBuilder::new(InMemory::<Shop>::default).all_commands(env!("CARGO_PKG_VERSION")).run()
    /// # }
    /// ```
    ///
    /// The program has `propose` only for an [`InMemory`](crate::InMemory) state or the router, and `query` only with
    /// [`typed_queries`](Self::typed_queries). A float of 17 digits in their JSON can be off in its last bit, unless
    /// you turn on the feature `float_roundtrip` of `serde_json`. This crate's `commands` leaves that to you, because
    /// it would also change how your own code decodes JSON.
    ///
    /// # `dev`
    ///
    /// `dev` writes settings for three nodes into a directory, and runs each node as a process of your program:
    /// `PROGRAM dev --dir DIR --node N`. Those nodes ignore [`settings_file`](Self::settings_file) and the variables
    /// for a node's settings. The variables of your own [sections](Self::section) apply. If a section has a required
    /// key, set its variable, or add it to the files that the failed `dev` names.
    ///
    /// A node stops when `dev` ends. If `dev` was killed, or the node was started again by hand, its tasks get only 3 s
    /// for that.
    ///
    /// With `run_with`, `dev` starts the nodes with the process's arguments that precede the given ones. It refuses
    /// to run if the given arguments are not the last ones of the process.
    pub fn all_commands(mut self, version: &str) -> Self {
        let version = format!("{version} (conveyor-raft {})", env!("CARGO_PKG_VERSION"));
        let parse = S::IS_SERDE_STATE.then_some::<Parse<_>>(SerdeCommand::typed::<S>);
        self.host.all_commands = Some(Box::new(move |host, args| run(host, args, version, parse)));
        self
    }
}

#[derive(Subcommand)]
enum Command {
    Dev(DevArgs),
    #[command(flatten)]
    Shared(Box<SharedCommand>),
    Completions(CompletionsArgs),
}

/// What decides a host's commands and their help.
struct Program {
    invocation: Invocation,
    version: String,
    is_router: bool,
    calls: Calls,
}

fn run(host: Host, mut args: Vec<OsString>, version: String, parse: Option<Parse<SerdeCommand>>) -> ExitCode {
    let is_router = host.is_router();
    let calls = Calls { propose: parse.is_some() || is_router, query: host.has_typed_queries && !is_router };
    let program = Program { invocation: Invocation::of_process(&args), version, is_router, calls };
    set_own_command(program.invocation.for_help());

    if args.is_empty() {
        args.push("help".into());
    }
    let command_line = help::grouped(program.command_line().bin_name(program.invocation.for_help()));
    match command_line.no_binary_name(true).try_get_matches_from(args) {
        Ok(matches) => process::outside_runtime(move || process::run(&matches, program.execute(host, &matches, parse))),
        Err(error) => process::print_usage(&error),
    }
}

impl Program {
    fn command_line(&self) -> clap::Command {
        let all = Command::augment_subcommands(clap::Command::default());
        let own = all.get_subcommands().filter_map(|command| match command.get_name() {
            "propose" if !self.calls.propose => None,
            "query" if !self.calls.query => None,
            "propose" if !self.is_router => Some(
                SerdeProposeArgs::augment_args(clap::Command::new("propose"))
                    .display_order(command.get_display_order()),
            ),
            _ => Some(command.clone()),
        });
        let own = own.map(|command| wording::for_host(command, &self.invocation, self.is_router));

        let program = self.invocation.for_help();
        process::LogArgs::augment_args(clap::Command::new(leaked(self.invocation.name())))
            .about("Run this service, or call and operate its cluster")
            .version(leaked(self.version.clone()))
            .propagate_version(true)
            .subcommand_required(true)
            .subcommands(own)
            .after_help(format!(
                "{EXIT_CODES}\n\nQuick start:\n  {program} dev\n\nHelp for a command: {program} help COMMAND"
            ))
    }

    async fn execute(
        self,
        host: Host,
        matches: &ArgMatches,
        parse: Option<Parse<SerdeCommand>>,
    ) -> Result<(), Failure> {
        if let (Some(("propose", matches)), Some(parse)) = (matches.subcommand(), parse) {
            return propose::run_for_serde_state(SerdeProposeArgs::from_arg_matches(matches)?, parse).await;
        }

        let filter = process::LogArgs::from_arg_matches(matches)?.log;
        match Command::from_arg_matches(matches)? {
            Command::Dev(args) => dev::run(host, args, filter, &self.invocation, self.calls).await,
            Command::Shared(command) => command.run(host, matches, filter).await,
            Command::Completions(args) => completions::run(&args, self.below_prefix()),
        }
    }

    /// The command line as a shell sees it, with the host's own commands that lead to these.
    fn below_prefix(&self) -> clap::Command {
        let mut words = self.invocation.commands().into_iter().map(leaked).rev();
        let innermost = self.command_line().name(words.next().unwrap_or_default());
        words.fold(innermost, |inner, word| clap::Command::new(word).subcommand(inner))
    }
}

/// Clap takes only static names, unless its feature `string` is on for the whole program.
fn leaked(text: String) -> &'static str {
    text.leak()
}

#[cfg(test)]
mod tests;
