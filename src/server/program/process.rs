//! The runtime, the log and the exit code of a command.

use std::panic::resume_unwind;
use std::process::ExitCode;

use clap::{ArgMatches, Args};

use super::{output, runtime};
use crate::server::failure::Failure;
use crate::server::logging::{self, Format};

// A doc comment here would become the help of the program.
#[derive(Debug, Args)]
pub(crate) struct LogArgs {
    /// Log filter for standard error: error, warn, info, debug, or by module, such as
    /// `warn,conveyor_raft::node=debug`
    #[arg(long, global = true, value_name = "FILTER", env = "CONVEYOR_RAFT_LOG")]
    pub(crate) log: Option<String>,
}

/// Puts `name` in place of `{program}` in the examples of a command, and of all below it.
pub(crate) fn with_name_in_examples(mut command: clap::Command, name: &str) -> clap::Command {
    if let Some(text) = command.get_after_help().map(ToString::to_string) {
        command = command.after_help(text.replace("{program}", name));
    }
    command.mut_subcommands(|subcommand| with_name_in_examples(subcommand, name))
}

/// Runs the command that was parsed from `matches` on a runtime of its own, and prints its error.
pub(crate) fn run(matches: &ArgMatches, command: impl Future<Output = Result<(), Failure>>) -> ExitCode {
    let _flush = logging::FlushOnDrop;
    output::choose_format(matches);
    match block_on(matches, command).and_then(|()| output::finish()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => fail(&failure),
    }
}

/// Calls `run` on a thread that belongs to no runtime. A thread of one runtime cannot run another, and many hosts have
/// an asynchronous `main`.
pub(crate) fn outside_runtime(run: impl FnOnce() -> ExitCode + Send + 'static) -> ExitCode {
    if tokio::runtime::Handle::try_current().is_err() {
        return run();
    }

    match std::thread::Builder::new().spawn(run) {
        Ok(thread) => thread.join().unwrap_or_else(|panic| resume_unwind(panic)),
        Err(why) => fail(&Failure::new(format!("cannot start a thread: {why}"))),
    }
}

/// Prints the help, the version or the error that clap has in place of a command, and returns its exit code.
pub(crate) fn print_usage(error: &clap::Error) -> ExitCode {
    let _ = error.print();
    ExitCode::from(error.exit_code() as u8)
}

/// Prints the failure, and returns its exit code.
fn fail(failure: &Failure) -> ExitCode {
    logging::print_error(failure);
    ExitCode::from(failure.exit() as u8)
}

fn block_on(matches: &ArgMatches, command: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    let serves = match matches.subcommand() {
        // `dev` runs each of its nodes with this flag.
        Some(("dev", dev)) => dev.try_contains_id("node").unwrap_or(false),
        command => matches!(command, Some(("serve", _))),
    };
    // The settings of `serve` may have the filter and the format.
    if !serves {
        let filter = matches.get_one("log").map_or("error", String::as_str);
        logging::init(logging::filter(filter)?, Format::Text)?;
    }
    // The command itself runs on this thread, so one worker is enough for its connections.
    let runtime = runtime::start(if serves { runtime::full_size() } else { 1 })?;
    let result = runtime.block_on(command);
    // A host name may still be being resolved, which cannot be cancelled.
    runtime.shutdown_background();
    result
}
