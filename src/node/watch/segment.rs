//! The history of changes, in segments of entries that were applied together.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::state_machine::Changes;
use crate::types::LogIndex;

/// Changes that were published together.
pub(super) type Segment = Arc<Changes>;

/// What a segment takes besides its changes: its counts, its place in the queue, and the allocator's share of its
/// buffers. At a low rate most segments hold one change, and this is a quarter of their memory.
const OVERHEAD: usize = 64;

/// The newest changes, up to a limit in bytes.
pub(super) struct History {
    limit: usize,
    /// The history has every change after this index.
    start: LogIndex,
    segments: VecDeque<Segment>,
    /// The number of the first segment.
    first: u64,
    bytes: usize,
}

impl History {
    pub(super) fn new(start: LogIndex, limit: usize) -> Self {
        Self {
            limit,
            start,
            segments: VecDeque::new(),
            first: 0,
            bytes: 0,
        }
    }

    /// Drops everything; the next changes follow on `start`.
    pub(super) fn clear(&mut self, start: LogIndex) {
        self.start = start;
        self.first = self.next();
        self.segments.clear();
        self.bytes = 0;
    }

    /// Adds a segment and returns its number.
    pub(super) fn push(&mut self, changes: Changes) -> u64 {
        let number = self.next();
        self.bytes += changes.size() + OVERHEAD;
        self.segments.push_back(Arc::new(changes));
        while self.bytes > self.limit
            && let Some(oldest) = self.segments.pop_front()
        {
            self.bytes -= oldest.size() + OVERHEAD;
            self.first += 1;
            self.start = oldest.last_index().unwrap_or(self.start);
        }
        number
    }

    /// The number of the next segment.
    pub(super) fn next(&self) -> u64 {
        self.first + self.segments.len() as u64
    }

    pub(super) fn start(&self) -> LogIndex {
        self.start
    }

    /// `None` if the segment was dropped, or does not exist yet.
    pub(super) fn get(&self, number: u64) -> Option<&Segment> {
        let nth = number.checked_sub(self.first)?;
        self.segments.get(usize::try_from(nth).ok()?)
    }

    /// The number of the first segment with a change after `index`.
    pub(super) fn after(&self, index: LogIndex) -> u64 {
        let older = |segment: &Segment| segment.last_index() <= Some(index);
        self.first + self.segments.partition_point(older) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state_machine::Cause;

    fn changes(indices: std::ops::RangeInclusive<u64>, bytes: usize) -> Changes {
        let mut changes = Changes::recording(false);
        for index in indices {
            changes.begin(index, index);
            changes.put(Cause::Command, "/a", |out| out.resize(out.len() + bytes, 0));
            changes.end();
        }
        changes
    }

    #[test]
    fn the_history_is_limited_and_knows_its_start() {
        let mut history = History::new(10, 10_000);
        assert_eq!(history.push(changes(11..=12, 3000)), 0);
        assert_eq!(
            (history.start(), history.after(10), history.after(11)),
            (10, 0, 0)
        );
        assert_eq!(history.after(12), 1);
        assert_eq!(history.push(changes(13..=13, 6000)), 1);
        assert_eq!(history.start(), 12);
        assert!(history.get(0).is_none() && history.get(1).is_some());
        assert!(history.bytes <= 10_000);
        // A segment above the limit is not kept.
        assert_eq!(history.push(changes(14..=14, 20_000)), 2);
        assert_eq!((history.start(), history.bytes), (14, 0));
        assert!(history.get(2).is_none());
        assert_eq!(history.push(changes(20..=20, 1)), 3);
        history.clear(30);
        assert_eq!((history.start(), history.next(), history.bytes), (30, 4, 0));
    }
}
