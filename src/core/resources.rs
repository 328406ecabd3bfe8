//! Resources that a replica holds for pending work; all zero once the cluster is idle.

use super::{RaftCore, RaftRole};

impl RaftCore {
    /// Each resource with its count. Only a leader tracks its peers.
    pub(crate) fn in_use(&self) -> [(&'static str, usize); 7] {
        let leads = self.role == RaftRole::Leader;
        let peers = || self.peers.values().filter(|_| leads);
        let (appends, bytes) =
            peers().fold((0, 0), |(appends, bytes), peer| (appends + peer.window.len(), bytes + peer.window.bytes()));
        let sent = peers().filter(|peer| peer.snapshot_sent().is_some()).count();
        [
            ("unacknowledged appends", appends),
            ("unacknowledged entry bytes", bytes),
            ("snapshots being sent", sent),
            ("reads that wait for a quorum", self.reads.len()),
            ("leadership transfers", usize::from(self.is_transferring())),
            ("snapshots being installed", usize::from(self.is_installing())),
            ("writes that are not durable", self.writes.len()),
        ]
    }
}
