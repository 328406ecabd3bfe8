//! Chooses the node at which a backup is created, and finds that node again.

use std::cmp::Reverse;

use futures_util::future::join_all;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::backup::BackupId;
use crate::commands::balancer::connect_to_all;
use crate::commands::client::{Client, answer, failure_of, may_have_effect, read};
use crate::commands::output::note;
use crate::grpc::certainty;
use crate::grpc::services::backup::errors::Reason;
use crate::proto::backup_client::BackupClient;
use crate::proto::{
    CreateSnapshotRequest, DeleteSnapshotRequest, GetStateMetadataRequest, ListSnapshotsRequest, SnapshotMetadata,
    StateMetadata,
};
use crate::server::failure::{Exit, Failure};

/// Creates a backup at the first endpoint that can confirm it, or an unconfirmed one at the endpoint with the newest
/// state if the name asks for that.
pub(super) async fn create(client: &Client, request: CreateSnapshotRequest) -> Result<SnapshotMetadata, Failure> {
    let needs_quorum = !request.snapshot_id.starts_with(BackupId::UNCONFIRMED);
    let mut last = Failure::new("no endpoint given");
    let mut unconfirmed = Vec::new();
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

        if needs_quorum && state.commit_index > 0 {
            match create_confirmed(node.clone(), &request).await {
                Ok(Some(made)) => {
                    if nth > 0 {
                        note!("note: the backup is at {endpoint}");
                    }
                    delete_replaced(client, endpoint, node, &made).await;
                    return Ok(made);
                }
                Ok(None) => {}
                Err(status) if is_fault_of_node(&status) => {
                    last = failure_of(&status);
                    warn_of_failure(client, endpoint, &status);
                    continue;
                }
                Err(status) => return Err(failure_of(&status)),
            }
        }
        unconfirmed.push((endpoint, node, state));
    }

    unconfirmed.sort_by_key(|(_, _, state)| Reverse(state.commit_index));
    for (endpoint, node, state) in unconfirmed {
        // A node without a state says so itself.
        if needs_quorum && state.commit_index > 0 {
            return Err(no_quorum(&request.snapshot_id, &state));
        }
        match BackupClient::new(node).create_snapshot(request.clone()).await {
            Err(status) if is_fault_of_node(&status) => {
                last = failure_of(&status);
                warn_of_failure(client, endpoint, &status);
            }
            made => {
                return answer(made).inspect(|backup| warn_if_unconfirmed(&backup.snapshot_id, endpoint));
            }
        }
    }
    Err(last)
}

/// The first node that responds and can read its directory of backups. If there is none, it returns the first that
/// responds, which can tell why.
pub(super) async fn first_usable(client: &Client) -> Result<Channel, Failure> {
    if client.endpoints().len() < 2 {
        return client.any().await;
    }

    let mut first = Err(Failure::new("no endpoint given"));
    for endpoint in client.endpoints() {
        let reached = client.channel(endpoint).await;
        if let Ok(node) = &reached {
            let listed = list(client, &mut BackupClient::new(node.clone())).await;
            if !listed.is_err_and(|status| Reason::Directory.is_in(&status)) {
                return reached;
            }
            warn_of_directory(client, endpoint);
        }
        first = first.or(reached);
    }
    first
}

/// With a single endpoint, the command's error says as much.
fn warn_of_directory(client: &Client, endpoint: &str) {
    if client.endpoints().len() > 1 {
        note!("warning: {endpoint} cannot use its directory of backups");
    }
}

/// Whether another node may succeed where this one has failed.
fn is_fault_of_node(status: &Status) -> bool {
    Reason::Directory.is_in(status) || Reason::Internal.is_in(status)
}

/// The result at a later endpoint would hide this cause.
fn warn_of_failure(client: &Client, endpoint: &str, status: &Status) {
    if Reason::Directory.is_in(status) {
        warn_of_directory(client, endpoint);
    } else if client.endpoints().len() > 1 {
        note!("warning: {endpoint} made no backup: {}", failure_of(status));
    }
}

/// The failure of a `create` that no endpoint has confirmed. `newest` is the newest state among them.
fn no_quorum(name: &str, newest: &StateMetadata) -> Failure {
    let dated = format!("at-{:015}-index-{}", newest.timestamp, newest.commit_index);
    let name = unconfirmed_name(if name.is_empty() { &dated } else { name });
    let text = format!(
        "no backup was made, because no endpoint can confirm that it has every acknowledged command; try again with \
         the endpoints of a quorum, or save the newest state that these have with `backup create {name}`"
    );
    Failure::new(text).with(Exit::Unavailable)
}

