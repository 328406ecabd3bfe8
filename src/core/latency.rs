//! How long a peer takes to answer a heartbeat and to store an entry, as its leader measures it.

use crate::types::{LogIndex, Micros, Timeouts};

/// A slow write is remembered for this long, since a throttled disk is fast now and then.
const PEAK_LASTS: Micros = 10_000_000;
/// The most timeouts that an append waits longer for a slow disk. A peer whose disk then hangs must be probed, and say
/// so, well before its leader takes the silence for a broken link.
const DISK_TIMEOUTS: Timeouts = Timeouts(3);

/// The measurements of one peer in one term.
#[derive(Clone, Debug, Default)]
pub(super) struct Latency {
    /// When the newest answered heartbeat was sent.
    pub(super) heartbeat_sent: Micros,
    /// The shortest round trip of a heartbeat, which is that of the network without a queue.
    pub(super) least_round_trip: Option<Micros>,
    /// What the leader adds to its timeouts for the round trip to this peer, once that is known.
    pub(super) allowance: Option<Micros>,
    /// The entry that was timed last, and since when the peer has lacked it if it still does.
    timed: LogIndex,
    lacks_since: Option<Micros>,
    /// How long the last acknowledged one of those entries took.
    took: Micros,
    /// The peer has connected anew or lacks earlier entries, so the next of those entries waits behind all that it has
    /// missed.
    pub(super) catches_up: bool,
    /// The longest recent time until an entry was acknowledged, and when that was measured.
    pub(super) store_time: Micros,
    measured_at: Micros,
}

impl Latency {
    /// The round trip of an answered heartbeat, unless a later one was answered before.
    pub(super) fn round_trip(&mut self, now: Micros, sent_at: Micros) -> Option<Micros> {
        (sent_at > self.heartbeat_sent && sent_at <= now).then(|| {
            let took = now - sent_at;
            self.heartbeat_sent = sent_at;
            self.least_round_trip = Some(self.least_round_trip.map_or(took, |least| least.min(took)));
            took
        })
    }

    /// Times one entry after another. This is done at ticks, so that commands do not pay for it.
    pub(super) fn time_entries(&mut self, now: Micros, matched: LogIndex, last: LogIndex) {
        if self.lacks_since.is_none() && last > self.timed {
            self.timed = last;
            self.lacks_since = Some(now);
        }
        if let Some(since) = self.lacks_since.take_if(|_| matched >= self.timed) {
            let took = now - since;
            if took >= self.store_time || now > self.measured_at + PEAK_LASTS {
                self.store_time = took;
                self.measured_at = now;
            }
            // An idle cluster would never replace the time of catching up.
            let caught_up = std::mem::take(&mut self.catches_up);
            self.took = if caught_up { 0 } else { took };
        }
    }

    /// How long an append may go unanswered. It may arrive just after a sync has begun, and then waits for two.
    pub(super) fn append_timeout(&self, timeout: Micros) -> Micros {
        let is_slow = self.took > timeout / 4;
        let for_disk = if is_slow { 2 * self.took } else { 0 };
        timeout + self.allowance.unwrap_or(0) + for_disk.min(DISK_TIMEOUTS * timeout)
    }

    /// How long the peer takes at present to reach the end of the leader's log.
    pub(super) fn lag(&self, now: Micros) -> Micros {
        self.took.max(self.lacks_since.map_or(0, |since| now - since))
    }

    /// The longest recent time for an entry. Until the first one is acknowledged, that is the time it has taken so far.
    pub(super) fn store_time_so_far(&self, now: Micros) -> Micros {
        if self.measured_at == 0 { self.lag(now) } else { self.store_time }
    }

    /// Time in which the peer does not answer says nothing about its disk. The entry is timed anew once it answers.
    pub(super) fn skip_entry(&mut self) {
        if self.lacks_since.take().is_some() {
            self.timed = 0;
        }
    }
}
