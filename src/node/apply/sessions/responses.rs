//! The responses of one session.
//!
//! The responses lie in one buffer as [they are stored](super::codec), so a response has no allocation of its own and a
//! copy of the session is one. Only a command that is repeated or overtaken searches them.

use bytes::{Buf, BufMut, BytesMut};

/// Bytes of a command's number and its response's length.
const HEAD: usize = 12;
const NOT_KEPT: u32 = u32::MAX;

/// A command's number, and its response if that was kept.
type Response<'a> = (u64, Option<&'a [u8]>);

/// Stores the responses of one session by sequence number.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Responses {
    /// Ordered by number.
    stored: BytesMut,
    count: usize,
    /// No number is higher.
    highest: u64,
}

impl Responses {
    /// Takes `count` responses from the front of `rest`; `None` if they are cut off.
    pub(super) fn decode(rest: &mut &[u8], count: u32) -> Option<Self> {
        let all = *rest;
        let mut highest = 0;
        for _ in 0..count {
            highest = take(rest)?.0;
        }
        Some(Self { stored: all[..all.len() - rest.len()].into(), count: count as usize, highest })
    }

    pub(super) fn stored(&self) -> &[u8] {
        &self.stored
    }

    pub(super) fn count(&self) -> usize {
        self.count
    }

    /// Bytes of the responses themselves.
    pub(super) fn kept_bytes(&self) -> usize {
        self.stored.len() - HEAD * self.count
    }

    pub(super) fn get(&self, seq: u64) -> Option<Response<'_>> {
        take(&mut self.at_or_above(seq).0).filter(|(found, _)| *found == seq)
    }

    /// Adds the response of a command that has none yet.
    pub(super) fn insert(&mut self, seq: u64, response: Option<&[u8]>) {
        let later = self.at_or_above(seq).0.len();
        let position = self.stored.len() - later;
        let len = response.map_or(NOT_KEPT, |response| response.len() as u32);
        self.stored.put_u64_le(seq);
        self.stored.put_u32_le(len);
        self.stored.put_slice(response.unwrap_or_default());
        self.stored[position..].rotate_left(later);
        self.count += 1;
        self.highest = self.highest.max(seq);
    }

    pub(super) fn remove_below(&mut self, floor: u64) {
        let (kept, count) = self.at_or_above(floor);
        if count == 0 {
            // The next response then takes the same place, which is likely to be in a cache.
            self.stored.clear();
        } else {
            self.stored.advance(self.stored.len() - kept.len());
        }
        self.count = count;
    }

    /// The bytes and the count of the responses from number `seq` on.
    fn at_or_above(&self, seq: u64) -> (&[u8], usize) {
        if seq > self.highest {
            return (&[], 0);
        }
        let mut from = self.stored();
        let mut count = self.count;
        let mut rest = from;
        while take(&mut rest).is_some_and(|(found, _)| found < seq) {
            from = rest;
            count -= 1;
        }
        (from, count)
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
