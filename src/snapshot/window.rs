//! The chunks of a snapshot that may be in flight to one peer.
//!
//! A receiver answers the offer and each new chunk with the offset that it needs next. It drops a chunk that is damaged
//! or comes too early, and then repeats its last answer. Receivers of all releases do so.
//!
//! The window holds as many chunks as were answered within the last few round trips. So it doubles with each round trip
//! on a fast link, and stays small on a slow one, where a repeated offer would otherwise wait behind megabytes.

use std::collections::VecDeque;

use crate::config::limits::{MAX_INFLIGHT, MAX_INFLIGHT_APPENDS};
use crate::types::Micros;

/// An answer counts for this many round trips of the offer. The repair of a lost packet delays answers by one or two.
const ROUND_TRIPS: u64 = 4;
/// And for this long besides, which covers the work on a chunk between near peers.
const SLACK: Micros = 5_000;

/// The window of a transfer since its latest offer.
#[derive(Debug)]
pub(crate) struct ChunkWindow {
    len: u64,
    chunk: u64,
    offered_at: Micros,
    /// None until the offer is answered.
    round_trip: Option<Micros>,
    /// The offset that the peer needs next.
    needed: u64,
    /// The offset of the next chunk to send.
    next: u64,
    /// Whether the chunks from `needed` on were sent again.
    repeated: bool,
    /// The times of the recent answers.
    answers: VecDeque<Micros>,
}

impl ChunkWindow {
    /// A snapshot of `len` bytes is offered now.
    pub(crate) fn new(now: Micros, len: u64, chunk: u32) -> Self {
        Self {
            len,
            chunk: chunk.into(),
            offered_at: now,
            round_trip: None,
            needed: 0,
            next: 0,
            repeated: false,
            answers: VecDeque::new(),
        }
    }

    /// Whether the offer was answered.
    pub(crate) fn has_begun(&self) -> bool {
        self.round_trip.is_some()
    }

    /// The peer needs the bytes from `offset` on.
    pub(crate) fn answered(&mut self, now: Micros, offset: u64) {
        if self.has_begun() && offset <= self.needed {
            // Every chunk behind a missing one gets this answer. If it is missed again, the offer is repeated.
            if !std::mem::replace(&mut self.repeated, true) {
                self.needed = offset;
                self.next = offset;
            }
            return;
        }

        self.needed = offset;
        self.next = self.next.max(offset);
        self.repeated = false;

        let round_trip = *self.round_trip.get_or_insert(now.saturating_sub(self.offered_at));
        let horizon = now.saturating_sub(ROUND_TRIPS * round_trip + SLACK);
        self.answers.retain(|at| *at >= horizon);
        self.answers.push_front(now);
        // A whole window, with its headers, has to fit the transport's queue.
        let fit = MAX_INFLIGHT_APPENDS.min(MAX_INFLIGHT / self.chunk as usize);
        self.answers.truncate(fit - 2);
    }

    /// Whether a chunk may be sent. One more than were answered keeps a slow link busy while an answer travels.
    pub(crate) fn is_open(&self) -> bool {
        let size = (self.answers.len() as u64 + 1) * self.chunk;
        self.has_begun() && self.next < self.len && self.next - self.needed < size
    }

    /// Sends no more chunks for this offer.
    pub(crate) fn close(&mut self) {
        self.len = 0;
    }

    /// Takes the offset and length of the next chunk.
    pub(crate) fn take(&mut self) -> Option<(u64, usize)> {
        self.is_open().then(|| {
            let offset = self.next;
            let len = self.chunk.min(self.len - self.next);
            self.next += len;
            (offset, len as usize)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHUNK: u64 = 256 << 10;

    /// Answers with these chunk numbers, and returns those of the chunks that are sent then.
    fn answer(window: &mut ChunkWindow, ms: Micros, needed: &[u64]) -> Vec<u64> {
        needed.iter().for_each(|nth| window.answered(ms * 1000, nth * CHUNK));
        std::iter::from_fn(|| Some(window.take()?.0 / CHUNK)).collect()
    }

    #[test]
    fn it_doubles_up_to_its_limit_and_shrinks_on_a_slow_link() {
        let (mut window, mut needed) = (ChunkWindow::new(0, 1 << 30, CHUNK as u32), vec![0]);
        for (round, size) in (1..).zip([2, 4, 8, 15, 15, 15]) {
            let sent = answer(&mut window, round * 30, &needed);
            assert_eq!(sent.len(), size);
            needed = sent.iter().map(|nth| nth + 1).collect();
        }
        let slowly = (1..).zip(needed).map(|(s, nth)| answer(&mut window, s * 1000, &[nth]));
        assert_eq!(slowly.flatten().count(), 2);
    }

    #[test]
    fn it_resumes_and_goes_back_once_for_each_missing_chunk() {
        let window = &mut ChunkWindow::new(0, 15 * CHUNK + 1, CHUNK as u32);
        assert_eq!(window.take(), None);
        assert_eq!(answer(window, 30, &[10]), [10, 11]);
        assert_eq!(answer(window, 60, &[11, 12]), [12, 13, 14, 15]);
        assert_eq!(answer(window, 90, &[12]), [12, 13, 14, 15]);
        assert!(answer(window, 90, &[12, 12]).is_empty());
        assert_eq!(answer(window, 120, &[13, 14, 14]), [14, 15]);
        window.answered(150_000, u64::MAX);
        assert_eq!(window.take(), None);
    }
}
