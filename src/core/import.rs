//! A replica whose store on disk is importing a snapshot.
//!
//! The replica's log already continues from the snapshot, so it could win an election, but it answers no command until
//! the import ends. It therefore campaigns later, and hands over if it wins. It tells its leader that it has applied
//! nothing, so that it is not chosen as a successor. It still reports `Member`, since `Quarantined` counts towards a
//! skip.

use super::{RaftCore, ReplicaState};
use crate::types::{LogIndex, Micros, NodeId};

impl RaftCore {
    /// The snapshot that was just installed has yet to be imported into the store.
    pub(crate) fn begin_import(&mut self, now: Micros) {
        self.is_importing = true;
        self.restart_election_timer(now);
    }

    /// The last entry of the snapshot that is being imported.
    pub(super) fn importing(&self) -> Option<LogIndex> {
        self.is_importing.then_some(self.applied)
    }

    /// Whether the voter that a requested transfer would go to has yet to apply what only a snapshot holds.
    pub(crate) fn target_lacks_snapshot(&self, now: Micros, to: Option<NodeId>) -> bool {
        let target = self.best_voter(now, |node, _| to.is_none_or(|to| to == node));
        let start = self.replication_start();
        self.is_leader()
            && target.is_some_and(|(_, peer)| peer.state == Some(ReplicaState::Member) && peer.applied_index() < start)
    }

    pub(super) fn on_applied(&mut self, index: LogIndex) {
        if index >= self.applied {
            self.applied = index;
            self.is_importing = false;
        }
    }
}
