//! Sending a snapshot: an offer, then a window of chunks, at a limited rate.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;

use bytes::Bytes;

use super::Snapshots;
use super::action::Action;
use super::backing::Backing;
use crate::core::{Message, RaftCore, SnapshotChunk, SnapshotInput, SnapshotMark, SnapshotOffer};
use crate::node::apply::snapshotter::SnapshotJob;
use crate::node::metrics::transfers::Transfer;
use crate::snapshot::{ChunkWindow, REPLICA_FORMAT, SnapshotSum, StoredSnapshot};
use crate::types::{LogId, Micros, NodeId};

/// A transfer that was held up, as by a late timer or a lost packet, may make up for this much time.
const CATCH_UP: Micros = 100_000;

/// Transfers in progress.
#[derive(Debug, Default)]
pub(super) struct Sending {
    /// The snapshot that each peer receives.
    to: BTreeMap<NodeId, (StoredSnapshot, ChunkWindow)>,
    /// The peers whose next chunk waits for the rate limit. They take turns.
    waiting: VecDeque<NodeId>,
    /// When the next chunk may be sent.
    next_at: Micros,
}

impl Sending {
    pub(super) fn len(&self) -> usize {
        self.to.len() + self.waiting.len()
    }

    pub(super) fn is_sent(&self, last: LogId) -> bool {
        self.to.values().any(|(sent, _)| sent.last == last)
    }

    pub(super) fn deadline(&self) -> Micros {
        if self.waiting.is_empty() { Micros::MAX } else { self.next_at }
    }
}

impl Snapshots {
    pub(super) fn send_waiting_chunks(&mut self, now: Micros) {
        let sending = &mut self.sending;
        while sending.next_at <= now
            && let Some(to) = sending.waiting.pop_front()
        {
            let Some(&mut (stored, ref mut window)) = sending.to.get_mut(&to) else {
                continue;
            };
            let export = match self.backing.store().map(|store| store.export()) {
                None => None,
                Some(Some(export)) if export.snapshot == stored => Some(Arc::clone(export)),
                // The export that this peer was being sent has ended.
                Some(_) => continue,
            };
            let Some((offset, len)) = window.take() else {
                continue;
            };

            if window.is_open() {
                sending.waiting.push_back(to);
            }
            let time = len as u64 * 1_000_000 / self.options.send_bytes_per_second.max(1);
            sending.next_at = sending.next_at.max(now.saturating_sub(CATCH_UP)) + time;
            self.actions.push(Action::Job(SnapshotJob::Read { to, stored, export, offset, len }));
        }
    }

    fn release_sent(&mut self, sent: StoredSnapshot) {
        // An export has no file.
        if let Backing::Files(_) = self.backing {
            self.drop_unless_needed(sent.last);
        }
    }

    /// Offers a snapshot. If the bulk connection has to be dialled first, the offer is repeated once it is open.
    pub(crate) fn offer(&mut self, core: &RaftCore, now: Micros, to: NodeId, mark: SnapshotMark) {
        let sent = self.sending.to.get(&to).map(|(sent, _)| *sent);
        let mut known = sent.into_iter().chain(self.backing.for_peers());
        let Some(stored) = known.find(|stored| stored.mark() == mark) else {
            return;
        };

        let chunk = self.options.chunk_bytes;
        let window = ChunkWindow::new(now, stored.sum.len, chunk);
        if let Some((before, _)) = self.sending.to.insert(to, (stored, window)) {
            // This offer replaces that of an older one.
            self.release_sent(before);
        }

        let offer = SnapshotOffer {
            term: core.term(),
            id: mark.id,
            last: mark.last,
            len: stored.sum.len,
            hash: stored.sum.hash,
            chunk,
            format: REPLICA_FORMAT,
        };
        self.actions.push(Action::WantBulk(to, true));
        self.actions.push(Action::Send(to, Message::SnapshotOffer(offer), None));
    }

    /// A peer has everything before `offset` of the snapshot `id`.
    pub(crate) fn send_chunks(&mut self, now: Micros, to: NodeId, id: u128, offset: u64) {
        let sending = &mut self.sending;
        let Some((_, window)) = sending.to.get_mut(&to).filter(|(sent, _)| sent.sum.id() == id) else {
            return;
        };
        if !window.has_begun() {
            sending.next_at = sending.next_at.max(now);
        }
        window.answered(now, offset);
        if let Backing::Store(store) = &mut self.backing {
            store.recipients.note_received(now, to, offset);
        }
        if window.is_open() && !sending.waiting.contains(&to) {
            sending.waiting.push_back(to);
        }
        self.send_waiting_chunks(now);
    }

    /// Sends a chunk that was read.
    pub(super) fn send_chunk(&mut self, core: &RaftCore, to: NodeId, id: u128, offset: u64, bytes: io::Result<Bytes>) {
        if core.snapshot_for(to).is_none_or(|mark| mark.id != id) {
            return;
        }

        match bytes {
            Ok(bytes) => {
                let chunk = Message::SnapshotChunk(SnapshotChunk {
                    term: core.term(),
                    id,
                    offset,
                    crc: crc32fast::hash(&bytes),
                });
                self.counters.chunks_sent += 1;
                self.actions.push(Action::Send(to, chunk, Some(bytes)));
            }
            Err(error) => {
                let why = error.to_string();
                tracing::error!(node = self.node, why, "a snapshot cannot be read");
                // The peer would drop the chunks behind this one.
                if let Some((_, window)) = self.sending.to.get_mut(&to) {
                    window.close();
                }
                self.wanted = true;
            }
        }
    }

    /// A peer reports that it received damaged data: checks this node's file. An export is checked as it is read.
    pub(crate) fn check(&mut self, mark: SnapshotMark) {
        if let Backing::Files(_) = self.backing {
            self.queue(SnapshotJob::Check(mark.last));
        }
    }

    /// If the file is damaged, takes another snapshot and offers this one no more.
    pub(super) fn checked(&mut self, last: LogId, sum: Option<SnapshotSum>) {
        let stored = self.backing.newest_file().filter(|stored| stored.last == last);
        if stored.is_some_and(|stored| sum != Some(stored.sum)) {
            tracing::error!(node = self.node, %last, "the stored snapshot is damaged");
            self.wanted = true;
            self.actions.push(Action::Step(SnapshotInput::Stored(None)));
        }
    }

    /// Ends transfers that the core does not want any more.
    pub(super) fn end_transfers(&mut self, core: &RaftCore) {
        let ended = self
            .sending
            .to
            .iter()
            .filter(|(to, (stored, _))| core.snapshot_for(**to).is_none_or(|mark| mark != stored.mark()));
        let ended: Vec<_> = ended.map(|(to, (stored, _))| (*to, *stored)).collect();
        for (to, stored) in ended {
            let has_it = core.peer(to).is_some_and(|peer| peer.match_index >= stored.last.index);
            self.transfers.ended(if has_it { Transfer::Sent } else { Transfer::GivenUp });
            self.sending.to.remove(&to);
            self.actions.push(Action::WantBulk(to, false));
            self.release_sent(stored);
        }
    }
}
