//! Snapshots: sent to empty peers and to those whose next entry was compacted away, and installed in place of a log
//! that is too far behind (section 7).
//!
//! The core decides which peer gets one and whether one may be installed. The driver handles the files and
//! chunks.

use std::sync::Arc;

use super::interface::{SnapshotInput, SnapshotMark};
use super::message::{Message, SnapshotAck, SnapshotChunk, SnapshotOffer, SnapshotStatus};
use super::peer::{Peer, Progress};
use super::{Configuration, Event, Output, RaftCore, RaftRole};
use crate::types::{Backoff, Incarnation, LogId, LogIndex, Micros, NodeId, ReplicaId, TermRuns, WriteId};

/// Simultaneous transfers to peers.
const MAX_TRANSFERS: usize = 2;
/// Each offer without an answer doubles the wait, at most this many times.
const MAX_DOUBLINGS: u32 = 5;

/// A snapshot that is being installed. Meanwhile nothing else changes the log, and nothing is committed.
#[derive(Clone, Debug)]
struct Install {
    from: ReplicaId,
    mark: SnapshotMark,
    genesis: Incarnation,
    configuration: (LogIndex, Arc<Configuration>),
}

#[derive(Clone, Debug, Default)]
pub(super) struct Snapshots {
    stored: Option<SnapshotMark>,
    /// The replica has a durable state, even if no snapshot of it can be sent at the moment.
    has_state: bool,
    install: Option<Install>,
}

impl Snapshots {
    pub(super) fn new(stored: Option<SnapshotMark>) -> Self {
        Self { stored, has_state: stored.is_some(), install: None }
    }

    fn store(&mut self, mark: SnapshotMark) {
        self.stored = Some(mark);
        self.has_state = true;
    }

    pub(super) fn is_installing(&self) -> bool {
        self.install.is_some()
    }
}

impl Peer {
    /// How long to wait for an answer. A chunk may take longer than an election timeout to arrive.
    fn answer_timeout(&self, shortest: Micros) -> Micros {
        Backoff::doubling(shortest, MAX_DOUBLINGS).micros(self.snapshot_offers.saturating_sub(1))
    }
}

impl RaftCore {
    pub(super) fn on_snapshot_input(&mut self, input: SnapshotInput, out: &mut Vec<Output>) {
        match input {
            SnapshotInput::Stored(Some(mark)) => self.snapshots.store(mark),
            SnapshotInput::Stored(None) => self.withdraw_snapshot(),
            SnapshotInput::StoreSynced => self.snapshots.has_state = true,
            SnapshotInput::Compacted(start) => {
                self.log.compact(start);
                self.compact_configurations(start.index);
            }
            SnapshotInput::Took { from, id, next_offset, status } => {
                let ack = self.snapshot_ack(id, next_offset, status);
                self.reply(from.node, ack, out);
            }
            SnapshotInput::Received { from, mark, genesis, configuration } => {
                self.received(Install { from, mark, genesis, configuration }, out)
            }
            SnapshotInput::Restored { mark, done } => self.restored(mark, done, out),
        }
    }

    // ---- sending ----

    /// A peer needs entries from before the [replication start](Self::replication_start).
    pub(super) fn offer_snapshot(&mut self, now: Micros, to: NodeId, out: &mut Vec<Output>) {
        let receiving = |peer: &&Peer| peer.snapshot_sent().is_some();
        let transfers = self.peers.values().filter(receiving).count();
        let shortest = self.snapshot_timeout();
        let Some(mark) = self.snapshots.stored else {
            return;
        };
        let Some(peer) = self.peers.get_mut(&to) else {
            return;
        };

        if transfers < MAX_TRANSFERS {
            peer.snapshot_offers = peer.snapshot_offers.saturating_add(1);
            let until = now + peer.answer_timeout(shortest);
            peer.progress = Progress::Snapshot { mark, until };
            out.push(Output::OfferSnapshot { to, mark });
        } else {
            // The peer waits for a free transfer, and not this leader for its answer.
            peer.note_answer();
        }
    }

    /// The stored snapshot cannot be sent any more. Its receivers get the next one at once, and the failed transfer
    /// does not lengthen their timeouts.
    fn withdraw_snapshot(&mut self) {
        let Some(mark) = self.snapshots.stored.take() else {
            return;
        };
        for peer in self.peers.values_mut() {
            if peer.snapshot_sent() == Some(mark) {
                peer.snapshot_offers = peer.snapshot_offers.saturating_sub(1);
                peer.probe();
            }
        }
    }

