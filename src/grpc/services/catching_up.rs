//! Whether a node that has just started still has to catch up with a cluster that runs without it.
//!
//! Both probes of Conveyor's operator ask for one health name, and its pods start one after the other. That name must
//! pass without a quorum, or the next pod would never start. But a rolling update must not stop the next pod while this
//! one lags.

use std::time::{Duration, Instant};

use crate::node::AnyNode;
use crate::proto::MemberStatus;
use crate::proto::member_status::Answer;

/// The operator's liveness probe begins 30 s after the start, and restarts the pod after three failures.
const LONGEST: Duration = Duration::from_secs(30);
/// How long to wait for the answers of the peers.
const PEER_TIMEOUT: Duration = Duration::from_millis(500);

/// Decides whether a node that has just started is still behind its cluster.
#[derive(Debug)]
pub(super) struct CatchingUp {
    /// None once the node has caught up, or its time is over.
    until: Option<Instant>,
}

impl CatchingUp {
    pub(crate) fn since(start: Instant) -> Self {
        Self { until: Some(start + LONGEST) }
    }

    /// Whether the node has not caught up although there is a leader. Asks the peers if it knows of none itself.
    pub(crate) async fn lags(&mut self, node: &AnyNode) -> bool {
        let caught_up = || node.standing().caught_up && !node.status().repairing;
        if self.is_over(Instant::now(), caught_up) {
            return false;
        }
        node.leader_id().is_some() || node.status_of_all(PEER_TIMEOUT).await.iter().any(knows_leader)
    }

    fn is_over(&mut self, now: Instant, caught_up: impl FnOnce() -> bool) -> bool {
        self.until.take_if(|until| now >= *until || caught_up());
        self.until.is_none()
    }
}

fn knows_leader(member: &MemberStatus) -> bool {
    matches!(&member.answer, Some(Answer::Status(status)) if status.leader_id != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn catching_up_ends_for_good_with_its_success_or_its_time() {
        let start = Instant::now();
        assert!(CatchingUp::since(start).is_over(start + LONGEST, || false));
        let mut node = CatchingUp::since(start);
        let over = [false, true, false].map(|caught_up| node.is_over(start, || caught_up));
        assert_eq!(over, [false, true, true]);
    }
}
