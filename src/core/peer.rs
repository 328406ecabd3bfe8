//! A peer: its streams, and the leader's tracking of its log.

use super::interface::{PeerHello, Settings, SnapshotMark};
use super::latency::Latency;
use super::message::{Class, ReplicaState};
use super::window::{Inflight, Window};
use crate::types::{LogIndex, Micros, ReplicaId};

/// How a leader sends to a peer. Every state but `Replicate` has a timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    /// The last matching entry is unknown: one append at a time.
    Probe {
        /// Number and deadline of the pending probe.
        outstanding: Option<(u64, Micros)>,
    },
    /// The logs match up to `next - 1` as far as sent: appends are pipelined.
    Replicate,
    /// The peer is empty, or its next entry was compacted away: a snapshot is being sent (section 7).
    Snapshot {
        /// The snapshot.
        mark: SnapshotMark,
        /// Every answer extends this deadline. After it the peer is probed again.
        until: Micros,
    },
}

/// A peer. The streams survive a change of roles; the leader's tracking is reset with each term.
#[derive(Clone, Debug)]
pub(super) struct Peer {
    /// Epochs of the open streams.
    pub(super) control: Option<u64>,
    pub(super) data: Option<u64>,
    /// The replica at the other end, which may be another incarnation than the member's.
    pub(super) answered: Option<ReplicaId>,
    pub(super) hello: PeerHello,
    /// The peer's log is under repair: the peer is tracked and counts towards no quorum.
    pub(super) repairing: bool,
    /// Numbers of the next append and heartbeat in their epochs.
    pub(super) data_seq: u64,
    pub(super) control_seq: u64,
    /// The peer has durably stored the leader's log up to this index, so it counts towards the commit of those entries.
    /// Only acknowledgements raise it. It returns to 0 with a new term, another incarnation or a repair of the peer's
    /// log, and never falls otherwise.
    pub(super) match_index: LogIndex,
    /// The first entry of the next append; at least 1. While the leader probes, it is a guess that conflicts lower. In
    /// `Replicate` it is above `match_index`, and the entries between the two are in flight.
    pub(super) next: LogIndex,
    pub(super) progress: Progress,
    pub(super) window: Window,
    pub(super) latency: Latency,
    /// Set after a timeout: from the append of this number on, appends carry no entries.
    pub(super) empty_since: Option<u64>,
    /// The last entry that was in flight at that timeout, or in a large probe, until the peer has said whether it holds
    /// it. Otherwise 0.
    pub(super) sent_upto: LogIndex,
    /// The send queue was full; wait until the transport reports room.
    pub(super) refused: bool,
    /// The newest round of reads that it confirmed in this term.
    pub(super) read_round: u64,
    /// The peer refuses votes until then, by this node's clock; 0 without a promise.
    pub(super) lease_until: Micros,
    /// The current round of a learner that is being promoted: its last index and its start.
    pub(super) catch_up_goal: LogIndex,
    pub(super) catch_up_began: Micros,
    /// Time of the last reply in this term.
    pub(super) last_contact: Micros,
    /// The peer's state as of the last reply in this term.
    pub(super) state: Option<ReplicaState>,
    /// The peer's applied index, and its state at that time, from the last answer to a heartbeat in this term.
    pub(super) applied: Option<(LogIndex, ReplicaState)>,
    /// The leader's last index at the first such answer on this stream. No version rises before the peer has applied
    /// it.
    pub(super) must_apply: Option<LogIndex>,
    /// Since when it has lacked entries and answered only heartbeats.
    pub(super) unanswered_since: Option<Micros>,
    /// Snapshot offers since it last accepted entries.
    pub(super) snapshot_offers: u32,
    /// The highest commit index that it was sent, and when a heartbeat is to tell it a higher one.
    pub(super) told_commit: LogIndex,
    pub(super) notice_at: Option<Micros>,
}

impl Default for Peer {
    fn default() -> Self {
        Self {
            control: None,
            data: None,
            answered: None,
            hello: PeerHello::default(),
            repairing: false,
            data_seq: 0,
            control_seq: 0,
            match_index: 0,
            next: 1,
            progress: Progress::Probe { outstanding: None },
            window: Window::default(),
            latency: Latency::default(),
            empty_since: None,
            sent_upto: 0,
            refused: false,
            read_round: 0,
            lease_until: 0,
            catch_up_goal: 0,
            catch_up_began: 0,
            last_contact: 0,
            state: None,
            applied: None,
            must_apply: None,
            unanswered_since: None,
            snapshot_offers: 0,
            told_commit: 0,
            notice_at: None,
        }
    }
}

