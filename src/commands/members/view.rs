//! Reads the members from the endpoints, and prints them.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::commands::client::Client;
use crate::commands::output::{self, say};
use crate::commands::split;
use crate::commands::status::version;
use crate::proto::member_status::Answer;
use crate::proto::{Configuration, Member, MembershipResponse, StatusResponse};
use crate::server::failure::Failure;

/// The longest wait for a leader that is none of the endpoints.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// The members as the leader knows them, or else the first node that answers; and the nodes that wait at any endpoint.
///
/// # Errors
/// If no endpoint answers, or if they belong to separate clusters.
pub(super) async fn look(client: &Client) -> Result<MembershipResponse, Failure> {
    let (split, view) = tokio::join!(split::check_single_endpoint(client), look_again(client));
    split.and(view)
}

/// The same without the search for a split behind a single endpoint, which takes too many connections for a poll.
pub(super) async fn look_again(client: &Client) -> Result<MembershipResponse, Failure> {
    // All at once, since a lost machine delays its answer up to the timeout.
    let mut asking = JoinSet::new();
    for endpoint in client.endpoints() {
        let client = client.clone();
        let endpoint = endpoint.clone();
        asking.spawn(async move { client.reach(&endpoint).await });
    }

    let mut failure = Failure::new("no endpoint given");
    let mut nodes = Vec::new();
    for answer in asking.join_all().await {
        match answer {
            Ok(node) => nodes.push(node),
            Err(why) => failure = why,
        }
    }
    split::check(client, &nodes).await?;

    let mut answers: Vec<_> = nodes.into_iter().map(|node| node.view).collect();
    let leads = |answer: &MembershipResponse| answer.leader_id == answer.node_id;
    // Behind a port-forward the leader's address may be silent, and the command needs its time for more than this.
    let patience = LEADER_TIMEOUT.min(client.timeout() / 2);
    if !answers.iter().any(leads)
        && let Some(hint) = answers.iter().find(|view| !view.leader_endpoint.is_empty())
        && let Ok(Ok(leader)) = timeout(patience, client.reach(&hint.leader_endpoint)).await
    {
        answers.push(leader.view);
    }

    let at = answers.iter().position(leads).unwrap_or_default();
    if answers.is_empty() {
        return Err(failure);
    }
    let mut view = answers.swap_remove(at);
    for waiting in answers.into_iter().flat_map(|answer| answer.waiting) {
        if !is_listed(&view, &waiting) {
            view.waiting.push(waiting);
        }
    }
    view.waiting.sort_by_key(|waiting| waiting.node_id);
    Ok(view)
}

/// Whether the replica is listed as a member or as waiting.
fn is_listed(view: &MembershipResponse, member: &Member) -> bool {
    let members = view.in_force.iter().flat_map(|configuration| &configuration.members);
    members.chain(&view.waiting).any(|one| (one.node_id, &one.incarnation) == (member.node_id, &member.incarnation))
}

/// The versions of the members, by node id.
#[derive(Default, Serialize)]
struct Releases {
    versions: BTreeMap<u64, String>,
    host_versions: BTreeMap<u64, String>,
}

#[derive(Serialize)]
struct Shown<'a> {
    #[serde(flatten)]
    view: &'a MembershipResponse,
    #[serde(flatten)]
    releases: &'a Releases,
}

/// Has the node at `endpoint` ask the members for their status. Those that do not answer are left out.
pub(super) async fn statuses(client: Client, endpoint: String) -> Option<Vec<StatusResponse>> {
    let node = client.channel(&endpoint).await.ok()?;
    let all = client.status_of_all(node).await.ok()?.nodes.into_iter();
    let answered = all.filter_map(|member| match member.answer? {
        Answer::Status(status) => Some(status),
        Answer::Unreachable(_) => None,
    });
    Some(answered.collect())
}

async fn releases(client: &Client) -> Releases {
    let mut asking = JoinSet::new();
    for endpoint in client.endpoints() {
        asking.spawn(statuses(client.clone(), endpoint.clone()));
    }
    let mut releases = Releases::default();
    // A node that is cut off, or waits to be added, knows only its own.
    while releases.versions.len() < 2
        && let Some(answer) = asking.join_next().await
    {
        for status in answer.ok().flatten().unwrap_or_default() {
            releases.versions.insert(status.node_id, status.version);
            releases.host_versions.extend(status.host_version.map(|version| (status.node_id, version)));
        }
    }
    releases
}

pub(super) async fn show(client: &Client) -> Result<(), Failure> {
    let view = look(client).await?;
    let releases = releases(client).await;

    if client.json {
        let shown = Shown { view: &view, releases: &releases };
        say!("{}", output::json(&shown)?);
        return Ok(());
    }

    match &view.in_force {
        Some(current) => print(&view, current, &releases),
        None => say!("node {} has no members yet", view.node_id),
    }

    if !view.waiting.is_empty() {
        say!("waits to be added");
    }
    for waiting in &view.waiting {
        print_member(waiting, None, "");
    }
    Ok(())
}

fn print(view: &MembershipResponse, current: &Configuration, releases: &Releases) {
    let committed = view.committed.as_ref().map(|configuration| configuration.index);
    let state = if committed == Some(current.index) { "committed" } else { "not committed yet" };
    say!("members at index {}, {state}", current.index);
    for member in &current.members {
        let leads = if member.node_id == view.leader_id { "leads" } else { "" };
        let of_host = releases.host_versions.get(&member.node_id);
        let release = releases.versions.get(&member.node_id).map(|release| version(release, of_host));
        print_member(member, release, leads);
    }
    let removed: Vec<_> = current.old_voters.iter().map(|old| old.node_id.to_string()).collect();
    if !removed.is_empty() {
        let old = removed.join(", ");
        say!("a change is in progress; until it is committed, the old voters also decide: {old}");
    }
    if !current.skipped.is_empty() {
        say!("entries that no state machine applies: {:?}", current.skipped);
    }
}

fn print_member(member: &Member, release: Option<String>, note: &str) {
    let release = release.map_or_else(String::new, |release| format!("version {release} "));
    let standing = match member.replaces {
        0 => member.standing().word().to_owned(),
        old => format!("joining for {old}"),
    };
    let priority = match member.priority {
        0 => String::new(),
        priority => format!("priority {priority} "),
    };
    let line = format!(
        "  node {:<4} {standing:<13} {} {} {} {release}{priority}{note}",
        member.node_id, member.incarnation, member.address, member.client_endpoint
    );
    say!("{}", line.trim_end());
}
