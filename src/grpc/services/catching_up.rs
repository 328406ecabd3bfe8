//! Whether a node that has just started still has to catch up with a cluster that runs without it.
//!
//! Both probes of Conveyor's operator ask for one health name, and its pods start one after the other. That name must
//! pass without a quorum, or the next pod would never start. But a rolling update must not stop the next pod while this
//! one lags.

use std::time::{Duration, Instant};

use crate::node::RaftNode;
use crate::proto::StatusResponse;
use crate::proto::member_status::Answer;
use crate::state_machine::StateMachine;
use crate::types::LogIndex;

/// The operator's liveness probe begins 30 s after the start, and restarts the pod after three failures.
const LONGEST: Duration = Duration::from_secs(30);
/// How long to wait for the answers of the peers.
const PEER_TIMEOUT: Duration = Duration::from_millis(500);

/// Decides whether a node that has just started is still behind its cluster.
#[derive(Debug)]
pub(super) struct CatchingUp {
    /// None once the node has caught up.
    until: Option<Instant>,
    /// The first commit index that a peer with a leader reported. A busy cluster is always a little further.
    goal: Option<LogIndex>,
}

impl CatchingUp {
    pub(crate) fn since(start: Instant) -> Self {
        Self {
            until: Some(start + LONGEST),
            goal: None,
        }
    }

    /// Asks the peers, as long as that can matter.
    pub(crate) async fn lags<S: StateMachine>(&mut self, node: &RaftNode<S>) -> bool {
        if self.is_over(Instant::now()) {
            return false;
        }
        let all = node.status_of_all(PEER_TIMEOUT).await;
        let all = all.into_iter().filter_map(|member| match member.answer? {
            Answer::Status(status) => Some(status),
            Answer::Unreachable(_) => None,
        });
        let (own, peers): (Vec<_>, Vec<_>) = all.partition(|it| it.node_id == node.id());
        own.first().is_some_and(|own| self.judge(own, &peers))
    }

    fn is_over(&self, now: Instant) -> bool {
        self.until.is_none_or(|until| now >= until)
    }

    fn judge(&mut self, own: &StatusResponse, peers: &[StatusResponse]) -> bool {
        let led = peers.iter().filter(|peer| knows_leader(peer));
        let Some(commit) = led.map(|peer| peer.commit_index).max() else {
            return false;
        };
        let goal = *self.goal.get_or_insert(commit);
        let lags = !knows_leader(own) || own.repairing || own.applied_index < goal;
        if !lags {
            self.until = None;
        }
        lags
    }
}

fn knows_leader(status: &StatusResponse) -> bool {
    status.leader_id != 0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(leader_id: u64, index: LogIndex) -> StatusResponse {
        StatusResponse {
            leader_id,
            commit_index: index,
            applied_index: index,
            ..StatusResponse::default()
        }
    }

    #[test]
    fn a_node_lags_only_while_a_reached_peer_reports_a_leader() {
        let start = Instant::now();
        let mut node = CatchingUp::since(start);
        assert!(!node.judge(&at(0, 5), &[]), "the first pod");
        assert!(!node.judge(&at(0, 5), &[at(0, 9)]), "no quorum yet");
        assert!(
            node.judge(&at(0, 9), &[at(0, 0), at(3, 9)]),
            "not found yet"
        );
        assert!(node.judge(&at(3, 8), &[at(3, 20)]));
        assert!(!node.judge(&at(3, 8), &[at(0, 20)]), "the quorum is lost");
        assert!(!node.is_over(start) && node.is_over(start + LONGEST));
        assert!(!node.judge(&at(3, 9), &[at(3, 30)]));
        assert!(node.is_over(start), "later lags do not count");
    }
}
