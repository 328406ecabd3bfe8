//! What a simulation checks after every burst: a leader's view of its peers against the peers themselves,
//! and the consistency of the replica's own memory.

use super::peer::Peer;
use super::{RaftCore, RaftRole};
use crate::types::{LogIndex, Micros, ReplicaId};

/// What a leader assumes about a peer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PeerView {
    pub(crate) who: ReplicaId,
    /// The peer durably holds the leader's log up to here.
    pub(crate) matched: LogIndex,
    /// The peer gives no vote until then, by the leader's clock; 0 without a promise.
    pub(crate) lease_until: Micros,
}

impl RaftCore {
    /// The leader's view of its peers; empty on a follower.
    pub(crate) fn peer_views(&self) -> impl Iterator<Item = PeerView> {
        let leads = self.role == RaftRole::Leader;
        let others = self.others.iter().filter(move |_| leads);
        others.filter_map(|who| {
            let peer = self.counted_peer(*who)?;
            Some(PeerView { who: *who, matched: peer.match_index, lease_until: peer.lease_until })
        })
    }

    /// This replica refuses votes until then, by its own clock.
    pub(crate) fn refuses_votes_until(&self) -> Micros {
        self.sticky_until
    }

    /// Whether the current term or vote is not durable yet.
    pub(crate) fn writes_term(&self) -> bool {
        self.term_write.is_some()
    }

    /// The index up to which this log is known to equal the current leader's.
    pub(crate) fn verified(&self) -> LogIndex {
        self.verified
    }

    /// The newest digest of the own state, and the newest that a quorum is known to have.
    pub(crate) fn newest_digests(&self) -> [(LogIndex, u128); 2] {
        [self.digests.own(), self.digests.agreed()]
    }

    /// A contradiction in this replica's memory, if there is one.
    pub(crate) fn contradiction(&self) -> Option<String> {
        let last = self.log.last().index;
        let leads = self.role == RaftRole::Leader;
        if self.verified > last {
            return Some(format!("verified {} of {last} entries", self.verified));
        }
        if !leads && self.reads.len() > 0 {
            return Some("holds pending reads and is no leader".to_owned());
        }
        if !leads && (self.is_transferring() || self.transfer.attempted) {
            return Some("transfers leadership and is no leader".to_owned());
        }

        let members = self.others.iter().filter(|_| leads);
        let mut wrong = members.filter_map(|who| match self.peers.get(&who.node) {
            Some(peer) => Some(format!("leads, and of {who} {}", peer.contradiction(last)?)),
            None => Some(format!("leads and knows nothing of {who}")),
        });
        wrong.next()
    }
}

impl Peer {
    fn contradiction(&self, last: LogIndex) -> Option<String> {
        let matched = self.match_index;
        let next = self.next;
        if matched > last || next > last + 1 || self.sent_upto > last {
            return Some(format!("counts {matched} and sends {next} next, of {last} entries"));
        }
        let sent: usize = self.window.appends().map(|append| append.bytes).sum();
        let counted = self.window.bytes();
        (sent != counted).then(|| format!("counts {counted} bytes in flight, sent are {sent}"))
    }
}
