//! `upgrade`.

use clap::{Args, Subcommand};
use serde::Serialize;

use crate::commands::client::{Client, ClientArgs, answer};
use crate::commands::output::{note, printable, say, table};
use crate::proto::member_status::Answer;
use crate::proto::upgrade_client::UpgradeClient;
use crate::proto::{FinalizeRequest, MemberStatus, UpgradeStatus};
use crate::server::failure::Failure;
use crate::server::program::{Host, upgrade_check};

/// Check, show or finalise an upgrade.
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
    Check(upgrade_check::CheckArgs),
    /// Show the versions of the cluster, what each member supports, what an upgrade waits for, and the members' advice.
    #[command(after_help = "Example:\n  \
            {program} upgrade status --endpoint https://10.0.0.1:50051 --certs certs")]
    Status(ClientArgs),
    /// End a held upgrade. Afterwards no node can go back.
    ///
    /// All members must be connected, run the new program and have applied the log with it. Advice, such as that about
    /// differing digests, is shown but prevents nothing, so read `upgrade status` first. Works at any member, and is
    /// safe to repeat. Needs an operator certificate.
    #[command(after_help = "Example:\n  \
            {program} upgrade finalize --endpoint https://10.0.0.1:50051 --certs certs")]
    Finalize(ClientArgs),
}

#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    status: UpgradeStatus,
    /// What the members have to say, each line with the member's ID.
    advice: Vec<String>,
}

pub(crate) async fn run(host: &Host, args: UpgradeArgs) -> Result<(), Failure> {
    let (client, finalizes) = match args.command {
        UpgradeCommand::Check(args) => return upgrade_check::run(host, &args),
        UpgradeCommand::Status(client) => (Client::new(client)?, false),
        UpgradeCommand::Finalize(client) => (Client::new(client)?, true),
    };

    let report = client.at_any(async |node| {
        let mut status = client.status(node.clone()).await?.upgrade.unwrap_or_default();
        // This comes first, because finalising ends the advice about a held upgrade.
        let all = client.status_of_all(node.clone()).await;
        let all = all.inspect_err(|why| note!("the members' advice is not known: {why}"));
        let members = all.unwrap_or_default().nodes;
        let advice: Vec<_> = members.iter().flat_map(advice_of).collect();

        if finalizes {
            let request = client.request(FinalizeRequest {});
            let done = answer(UpgradeClient::new(node).finalize(request).await);
            status = done.inspect_err(|_| advice.iter().for_each(|line| note!("{}", printable(line))))?;
        } else if status.pending.is_some() {
            status.pending = members.iter().find_map(pending_at_leader).or(status.pending);
        }
        Ok(Report { status, advice })
    });

    client.print(&report.await?, print)
}

fn advice_of(member: &MemberStatus) -> Vec<String> {
    let node = member.node_id;
    match &member.answer {
        Some(Answer::Status(status)) => {
            status.failure.iter().chain(&status.advice).map(|text| format!("node {node}: {text}")).collect()
        }
        Some(Answer::Unreachable(why)) => {
            vec![format!("node {node}: its advice is not known: {why}")]
        }
        None => Vec::new(),
    }
}

/// Only the leader knows whose state machine an upgrade waits for.
fn pending_at_leader(member: &MemberStatus) -> Option<String> {
    match &member.answer {
        Some(Answer::Status(status)) if status.leader_id == status.node_id => status.upgrade.as_ref()?.pending.clone(),
        _ => None,
    }
}

/// The versions that the cluster is at.
pub(crate) fn in_use(status: &UpgradeStatus) -> String {
    match (status.feature_level, status.machine_version) {
        (0, _) => "not known yet".to_owned(),
        (level, version) => format!("feature level {level}, state machine version {version}"),
    }
}

fn print(Report { status, advice }: &Report) {
    say!("in use: {}", in_use(status));

    let rows = status.members.iter().map(|member| {
        let known = |text: String| {
            if member.feature_level > 0 { text } else { "-".to_owned() }
        };
        [
            member.node_id.to_string(),
            known(member.feature_level.to_string()),
            known(member.machine_version.to_string()),
            known(if member.holds_upgrades { "yes" } else { "no" }.to_owned()),
        ]
    });
    let titles = ["NODE", "NEWEST LEVEL", "NEWEST VERSION", "HOLDS"];
    say!("{}", table(titles, &rows.collect::<Vec<_>>()).trim_end());

    say!("{}", status.pending.as_deref().unwrap_or("no upgrade is pending"));
    for line in advice {
        say!("{}", printable(line));
    }
}

#[cfg(test)]
mod tests {
    use crate::proto::StatusResponse;

    use super::*;

    #[test]
    fn a_members_failure_advice_and_silence_are_all_shown() {
        let lines = |answer| advice_of(&MemberStatus { node_id: 2, answer: Some(answer) });
        let mut status = StatusResponse::default();
        assert!(lines(Answer::Status(status.clone())).is_empty());
        (status.failure, status.advice) = (Some("stopped".into()), Some("digests differ".into()));
        assert_eq!(lines(Answer::Status(status)), ["node 2: stopped", "node 2: digests differ"]);
        assert_eq!(lines(Answer::Unreachable("down".into())), ["node 2: its advice is not known: down"]);
    }
}
