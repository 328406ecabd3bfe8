//! Tells the entries of a sole voter's log from those that its data directory has lost.
//!
//! A sole voter that starts from an old copy of its directory gives out the same terms and indexes again. Only their
//! log times differ.

use super::clock::Now;
use super::handle::RaftNode;
use crate::types::{LogIndex, Micros};

/// What the log of a node that has started as the sole voter can hold.
#[derive(Clone, Copy, Debug)]
pub(crate) struct History {
    /// The last index at the start.
    pub(crate) last_at_start: LogIndex,
    /// No later entry has an earlier log time.
    pub(crate) from_us: Micros,
    /// No entry has a later log time so far.
    pub(crate) until_us: Micros,
}

impl History {
    /// Whether an entry was committed in this cluster before the start, but is not in the log.
    pub(crate) fn has_lost(self, index: LogIndex, time_us: Micros) -> bool {
        index > self.last_at_start && !(self.from_us..=self.until_us).contains(&time_us)
    }
}

impl<S> RaftNode<S> {
    /// Returns `None` if the node has started with other voters, whose logs may be longer than its own.
    pub(crate) fn history(&self) -> Option<History> {
        let context = self.context();
        let (last_at_start, started_us) = context.sole_start?;
        let is_sole = self.membership().is_some_and(|(_, members)| members.is_quorum(|voter| voter == context.me));
        let now = Now::read(&context.clock);
        Some(History {
            last_at_start,
            // The clock may have been set back between the start and the election.
            from_us: started_us.min(now.wall.saturating_sub(now.mono)),
            until_us: if is_sole { now.wall.max(context.view.reached().time_us()) } else { Micros::MAX },
        })
    }
}

#[cfg(all(test, feature = "testing"))]
mod tests {
    use crate::router::{RouterCommand, RouterStateMachine};
    use crate::testing::TestCluster;

    #[tokio::test]
    async fn only_a_sole_voter_takes_an_earlier_entry_beyond_its_log_for_lost() {
        for voters in [1, 3] {
            let mut cluster = TestCluster::start(voters, |_| RouterStateMachine::new()).await;
            cluster.propose(RouterCommand::Noop).await.expect("applied");
            let before = cluster.leader().await.applied().summary();
            cluster.restart(1).await;
            cluster.propose(RouterCommand::Noop).await.expect("applied");
            let after = cluster.leader().await.applied().summary();

            let entries = [(before.id, before.time_us), (after.id, after.time_us), (after.id, before.time_us)];
            let history = cluster.node(1).history();
            let lost = history.map(|history| entries.map(|(id, time_us)| history.has_lost(id.index, time_us)));
            assert_eq!(lost, (voters == 1).then_some([false, false, true]));
        }
    }
}
