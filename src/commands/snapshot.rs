//! `snapshot`.

use std::time::Duration;

use clap::Args;
use tonic::Request;
use tonic::transport::Channel;

use crate::commands::balancer::warn_of_balancers;
use crate::commands::client::{Client, ClientArgs, answer};
use crate::commands::output::{note, say};
use crate::proto::cluster_client::ClusterClient;
use crate::proto::{TriggerSnapshotRequest, TriggerSnapshotResponse};
use crate::server::failure::{Exit, Failure};
use crate::types::AdviceKind;

/// How long a snapshot may take without `--timeout`.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(600);

/// Make a node take a snapshot of its state now.
///
/// The log before the snapshot can then be dropped. Nodes take snapshots by themselves; use this before a restart
/// that should be quick. Every endpoint is asked. To get a copy for safekeeping, use `backup`. Needs an operator
/// certificate.
///
/// A large state takes its time, so the command waits up to ten minutes for each node. Since --timeout takes at
/// most 60 s, it can only shorten that wait.
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  \
        {program} snapshot --endpoint https://10.0.0.1:50051 --certs certs")]
pub(crate) struct SnapshotArgs {
    #[command(flatten)]
    client: ClientArgs,
}

pub(crate) async fn run(args: SnapshotArgs) -> Result<(), Failure> {
    let client = Client::new(args.client)?;
    let timeout = if client.has_own_timeout { client.timeout() } else { DEFAULT_TIMEOUT };

    let ask = async |node: Channel| {
        let mut request = Request::new(TriggerSnapshotRequest {});
        request.set_timeout(timeout);
        let mut cluster = ClusterClient::new(node.clone());
        tokio::select! {
            biased;
            taken = cluster.trigger_snapshot(request) => answer(taken),
            failure = until_hopeless(&client, node), if timeout > client.timeout() => Err(failure),
        }
    };
    let show = |endpoint: &str, taken: &TriggerSnapshotResponse| {
        say!("{endpoint}: snapshot of entry {}.{}", taken.term, taken.index);
    };

    client.ask_each("snapshot", ask, show).await?;
    warn_of_balancers(&client).await;
    Ok(())
}

/// Checks the node at intervals, and returns once it is of no use to wait for its snapshot.
async fn until_hopeless(client: &Client, node: Channel) -> Failure {
    let mut has_noted = false;
    let why = loop {
        tokio::time::sleep(client.timeout()).await;
        let status = match client.status(node.clone()).await {
            Ok(status) => status,
            Err(failure) => break format!("the node no longer answers: {failure}"),
        };

        if status.advises(AdviceKind::SnapshotFails) {
            break status.advice().to_owned();
        }
        if status.applied_index == 0 {
            break "the node has applied no entry yet".to_owned();
        }

        if !std::mem::replace(&mut has_noted, true) {
            note!("waiting for node {} to write its snapshot", status.node_id);
        }
    };

    // The node keeps the request, so it may still write the snapshot.
    Failure::new(why).with(Exit::Unknown)
}
