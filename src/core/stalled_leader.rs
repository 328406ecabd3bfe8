//! A leader that cannot replicate or write, while another voter could do better.
//!
//! The leader's heartbeats may arrive and keep the followers from electing another leader while its entries do not,
//! so that nothing commits.
//!
//! What counts is whether a peer *answers* on the data stream or, for a snapshot, on the bulk stream. Any
//! answer shows that both directions work: a peer that is slow, full or busy says so, and would be no
//! better for another leader. A transport that makes progress with a long transfer counts as an answer.
//! The leader steps down once so many peers are silent that no quorum is left.
//!
//! A leader whose disk stalls gives up the lead if the other voters can elect one of them and commit
//! without its disk, and their disks are clearly faster. Otherwise its proposals would get an unknown
//! outcome for nothing: it waits.

use super::peer::{Peer, Progress};
use super::stretch::MAX_STRETCH;
use super::{Output, RaftCore, RaftRole};
use crate::types::{LogIndex, Micros, NodeId, Timeouts};

/// Election timeouts without an answer. Entries are sent again after each.
const UNANSWERED_TIMEOUTS: Timeouts = Timeouts(10);
/// Another disk is better if it is faster by this factor. Equal disks differ, since a write needs one to three syncs.
const BETTER_FACTOR: u64 = 4;

impl Peer {
    /// Notes since when the peer has lacked entries without answering.
    pub(super) fn note_lag(&mut self, now: Micros, last: LogIndex) {
        if self.match_index >= last {
            self.unanswered_since = None;
        } else {
            self.unanswered_since.get_or_insert(now);
        }
    }

    /// The peer answered on its data or bulk stream.
    pub(super) fn note_answer(&mut self) {
        self.unanswered_since = None;
    }
}

impl RaftCore {
    /// The highest index for which a leader lacks no disk but its own. A sole voter lacks no other for any index.
    pub(crate) fn held_by_others(&self) -> LogIndex {
        if !self.is_leader() {
            return 0;
        }
        self.quorum_value(LogIndex::MAX, |peer| peer.match_index)
    }

    /// The transport makes progress: another leader would wait as long for the answer.
    pub(super) fn on_transport_progress(&mut self, now: Micros, node: NodeId, epoch: u64) {
        let peer = self.peers.get_mut(&node).filter(|peer| peer.data == Some(epoch));
        if let Some(since) = peer.and_then(|peer| peer.unanswered_since.as_mut()) {
            *since = now;
        }
    }

    /// Steps down if no quorum answers, and lets the other voters campaign first.
    pub(super) fn step_down_if_stalled(&mut self, now: Micros, out: &mut Vec<Output>) {
        let longest = self.settings.election_timeout_max;
        let horizon = now.saturating_sub(UNANSWERED_TIMEOUTS * longest);
        let silent = |peer: &Peer| peer.unanswered_since.is_some_and(|since| since <= horizon);
        let replicates = self.is_quorum_with(|peer| !silent(peer));
        if self.role == RaftRole::Leader && !replicates {
            self.step_down(now, "no quorum answers what it replicates", out);
            self.election_deadline = now + 2 * longest;
        }
    }

    /// Whether the other voters could do without this leader's disk, which stalls.
    pub(super) fn quorum_has_better_disks(&mut self, now: Micros) -> bool {
        self.time_peers(now);
        let works = |who| {
            let peer = self.active_peer(now, who);
            peer.is_some_and(|peer| self.has_better_disk(now, peer))
        };
        self.configuration().is_some_and(|all| all.is_quorum(works))
    }

    /// A peer's disk is better if it holds an entry that this one has not written, and was quick about it. A slow disk
    /// is still better than one that hangs.
    pub(super) fn has_better_disk(&self, now: Micros, peer: &Peer) -> bool {
        let waited = self.stall_limit() + now.saturating_sub(self.stall_reported_at);
        let took = peer.latency.store_time_so_far(now);
        let faster = waited >= (BETTER_FACTOR * took).min(2 * MAX_STRETCH);
        peer.match_index > self.durable && peer.progress == Progress::Replicate && faster
    }
}
