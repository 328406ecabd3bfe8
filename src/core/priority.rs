//! Election priorities: leadership moves to the voter with the highest priority.
//!
//! Elections ignore priorities. A leader transfers leadership to a voter of a higher priority that has
//! been ready to lead for some time, so that an unstable node moves leadership rarely.

use super::peer::Peer;
use super::transfer::Transfer;
use super::{Output, RaftCore};
use crate::types::{Micros, ReplicaId};

/// Election timeouts for which a voter must have been ready.
const SETTLE_TIMEOUTS: Micros = 10;
/// Each failed attempt doubles the wait, at most this many times.
const MAX_DOUBLINGS: u32 = 6;

impl RaftCore {
    pub(super) fn tick_priority(&mut self, now: Micros, out: &mut Vec<Output>) {
        let preferred = self.preferred_leader(now);
        let Transfer { priority, .. } = &mut self.transfer;
        let Some(who) = preferred else {
            priority.ready = None;
            return;
        };
        let since = match priority.ready {
            Some((before, since)) if before == who => since,
            _ => now,
        };
        priority.ready = Some((who, since));
        let wait = SETTLE_TIMEOUTS * self.settings.election_timeout_max;
        if now - since >= wait << priority.attempts.min(MAX_DOUBLINGS) {
            priority.ready = None;
            priority.attempts += 1;
            self.begin_transfer(now, Some(who.node), out);
        }
    }

    /// The voter of the highest priority above this node's that answers and keeps up with the log,
    /// if no transfer or change of members is in progress.
    fn preferred_leader(&self, now: Micros) -> Option<ReplicaId> {
        let configuration = self.configuration()?;
        let voters = &configuration.incoming;
        let own = voters.iter().find(|voter| voter.replica == self.me)?;
        let preferred = voters.iter().filter(|voter| voter.priority > own.priority);
        let ready = |peer: &&Peer| self.keeps_up(now, peer);
        let ready = preferred.filter_map(|voter| {
            let peer = self.active_peer(now, voter.replica).filter(ready)?;
            Some((voter.priority, peer.match_index, voter.replica))
        });
        let (_, _, best) = ready.max()?;
        let idle = self.settled_configuration().is_some() && !self.is_transferring();
        idle.then_some(best)
    }

    /// Whether a peer could get the whole log within the time of a transfer. While commands flow, only the fastest
    /// quorum holds all committed entries.
    fn keeps_up(&self, now: Micros, peer: &Peer) -> bool {
        let stretch = self.allowance_for(peer) + self.allowance_for_commit(now);
        let is_close = peer.latency.lag(now) <= self.settings.election_timeout_max + stretch;
        peer.data.is_some() && (peer.match_index >= self.commit || is_close)
    }
}
