//! The voters that answer heartbeats and store nothing, on which a change of members must not rest.
//!
//! Only evidence counts against a voter: it reports that its log has no room, or it lacks entries and has stored none
//! for seconds. A voter that is merely slow or far behind still commits in the end.

use std::time::Duration;

use tokio::sync::oneshot::{self, error::TryRecvError};

use crate::core::Change;
use crate::network::{Forward, ForwardOutcome, Forwarded, RaftNetwork};
use crate::node::driver::{Driver, Now};
use crate::node::health::{NO_ROOM, lacks_room};
use crate::types::{LogIndex, Micros, NodeId};
use crate::wal::Medium;
use crate::wire::query::ROOM_QUERY;

/// What the other voters have said about their room since a change was requested.
#[derive(Default)]
pub(super) struct RoomReports {
    asked: bool,
    pending: Vec<(NodeId, oneshot::Receiver<Forwarded>)>,
    full: Vec<NodeId>,
}

impl RoomReports {
    fn collect(&mut self) {
        self.pending.retain_mut(|(node, answer)| {
            let answer = answer.try_recv();
            if let Ok(Ok(ForwardOutcome::Applied { response, .. })) = &answer
                && response == NO_ROOM
            {
                self.full.push(*node);
            }
            matches!(answer, Err(TryRecvError::Empty))
        });
    }

    fn awaits(&self, node: NodeId) -> bool {
        !self.asked || self.pending.iter().any(|(voter, _)| *voter == node)
    }
}

impl<M: Medium, N: RaftNetwork> Driver<M, N> {
    /// The voters that store nothing, if the quorum would need them after a change that was requested `at` that time.
    /// None while that is not known.
    pub(super) fn needed_failed_disks(
        &mut self,
        now: Now,
        at: Micros,
        expected: Option<LogIndex>,
        changes: &[Change],
        reports: &mut RoomReports,
    ) -> Option<Vec<NodeId>> {
        let Ok(next) = self.core.next_configuration(now.mono, expected, changes) else {
            // The core refuses it.
            return Some(Vec::new());
        };

        reports.collect();
        let me = self.context.me.node;
        let waited = now.mono.saturating_sub(at);
        let answer_time = self.core.time_for_voters();
        let limit = self.core.time_to_store(now.mono);
        let voters = self.core.configuration().into_iter().flat_map(|current| &current.incoming);
        let voters: Vec<_> = voters.map(|voter| voter.replica.node).collect();

        let mut failed = Vec::new();
        let mut doubtful = Vec::new();
        for &node in &voters {
            let (full, stalled_for) = if node == me {
                let facts = facts!(self, now);
                (lacks_room(&facts), self.health.disk.silent_for(&facts))
            } else {
                let stalled_for = self.health.progress.follower_stalled_for(node);
                (reports.full.contains(&node), stalled_for)
            };
            let may_report = node != me && waited < answer_time && reports.awaits(node);
            if full || stalled_for >= limit {
                failed.push(node);
            } else if may_report || stalled_for > waited {
                doubtful.push(node);
            }
        }

        if !self.core.rests_on(now.mono, &next, &failed, &doubtful) {
            return Some(Vec::new());
        }

        // The other voters are asked about their room only once for each change.
        if !std::mem::replace(&mut reports.asked, true) {
            for voter in voters.into_iter().filter(|voter| *voter != me) {
                let (reply, answer) = oneshot::channel();
                let reply = move |answer| drop(reply.send(answer));
                let timeout = Duration::from_micros(answer_time);
                self.query(voter, Forward::query(ROOM_QUERY, timeout, reply));
                reports.pending.push((voter, answer));
            }
        }

        doubtful.is_empty().then_some(failed)
    }
}