    fn snapshot_timeout(&self) -> Micros {
        2 * self.settings.election_timeout_max
    }

    pub(super) fn on_snapshot_ack(&mut self, now: Micros, from: ReplicaId, ack: SnapshotAck, out: &mut Vec<Output>) {
        let last = self.log.last().index;
        let shortest = self.snapshot_timeout();
        let Some(peer) = self.replying_peer(now, from, ack.term, ack.incarnation, out) else {
            return;
        };
        peer.last_contact = now;
        peer.note_answer();

        let Some(mark) = peer.snapshot_sent().filter(|mark| mark.id == ack.id) else {
            return;
        };

        let mut until = now + peer.answer_timeout(shortest);
        match ack.status {
            SnapshotStatus::Receiving => {
                out.push(Output::SendChunks { to: from.node, id: ack.id, offset: ack.next_offset })
            }
            SnapshotStatus::Installed if mark.last.index <= last => {
                peer.matched(mark.last.index);
                if peer.repairing {
                    // The peer ends its repair with an append, even if it lacks no entry.
                    peer.probe();
                }
                return;
            }
            SnapshotStatus::Damaged => out.push(Output::CheckSnapshot { mark }),
            // A later offer will hardly do better: wait longer.
            SnapshotStatus::Refused => until += 10 * shortest,
            _ => {}
        }
        peer.progress = Progress::Snapshot { mark, until };
    }

    /// The snapshot that this leader is sending to a peer.
    pub(crate) fn snapshot_for(&self, node: NodeId) -> Option<SnapshotMark> {
        let leads = self.role == RaftRole::Leader;
        self.peers.get(&node).filter(|_| leads).and_then(Peer::snapshot_sent)
    }

    /// Peers are sent only the entries after this index.
    ///
    /// Once there is a snapshot, an empty peer gets that even if the log is whole. No member applies the entries that
    /// its snapshot covers again, so the program may have lost the ability to.
    pub(crate) fn replication_start(&self) -> LogIndex {
        self.log_start().index.max(self.snapshots.has_state.into())
    }

    /// Whether the next entry for a peer of this leader can reach it only in a snapshot.
    pub(crate) fn needs_snapshot(&self, node: NodeId) -> bool {
        let behind = |peer: &Peer| peer.prev_index() < self.replication_start();
        self.role == RaftRole::Leader && self.peers.get(&node).is_some_and(behind)
    }

    // ---- receiving ----

    pub(super) fn on_snapshot_offer(
        &mut self,
        now: Micros,
        from: ReplicaId,
        offer: SnapshotOffer,
        out: &mut Vec<Output>,
    ) {
        if !self.may_receive(now, from, offer.term, offer.id, out) {
            return;
        }
        if self.log_covers(offer.last) {
            let mark = SnapshotMark { last: offer.last, id: offer.id };
            self.ack_covered(from, mark, out);
        } else {
            out.push(Output::TakeOffer { from, offer });
        }
    }

    pub(super) fn on_snapshot_chunk(
        &mut self,
        now: Micros,
        from: ReplicaId,
        chunk: SnapshotChunk,
        out: &mut Vec<Output>,
    ) {
        if self.may_receive(now, from, chunk.term, chunk.id, out) {
            out.push(Output::TakeChunk { from, chunk });
        }
    }

    /// Whether the sender is the leader and no other snapshot is being installed.
    fn may_receive(&mut self, now: Micros, from: ReplicaId, term: u64, id: u128, out: &mut Vec<Output>) -> bool {
        let leads = self.accept_leader(now, from.node, term, out);
        let status = match &self.snapshots.install {
            _ if self.failed => return false,
            _ if !leads => SnapshotStatus::StaleTerm,
            Some(install) if install.mark.id == id => SnapshotStatus::Installing,
            Some(_) => SnapshotStatus::Busy,
            None => return true,
        };
        let ack = self.snapshot_ack(id, 0, status);
        self.reply(from.node, ack, out);
        false
    }

    /// Whether the log holds everything that a snapshot covers, so that it need not be installed.
    fn log_covers(&self, last: LogId) -> bool {
        last.index <= self.commit || self.log.term_at(last.index) == Some(last.term)
    }

