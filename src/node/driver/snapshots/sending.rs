//! Sending a snapshot: an offer, then a window of chunks, at a limited rate.

use std::collections::{BTreeMap, VecDeque};
use std::io;

use bytes::Bytes;

use super::Snapshots;
use crate::core::{Input, Message, SnapshotChunk, SnapshotInput, SnapshotMark, SnapshotOffer};
use crate::network::RaftNetwork;
use crate::node::apply::snapshotter::SnapshotJob;
use crate::node::driver::Cause;
use crate::node::driver::{Driver, Now};
use crate::node::metrics::transfers::Transfer;
use crate::snapshot::{ChunkWindow, REPLICA_FORMAT, SnapshotSum, StoredSnapshot};
use crate::types::{LogId, Micros, NodeId};
use crate::wal::Medium;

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
        if self.waiting.is_empty() {
            Micros::MAX
        } else {
            self.next_at
        }
    }
}

impl Snapshots {
    pub(super) fn send_waiting_chunks(&mut self, now: Now, on_disk: bool) {
        let sending = &mut self.sending;
        while sending.next_at <= now.mono
            && let Some(to) = sending.waiting.pop_front()
        {
            let Some(&mut (stored, ref mut window)) = sending.to.get_mut(&to) else {
                continue;
            };
            let export = self
                .store
                .export()
                .filter(|export| export.snapshot == stored);
            if on_disk && export.is_none() {
                continue;
            }
            let Some((offset, len)) = window.take() else {
                continue;
            };
            if window.is_open() {
                sending.waiting.push_back(to);
            }
            let time = len as u64 * 1_000_000 / self.options.send_bytes_per_second.max(1);
            sending.next_at = sending.next_at.max(now.mono.saturating_sub(CATCH_UP)) + time;
            (self.jobs)(SnapshotJob::Read {
                to,
                stored,
                export: export.cloned(),
                offset,
                len,
            });
        }
    }

    fn release_sent(&mut self, sent: StoredSnapshot, on_disk: bool) {
        // An export has no file.
        if !on_disk {
            self.drop_unless_needed(sent.last);
        }
    }
}

impl<M: Medium, N: RaftNetwork> Driver<M, N> {
    /// Offers a snapshot. If the bulk connection has to be dialled first, the offer is repeated once it is open.
    pub(in crate::node::driver) fn offer_snapshot(
        &mut self,
        now: Now,
        to: NodeId,
        mark: SnapshotMark,
    ) {
        let sent = self.snapshots.sending.to.get(&to).map(|(sent, _)| *sent);
        let export = self.snapshots.store.export().map(|export| export.snapshot);
        let known = sent.into_iter().chain(self.snapshots.stored).chain(export);
        let Some(stored) = known.into_iter().find(|stored| stored.mark() == mark) else {
            return;
        };
        let chunk = self.snapshots.options.chunk_bytes;
        let window = ChunkWindow::new(now.mono, stored.sum.len, chunk);
        if let Some((before, _)) = self.snapshots.sending.to.insert(to, (stored, window)) {
            // This offer replaces that of an older one.
            self.snapshots
                .release_sent(before, self.shared.machine.on_disk);
        }
        self.network.want_bulk(to, true);
        let offer = SnapshotOffer {
            term: self.core.term(),
            id: mark.id,
            last: mark.last,
            len: stored.sum.len,
            hash: stored.sum.hash,
            chunk,
            format: REPLICA_FORMAT,
        };
        self.send(to, &Message::SnapshotOffer(offer), &[]);
    }

    /// The bulk connection to a peer is open.
    pub(in crate::node::driver) fn bulk_is_up(&mut self, now: Now, to: NodeId) {
        if let Some(mark) = self.core.snapshot_for(to) {
            self.offer_snapshot(now, to, mark);
        }
    }

    pub(in crate::node::driver) fn send_chunks(
        &mut self,
        now: Now,
        to: NodeId,
        id: u128,
        offset: u64,
    ) {
        let sending = &mut self.snapshots.sending;
        let Some((_, window)) = sending
            .to
            .get_mut(&to)
            .filter(|(sent, _)| sent.sum.id() == id)
        else {
            return;
        };
        if !window.has_begun() {
            sending.next_at = sending.next_at.max(now.mono);
        }
        window.answered(now.mono, offset);
        self.snapshots
            .store
            .recipients
            .note_received(now.mono, to, offset);
        if window.is_open() && !sending.waiting.contains(&to) {
            sending.waiting.push_back(to);
        }
        self.snapshots
            .send_waiting_chunks(now, self.shared.machine.on_disk);
    }

    /// Sends a chunk that was read.
    pub(super) fn send_chunk(
        &mut self,
        to: NodeId,
        id: u128,
        offset: u64,
        bytes: io::Result<Bytes>,
    ) {
        if self.core.snapshot_for(to).is_none_or(|mark| mark.id != id) {
            return;
        }
        match bytes {
            Ok(bytes) => {
                let chunk = SnapshotChunk {
                    term: self.core.term(),
                    id,
                    offset,
                    crc: crc32fast::hash(&bytes),
                };
                self.snapshots.counters.chunks_sent += 1;
                self.send(to, &Message::SnapshotChunk(chunk), &[bytes]);
            }
            Err(error) => {
                let why = error.to_string();
                tracing::error!(node = self.shared.me.node, why, "a snapshot cannot be read");
                // The peer would drop the chunks behind this one.
                if let Some((_, window)) = self.snapshots.sending.to.get_mut(&to) {
                    window.close();
                }
                self.snapshots.wanted = true;
            }
        }
    }

    /// A peer reports that it received damaged data: checks this node's file. An export is checked as it is read.
    pub(in crate::node::driver) fn check_snapshot(&mut self, mark: SnapshotMark) {
        if !self.shared.machine.on_disk {
            (self.snapshots.jobs)(SnapshotJob::Check(mark.last));
        }
    }

    /// If the file is damaged, takes another snapshot and offers this one no more.
    pub(super) fn checked(&mut self, now: Now, last: LogId, sum: Option<SnapshotSum>) {
        let stored = self.snapshots.stored.filter(|stored| stored.last == last);
        if stored.is_some_and(|stored| sum != Some(stored.sum)) {
            tracing::error!(node = self.shared.me.node, %last, "the stored snapshot is damaged");
            self.snapshots.wanted = true;
            let none = SnapshotInput::Stored(None);
            self.step(now, Input::Snapshot(none), Cause::Other);
        }
    }

    /// Ends transfers that the core does not want any more.
    pub(super) fn end_transfers(&mut self) {
        let sending = &self.snapshots.sending.to;
        let ended = sending.iter().filter(|(to, (stored, _))| {
            self.core
                .snapshot_for(**to)
                .is_none_or(|mark| mark != stored.mark())
        });
        let ended: Vec<_> = ended.map(|(to, (stored, _))| (*to, *stored)).collect();
        for (to, stored) in ended {
            let has_it = self.core.peer(to);
            let has_it = has_it.is_some_and(|peer| peer.match_index >= stored.last.index);
            self.metrics.transfers.ended(if has_it {
                Transfer::Sent
            } else {
                Transfer::GivenUp
            });
            self.snapshots.sending.to.remove(&to);
            self.network.want_bulk(to, false);
            self.snapshots
                .release_sent(stored, self.shared.machine.on_disk);
        }
    }
}
