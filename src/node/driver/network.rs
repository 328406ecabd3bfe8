//! Messages to and from the peers.

use std::sync::Arc;

use bytes::Bytes;

use super::{Cause, Driver, Now, protocol_log};
use crate::config::limits;
use crate::core::{AppendEntries, Class, Configuration, EntrySummary, Input, Message, PeerHello};
use crate::entry::EntryBatch;
use crate::network::{NetworkEvent, RaftNetwork, SendOutcome};
use crate::node::events::NodeEvent;
use crate::node::proposal::trace;
use crate::types::{AdviceKind, LogIndex, NodeId, ReplicaId};
use crate::wal::Medium;

/// The entries that a follower keeps while its disk stalls, as they are stored: a leader's whole window with its
/// padding, and that of the next leader.
const KEPT_IN_STALL: u64 = 2 * limits::MAX_INFLIGHT as u64;
/// The same with large commands, since a window may end with one.
const LARGE_KEPT_IN_STALL: u64 = KEPT_IN_STALL + 2 * limits::MAX_LARGE_FRAME as u64;

impl<M: Medium, N: RaftNetwork> Driver<M, N> {
    /// A message that the network does not take is lost; the core sends it again after a timeout.
    pub(super) fn send(&mut self, to: NodeId, message: &Message, body: &[Bytes]) {
        if matches!(message, Message::TimeoutNow(_)) {
            // The receiver may be elected although it hears this leader.
            self.context.set_lease(None);
        }
        if protocol_log::is_notable(message) {
            protocol_log::sent(self.context.me.node, to, message);
            self.health.incidents.note_sent(&self.core, to, message);
        }
        let _ = self.network.send(to, message, body);
    }

    pub(super) fn replicate(
        &mut self,
        now: Now,
        to: NodeId,
        mut append: AppendEntries,
        last: LogIndex,
        max_bytes: usize,
    ) {
        let first = append.prev.index + 1;
        let last = last.min(append.prev.index + u64::from(limits::MAX_FRAME_ENTRIES));
        let seq = append.seq;

        let read = if first <= last {
            let Some(read) = self.log.try_read(to, first, last, max_bytes).transpose() else {
                return self.fetch_for(now, to, &append);
            };
            Some(read)
        } else {
            None
        };
        let (runs, end, bytes) = match read {
            None => (Vec::new(), append.prev.index, 0),
            Some(Ok(read)) => (read.runs, read.last, read.bytes),
            Some(Err(error)) => {
                // A leader that cannot read its log must not lead.
                return self.fail(now, format!("cannot read entries for node {to}: {error}"));
            }
        };

        append.count = (end - append.prev.index) as u32;
        let outcome = self.network.send(to, &Message::Append(append), &runs);
        let sent = (outcome == SendOutcome::Sent).then_some((end, bytes));
        self.feed(now, Input::Replicated { to, seq, sent });
    }

    /// Has the entries of an append read from the disk. The core waits for them as it does for
    /// room in the peer's queue.
    fn fetch_for(&mut self, now: Now, to: NodeId, append: &AppendEntries) {
        let inbox = Arc::clone(&self.context.inbox);
        let epoch = append.epoch;
        let resume = move || inbox.deliver(&mut vec![NetworkEvent::Writable { node: to, epoch }]);
        self.log.fetch(to, append.prev.index + 1, resume);
        self.feed(now, Input::Replicated { to, seq: append.seq, sent: None });
    }

    /// Handles an event, unless it is an append that has to wait for room. Refusing that would make the leader send a
    /// large entry again. To the core, the wait is a delay in the network, which reads little more meanwhile.
    pub(super) fn receive(&mut self, now: Now, event: NetworkEvent) {
        if self.context.options.large_commands
            && let Some(bytes) = append_bytes(&event)
            && (!self.kept_appends.is_empty() || self.prepares_room_for(bytes))
        {
            return self.kept_appends.push_back(event);
        }
        self.network_event(now, event);
    }

    /// Handles the kept appends that have room now, or will get none.
    pub(super) fn resume_appends(&mut self, now: Now) {
        while let Some(bytes) = self.kept_appends.front().and_then(append_bytes)
            && !self.prepares_room_for(bytes)
            && let Some(append) = self.kept_appends.pop_front()
        {
            self.network_event(now, append);
        }
    }

    /// Whether so many bytes do not fit now, and the log is working on that. If its disk is full or hangs, the leader
    /// has to hear of it.
    fn prepares_room_for(&self, bytes: usize) -> bool {
        bytes > self.log.ready_bytes()
            && !self.log.fits_largest_entry()
            && !self.log.has_shortage()
            && !self.core.is_out_of_room()
            && !self.core.failed()
    }

