//! Polls the nodes for the members of their cluster.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::members::Members;
use super::nodes::Nodes;
use crate::client::Client;

/// The time between two polls, and for the answers to one.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Client {
    /// Makes this client and its clones follow the members of their cluster, so that they outlive the nodes
    /// whose [endpoints](crate::client::ClientOptions::endpoints) they were given. That holds for all calls,
    /// sessions and watches.
    ///
    /// ```no_run
    /// # use conveyor_raft::client::{Client, ClientOptions};
    /// # async fn run(options: ClientOptions) -> Result<(), Box<dyn std::error::Error>> {
    /// let client = Client::new(options)?;
    /// client.follow_members();
    /// # Ok(()) }
    /// ```
    ///
    /// Until its last clone is dropped, the client asks each given endpoint and each member for the members once a
    /// second, also while it is idle. It uses the endpoints that the members advertise when the given ones fail.
    ///
    /// A learned endpoint gets a call only after its connection has shown a node of the same cluster. A client with a
    /// certificate uses none without TLS. A given endpoint is left out once its node has been removed, until a member
    /// answers there again. If another cluster answers at any other given endpoint while the client's own has no
    /// leader, as after a restore, the client follows that one. If that endpoint was left out already, the client
    /// first waits about 5 s. Of several clusters, it takes the one that most given endpoints report, or the first of
    /// equals.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub fn follow_members(&self) {
        self.inner.poller.get_or_init(|| {
            let nodes = &self.inner.nodes;
            let mut poller = JoinSet::new();
            nodes.members.start_following();
            poller.spawn(poll(Arc::clone(&nodes.members), nodes.unchecked()));
            poller
        });
    }
}

/// Keeps `members` up to date. The links of `nodes` need no check, since each answer shows its own cluster.
async fn poll(members: Arc<Members>, nodes: Arc<Nodes>) {
    loop {
        let until = Instant::now() + POLL_INTERVAL;
        let endpoints = members.for_polls();
        nodes.keep_links_to(&endpoints);

        let mut calls = JoinSet::new();
        for endpoint in endpoints {
            if !members.needs_check(&endpoint) || nodes.may_follow(&endpoint) {
                let nodes = Arc::clone(&nodes);
                calls.spawn(async move {
                    let answer = nodes.membership(&endpoint, until).await?;
                    Some((endpoint, answer))
                });
            }
        }

        let mut answers = Vec::new();
        while let Some(ended) = calls.join_next().await {
            answers.extend(ended.ok().flatten());
        }

        members.update(&answers);
        for (endpoint, _) in &answers {
            // The endpoint may be a balancer, which leads a new connection to a member.
            if members.excludes(endpoint) {
                nodes.forget(endpoint);
            }
        }

        sleep_until(until).await;
    }
}
