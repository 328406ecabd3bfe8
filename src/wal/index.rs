//! Finds the offset of an entry in a segment.
//!
//! The index keeps the position of each batch, and of the frame of every 32nd entry. A lookup steps from there over at
//! most 31 frames.

use crate::types::LogIndex;

/// Entries between marks.
const STRIDE: u64 = 32;

/// The end of a truncated batch, which only its frames tell.
const UNKNOWN_END: u32 = u32::MAX;

/// The offset at which the frame of an entry begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Position {
    pub(crate) index: LogIndex,
    pub(crate) at: u32,
}

/// The entries of one batch, or what truncation left of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchSpan {
    pub(crate) first: LogIndex,
    pub(crate) start: u32,
    /// `u32::MAX` once it was truncated.
    pub(crate) end: u32,
    pub(crate) count: u32,
}

impl BatchSpan {
    pub(crate) fn last(&self) -> LogIndex {
        self.first + u64::from(self.count) - 1
    }
}

/// Where the entries of one segment are. Their indexes are contiguous.
#[derive(Clone, Debug, Default)]
pub(crate) struct SegmentIndex {
    batches: Vec<BatchSpan>,
    mark_first: LogIndex,
    marks: Vec<u32>,
    /// Whether any frame is packed, so that offsets do not tell what a read costs.
    pub(crate) has_packed: bool,
}

impl SegmentIndex {
    /// First and last index, unless the segment is empty.
    pub(crate) fn range(&self) -> Option<(LogIndex, LogIndex)> {
        Some((self.batches.first()?.first, self.batches.last()?.last()))
    }

    /// Begins a batch whose first frame will be at `start`.
    pub(crate) fn open_batch(&mut self, first: LogIndex, start: u32) {
        self.batches.push(BatchSpan { first, start, end: start, count: 0 });
    }

    /// Removes the last batch if it has no entry.
    pub(crate) fn drop_empty_batch(&mut self) {
        if self.batches.last().is_some_and(|batch| batch.count == 0) {
            self.batches.pop();
        }
    }

    /// Adds the next frame to the open batch. It has `count` entries from `first` on.
    #[inline]
    pub(crate) fn push(&mut self, first: LogIndex, count: u16, at: u32, len: u32) {
        if let Some(batch) = self.batches.last_mut() {
            batch.end = at + len;
            batch.count += u32::from(count);
        }

        let mut marked = first.next_multiple_of(STRIDE);
        while marked - first < u64::from(count) {
            if self.marks.is_empty() {
                self.mark_first = marked;
            }
            self.marks.push(at);
            marked += STRIDE;
        }
    }

    /// The batch that holds `index`, and the nearest known entry at or before it in that batch.
    pub(crate) fn seek(&self, index: LogIndex) -> Option<(BatchSpan, Position)> {
        let nth = self.batches.partition_point(|batch| batch.first <= index);
        let batch = *self.batches.get(nth.checked_sub(1)?)?;
        if batch.count == 0 || index > batch.last() {
            return None;
        }
        let marked = index / STRIDE * STRIDE;
        let nth = marked.checked_sub(self.mark_first).map(|gap| gap / STRIDE);
        let mark = nth.and_then(|nth| self.marks.get(nth as usize));
        let (index, at) = match mark {
            Some(&at) if marked >= batch.first => (marked, at),
            _ => (batch.first, batch.start),
        };
        Some((batch, Position { index, at }))
    }

    /// The bytes from entry `index` up to the offset `end`, if the entries of each batch shared the space up to the
    /// next batch evenly. `None` if all entries here are later ones.
    pub(crate) fn space_from(&self, index: LogIndex, end: u32) -> Option<u32> {
        if self.batches.first()?.first > index {
            return None;
        }
        let nth = self.batches.partition_point(|batch| batch.first <= index);
        let batch = self.batches[nth - 1];
        let until = self.batches.get(nth).map_or(end, |next| next.start);
        let count = u64::from(batch.count.max(1));
        let left = count.saturating_sub(index - batch.first);
        let share = u64::from(until - batch.start) * left / count;
        Some(end - until + share as u32)
    }

    /// The last known entry of `batch` at or below offset `limit`.
    pub(crate) fn last_mark_below(&self, batch: &BatchSpan, limit: u32) -> Position {
        let first_mark = batch.first.next_multiple_of(STRIDE);
        let nth = first_mark.checked_sub(self.mark_first).map(|gap| (gap / STRIDE) as usize);
        let in_batch = batch.last().checked_sub(first_mark).map_or(0, |gap| gap / STRIDE + 1);
        let marks = nth.and_then(|nth| self.marks.get(nth..nth + in_batch as usize)).unwrap_or_default();
        let below = marks.partition_point(|&at| at <= limit).checked_sub(1);
        let (index, at) =
            below.map_or((batch.first, batch.start), |below| (first_mark + below as u64 * STRIDE, marks[below]));
        Position { index, at }
    }