    /// The log holds the snapshot's entries, which are committed: only the commit index moves.
    fn ack_covered(&mut self, from: ReplicaId, mark: SnapshotMark, out: &mut Vec<Output>) {
        let SnapshotMark { last, id } = mark;
        if self.log.term_at(last.index).is_some_and(|term| term != last.term) {
            let text = format!("the leader's snapshot {last} differs from the committed log here");
            return self.fail_for_other_history(&text, out);
        }
        self.verified = self.verified.max(last.index);
        self.advance_commit(last.index, out);
        let ack = self.snapshot_ack(id, 0, SnapshotStatus::Installed);
        let after = self.write_covering(last.index);
        self.send(from.node, ack, after, out);
    }

    fn received(&mut self, install: Install, out: &mut Vec<Output>) {
        let from = install.from;
        let mark = install.mark;
        let refuse = |core: &Self, status, out: &mut Vec<Output>| {
            let ack = core.snapshot_ack(mark.id, 0, status);
            core.reply(from.node, ack, out);
        };

        if self.snapshots.is_installing() {
            return refuse(self, SnapshotStatus::Busy, out);
        }
        if !self.genesis.is_none() && install.genesis != self.genesis {
            return refuse(self, SnapshotStatus::Refused, out);
        }
        if self.log_covers(mark.last) {
            return self.ack_covered(from, mark, out);
        }

        self.snapshots.install = Some(install);
        refuse(self, SnapshotStatus::Installing, out);
        out.push(Output::Restore { mark });
    }

    fn restored(&mut self, mark: SnapshotMark, done: bool, out: &mut Vec<Output>) {
        let Some(install) = self.snapshots.install.take_if(|install| install.mark == mark) else {
            return;
        };
        if !done {
            let ack = self.snapshot_ack(mark.id, 0, SnapshotStatus::Refused);
            return self.reply(install.from.node, ack, out);
        }
        if self.role == RaftRole::Leader {
            let text = format!("this leader lacks the committed entry {}", mark.last);
            return self.fail(text, out);
        }

        self.digests.forget_own();
        let after = self.install(&install, out);
        self.snapshots.store(mark);
        let ack = self.snapshot_ack(mark.id, 0, SnapshotStatus::Installed);
        self.send(install.from.node, ack, Some(after), out);
    }

    /// Replaces the whole log: it does not hold the snapshot's last entry (figure 13).
    fn install(&mut self, install: &Install, out: &mut Vec<Output>) -> WriteId {
        let last = install.mark.last;
        if self.genesis.is_none() {
            self.genesis = install.genesis;
            let genesis = Some(install.genesis);
            self.persist(out, |write| write.genesis = genesis);
        }

        // Pending writes are of entries that are gone now.
        self.durable = self.durable.min(self.commit);
        for (_, end) in &mut self.writes {
            *end = (*end).min(self.commit);
        }

        self.log = TermRuns::new(last, last.index, Vec::new());
        let id = self.begin_write();
        out.push(Output::Install { id, last });

        // A snapshot holds committed entries only, so they all match the leader's log.
        self.verified = self.verified.max(last.index);
        self.applied = self.applied.max(last.index);
        self.advance_commit(last.index, out);
        self.replace_configurations(install, out);
        id
    }

    /// The snapshot's configuration replaces all others. The event is sent even if the index is
    /// the same: the one before may have been an uncommitted one of a deposed leader.
    fn replace_configurations(&mut self, install: &Install, out: &mut Vec<Output>) {
        let (index, configuration) = install.configuration.clone();
        self.configurations = vec![(index, Arc::clone(&configuration))];
        self.configuration_changed();
        out.push(Output::Event(Event::Configured { index, configuration }));
    }

    /// Forgets the configurations before the log's start but the newest, which is still in force.
    fn compact_configurations(&mut self, start: LogIndex) {
        let below = self.configurations.partition_point(|(index, _)| *index <= start);
        self.configurations.drain(..below.saturating_sub(1));
    }

    fn snapshot_ack(&self, id: u128, next_offset: u64, status: SnapshotStatus) -> Message {
        Message::SnapshotAck(SnapshotAck {
            term: self.hard.term,
            incarnation: self.me.incarnation,
            id,
            next_offset,
            status,
        })
    }

    /// Whether a snapshot is being installed.
    pub(crate) fn is_installing(&self) -> bool {
        self.snapshots.is_installing()
    }

    /// The log begins after this entry.
    pub fn log_start(&self) -> LogId {
        self.log.snapshot()
    }
}