    fn network_event(&mut self, now: Now, event: NetworkEvent) {
        match event {
            NetworkEvent::Message { from, message, entries, chunk, .. } => {
                self.message(now, from, message, &entries, &chunk);
            }
            NetworkEvent::Up { peer, class, epoch, facts } => {
                let stated = facts.facts;
                // A founder sends no new hello once it has its configuration.
                if !stated.blank || self.context.joins {
                    self.membership.discovery.met_member(now, peer.node);
                }
                let hello = PeerHello {
                    blank: stated.blank,
                    abstains: stated.abstains,
                    repairing: stated.repairing,
                    genesis: stated.genesis,
                    knows_level: stated.knows_level,
                    peer_address: stated.peer_address,
                    client_endpoint: stated.client_endpoint,
                };
                let up = Input::PeerUp { peer, class, epoch, hello };
                self.stream_changed(now, peer.node, up);
                if class == Class::Bulk {
                    self.bulk_is_up(now, peer.node);
                }
            }
            NetworkEvent::Down { node, class, epoch, reason } => {
                tracing::debug!(node, ?class, epoch, reason, "a stream ended");
                self.stream_changed(now, node, Input::PeerDown { node, class, epoch });
            }
            NetworkEvent::Writable { node, epoch } => {
                self.step(now, Input::Writable { node, epoch }, Cause::Other);
            }
            NetworkEvent::GetsThrough { node, epoch } => {
                self.step(now, Input::GetsThrough { node, epoch }, Cause::Other);
            }
            NetworkEvent::Forward { from, forward } => self.receive_forwarded(now, from, forward),
        }
    }

    /// Tells the core that a stream began or ended, and listeners if that changes whether the peer is connected.
    fn stream_changed(&mut self, now: Now, node: NodeId, change: Input) {
        let connected = |this: &Self| this.core.peer(node).is_some_and(|peer| peer.connected);
        let before = connected(self);
        self.step(now, change, Cause::Other);
        // The peer may have come back with another program.
        self.next_status = now.mono;
        match (before, connected(self)) {
            (false, true) => self.context.emit(NodeEvent::PeerUp { node }),
            (true, false) => self.context.emit(NodeEvent::PeerDown { node }),
            _ => {}
        }
    }

    pub(super) fn message(
        &mut self,
        now: Now,
        from: ReplicaId,
        message: Message,
        entries: &EntryBatch,
        chunk: &[Bytes],
    ) {
        let configurations = entries
            .configurations()
            .iter()
            .map(|entry| Configuration::decode(&entry.payload).map(|read| (entry.id.index, Arc::new(read))));
        let configurations: Vec<_> = match configurations.collect() {
            Ok(configurations) => configurations,
            Err(error) => {
                tracing::error!(%from, %error, "a configuration cannot be read: it may be of a newer release");
                return;
            }
        };

        let known = self.core.packed_support();
        // A leader may repeat entries of a version that a snapshot has replaced here.
        let mut new = configurations.iter().filter(|(index, _)| *index > self.core.commit());
        if let Some(why) = new.find_map(|(_, read)| self.context.machine.check_versions(read.versions(), known).err()) {
            return self.step(now, Input::Fail { reason: why.to_string() }, Cause::Other);
        }

        if let Message::AppendAck(ack) = &message {
            trace::acknowledged(self.context.me.node, from, ack);
        }
        if let Message::Heartbeat(_) = message {
            // The leader compares itself with the answer, which must not be as old as the last turn.
            let index = self.context.applied_index();
            self.feed(now, Input::Applied { index });
        }
        if protocol_log::is_notable(&message) {
            protocol_log::received(self.context.me.node, from.node, &message);
            self.health.incidents.note_received(now.mono, from.node, &message);
        }

        let summary = EntrySummary {
            first: entries.first(),
            count: entries.count(),
            terms: entries.terms().to_vec(),
            configurations,
            fits: self.has_room_for(entries.unpacked_len()),
        };
        let input = Input::Message { from, message, entries: summary };
        let cause = match message {
            Message::SnapshotChunk(_) => Cause::Chunk(chunk),
            _ => Cause::Entries(entries),
        };
        self.step(now, input, cause);

        if message.term() == self.core.term() {
            self.health.progress.note_message(now.mono, &message);
        }
        if let Message::Heartbeat(_) = message {
            if self.core.is_blank() {
                // This node was added, although its first snapshot may take long.
                self.context.advise(AdviceKind::LeftOut, None);
            }
            self.resume_early_offer(now);
        }
    }

    /// Whether this node takes so many bytes of entries from its leader now.
    fn has_room_for(&self, bytes: usize) -> bool {
        let waiting = || self.log.stored_bytes(self.log.durable(), self.log.last().index);
        let kept = if self.context.options.large_commands { LARGE_KEPT_IN_STALL } else { KEPT_IN_STALL };
        bytes <= self.log.ready_bytes() && (!self.health.disk.stalls() || waiting() + bytes as u64 <= kept)
    }

    pub(super) fn announce_facts(&mut self) {
        self.local_facts.repairing = self.core.announces_repair();
        self.local_facts.blank = self.core.is_blank() && !self.local_facts.repairing;
        self.local_facts.abstains = self.core.abstains();
        self.local_facts.genesis = self.core.genesis();
        self.local_facts.knows_level = self.core.packed_support();
        self.local_facts.needs_level = self.core.feature_level();
        self.local_facts.meta_seq = self.log.meta_seq();
        self.network.set_local(&self.local_facts);
    }
}

/// The bytes of entries in an event that is an append.
fn append_bytes(event: &NetworkEvent) -> Option<usize> {
    match event {
        NetworkEvent::Message { message: Message::Append(_), entries, .. } => Some(entries.unpacked_len()),
        _ => None,
    }
}
