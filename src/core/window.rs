//! The window of unacknowledged appends to one peer, and when the next one is sent.
//!
//! While an append is pending, new proposals are batched for the next one. The next append waits for the
//! answer to the one before, but at most for a fraction of the mean round trip: a near peer gets one large
//! append at a time, a distant one a pipeline. Under load the pipeline thins out, since large appends cost less
//! processor time. Entries that did not fit an append follow at once. After a timeout, the leader asks the peer
//! where its log ends before it sends any entry again.
//!
//! A peer stores an append only once all of it has arrived. So a distant peer gets a burst in small appends, and syncs
//! the first while the others travel. They grow with the bytes in flight, so that the window can still fill.

use std::collections::VecDeque;

use super::interface::Settings;
use crate::types::Micros;

/// New entries wait for a pending append for this fraction of the mean round trip.
const DEPTH: u64 = 16;
/// The least wait of new entries if the peer is near or busy, in microseconds. More appends would then cost more
/// wake-ups than they gain.
const PACE: Micros = 2_000;
/// A peer is near if it has ever answered in less than this time, in microseconds.
const NEAR: Micros = 1_000;
/// A peer is distant if it has never answered in less than this time, in microseconds. Its pipeline is twice as deep.
const DISTANT: Micros = 10_000;
/// An append to a distant peer may have this many bytes, or the fraction `1 / DEPTH` of those in flight.
const DISTANT_APPEND: usize = 32 << 10;
/// A peer is busy while its answers take more than this many times as long as its fastest.
const BUSY: u64 = 2;
/// The weight of one answer in the moving mean is 1 / SMOOTHING.
const SMOOTHING: u64 = 8;

/// An append without an answer.
#[derive(Clone, Copy, Debug)]
pub(super) struct Inflight {
    pub(super) seq: u64,
    pub(super) bytes: usize,
    pub(super) sent_at: Micros,
}

/// The pending appends to one peer.
#[derive(Clone, Debug, Default)]
pub(super) struct Window {
    appends: VecDeque<Inflight>,
    bytes: usize,
    /// The first and last number of the appends that timed out on this stream and may still be answered.
    late: Option<(u64, u64)>,
    /// Moving mean of the time that answers take.
    mean_answer_time: Micros,
    /// The time of the fastest answer so far, which is that of the network and the disk without any queue.
    least_answer_time: Option<Micros>,
    /// The last append could not hold all new entries.
    cut: bool,
}

impl Window {
    /// Unacknowledged entry bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Unacknowledged appends.
    pub(super) fn len(&self) -> usize {
        self.appends.len()
    }

    /// Limit on entry bytes of the next append; none while the window is full.
    pub(super) fn room(&self, settings: &Settings) -> Option<usize> {
        let mut room = settings.max_inflight_bytes.saturating_sub(self.bytes);
        if self.least_answer_time >= Some(DISTANT) {
            room = room.min(DISTANT_APPEND.max(self.bytes / DEPTH as usize));
        }
        (self.appends.len() < settings.max_inflight_appends && room > 0).then_some(room)
    }

    /// How many usual appends the newest one counts as. That is 1, unless its entry is larger than the whole window.
    pub(super) fn weight_of_newest(&self, settings: &Settings) -> u64 {
        match self.appends.back() {
            Some(newest) if newest.bytes > settings.max_inflight_bytes => {
                newest.bytes.div_ceil(settings.max_append_bytes.max(1)) as u64
            }
            _ => 1,
        }
    }

    /// When the next append may be sent, if there is room.
    pub(super) fn next_send_at(&self) -> Micros {
        match self.appends.back() {
            Some(newest) if !self.cut => newest.sent_at + self.pace(),
            _ => 0,
        }
    }

    /// How long after an unanswered append the next one is sent.
    fn pace(&self) -> Micros {
        let mean = self.mean_answer_time;
        match self.least_answer_time {
            Some(least) if least >= DISTANT && mean <= BUSY * least => mean / (2 * DEPTH),
            Some(least) if least >= NEAR && mean <= BUSY * least => mean / DEPTH,
            _ => PACE.max(mean / DEPTH),
        }
    }

    /// An append was sent; `cut` means that not all new entries fitted.
    pub(super) fn sent(&mut self, append: Inflight, cut: bool) {
        self.bytes += append.bytes;
        self.appends.push_back(append);
        self.cut = cut;
    }

    /// An answer acknowledges all appends up to `seq`. Returns whether any of them was pending.
    pub(super) fn answered(&mut self, now: Micros, seq: u64) -> bool {
        let mut newest = None;
        while let Some(oldest) = self.appends.front().filter(|oldest| oldest.seq <= seq) {
            self.bytes -= oldest.bytes;
            newest = self.appends.pop_front();
        }
        let Some(append) = newest else { return false };
        let took = now.saturating_sub(append.sent_at);
        self.least_answer_time = Some(self.least_answer_time.map_or(took, |least| least.min(took)));
        self.mean_answer_time = match self.mean_answer_time {
            0 => took,
            mean => (mean * (SMOOTHING - 1) + took) / SMOOTHING,
        };
        true
    }

    /// Whether an append up to `seq` is pending.
    pub(super) fn awaits(&self, seq: u64) -> bool {
        self.appends.front().is_some_and(|oldest| oldest.seq <= seq)
    }

    /// Drops all pending appends: no answer to them will come.
    pub(super) fn clear(&mut self) {
        self.appends.clear();
        self.bytes = 0;
        self.cut = false;
        self.late = None;
    }

    /// Times out all pending appends. They may still be answered.
    pub(super) fn give_up(&mut self) {
        let in_flight = self.appends.front().zip(self.appends.back()).map(|(oldest, newest)| (oldest.seq, newest.seq));
        let late = match (self.late, in_flight) {
            (Some((first, _)), Some((_, last))) => Some((first, last)),
            (before, now) => before.or(now),
        };
        self.clear();
        self.late = late;
    }

    /// Like [`answered`](Self::answered), for appends that had timed out.
    pub(super) fn answered_late(&mut self, seq: u64) -> bool {
        let Some((first, last)) = self.late else {
            return false;
        };
        let is = (first..=last).contains(&seq);
        if is {
            self.late = (seq < last).then_some((seq + 1, last));
        }
        is
    }

    #[cfg(test)]
    pub(super) fn late(&self) -> Option<(u64, u64)> {
        self.late
    }

    /// When the oldest pending append was sent.
    pub(super) fn unanswered_since(&self) -> Option<Micros> {
        self.appends.front().map(|oldest| oldest.sent_at)
    }

    /// Pending appends, oldest first.
    #[cfg(any(test, feature = "sim"))]
    pub(super) fn appends(&self) -> impl Iterator<Item = &Inflight> {
        self.appends.iter()
    }
}