impl Peer {
    pub(super) fn link_up(&mut self, peer: ReplicaId, class: Class, epoch: u64, hello: PeerHello) {
        if self.answered.is_some_and(|before| before != peer) {
            // Acknowledgements and promises of another incarnation are void.
            self.start_term(self.next, 0);
            self.repairing = false;
        }
        if hello.repairing {
            self.record_state(ReplicaState::Repairing);
        }
        if class == Class::Control || hello.knows_level != self.hello.knows_level {
            // The peer may run another program now.
            self.must_apply = None;
        }

        self.answered = Some(peer);
        self.hello = hello;
        match class {
            Class::Control => {
                self.control = Some(epoch);
                self.control_seq = 0;
            }
            Class::Data => {
                self.data = Some(epoch);
                self.data_seq = 0;
                // The peer may have moved, so its answer times are measured anew.
                self.window = Window::default();
                self.latency.catches_up = true;
                if self.hello.repairing {
                    // A second repair may have lost what it acknowledged after the first one.
                    self.start_term(self.next, self.last_contact);
                }
                self.probe();
            }
            Class::Bulk => {}
        }
    }

    pub(super) fn link_down(&mut self, class: Class, epoch: u64) {
        match class {
            Class::Control if self.control == Some(epoch) => self.control = None,
            Class::Data if self.data == Some(epoch) => {
                self.data = None;
                self.probe();
            }
            _ => {}
        }
    }

    /// Resets the tracking for a new term: try just after the leader's last entry (section 5.3).
    pub(super) fn start_term(&mut self, next: LogIndex, now: Micros) {
        self.match_index = 0;
        self.last_contact = now;
        self.state = None;
        self.applied = None;
        self.must_apply = None;
        self.unanswered_since = None;
        self.snapshot_offers = 0;
        self.refused = false;
        self.read_round = 0;
        self.lease_until = 0;
        self.catch_up_goal = 0;
        self.latency = Latency::default();
        self.told_commit = 0;
        self.notice_at = None;
        self.probe_at(next);
    }

    /// No answer came in time. The entries may be lost, or wait for a slow link or disk, where sending them again would
    /// only add to the queue. So the next append is an empty probe behind the last one that was sent. The peer
    /// acknowledges it once all of them are durable, or says where its log ends.
    pub(super) fn time_out(&mut self) {
        if self.progress == Progress::Replicate {
            self.sent_upto = self.next - 1;
            self.next = self.match_index + 1;
        }
        self.progress = Progress::Probe { outstanding: None };
        self.window.give_up();
        self.empty_since.get_or_insert(self.data_seq);
        self.refused = false;
    }

    /// Forgets what was sent, for example after the stream was closed, and probes again.
    pub(super) fn probe(&mut self) {
        if self.progress == Progress::Replicate {
            self.next = self.match_index + 1;
        }
        self.probe_at(self.next);
        self.refused = false;
    }

    /// The peer could not append: probes again, but not before `until`.
    pub(super) fn back_off(&mut self, until: Micros) {
        self.probe();
        self.progress = Progress::Probe { outstanding: Some((self.data_seq, until)) };
    }

    /// Like [`back_off`](Self::back_off), but earlier appends may still be acknowledged: on a slow disk a refusal
    /// overtakes every acknowledgement.
    pub(super) fn wait_while_busy(&mut self, until: Micros) {
        self.time_out();
        self.empty_since = None;
        self.progress = Progress::Probe { outstanding: Some((self.data_seq, until)) };
    }

    /// Probes from `next` on: the logs differ at the last probe.
    pub(super) fn probe_at(&mut self, next: LogIndex) {
        self.next = next;
        self.progress = Progress::Probe { outstanding: None };
        self.window.clear();
        self.empty_since = None;
        self.sent_upto = 0;
    }

    /// As [`probe_at`](Self::probe_at). If the probe was behind appends that had timed out or were refused, the peer
    /// may hold the first of them, and will acknowledge those once they are durable.
    pub(super) fn probe_after_conflict(&mut self, next: LogIndex) {
        let earlier = (self.sent_upto > 0).then(|| self.window.clone());
        self.probe_at(next);
        if let Some(window) = earlier {
            self.window = window;
            self.window.give_up();
        }
    }