    /// The batches from that of `first` on, as long as they start within `bytes` and their start is `wanted`.
    pub(crate) fn excerpt(&self, first: LogIndex, bytes: u32, wanted: impl Fn(u32) -> bool) -> Self {
        let after = self.batches.partition_point(|batch| batch.first <= first);
        let rest = &self.batches[after.saturating_sub(1)..];
        let count = rest.partition_point(|batch| batch.start - rest[0].start < bytes && wanted(batch.start));
        Self { batches: rest[..count].to_vec(), marks: self.marks.clone(), ..*self }
    }

    /// Drops `from` and everything after it. A run may keep only its front.
    pub(crate) fn truncate(&mut self, from: LogIndex) {
        let keep = self.batches.partition_point(|batch| batch.first < from);
        self.batches.truncate(keep);
        if let Some(batch) = self.batches.last_mut()
            && batch.last() >= from
        {
            batch.count = (from - batch.first) as u32;
            batch.end = UNKNOWN_END;
        }
        let kept = from.saturating_sub(self.mark_first).div_ceil(STRIDE);
        self.marks.truncate(kept as usize);
    }

    /// Bytes of all frames. `end_of` finds where a truncated batch ends, given its last index.
    pub(crate) fn frame_bytes(&self, end_of: impl Fn(LogIndex) -> Option<u32>) -> u64 {
        let bytes = |batch: &BatchSpan| match batch.end {
            UNKNOWN_END => end_of(batch.last()).map_or(0, |end| end - batch.start),
            end => end - batch.start,
        };
        self.batches.iter().map(|batch| u64::from(bytes(batch))).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled() -> SegmentIndex {
        let mut index = SegmentIndex::default();
        let mut at = 8192;
        for (first, count) in [(10, 5), (15, 100), (115, 1)] {
            index.open_batch(first, at);
            for nth in 0..count {
                index.push(first + nth, 1, at, 40);
                at += 40;
            }
            at = at.next_multiple_of(4096) + 64;
        }
        index
    }

    fn offset_of(index: &SegmentIndex, wanted: LogIndex) -> Option<u32> {
        let (batch, near) = index.seek(wanted)?;
        let offset = near.at + (wanted - near.index) as u32 * 40;
        (offset < batch.end).then_some(offset)
    }

    #[test]
    fn every_entry_is_found_and_nothing_else() {
        let index = filled();
        assert_eq!(index.range(), Some((10, 115)));
        assert_eq!(offset_of(&index, 10), Some(8192));
        assert_eq!(offset_of(&index, 14), Some(8192 + 160));
        for wanted in 15..115 {
            let second = 12288 + 64;
            assert_eq!(offset_of(&index, wanted), Some(second + (wanted as u32 - 15) * 40));
        }
        assert_eq!(offset_of(&index, 9), None);
        assert_eq!(offset_of(&index, 116), None);
    }

    #[test]
    fn truncation_at_every_place_keeps_exactly_the_rest() {
        for from in 10..=116 {
            let mut index = filled();
            index.truncate(from);
            for wanted in 9..120 {
                let expected = offset_of(&filled(), wanted).filter(|_| wanted < from);
                assert_eq!(offset_of(&index, wanted), expected, "{wanted} after {from}");
            }
            index.open_batch(from, 60_000);
            for nth in 0..70 {
                index.push(from + nth, 1, 60_000 + nth as u32 * 40, 40);
            }
            for nth in 0..70 {
                assert_eq!(offset_of(&index, from + nth), Some(60_000 + nth as u32 * 40));
            }
        }
    }

    #[test]
    fn the_mark_below_an_offset() {
        let index = filled();
        let (batch, _) = index.seek(50).expect("there");
        let below = |limit| {
            let found = index.last_mark_below(&batch, limit);
            (found.index, found.at)
        };
        assert_eq!(below(batch.start), (15, batch.start));
        let at = batch.start + (64 - 15) * 40;
        assert_eq!(below(at + 39), (64, at));
        assert_eq!(below(at - 1), (32, batch.start + 17 * 40));
        assert_eq!(index.frame_bytes(|_| None), 106 * 40);
    }
}
