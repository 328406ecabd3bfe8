//! Probes the nodes to learn whether a hedged request could be of use.
//!
//! The hedged request itself would find that out too, but commands are often overdue because their link is full. A
//! probe is a small call, and all commands of a connection share its result.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout};

use super::connections::link::Link;
use super::connections::nodes::Nodes;
use crate::concurrency::lock;

/// The time between two probes, and for which a result holds.
const INTERVAL: Duration = Duration::from_millis(500);
/// With the default deadline, a hedged request still has `5 s - NODE_TIMEOUT - TIMEOUT = 2 s`.
const TIMEOUT: Duration = Duration::from_secs(1);
/// The calls of a probe on the link of the commands. A balancer that takes turns shows two nodes even if one is frozen.
const CALLS_BESIDE_COMMANDS: usize = 3;

/// Why a node may be the wrong one to wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProbeResult {
    /// The node only forwards commands, and may lag behind the leader.
    Follower,
    /// Another node knows of a leader that this one does not.
    Outdated,
    /// The node has not answered, although a proxy may answer pings in its place.
    Unreachable,
}

/// Probes the node of one connection.
#[derive(Debug, Default)]
pub(super) struct Prober {
    last_start: Mutex<Option<Instant>>,
    last_result: Mutex<Option<(ProbeResult, Instant)>>,
}

impl Prober {
    /// The current result for the node at `endpoint`, whose commands travel on `link`. Starts another probe in the
    /// background if one is due. The links of `nodes` carry no commands, so calls on them do not queue.
    pub(super) fn result(self: &Arc<Self>, nodes: &Arc<Nodes>, endpoint: &str, link: &Link) -> Option<ProbeResult> {
        let mut last_start = lock(&self.last_start);
        if last_start.is_none_or(|start| start.elapsed() >= INTERVAL) {
            *last_start = Some(Instant::now());
            for _ in 0..CALLS_BESIDE_COMMANDS {
                // The link itself notes which node answers, and that the bytes before the call have arrived.
                let link = link.clone();
                tokio::spawn(async move { timeout(TIMEOUT, link.membership()).await.is_ok() });
            }
            let prober = Arc::clone(self);
            tokio::spawn(prober.ask_nodes(Arc::clone(nodes), endpoint.to_owned()));
        }
        let (result, time) = (*lock(&self.last_result))?;
        (time.elapsed() < INTERVAL).then_some(result)
    }

    async fn ask_nodes(self: Arc<Self>, nodes: Arc<Nodes>, endpoint: String) {
        let until = Instant::now() + TIMEOUT;
        let Some(own) = nodes.membership(&endpoint, until).await else {
            // A proxy may refuse the call at once, which must not make hedged requests follow each other faster.
            sleep_until(until).await;
            return self.record(ProbeResult::Unreachable);
        };
        if own.leader_id != own.node_id {
            self.record(ProbeResult::Follower);
        }

        for other in nodes.endpoints().into_owned() {
            if other == endpoint || nodes.avoids(&other) {
                continue;
            }

            let prober = Arc::clone(&self);
            let nodes = Arc::clone(&nodes);
            // A node that knows of no leader may only be cut off, which says nothing against this one.
            let known_leaders = [0, own.leader_id];
            tokio::spawn(async move {
                let theirs = nodes.membership(&other, Instant::now() + TIMEOUT).await;
                if theirs.is_some_and(|theirs| !known_leaders.contains(&theirs.leader_id)) {
                    prober.record(ProbeResult::Outdated);
                }
            });
        }
    }

    fn record(&self, result: ProbeResult) {
        *lock(&self.last_result) = Some((result, Instant::now()));
    }
}
