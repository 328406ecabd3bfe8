//! Quarantine: a replica whose state machine stopped at an entry that it cannot apply, or because its state differs.
//!
//! Votes, acknowledgements and commits rest on the log alone (sections 5.2 to 5.4), so it continues with
//! those, and a poisoned command costs no quorum. The driver refuses what needs the state: responses,
//! reads, snapshots. The replica leads only if no other voter can: it campaigns later, and transfers
//! leadership to any voter whose state machine works. If all have stopped it must lead, or the entry that
//! skips the poisoned one could never be committed.

use super::{Change, RaftCore, RaftRole, ReplicaState};
use crate::types::{LogIndex, Micros, Timeouts};

/// Additional election timeouts before it campaigns.
const EXTRA_TIMEOUTS: Timeouts = Timeouts(4);

impl RaftCore {
    pub(super) fn quarantine(&mut self, now: Micros, index: LogIndex) {
        self.quarantined = Some(index);
        if self.role == RaftRole::Follower {
            self.restart_election_timer(now);
        }
    }

    /// The entry at which the state machine stopped.
    pub(crate) fn quarantined(&self) -> Option<LogIndex> {
        self.quarantined
    }

    /// A replica whose state machine has stopped or is importing could answer no command, so others campaign first.
    pub(super) fn campaign_delay(&self) -> Micros {
        if self.quarantined.is_some() || self.importing().is_some() {
            EXTRA_TIMEOUTS * self.settings.election_timeout_max
        } else {
            0
        }
    }

    /// The last committed entry below every skip in the log that is not among the `known` ones.
    pub(crate) fn last_applicable(&self, known: &[LogIndex]) -> LogIndex {
        let newest = self.configuration().into_iter();
        let uncommitted = newest.flat_map(|newest| newest.skipped.iter()).filter(|index| !known.contains(index));
        let first = uncommitted.min().map_or(LogIndex::MAX, |index| index - 1);
        self.commit.min(first)
    }

    /// The applied index for answers to heartbeats. A state machine that stops has undone the earlier entries of its
    /// batch too, so its true index would not tell the leader where it stopped.
    pub(super) fn applied_for_leader(&self) -> LogIndex {
        let before_stop = self.quarantined.map_or(0, |index| index.saturating_sub(1));
        let applied = if self.is_importing { 0 } else { self.applied };
        applied.max(before_stop)
    }

    /// Whether a reachable member holds the entry at which this leader has stopped, and has neither applied it nor
    /// stopped.
    pub(crate) fn is_stop_pending_at_a_peer(&self, now: Micros) -> bool {
        let Some(index) = self.quarantined.filter(|_| self.is_leader()) else {
            return false;
        };
        let mut reachable = self.others.iter().filter_map(|who| self.active_peer(now, *who));
        reachable.any(|peer| {
            peer.match_index >= index
                && matches!(peer.applied, Some((applied, ReplicaState::Member)) if applied < index)
        })
    }

    /// Why an entry must not be skipped, if so. A replica that has applied it would diverge.
    pub(super) fn skip_refusal(&self, now: Micros, change: &Change) -> Option<&'static str> {
        let Change::Skip(index) = change else {
            return None;
        };
        if self.quarantined != Some(*index) {
            return Some("the leader's state machine has not stopped at that entry");
        }
        if self.configurations.iter().any(|(at, _)| at == index) {
            return Some("that entry is an upgrade, which later commands need: mend the program");
        }

        let mut reachable = self.others.iter().filter_map(|who| self.active_peer(now, *who));
        if reachable.clone().any(|peer| peer.applied.is_some_and(|(applied, _)| applied >= *index)) {
            return Some(
                "a member has applied that entry, so the others can too: mend them, or remove that member first",
            );
        }
        // The snapshot of such a member may hold the entry.
        if reachable.any(|peer| peer.may_be_importing() && peer.match_index >= *index) {
            return Some("a member may be importing that entry: try again once it has finished, or shut it down");
        }

        // A skip needs a quorum of replicas that have stopped without applying the entry.
        let stopped = Some((index.saturating_sub(1), ReplicaState::Quarantined));
        let quorum = self.is_quorum_with(|peer| peer.applied == stopped);
        (!quorum).then_some("no majority is known to have stopped at it; try again in a moment")
    }
}
