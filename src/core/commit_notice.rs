//! Tells followers of a commit without waiting for the next regular heartbeat.
//!
//! Every append carries the commit index, so a busy leader sends nothing more. If no append follows a commit within
//! [`LINGER`], the leader sends an extra heartbeat. A follower that forwarded a proposal also learns of the commit from
//! the answer.

use super::interface::Settings;
use super::peer::Peer;
use super::{Output, RaftCore, RaftRole};
use crate::types::{LogId, LogIndex, Micros};

/// How long a commit waits for an append to carry it, in microseconds. A caller that proposes one command after the
/// other has the next one there by then.
const LINGER: Micros = 500;

impl Peer {
    /// A message was sent that lets the peer commit up to `index`.
    pub(super) fn note_commit_sent(&mut self, index: LogIndex) {
        self.told_commit = self.told_commit.max(index);
        self.notice_at = None;
    }

    /// When the extra heartbeat is due. None while an append only waits for its time.
    fn notice_due(&self, end: LogIndex, settings: &Settings) -> Option<Micros> {
        let append_follows = || self.data.is_some() && self.send_window(end, settings).is_some();
        self.notice_at.filter(|_| self.control.is_some() && !append_follows())
    }

    /// Starts the wait for an append if the peer could commit more than it was told.
    pub(super) fn note_commit(&mut self, now: Micros, commit: LogIndex) {
        if commit.min(self.match_index) > self.told_commit {
            self.notice_at.get_or_insert(now + LINGER);
        }
    }
}

impl RaftCore {
    /// The leader has answered a forwarded proposal, so that entry and all before it are committed.
    pub(crate) fn learn_commit(&mut self, applied: LogId, out: &mut Vec<Output>) {
        // Only what was verified against the leader of that term is known to be its log.
        let follows = self.role == RaftRole::Follower && self.hard.term == applied.term;
        if follows && !self.failed && !self.snapshots.is_installing() {
            self.advance_commit(applied.index.min(self.verified), out);
        }
    }

    /// When the next extra heartbeat is due.
    pub(super) fn notice_deadline(&self) -> Micros {
        let end = self.log.last().index;
        let due = self.others.iter().filter_map(|member| {
            let peer = self.peers.get(&member.node)?;
            peer.notice_due(end, &self.settings).filter(|_| peer.answered == Some(*member))
        });
        due.min().unwrap_or(Micros::MAX)
    }

    /// Sends the extra heartbeats that are due.
    pub(super) fn send_commit_notices(&mut self, now: Micros, out: &mut Vec<Output>) {
        let end = self.log.last().index;
        for member in self.others().iter() {
            let Some(peer) = self.peers.get_mut(&member.node) else {
                continue;
            };
            if peer.notice_at.is_none_or(|at| at > now) {
                continue;
            }
            // If an append is still expected, the wait begins anew.
            peer.notice_at = Some(now + LINGER);
            if peer.answered == Some(*member) && peer.notice_due(end, &self.settings).is_some() {
                self.send_heartbeat(now, member.node, out);
            }
        }
    }
}
