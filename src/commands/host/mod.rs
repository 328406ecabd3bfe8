//! [`ServerBuilder::all_commands`]: the command line of a host that needs no `conveyor-raft` beside it.

use std::ffi::OsString;
use std::process::ExitCode;

use super::help;
use super::invocation::Invocation;
use super::program::{Machine, Program};
use super::serde_command::SerdeCommand;
use crate::server::ServerBuilder;
use crate::server::program::{Host, process};
use crate::state_machine::StateMachine;

impl<S: StateMachine> ServerBuilder<S> {
    /// Gives [`run`](Self::run) and [`run_with`](Self::run_with) every command of `conveyor-raft` that is not
    /// Conveyor's, so that one program runs, calls and operates your service. It needs the feature `commands`.
    /// `--version` and the [nodes](Self::host_version) show `version`, and that of this library.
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
        self = self.host_version(version);
        let version = format!("{version} (conveyor-raft {})", env!("CARGO_PKG_VERSION"));
        let machine =
            if S::INTERNALS.is_serde_state { Machine::Serde(SerdeCommand::typed::<S>) } else { Machine::Other };
        let of_application = self.host.application.as_ref().map(|application| application.all_commands);
        self.host.all_commands = Some(match of_application {
            Some(run) => Box::new(move |host, args| run(host, args, version)),
            None => Box::new(move |host, args| run(host, args, version, machine)),
        });
        self
    }
}

fn command_line(program: &Program) -> clap::Command {
    help::grouped(program.command_line("{program} dev").bin_name(program.invocation.for_help()))
}

pub(super) fn run(host: Host, mut args: Vec<OsString>, version: String, machine: Machine) -> ExitCode {
    let has_query = host.has_typed_queries && host.application.is_none();
    let program = Program::of_host(Invocation::of_process(&args), version, machine, has_query);
    if args.is_empty() {
        args.push("help".into());
    }

    match command_line(&program).no_binary_name(true).try_get_matches_from(args) {
        Ok(matches) => process::outside_runtime(move || process::run(&matches, program.execute(host, &matches))),
        Err(error) => process::print_usage(&error),
    }
}

#[cfg(test)]
mod tests;
