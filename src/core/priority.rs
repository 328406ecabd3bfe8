//! Election priorities: leadership moves to the voter with the highest priority.
//!
//! Elections ignore priorities. A leader transfers leadership to a voter of a higher priority that has
//! been ready to lead for some time, so that an unstable node moves leadership rarely.
//!
//! A transfer that fails late, or whose target cannot keep leadership, costs an election, which any voter may win. So
//! every voter counts the attempts, and the count outlasts the term.

use std::collections::BTreeMap;

use super::RaftCore;
use super::peer::Peer;
use crate::types::{Backoff, LogIndex, Micros, NodeId, ReplicaId, Term, Timeouts};

/// Election timeouts for which a voter must have been ready.
pub(super) const SETTLE_TIMEOUTS: Timeouts = Timeouts(10);
/// Each failed attempt doubles the wait, at most this many times.
pub(super) const MAX_DOUBLINGS: u32 = 6;
/// Election timeouts for which a preferred voter must lead before its attempts are forgotten.
pub(super) const PROVEN_TIMEOUTS: Timeouts = Timeouts(50);

/// The attempts to move leadership to voters of a higher priority than this replica's.
#[derive(Clone, Debug, Default)]
pub(super) struct Takeovers {
    /// The attempts of each voter since it last kept leadership.
    attempts: BTreeMap<NodeId, u32>,
    /// The term of the last campaign that was noted.
    term: Term,
    /// The candidate and the time of that campaign, if it was such an attempt.
    last: Option<(NodeId, Micros)>,
}

impl RaftCore {
    /// The preferred voter, once it has been ready for long enough. Its wait then begins again.
    pub(super) fn settled_preferred_voter(&mut self, now: Micros) -> Option<ReplicaId> {
        let Some(who) = self.preferred_leader(now) else {
            self.transfer.preferred = None;
            return None;
        };
        let since = match self.transfer.preferred {
            Some((before, since)) if before == who => since,
            _ => now,
        };
        self.transfer.preferred = Some((who, since));
        let attempts = self.takeovers.attempts.get(&who.node).copied();
        let wait = SETTLE_TIMEOUTS * self.settings.election_timeout_max;
        let is_settled = now - since >= Backoff::doubling(wait, MAX_DOUBLINGS).micros(attempts.unwrap_or(0));
        self.transfer.preferred.take_if(|_| is_settled).map(|_| who)
    }

    /// The voter of the highest priority above this node's that answers and could win in time,
    /// if no transfer or change of members is in progress.
    fn preferred_leader(&self, now: Micros) -> Option<ReplicaId> {
        let ready = |peer: &&Peer| self.can_win_in_time(now, peer) && self.has_caught_up(peer);
        let ready = self.preferred_voters().filter_map(|(priority, who)| {
            let peer = self.active_peer(now, who).filter(ready)?;
            self.priority_counts(now, who.node).then_some((priority, peer.match_index, who))
        });
        let (_, _, best) = ready.max()?;
        let idle = self.settled_configuration().is_some() && !self.is_transferring();
        idle.then_some(best)
    }

    /// The voters whose priority is above this node's, with that priority.
    pub(super) fn preferred_voters(&self) -> impl Iterator<Item = (u32, ReplicaId)> {
        let voters = self.configuration().map_or(&[][..], |all| &all.incoming);
        let own = voters.iter().find(|voter| voter.replica == self.me);
        let own = own.map_or(u32::MAX, |own| own.priority);
        voters.iter().filter(move |voter| voter.priority > own).map(|voter| (voter.priority, voter.replica))
    }

    /// Whether a peer could store its vote, which takes two syncs, within the time of a transfer. It need not hold all
    /// committed entries: while commands flow, only the fastest quorum does.
    pub(super) fn can_win_in_time(&self, now: Micros, peer: &Peer) -> bool {
        peer.data.is_some() && 2 * peer.latency.lag(now) < self.time_for_transfer(now, peer)
    }

    /// Whether a peer has applied the log that it found when it connected, as far as this node has. The goal is fixed,
    /// so that a distant peer reaches it while commands flow.
    fn has_caught_up(&self, peer: &Peer) -> bool {
        let goal = peer.must_apply.unwrap_or(LogIndex::MAX);
        peer.applied_index() >= goal.min(self.applied)
    }

    /// Counts an attempt to transfer leadership to `target`. Returns whether that is a preferred voter.
    pub(super) fn count_attempt(&mut self, target: ReplicaId) -> bool {
        let is_preferred = self.preferred_voters().any(|(_, who)| who == target);
        if is_preferred {
            let attempts = self.takeovers.attempts.entry(target.node).or_default();
            *attempts = MAX_DOUBLINGS.min(*attempts + 1);
        }
        is_preferred
    }

    /// Notes a campaign for the current term, which ends the term of the last takeover. That has succeeded if its
    /// voter has led for long, or hands leadership on by itself.
    pub(super) fn note_campaign(&mut self, now: Micros, candidate: ReplicaId, transfer: bool) {
        if std::mem::replace(&mut self.takeovers.term, self.hard.term) == self.hard.term {
            return;
        }
        let proven = PROVEN_TIMEOUTS * self.settings.election_timeout_max;
        if let Some((node, since)) = self.takeovers.last.take()
            && (transfer || now >= since + proven)
        {
            self.takeovers.attempts.remove(&node);
        }
        if transfer && self.count_attempt(candidate) {
            self.takeovers.last = Some((candidate.node, now));
        }
    }
}
