//! `leave` and `transfer-leadership`.

use std::time::{Duration, Instant};

use clap::Args;

use crate::commands::client::{Client, ClientArgs, answer};
use crate::commands::output::say;
use crate::proto::TransferLeadershipRequest;
use crate::proto::cluster_client::ClusterClient;
use crate::server::failure::{Exit, Failure};

/// Interval of status requests.
const POLL: Duration = Duration::from_millis(50);

/// Transfer leadership to another voter.
///
/// The leader waits until the other voter has its whole log, then lets it take over at once; commands wait meanwhile,
/// and none is lost. Needs an operator certificate. A leader that is stopped with SIGTERM does this by itself.
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  \
        {program} transfer-leadership 2 --endpoint https://10.0.0.1:50051 --certs certs")]
pub(crate) struct TransferArgs {
    #[command(flatten)]
    client: ClientArgs,

    /// Id of the new leader; by default a voter that has applied the log
    #[arg(value_parser = clap::value_parser!(u64).range(1..), conflicts_with = "to")]
    node: Option<u64>,

    /// The same as NODE
    #[arg(long, value_name = "NODE", value_parser = clap::value_parser!(u64).range(1..))]
    to: Option<u64>,
}

/// Make a node give up leadership before it is stopped.
///
/// Does nothing on a follower. SIGTERM does the same by itself; this command is for scripts that need the result,
/// such as a preStop hook, and returns when the node is no longer the leader. With --wait it also waits until the
/// node knows the new leader. The node continues as a follower. Needs an operator certificate.
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  \
        {program} leave --wait --endpoint https://10.0.0.1:50051 --certs certs")]
pub(crate) struct LeaveArgs {
    #[command(flatten)]
    client: ClientArgs,

    /// Wait until the node knows another leader, at most --timeout
    #[arg(long)]
    wait: bool,
}

pub(crate) async fn transfer(args: TransferArgs) -> Result<(), Failure> {
    let client = Client::new(args.client)?;
    let to = args.node.or(args.to).unwrap_or_default();
    let transferred = client.cluster.at_leader(async |channel| {
        let request = client.request(TransferLeadershipRequest { to });
        ClusterClient::new(channel).transfer_leadership(request).await
    });
    let transferred = match transferred.await {
        Ok(answer) => answer.into_inner(),
        Err(error) => return Err(client.failure_at_leader(error).await),
    };
    client.print(&transferred, |response| say!("node {} leads", response.leader_id))
}

pub(crate) async fn leave(args: LeaveArgs) -> Result<(), Failure> {
    let client = Client::new(args.client)?;
    let node = client.any().await?;
    let before = client.status(node.clone()).await?;
    if before.leader_id == before.node_id {
        let request = client.request(TransferLeadershipRequest { to: 0 });
        answer(ClusterClient::new(node.clone()).transfer_leadership(request).await)?;
    }

    let give_up = Instant::now() + client.timeout();
    let now = loop {
        let now = client.status(node.clone()).await?;
        let leads = now.leader_id == now.node_id;
        if !leads && (now.leader_id != 0 || !args.wait) {
            break now;
        }
        if Instant::now() > give_up {
            let what = if leads { "leads again" } else { "knows no other leader" };
            let why = format!("node {} {what}", now.node_id);
            return Err(Failure::new(why).with(Exit::Unavailable));
        }
        tokio::time::sleep(POLL).await;
    };

    client.print(&now, |now| match now.leader_id {
        0 => say!("node {} is not the leader", now.node_id),
        leader => say!("node {} is not the leader, node {leader} is", now.node_id),
    })
}
