//! Chooses the node at which a backup is created, and finds that node again.

use conveyor_raft::backup::BackupId;
use conveyor_raft::grpc::detail;
use conveyor_raft::proto::backup_client::BackupClient;
use conveyor_raft::proto::router_client::RouterClient;
use conveyor_raft::proto::{
    BackupFailed, Consistency, CreateSnapshotRequest, GetStateMetadataRequest,
    ListSnapshotsRequest, SnapshotMetadata, StateMetadata, SummaryRequest,
};
use tonic::Code;
use tonic::transport::Channel;

use crate::client::{Client, answer, read};
use crate::failure::{Exit, Failure};
use crate::output::note;

/// Creates a backup at the first endpoint that can confirm it. If none can, the one with the newest state makes an
/// unconfirmed backup.
pub(super) async fn create(
    client: &Client,
    mut request: CreateSnapshotRequest,
) -> Result<SnapshotMetadata, Failure> {
    let (mut last, mut unconfirmed) = (Failure::new("no endpoint given"), Vec::new());
    for (nth, endpoint) in client.endpoints().iter().enumerate() {
        let (node, state) = match state_at(client, endpoint).await {
            Ok(found) => found,
            Err(failure) => {
                // A node's refusal says more than that a later one is down.
                if nth == 0 || last.exit() == Exit::Unavailable {
                    last = failure;
                }
                continue;
            }
        };
        if state.commit_index > 0
            && !request.snapshot_id.starts_with(BackupId::UNCONFIRMED)
            && let Some(made) = create_confirmed(client, node.clone(), &request).await?
        {
            if nth > 0 {
                note!("note: the backup is at {endpoint}");
            }
            return Ok(made);
        }
        unconfirmed.push((endpoint, node, state));
    }
    let newest = unconfirmed
        .into_iter()
        .rev()
        .max_by_key(|it| it.2.commit_index);
    let (endpoint, node, state) = newest.ok_or(last)?;
    if request.snapshot_id.is_empty() {
        request.snapshot_id = format!("at-{:015}-index-{}", state.timestamp, state.commit_index);
    }
    request.snapshot_id = unconfirmed_name(&request.snapshot_id);
    let made = answer(BackupClient::new(node).create_snapshot(request).await)?;
    warn_if_unconfirmed(&made.snapshot_id, endpoint);
    Ok(made)
}

async fn state_at(client: &Client, endpoint: &str) -> Result<(Channel, StateMetadata), Failure> {
    let node = client.channel(endpoint).await?;
    let request = client.request(GetStateMetadataRequest {});
    let state = read(
        BackupClient::new(node.clone())
            .get_state_metadata(request)
            .await,
    )?;
    Ok((node, state))
}

/// Returns nothing if the node cannot confirm that it has every acknowledged command.
async fn create_confirmed(
    client: &Client,
    node: Channel,
    request: &CreateSnapshotRequest,
) -> Result<Option<SnapshotMetadata>, Failure> {
    // Releases up to 0.1.3 do not confirm a backup themselves.
    let summary = client.request(SummaryRequest {
        consistency: Consistency::Linearizable as i32,
        at_least_index: 0,
    });
    let has_read = match RouterClient::new(node.clone()).summary(summary).await {
        Ok(_) => true,
        // The node runs another state machine.
        Err(status) if status.code() == Code::Unimplemented => false,
        Err(_) => return Ok(None),
    };
    // No timeout, since the duration depends on the size of the state.
    let made = BackupClient::new(node)
        .create_snapshot(request.clone())
        .await;
    match &made {
        Err(status)
            if detail::<BackupFailed>(status).is_some_and(|it| it.reason == "Unconfirmed") =>
        {
            return Ok(None);
        }
        Ok(made) if !has_read && !made.metadata().contains_key("conveyor-raft-confirmed") => {
            note!(
                "warning: the node's release does not confirm backups, so this one may lack acknowledged commands"
            );
        }
        _ => {}
    }
    answer(made).map(Some)
}

/// Finds the newest backup of this name at any endpoint, or else the unconfirmed one that [`create`] made in its place.
/// Returns its node and its name there. If there is none, it returns the first node that responds, which can tell why.
pub(super) async fn find(
    client: &Client,
    name: &str,
) -> Result<(BackupClient<Channel>, String), Failure> {
    let (names, mut found) = ([name.to_owned(), unconfirmed_name(name)], Vec::new());
    for endpoint in client.endpoints() {
        if let Ok(mut node) = client.channel(endpoint).await.map(BackupClient::new)
            && let Ok(list) = node
                .list_snapshots(client.request(ListSnapshotsRequest {}))
                .await
        {
            let all = list.into_inner().snapshots.into_iter();
            let named = all.filter(|it| names.contains(&it.snapshot_id));
            found.extend(named.map(|it| (it, endpoint, node.clone())));
        }
    }
    let newest = found
        .into_iter()
        .rev()
        .max_by_key(|(it, ..)| (it.snapshot_id == name, it.timestamp, it.commit_index));
    let Some((backup, endpoint, node)) = newest else {
        return Ok((BackupClient::new(client.any().await?), name.to_owned()));
    };
    warn_if_unconfirmed(&backup.snapshot_id, endpoint);
    Ok((node, backup.snapshot_id))
}

fn unconfirmed_name(name: &str) -> String {
    let name = name.strip_prefix(BackupId::UNCONFIRMED).unwrap_or(name);
    format!("{}{name}", BackupId::UNCONFIRMED)
}

fn warn_if_unconfirmed(name: &str, endpoint: &str) {
    if name.starts_with(BackupId::UNCONFIRMED) {
        note!(
            "warning: no quorum has confirmed the backup {name} at {endpoint}, so it may lack acknowledged commands"
        );
    }
}
