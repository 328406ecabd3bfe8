//! The responses of one session.
//!
//! The responses lie in one buffer as [they are stored](super::codec), so a response has no allocation of its own and a
//! copy of the session is one. Only a command that is repeated or overtaken searches them.

use bytes::{Buf, BytesMut};

/// Bytes of a command's number and its response's length.
const HEAD: usize = 12;
const NOT_KEPT: u32 = u32::MAX;
/// A larger buffer is freed once a long round is over.
const KEPT_CAPACITY: usize = 32 << 10;

/// A command's number, and its response if that was kept.
type Response<'a> = (u64, Option<&'a [u8]>);

/// Stores the responses of one session by sequence number.
#[derive(Clone, Debug, Default)]
pub(super) struct Responses {
    /// Ordered by number.
    stored: BytesMut,
    count: usize,
    /// No number is higher.
    highest: u64,
    /// The number of the last search, and where it has ended. Repeats come in order, so the next one goes on there.
    searched: (u64, usize),
}

impl PartialEq for Responses {
    fn eq(&self, other: &Self) -> bool {
        self.stored == other.stored
    }
}

impl Eq for Responses {}

impl Responses {
    /// Takes `count` responses from the front of `rest`; `None` if they are cut off.
    pub(super) fn decode(rest: &mut &[u8], count: u32) -> Option<Self> {
        let all = *rest;
        let mut highest = 0;
        for _ in 0..count {
            highest = take(rest)?.0;
        }
        Some(Self { stored: all[..all.len() - rest.len()].into(), count: count as usize, highest, searched: (0, 0) })
    }

    #[inline]
    pub(super) fn stored(&self) -> &[u8] {
        &self.stored
    }

    pub(super) fn count(&self) -> usize {
        self.count
    }

    /// Bytes of the responses themselves.
    #[inline]
    pub(super) fn kept_bytes(&self) -> usize {
        self.stored.len() - HEAD * self.count
    }

    #[inline]
    pub(super) fn get(&mut self, seq: u64) -> Option<Response<'_>> {
        if seq > self.highest {
            return None;
        }
        let position = self.search(seq);
        take(&mut &self.stored[position..]).filter(|(found, _)| *found == seq)
    }

    /// Adds the response of a command that has none yet.
    #[inline(always)]
    pub(super) fn insert(&mut self, seq: u64, response: Option<&[u8]>) {
        let end = self.stored.len();
        let mut head = [0; HEAD];
        head[..8].copy_from_slice(&seq.to_le_bytes());
        head[8..].copy_from_slice(&response.map_or(NOT_KEPT, |response| response.len() as u32).to_le_bytes());
        self.stored.extend_from_slice(&head);
        self.stored.extend_from_slice(response.unwrap_or_default());
        self.count += 1;

        if seq > self.highest { self.highest = seq } else { self.sort_in(seq, end) }
    }

    /// Moves the last response, which has this number and begins at `end`, before those that have overtaken it.
    #[cold]
    fn sort_in(&mut self, seq: u64, end: usize) {
        let position = self.search(seq);
        self.stored[position..].rotate_left(end - position);
    }

    pub(super) fn remove_below(&mut self, floor: u64) {
        self.searched = (0, 0);
        if floor <= self.highest {
            let (position, passed) = self.walk(0, floor);
            self.stored.advance(position);
            self.count -= passed;
            return;
        }

        if self.stored.capacity() > KEPT_CAPACITY.max(4 * self.stored.len()) {
            self.stored = BytesMut::new();
        }
        // The next response then takes the same place, which is likely to be in a cache.
        self.stored.clear();
        self.count = 0;
    }

    /// Where the responses from number `seq` on begin.
    #[cold]
    fn search(&mut self, seq: u64) -> usize {
        let (earlier, position) = self.searched;
        let (position, _) = self.walk(if earlier <= seq { position } else { 0 }, seq);
        self.searched = (seq, position);
        position
    }

    /// Passes the responses below number `seq` from `position` on. Returns the position behind them, and their count.
    fn walk(&self, mut position: usize, seq: u64) -> (usize, usize) {
        let mut rest = &self.stored[position..];
        let mut passed = 0;
        while take(&mut rest).is_some_and(|(found, _)| found < seq) {
            position = self.stored.len() - rest.len();
            passed += 1;
        }
        (position, passed)
    }
}

/// Takes the first response from `rest`.
fn take<'a>(rest: &mut &'a [u8]) -> Option<Response<'a>> {
    let seq = rest.try_get_u64_le().ok()?;
    let response = match rest.try_get_u32_le().ok()? {
        NOT_KEPT => None,
        len => Some(rest.split_off(..len as usize)?),
    };
    Some((seq, response))
}
