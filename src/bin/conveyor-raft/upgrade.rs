//! `conveyor-raft upgrade`.

use clap::{Args, Subcommand};
use conveyor_raft::proto::upgrade_client::UpgradeClient;
use conveyor_raft::proto::{FinalizeRequest, UpgradeStatus};
use tonic::Code;

use crate::client::{Client, ClientArgs, answer};
use crate::failure::{Exit, Failure};
use crate::output::{say, table};

/// Show or finalise an upgrade.
///
/// A cluster uses the features of a new release once all members run it, and then no node can go back. To keep the way
/// back open, start the new release with CONVEYOR_RAFT_HOLD_UPGRADES=true, and finalise the upgrade when you trust it.
#[derive(Debug, Args)]
pub(crate) struct UpgradeArgs {
    #[command(subcommand)]
    command: UpgradeCommand,
}

#[derive(Debug, Subcommand)]
enum UpgradeCommand {
    /// Show the versions of the cluster, what each member supports, and what an upgrade waits for.
    #[command(after_help = "Example:\n  \
            conveyor-raft upgrade status --endpoint https://10.0.0.1:50051 --certs certs")]
    Status(ClientArgs),
    /// End a held upgrade. Afterwards no node can go back.
    ///
    /// All members must be connected and run the new program. Works at any member, and is safe to repeat. Needs an
    /// operator certificate.
    #[command(
        visible_alias = "finalise",
        after_help = "Example:\n  \
            conveyor-raft upgrade finalize --endpoint https://10.0.0.1:50051 --certs certs"
    )]
    Finalize(ClientArgs),
}

pub(crate) async fn run(args: UpgradeArgs) -> Result<(), Failure> {
    let (client, finalizes) = match args.command {
        UpgradeCommand::Status(client) => (Client::new(client)?, false),
        UpgradeCommand::Finalize(client) => (Client::new(client)?, true),
    };
    let too_old = || {
        let why = "that node runs a release before 0.1.3: upgrade it, or ask another member";
        Failure::new(why).with(Exit::Unavailable)
    };
    let status = client.at_any(async |node| {
        if !finalizes {
            return client.status(node).await?.upgrade.ok_or_else(too_old);
        }
        let request = client.request(FinalizeRequest {});
        match UpgradeClient::new(node).finalize(request).await {
            Err(status) if status.code() == Code::Unimplemented => Err(too_old()),
            other => answer(other),
        }
    });
    client.print(&status.await?, print)
}

/// The versions that the cluster is at.
pub(crate) fn in_use(status: &UpgradeStatus) -> String {
    match (status.feature_level, status.machine_version) {
        (0, _) => "not known yet".to_owned(),
        (level, version) => format!("feature level {level}, state machine version {version}"),
    }
}

fn print(status: &UpgradeStatus) {
    say!("in use: {}", in_use(status));
    let rows = status.members.iter().map(|it| {
        let known = |text: String| {
            if it.feature_level > 0 {
                text
            } else {
                "-".to_owned()
            }
        };
        [
            it.node_id.to_string(),
            known(it.feature_level.to_string()),
            known(it.machine_version.to_string()),
            known(if it.holds_upgrades { "yes" } else { "no" }.to_owned()),
        ]
    });
    let titles = ["NODE", "NEWEST LEVEL", "NEWEST VERSION", "HOLDS"];
    say!("{}", table(titles, &rows.collect::<Vec<_>>()).trim_end());
    say!(
        "{}",
        status.pending.as_deref().unwrap_or("no upgrade is pending")
    );
}
