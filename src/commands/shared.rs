//! The commands that `conveyor-raft` and a host have in common.

use clap::{ArgMatches, Subcommand};

use super::{backup, certs, health, leadership, members, propose, query, snapshot, status, top, upgrade, wal, watch};
use crate::server::failure::Failure;
use crate::server::program::{Host, ServeArgs, config_check, recover, serve};

// The order decides under which heading `help::grouped` lists a command. A doc comment here would become the help of
// the program.
#[derive(Debug, Subcommand)]
pub(super) enum SharedCommand {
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
}

impl SharedCommand {
    /// `filter` is the value of `--log`.
    pub(super) async fn run(self, host: Host, matches: &ArgMatches, filter: Option<String>) -> Result<(), Failure> {
        let knows_router = host.is_router();
        match self {
            Self::Serve(args) => serve::run(host, args, filter).await,
            Self::Config(args) => config_check::run(&host, args).await,
            Self::Certs(args) => certs::run(args),
            Self::Propose(args) => propose::run(args).await,
            Self::Query(args) => query::run(args, knows_router).await,
            Self::Watch(args) => watch::run(args, matches, knows_router).await,
            Self::Status(args) => status::run(args).await,
            Self::Top(args) => top::run(args, knows_router).await,
            Self::Health(args) => health::run(args).await,
            Self::Members(args) => members::run(args).await,
            Self::TransferLeadership(args) => leadership::transfer(args).await,
            Self::Leave(args) => leadership::leave(args).await,
            Self::Snapshot(args) => snapshot::run(args, matches).await,
            Self::Upgrade(args) => upgrade::run(args).await,
            Self::Backup(args) => backup::run(&host, args).await,
            Self::Wal(args) => wal::run(args, knows_router),
            Self::Recover(args) => recover::run(&host, args).await,
        }
    }
}
