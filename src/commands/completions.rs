//! `completions`, generated from the command line.

use std::io::{self, Write};

use clap::{Args, Command};
use clap_complete::Shell;

use crate::commands::output;
use crate::server::failure::Failure;

/// Print shell completions.
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  source <({program} completions bash)")]
pub(crate) struct CompletionsArgs {
    /// Shell
    shell: Shell,
}

pub(crate) fn run(args: &CompletionsArgs, mut program: Command) -> Result<(), Failure> {
    let name = program.get_name().to_owned();
    let mut text = Vec::new();
    clap_complete::generate(args.shell, &mut program, name, &mut text);
    let mut text = String::from_utf8(text)?;
    if args.shell == Shell::Bash {
        // Workaround: clap_complete 4.6 mixes two names for commands with a hyphen, and then
        // completes nothing below them.
        text = text.replace("__subcmd__", "__");
    }
    output::written(io::stdout().write_all(text.as_bytes()));
    Ok(())
}
