//! The command line that every program with all commands has.

use clap::{ArgMatches, Args, FromArgMatches, Subcommand};

use super::program::{Machine, Program};
use super::{
    backup, certs, completions, dev, health, leadership, members, propose, query, snapshot, status, top, upgrade, wal,
    watch,
};
use crate::server::failure::Failure;
use crate::server::program::process::{LogArgs, with_name_in_examples};
use crate::server::program::{Host, ServeArgs, config_check, recover, serve};

const EXIT_CODES: &str = "Exit codes: 0 done; 1 failed; 2 invalid command line; 3 unavailable, retry later (nothing \
                          was done); 4 not allowed; 5 outcome unknown";

// The order decides under which heading `help::grouped` lists a command. A doc comment here would become the help of
// the program.
#[derive(Debug, Subcommand)]
enum SharedCommand {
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
    TransferLeadership(leadership::TransferArgs),
    Leave(leadership::LeaveArgs),
    Snapshot(snapshot::SnapshotArgs),
    Upgrade(upgrade::UpgradeArgs),

    Backup(backup::BackupArgs),
    Wal(wal::WalArgs),
    Recover(recover::RecoverArgs),

    // It follows the program's own commands.
    #[command(display_order = 900)]
    Completions(completions::CompletionsArgs),
}

impl Program {
    /// The shared commands with the program's own. `quick_start` is the first command line to try.
    pub(super) fn command_line(&self, quick_start: &str) -> clap::Command {
        let mut all = (self.add_own)(SharedCommand::augment_subcommands(clap::Command::default()));
        if let Some(extension) = self.extension() {
            all = (extension.augment)(all);
        }
        let commands = all.get_subcommands().filter(|command| match command.get_name() {
            "propose" => self.has_propose(),
            "query" => self.has_query,
            _ => true,
        });

        let line = LogArgs::augment_args(clap::Command::new(leaked(self.invocation.name())))
            .about("Run this service, or call and operate its cluster")
            .version(leaked(self.version.clone()))
            .propagate_version(true)
            .subcommand_required(true)
            .subcommands(commands.cloned())
            .after_help(format!(
                "{EXIT_CODES}\n\nQuick start:\n  {quick_start}\n\nHelp for a command: {{program}} help COMMAND"
            ));
        with_name_in_examples(line, &self.invocation.for_help())
    }

    /// Runs a command that is not one of the program's own.
    pub(super) async fn execute(&self, host: Host, matches: &ArgMatches) -> Result<(), Failure> {
        let extension = self.extension();
        match SharedCommand::from_arg_matches(matches)? {
            SharedCommand::Dev(args) => dev::run(host, args, LogArgs::from_arg_matches(matches)?.log, self).await,
            SharedCommand::Serve(args) => serve::run(host, args, LogArgs::from_arg_matches(matches)?.log).await,
            SharedCommand::Config(args) => config_check::run(&host, args).await,
            SharedCommand::Certs(args) => certs::run(args),
            SharedCommand::Propose(args) => match self.machine {
                Machine::Serde(parse) => {
                    propose::run_for_serde_state(args, parse, "check that the endpoints belong to this service").await
                }
                Machine::Extended(extension) => {
                    (extension.propose)(args, matches.subcommand_matches("propose").expect("this command runs")).await
                }
                Machine::Other => unreachable!("such a program has no `propose`"),
            },
            SharedCommand::Query(args) => query::run(args, extension).await,
            SharedCommand::Watch(args) => watch::run(args, extension).await,
            SharedCommand::Status(args) => status::run(args).await,
            SharedCommand::Top(args) => top::run(args, extension).await,
            SharedCommand::Health(args) => health::run(args).await,
            SharedCommand::Members(args) => members::run(args).await,
            SharedCommand::TransferLeadership(args) => leadership::transfer(args).await,
            SharedCommand::Leave(args) => leadership::leave(args).await,
            SharedCommand::Snapshot(args) => snapshot::run(args).await,
            SharedCommand::Upgrade(args) => upgrade::run(&host, args).await,
            SharedCommand::Backup(args) => backup::run(&host, args).await,
            SharedCommand::Wal(args) => wal::run(args, extension),
            SharedCommand::Recover(args) => recover::run(&host, args).await,
            SharedCommand::Completions(args) => completions::run(&args, self.below_prefix()),
        }
    }

    /// The command line as a shell sees it, with the host's own commands that lead to these.
    pub(super) fn below_prefix(&self) -> clap::Command {
        let mut words = self.invocation.commands().into_iter().map(leaked).rev();
        let innermost = self.command_line("").name(words.next().unwrap_or_default());
        words.fold(innermost, |inner, word| clap::Command::new(word).subcommand(inner))
    }
}

/// Clap takes only static names, unless its feature `string` is on for the whole program.
fn leaked(text: String) -> &'static str {
    text.leak()
}
