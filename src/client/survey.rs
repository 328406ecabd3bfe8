//! Asks the nodes whether another copy of an overdue command could be of use.
//!
//! A copy would find that out too, but commands are often overdue because their link is full. So the question is a small
//! call, on connections where it does not queue behind them, and all commands of a connection share the answer.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout_at};

use super::nodes::Nodes;
use super::retry::{request, time_left};
use crate::concurrency::lock;
use crate::proto::cluster_client::ClusterClient;
use crate::proto::{MembershipRequest, MembershipResponse};

/// The time between two surveys, and for which a finding holds.
const INTERVAL: Duration = Duration::from_millis(500);
/// With the two seconds before the survey, this leaves two of the default deadline for another attempt.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Why a node may be the wrong one to wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Finding {
    /// It only forwards commands, and may lag behind the leader.
    Follower,
    /// Another node knows of a leader that this one does not.
    Outdated,
    /// It has not answered, although something may answer pings in its place.
    Unreachable,
}

/// What is known about the node of one connection.
#[derive(Debug, Default)]
pub(super) struct Survey {
    begun: Mutex<Option<Instant>>,
    found: Mutex<Option<(Finding, Instant)>>,
}

impl Survey {
    /// The current finding about the node at `endpoint`. Starts another survey in the background if one is due.
    pub(super) fn finding(self: &Arc<Self>, nodes: &Arc<Nodes>, endpoint: &str) -> Option<Finding> {
        let mut begun = lock(&self.begun);
        if begun.is_none_or(|begun| begun.elapsed() >= INTERVAL) {
            *begun = Some(Instant::now());
            tokio::spawn(Arc::clone(self).ask_nodes(Arc::clone(nodes), endpoint.to_owned()));
        }
        let (finding, time) = (*lock(&self.found))?;
        (time.elapsed() < INTERVAL).then_some(finding)
    }

    async fn ask_nodes(self: Arc<Self>, nodes: Arc<Nodes>, endpoint: String) {
        let until = Instant::now() + TIMEOUT;
        let Some(own) = membership(&nodes, &endpoint, until).await else {
            // A proxy may refuse the call at once, which must not make copies follow each other faster.
            sleep_until(until).await;
            return self.record(Finding::Unreachable);
        };
        if own.leader_id != own.node_id {
            self.record(Finding::Follower);
        }
        let is_asked = |other: &&String| **other != endpoint && !nodes.avoids(other);
        for other in nodes.endpoints().iter().filter(is_asked) {
            let (survey, nodes, other) = (Arc::clone(&self), Arc::clone(&nodes), other.clone());
            let known_leaders = [0, own.leader_id];
            tokio::spawn(async move {
                let theirs = membership(&nodes, &other, Instant::now() + TIMEOUT).await;
                if theirs.is_some_and(|it| !known_leaders.contains(&it.leader_id)) {
                    survey.record(Finding::Outdated);
                }
            });
        }
    }

    fn record(&self, finding: Finding) {
        *lock(&self.found) = Some((finding, Instant::now()));
    }
}

async fn membership(
    nodes: &Arc<Nodes>,
    endpoint: &str,
    until: Instant,
) -> Option<MembershipResponse> {
    let call = async {
        let mut cluster = ClusterClient::new(nodes.link(endpoint).await.ok()?.channel());
        let asked = cluster.membership(request(MembershipRequest {}, time_left(until)));
        Some(asked.await.ok()?.into_inner())
    };
    let answer = timeout_at(until, call).await.ok().flatten();
    if answer.is_none() {
        nodes.forget(endpoint);
    }
    answer
}
