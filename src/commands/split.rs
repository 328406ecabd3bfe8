//! Detects nodes that serve separate clusters under one cluster id, as after a backup was restored on several of them.
//!
//! Two configurations of one cluster share a replica, because a configuration also lists the replicas that were
//! removed. That holds for a deposed leader, a removed node and a node that is far behind. Each restore or founding
//! begins with new incarnations, so its configurations share none with those of another.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;

use crate::commands::client::{Client, Reached};
use crate::proto::MembershipResponse;
use crate::server::failure::Failure;

/// How long the check waits for an endpoint that the command itself does not need.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Connections to a single endpoint. A balancer that picks one of three nodes at random hides a split
/// once in 2,000 times.
const CONNECTIONS: usize = 8;

/// Fails if the endpoints that answer belong to separate clusters with one id.
pub(crate) async fn check_endpoints(client: &Client) -> Result<(), Failure> {
    if client.endpoints().len() < 2 {
        return check_single_endpoint(client).await;
    }
    check_at(client, client.endpoints()).await
}

/// Fails if the only endpoint is a balancer before separate clusters with one id. Does nothing if there are several.
pub(crate) async fn check_single_endpoint(client: &Client) -> Result<(), Failure> {
    match client.endpoints() {
        [only] if !only.starts_with("unix:") => check_at(client, &vec![only.clone(); CONNECTIONS]).await,
        _ => Ok(()),
    }
}

/// Checks the nodes that answer on a new connection to each of `endpoints`.
async fn check_at(client: &Client, endpoints: &[String]) -> Result<(), Failure> {
    let asked = endpoints.iter().map(|endpoint| tokio::time::timeout(TIMEOUT, client.reach(endpoint)));
    let answers = join_all(asked).await.into_iter().flatten().flatten();
    check(client, &answers.collect::<Vec<_>>()).await
}

/// Fails if these nodes belong to separate clusters with one id.
pub(crate) async fn check(client: &Client, nodes: &[Reached]) -> Result<(), Failure> {
    let mut separate = Vec::<&Reached>::new();
    for node in nodes {
        let is_new = |known: &&Reached| are_separate(&known.view, &node.view);
        if serves(&node.view) && separate.iter().all(is_new) {
            separate.push(node);
        }
    }
    if separate.len() < 2 {
        return Ok(());
    }

    // Clusters with different ids are separate on purpose.
    let statuses = separate.iter().map(|node| client.status(node.channel.clone()));
    let ids: Vec<_> = join_all(statuses).await.into_iter().map(|status| Some(status.ok()?.cluster_id)).collect();
    for id in ids.iter().flatten() {
        let with_id = separate.iter().zip(&ids).filter(|(_, other)| other.as_ref() == Some(id));
        let mut parts: Vec<_> = with_id.map(|(node, _)| describe(node)).collect();
        parts.sort();
        if parts.len() > 1 {
            return Err(Failure::new(format!(
                "the cluster is split: {} separate clusters have the id {id}, each with a leader and a state of its \
                 own ({}). This happens if a backup is restored on more than one node. Stop the clients and keep one \
                 of them. Start the other nodes with an empty directory and join = true, and run `members add` for \
                 each",
                parts.len(),
                parts.join(", ")
            )));
        }
    }
    Ok(())
}

/// A node without a leader serves nothing. It may be what is left of a cluster that was recovered elsewhere.
fn serves(view: &MembershipResponse) -> bool {
    view.leader_id != 0 && view.in_force.is_some()
}

fn are_separate(one: &MembershipResponse, other: &MembershipResponse) -> bool {
    replicas(one).is_disjoint(&replicas(other))
}

/// The present and the removed replicas, as `NODE@INCARNATION`.
fn replicas(view: &MembershipResponse) -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    if let Some(configuration) = &view.in_force {
        let present = configuration.members.iter().chain(&configuration.old_voters);
        all.extend(present.map(|member| format!("{}@{}", member.node_id, member.incarnation)));
        all.extend(configuration.removed.iter().cloned());
    }
    all
}

fn describe(node: &Reached) -> String {
    format!("{} is led by node {}", node.endpoint, node.view.leader_id)
}

#[cfg(test)]
mod tests {
    use crate::proto::{Configuration, Member};

    use super::*;

    fn view(members: &[&str], removed: &[&str]) -> MembershipResponse {
        let member = |replica: &&str| {
            let (node, incarnation) = replica.split_once('@').expect("a replica");
            Member {
                node_id: node.parse().expect("a number"),
                incarnation: incarnation.to_owned(),
                ..Member::default()
            }
        };
        MembershipResponse {
            in_force: Some(Configuration {
                members: members.iter().map(member).collect(),
                removed: removed.iter().map(|&one| one.to_owned()).collect(),
                ..Configuration::default()
            }),
            ..MembershipResponse::default()
        }
    }

    #[test]
    fn only_clusters_without_a_common_history_are_separate() {
        let deposed = view(&["1@a", "2@b", "3@c"], &[]);
        assert!(!are_separate(&deposed, &deposed));
        let all_replaced = view(&["4@d", "5@e", "6@f"], &["1@a", "2@b", "3@c"]);
        assert!(!are_separate(&deposed, &all_replaced));
        let founded_again = view(&["1@d", "2@e", "3@f"], &[]);
        assert!(are_separate(&deposed, &founded_again));
        assert!(are_separate(&view(&["1@a"], &[]), &view(&["2@b"], &[])));
    }
}