    /// An append with entries up to `last` was sent, of a log that ends at `end`.
    pub(super) fn sent(&mut self, append: Inflight, (last, end): (LogIndex, LogIndex), retry_at: Micros) {
        match &mut self.progress {
            Progress::Probe { outstanding } => *outstanding = Some((append.seq, retry_at)),
            Progress::Replicate => {
                debug_assert!(self.next > self.match_index);
                self.next = last + 1;
            }
            Progress::Snapshot { .. } => {}
        }
        self.window.sent(append, last < end);
    }

    /// A probe with a large entry usually times out. The next one then asks for that entry, so that it is not sent
    /// twice.
    pub(super) fn note_large_append(&mut self, last: LogIndex) {
        if matches!(self.progress, Progress::Probe { .. }) {
            self.sent_upto = last;
        }
    }

    pub(super) fn matched(&mut self, index: LogIndex) {
        self.match_index = self.match_index.max(index);
        self.next = self.next.max(self.match_index + 1);
        self.progress = Progress::Replicate;
        self.empty_since = None;
        self.sent_upto = 0;
        self.snapshot_offers = 0;
    }

    /// A late answer to an append that had timed out. It is valid, since it is of this stream and term.
    /// Entries are sent again once an empty probe is answered: then no older append is pending.
    pub(super) fn matched_late(&mut self, seq: u64, index: LogIndex) {
        if !self.window.answered_late(seq) {
            return;
        }
        let probes = matches!(self.progress, Progress::Probe { .. });
        if probes && self.empty_since.is_some_and(|first| seq >= first) {
            return self.matched(index);
        }
        self.match_index = self.match_index.max(index);
        self.next = self.next.max(self.match_index + 1);
    }

    /// The entry that the next append follows.
    pub(super) fn prev_index(&self) -> LogIndex {
        self.sent_upto.max(self.next - 1)
    }

    /// What it has reported as applied in this term, or 0.
    pub(super) fn applied_index(&self) -> LogIndex {
        self.applied.map_or(0, |(index, _)| index)
    }

    /// A member that has just joined reports the same for a moment.
    pub(super) fn may_be_importing(&self) -> bool {
        self.applied == Some((0, ReplicaState::Member))
    }

    /// The snapshot that is being sent to it.
    pub(super) fn snapshot_sent(&self) -> Option<SnapshotMark> {
        match self.progress {
            Progress::Snapshot { mark, .. } => Some(mark),
            _ => None,
        }
    }

    /// When the next append may be sent, and its limit on entry bytes. None if that depends on anything
    /// but time.
    pub(super) fn send_window(&self, end: LogIndex, settings: &Settings) -> Option<(Micros, usize)> {
        let due = match self.progress {
            Progress::Probe { outstanding } => outstanding.is_none(),
            Progress::Snapshot { .. } => false,
            Progress::Replicate => self.next <= end,
        };
        let room = self.window.room(settings)?;
        (due && !self.refused).then_some((self.window.next_send_at(), room))
    }

    /// When the pending appends or the snapshot time out.
    pub(super) fn answer_deadline(&self, timeout: Micros) -> Option<Micros> {
        match self.progress {
            Progress::Probe { outstanding } => outstanding.map(|(_, until)| until),
            Progress::Snapshot { until, .. } => Some(until),
            Progress::Replicate => {
                let since = self.window.unanswered_since();
                since.map(|since| since + self.latency.append_timeout(timeout))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The peer may have truncated them since, as a follower of another leader.
    #[test]
    fn acknowledgements_of_an_earlier_term_are_void() {
        let mut peer = Peer::default();
        peer.start_term(8, 1);
        peer.matched(7);
        assert_eq!((peer.match_index, peer.next), (7, 8));
        peer.start_term(12, 2);
        assert_eq!((peer.match_index, peer.next), (0, 12));
    }

    #[test]
    fn a_new_stream_has_its_own_pace() {
        let mut peer = Peer::default();
        let pace_after = |answer_time| {
            peer.link_up(ReplicaId::default(), Class::Data, 1, PeerHello::default());
            let (bytes, sent_at) = (0, 0);
            for seq in 0..2 {
                let append = Inflight { seq, bytes, sent_at };
                peer.window.sent(append, false);
            }
            peer.window.answered(answer_time, 0);
            peer.window.next_send_at()
        };
        assert_eq!([100, 1_600].map(pace_after), [2_000, 100]);
    }
}
