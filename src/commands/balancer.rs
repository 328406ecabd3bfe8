//! Finds the nodes behind an endpoint that may be a load balancer.
//!
//! A balancer picks a node for each connection, so the only way to reach a certain node is to connect several times.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt as _};
use tokio::time::{Instant, timeout_at};
use tonic::transport::Channel;

use crate::commands::client::{Client, Reached};
use crate::commands::output::note;

/// After finding `n` nodes, the search ends at `PROBES_PER_NODE * (n + 1)` connections. A balancer that picks at random
/// has then hidden one more node with a probability below `e ^ -PROBES_PER_NODE`.
const PROBES_PER_NODE: usize = 8;
/// Connections that are made at a time.
const AT_ONCE: usize = 8;

/// A connection to each node that the endpoints lead to, with its endpoint and in their order.
pub(crate) async fn connect_to_all(client: &Client) -> Vec<(&str, Channel)> {
    let endpoints = client.endpoints();
    let first = join_all(endpoints.iter().map(|endpoint| reach_any(client, endpoint))).await;
    let known: BTreeSet<u64> = first.iter().flatten().map(|node| node.view.node_id).collect();
    let known = &known;
    let searches = endpoints.iter().zip(first).map(|(endpoint, first)| async move {
        let Some(first) = first else {
            return Vec::new();
        };
        let others = others_behind(client, &first, known).await;
        let nodes = [first].into_iter().chain(others);
        Vec::from_iter(nodes.map(|node| (endpoint.as_str(), node.channel)))
    });
    join_all(searches).await.into_iter().flatten().collect()
}

/// Warns if the command was given a balancer in place of the node that it should act on.
pub(crate) async fn warn_of_balancers(client: &Client) {
    // Several endpoints are the nodes' own as a rule, and one that is down would delay the command.
    let [endpoint] = client.endpoints() else {
        return;
    };
    let Some(first) = reach_any(client, endpoint).await else {
        return;
    };
    let known = BTreeSet::from([first.view.node_id]);
    if !others_behind(client, &first, &known).await.is_empty() {
        note!(
            "warning: {endpoint} leads to several nodes, and this command acts on only one of them: run it for each \
             node, at its own address or through a port-forward to it"
        );
    }
}

/// Any node at the endpoint. A connection that fails is repeated, since a balancer may have given it to a dead node.
async fn reach_any(client: &Client, endpoint: &str) -> Option<Reached> {
    let give_up = Instant::now() + client.timeout();
    for _ in 0..PROBES_PER_NODE {
        let node = client.reach(endpoint).await.ok();
        if node.is_some() || Instant::now() >= give_up {
            return node;
        }
    }
    None
}

/// The other nodes that answer at the endpoint of `first`. The search ends early once every member is found or `known`.
async fn others_behind(client: &Client, first: &Reached, known: &BTreeSet<u64>) -> Vec<Reached> {
    let members = first.view.in_force.iter().flat_map(|configuration| &configuration.members);
    let own = members.clone().filter(|member| member.client_endpoint == first.endpoint);
    // Members that all publish one address are behind a balancer.
    let is_own = own.map(|member| member.node_id).eq([first.view.node_id]);
    if is_own || first.endpoint.starts_with("unix:") {
        return Vec::new();
    }

    let mut missing: BTreeSet<u64> = members.map(|member| member.node_id).collect();
    missing.retain(|node| !known.contains(node));
    let mut seen = BTreeSet::from([first.view.node_id]);
    let mut others = Vec::new();

    let probes = stream::repeat_with(|| client.reach(&first.endpoint));
    let mut probes = std::pin::pin!(probes.buffer_unordered(AT_ONCE));
    let give_up = Instant::now() + client.timeout();
    let mut made = 0;

    while !missing.is_empty() && made < PROBES_PER_NODE * (seen.len() + 1) {
        let Ok(Some(probe)) = timeout_at(give_up, probes.next()).await else {
            break;
        };
        made += 1;
        if let Ok(node) = probe
            && seen.insert(node.view.node_id)
        {
            missing.remove(&node.view.node_id);
            others.push(node);
        }
    }
    others
}
