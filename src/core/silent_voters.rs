//! A leader changes the voters only if those that it hears are a quorum afterwards.
//!
//! A configuration takes effect when it is appended. If its quorum needs a lost voter, nothing is committed any more,
//! not even a change that would undo it. The same holds for a voter that is heard and stores nothing, which only the
//! driver can find out.

use super::RaftCore;
use super::change::Change;
use super::configuration::{Configuration, MemberInfo};
use super::interface::ChangeError;
use super::peer::Peer;
use crate::types::{LogIndex, Micros, NodeId, ReplicaId};

/// How long voters have to answer before a change is refused, beyond two heartbeats and their round trip.
const ANSWER_TIME: Micros = 1_000_000;
/// How long a voter that lacks entries may store none and still count, where disks and links are fast.
const STORE_TIME: Micros = 2_000_000;

impl RaftCore {
    /// Refuses a configuration that the voters which have answered lately could not commit.
    pub(super) fn check_quorum_of(&self, now: Micros, next: &Configuration) -> Result<(), ChangeError> {
        if !self.missing_voters(now, next, |_| true).is_empty() {
            return Err(ChangeError::Invalid("the voters that answer would be no quorum after this change"));
        }
        // A new leader counts the start of its term as a contact with every member.
        let awaited = self.missing_voters(now, next, |peer| peer.state.is_some());
        awaited.is_empty().then_some(()).ok_or(ChangeError::Busy)
    }

    /// The voters that have answered no heartbeat sent from `since` on, if a change would leave no quorum without them.
    /// It is empty for a change that is refused for another reason.
    pub(crate) fn silent_voters(
        &self,
        now: Micros,
        since: Micros,
        expected: Option<LogIndex>,
        changes: &[Change],
    ) -> Vec<NodeId> {
        let answered = |peer: &Peer| peer.latency.heartbeat_sent >= since;
        let next = self.next_configuration(now, expected, changes);
        next.map_or(Vec::new(), |next| self.missing_voters(now, &next, answered))
    }

    /// How long a change may wait for [silent voters](Self::silent_voters).
    pub(crate) fn time_for_voters(&self) -> Micros {
        let slowest = self.peers.values().map(|peer| self.allowance_for(peer)).max();
        ANSWER_TIME + 2 * self.settings.heartbeat_interval + slowest.unwrap_or(0)
    }

    /// How long a voter that lacks entries may store none before a change stops counting on it.
    pub(crate) fn time_to_store(&self, now: Micros) -> Micros {
        STORE_TIME.max(self.settings.election_timeout_max) + self.allowance_for_commit(now)
    }

    /// Whether `next` takes the vote from a voter that works, and has no quorum without the `failed` and the `doubtful`
    /// voters. To take it from a failed voter makes nothing worse, and is the way out if all disks are full.
    pub(crate) fn rests_on(&self, now: Micros, next: &Configuration, failed: &[NodeId], doubtful: &[NodeId]) -> bool {
        let works = |who: ReplicaId| {
            let is_recent = |peer| self.has_answered_lately(now, peer);
            let answers = who == self.me || self.counted_peer(who).is_some_and(is_recent);
            answers && !failed.contains(&who.node)
        };
        let stays = |who| next.incoming.iter().any(|voter| voter.replica == who);
        let loses_vote = |who| !stays(who) || next.is_displaced(who);
        let counts = |who: ReplicaId| works(who) && !next.is_displaced(who) && !doubtful.contains(&who.node);
        let mut voters = self.configuration().into_iter().flat_map(|current| &current.incoming);
        voters.any(|voter| works(voter.replica) && loses_vote(voter.replica)) && !next.is_quorum(counts)
    }

    fn has_answered_lately(&self, now: Micros, peer: &Peer) -> bool {
        let horizon = now.saturating_sub(self.settings.election_timeout_max);
        peer.last_contact + self.allowance_for(peer) >= horizon
    }

    /// The voters of `next` that are not heard, unless it has a quorum without them or leaves the voters as they are.
    fn missing_voters(&self, now: Micros, next: &Configuration, answered: impl Fn(&Peer) -> bool) -> Vec<NodeId> {
        let is_recent = |peer: &&Peer| self.has_answered_lately(now, peer);
        let is_heard = |who: ReplicaId| {
            let peer = self.counted_peer(who).filter(is_recent);
            !next.is_displaced(who) && (who == self.me || peer.is_some_and(&answered))
        };
        let voters = || next.incoming.iter().chain(&next.outgoing).map(|voter| voter.replica);
        let was_displaced = |who| self.configuration().is_some_and(|current| current.is_displaced(who));
        let displaces = voters().any(|who| next.is_displaced(who) && !was_displaced(who));
        if next.outgoing.is_empty() && !displaces || next.is_quorum(is_heard) {
            return Vec::new();
        }
        let mut missing: Vec<_> = voters().filter(|who| !is_heard(*who)).map(|who| who.node).collect();
        missing.sort_unstable();
        missing.dedup();
        missing
    }
}

impl Configuration {
    /// Whether a learner has the node id of this voter. Members then connect to the learner instead.
    fn is_displaced(&self, voter: ReplicaId) -> bool {
        let displaces = |learner: &MemberInfo| learner.replica.node == voter.node && learner.replica != voter;
        self.learners.iter().any(displaces)
    }
}