/// Deletes the unconfirmed backups of this name whose commands `made` holds too. The `node` that has made it
/// has done so in its own directory.
async fn delete_replaced(client: &Client, maker: &str, node: Channel, made: &SnapshotMetadata) {
    // A search behind a balancer would slow every `create`. A backup that it misses does no harm.
    let connections = client
        .endpoints()
        .iter()
        .map(|endpoint| async move { Some((endpoint.as_str(), client.channel(endpoint).await.ok()?)) });
    let nodes = join_all(connections).await.into_iter().flatten().collect();
    let search = backups_at(client, nodes, &[&unconfirmed_name(&made.snapshot_id)]).await;
    if search.found.is_empty() {
        return;
    }

    // A backup from before the start of the log may be of an earlier cluster with this id.
    let Ok(status) = client.status(node).await else {
        return;
    };
    let replaced = status.log_start_index..=made.commit_index;
    // One that the node has kept may be of a lost history, which only the node can tell.
    let kept = search.found.iter().find(|old| old.endpoint == maker).map(|old| old.backup.clone());
    for mut old in search.found {
        let is_kept = kept.as_ref() == Some(&old.backup);
        if is_kept || old.backup.cluster_id != made.cluster_id || !replaced.contains(&old.backup.commit_index) {
            continue;
        }
        let name = &old.backup.snapshot_id;
        let endpoint = old.endpoint;
        let request = client.request(DeleteSnapshotRequest { snapshot_id: name.clone() });
        match old.node.delete_snapshot(request).await {
            Ok(_) => note!("note: the backup replaces {name} at {endpoint}"),
            // Several nodes share the directory.
            Err(status) if status.code() == Code::NotFound => {}
            Err(status) => note!("warning: {name} remains at {endpoint}: {}", status.message()),
        }
    }
}

async fn state_at(client: &Client, endpoint: &str) -> Result<(Channel, StateMetadata), Failure> {
    let node = client.channel(endpoint).await?;
    let request = client.request(GetStateMetadataRequest {});
    let state = read(BackupClient::new(node.clone()).get_state_metadata(request).await)?;
    Ok((node, state))
}

/// Returns nothing if the node cannot confirm that it has every acknowledged command.
async fn create_confirmed(node: Channel, request: &CreateSnapshotRequest) -> Result<Option<SnapshotMetadata>, Status> {
    // No timeout, since the duration depends on the size of the state.
    match BackupClient::new(node).create_snapshot(request.clone()).await {
        Err(status) if Reason::Unconfirmed.is_in(&status) => Ok(None),
        made => made.map(|made| Some(made.into_inner())),
    }
}

/// The node that has the newest backup of this name. If there is none, it returns the first node that responds, which
/// can tell why.
pub(super) async fn find(client: &Client, name: &str) -> Result<BackupClient<Channel>, Failure> {
    // Otherwise a directory that cannot be read would make a wrong name look like a passing failure.
    name.parse::<BackupId>()?;
    let Search { found, unread } = both_forms(client, name).await;
    let (exact, unconfirmed): (Vec<_>, Vec<_>) = found.into_iter().partition(|one| one.backup.snapshot_id == name);

    if let Some(found) = exact.into_iter().rev().max_by_key(Found::position) {
        warn_if_unconfirmed(name, found.endpoint);
        if let Some(newer) = unconfirmed.iter().find(|other| other.position() > found.position()) {
            note!("note: {} at {} has a newer state", newer.backup.snapshot_id, newer.endpoint);
        }
        return Ok(found.node);
    }

    refuse_if_unread(client, &unread)?;
    let Some(Found { backup, endpoint, .. }) = unconfirmed.first() else {
        return Ok(BackupClient::new(client.any().await?));
    };
    let other = &backup.snapshot_id;
    let text = format!(
        "no endpoint that answers has a backup {name}; {endpoint} has {other}, which may lack acknowledged commands: \
         to take that one, run `backup fetch {other}`"
    );
    Err(Failure::new(text).with(Exit::Unavailable))
}

