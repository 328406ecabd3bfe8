//! `conveyor-raft completions` and `man`, generated from the command line.

use std::io;
use std::path::PathBuf;

use clap::{Args, Command, Subcommand};
use clap_complete::Shell;

use crate::commands::output;
use crate::server::failure::{Context, Failure};

// A doc comment here would become the help of the program.
#[derive(Debug, Subcommand)]
pub(crate) enum HelpCommand {
    Completions(CompletionsArgs),
    Man(ManArgs),
}

/// Print shell completions.
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  \
    conveyor-raft completions bash > /usr/share/bash-completion/completions/conveyor-raft")]
pub(crate) struct CompletionsArgs {
    /// Shell
    shell: clap_complete::Shell,
}

/// Print the manual page, or write one page per command.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    conveyor-raft man | man -l -\n  \
    conveyor-raft man --dir /usr/share/man/man1")]
pub(crate) struct ManArgs {
    /// Write conveyor-raft.1 and a page for each command to this existing directory
    #[arg(long)]
    dir: Option<PathBuf>,
}

pub(crate) fn completions(args: &CompletionsArgs, mut program: Command) -> Result<(), Failure> {
    let name = program.get_name().to_owned();
    let mut text = Vec::new();
    clap_complete::generate(args.shell, &mut program, name, &mut text);
    let mut text = String::from_utf8(text)?;
    if args.shell == Shell::Bash {
        // Workaround: clap_complete 4.6 mixes two names for commands with a hyphen, and then
        // completes nothing below them.
        text = text.replace("__subcmd__", "__");
    }
    print(text.as_bytes());
    Ok(())
}

pub(crate) fn man(args: &ManArgs, program: Command) -> Result<(), Failure> {
    if let Some(dir) = &args.dir {
        return clap_mangen::generate_to(program, dir).context(format!("cannot write to {}", dir.display()));
    }
    let mut text = Vec::new();
    clap_mangen::Man::new(program).render(&mut text)?;
    print(&text);
    Ok(())
}

fn print(text: &[u8]) {
    output::written(io::Write::write_all(&mut io::stdout(), text));
}