/// Deletes the backup of this exact name at the first endpoint that responds, or else the newest at another one. Only
/// if there is none does it take the unconfirmed form. Returns the name of the deleted backup.
pub(super) async fn delete(client: &Client, name: &str) -> Result<String, Failure> {
    let request = |name: &str| DeleteSnapshotRequest { snapshot_id: name.to_owned() };
    let mut first = BackupClient::new(client.any().await?);
    let deleted = first.delete_snapshot(request(name)).await;
    let Err(status) = &deleted else {
        return Ok(name.to_owned());
    };

    let is_elsewhere = if Reason::Directory.is_in(status) {
        match list(client, &mut first).await {
            // A read-only directory fails whether or not it has the backup.
            Ok(all) => all.iter().all(|backup| backup.snapshot_id != name),
            // `create` passes over this node as over one that is down, and a script must be able to
            // delete what it made.
            Err(status) => Reason::Directory.is_in(&status),
        }
    } else {
        // A node without a directory for backups answers `UNIMPLEMENTED`.
        matches!(status.code(), Code::NotFound | Code::Unimplemented)
    };
    // After a lost answer, the search could find a second backup and delete that too.
    if !is_elsewhere || may_have_effect(certainty(status)) {
        return Err(failure_of(status));
    }

    let Search { found, unread } = both_forms(client, name).await;
    let is_exact = |candidate: &Found<'_>| candidate.backup.snapshot_id == name;
    if !found.iter().any(is_exact) {
        refuse_if_unread(client, &unread)?;
    }
    for (endpoint, _) in unread {
        warn_of_directory(client, endpoint);
    }

    let newest = found.into_iter().rev().max_by_key(|candidate| (is_exact(candidate), candidate.position()));
    let mut found = newest.ok_or_else(|| failure_of(status))?;
    let name = found.backup.snapshot_id;
    answer(found.node.delete_snapshot(request(&name)).await)?;
    note!("note: the backup was {name} at {}", found.endpoint);
    Ok(name)
}

/// A backup that was not found may lie in a directory that cannot be read.
fn refuse_if_unread(client: &Client, unread: &[(&str, Status)]) -> Result<(), Failure> {
    let Some((endpoint, status)) = unread.first() else {
        return Ok(());
    };
    warn_of_directory(client, endpoint);
    Err(failure_of(status))
}

/// What the endpoints that respond have of some names, in the order of the endpoints.
#[derive(Default)]
struct Search<'a> {
    found: Vec<Found<'a>>,
    /// The endpoints that cannot read their directory, and why.
    unread: Vec<(&'a str, Status)>,
}

/// A backup, and the node that has it.
struct Found<'a> {
    backup: SnapshotMetadata,
    endpoint: &'a str,
    node: BackupClient<Channel>,
}

impl Found<'_> {
    /// A newer state has a greater one.
    fn position(&self) -> (u64, u64) {
        (self.backup.timestamp, self.backup.commit_index)
    }
}

/// The backups of this name and of its unconfirmed form.
async fn both_forms<'a>(client: &'a Client, name: &str) -> Search<'a> {
    backups_at(client, connect_to_all(client).await, &[name, &unconfirmed_name(name)]).await
}

async fn backups_at<'a>(client: &Client, nodes: Vec<(&'a str, Channel)>, names: &[&str]) -> Search<'a> {
    let ask = |(endpoint, channel)| async move {
        let mut node = BackupClient::new(channel);
        (endpoint, list(client, &mut node).await, node)
    };

    let mut search = Search::default();
    for (endpoint, listed, node) in join_all(nodes.into_iter().map(ask)).await {
        match listed {
            Ok(mut all) => {
                all.retain(|backup| names.contains(&&*backup.snapshot_id));
                search.found.extend(all.into_iter().map(|backup| Found { backup, endpoint, node: node.clone() }));
            }
            Err(status) if Reason::Directory.is_in(&status) => search.unread.push((endpoint, status)),
            Err(_) => {}
        }
    }
    search
}

/// The backups of a node. A damaged file has its name too, and counts as the oldest.
async fn list(client: &Client, node: &mut BackupClient<Channel>) -> Result<Vec<SnapshotMetadata>, Status> {
    let request = client.request(ListSnapshotsRequest {});
    let all = node.list_snapshots(request).await?.into_inner();
    let damaged = all
        .damaged
        .into_iter()
        .map(|file| SnapshotMetadata { snapshot_id: file.snapshot_id, ..SnapshotMetadata::default() });
    Ok(all.snapshots.into_iter().chain(damaged).collect())
}

fn unconfirmed_name(name: &str) -> String {
    let name = name.strip_prefix(BackupId::UNCONFIRMED).unwrap_or(name);
    format!("{}{name}", BackupId::UNCONFIRMED)
}

fn warn_if_unconfirmed(name: &str, endpoint: &str) {
    if name.starts_with(BackupId::UNCONFIRMED) {
        note!("warning: no quorum has confirmed the backup {name} at {endpoint}, so it may lack acknowledged commands");
    }
}
