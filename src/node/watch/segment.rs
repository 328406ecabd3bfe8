//! The history of changes, in segments of entries that were applied together.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::state_machine::{Changes, PackedChanges};
use crate::types::{LogIndex, Micros};

/// Changes that were published together.
pub(super) type Segment = Arc<Changes>;

/// Segments of this age are packed, since only a watcher that resumes still reads them. Under heavy load the history
/// does not reach back that far, so packing costs no throughput.
const PACKED_AFTER: Micros = 30_000_000;
/// Larger segments are not packed, because that happens under the feed's lock.
const LARGEST_PACKED: usize = 64 << 10;

struct Kept {
    form: Form,
    last_index: Option<LogIndex>,
    /// What it counts towards the limit, which packing does not change.
    bytes: usize,
}

enum Form {
    Whole(Segment),
    Packed(PackedChanges),
}

/// The newest changes, up to a limit in bytes.
pub(super) struct History {
    limit: usize,
    /// The history has every change after this index.
    start: LogIndex,
    segments: VecDeque<Kept>,
    /// How many of the first segments are past the age for packing.
    aged: usize,
    /// The number of the first segment.
    first: u64,
    bytes: usize,
}

impl History {
    pub(super) fn new(start: LogIndex, limit: usize) -> Self {
        Self { limit, start, segments: VecDeque::new(), aged: 0, first: 0, bytes: 0 }
    }

    /// Drops everything; the next changes follow on `start`.
    pub(super) fn clear(&mut self, start: LogIndex) {
        self.start = start;
        self.first = self.next();
        self.segments.clear();
        self.bytes = 0;
        self.aged = 0;
    }

    /// Adds a segment and returns its number.
    pub(super) fn push(&mut self, changes: Changes) -> u64 {
        let number = self.next();
        let bytes = changes.size();
        let now = changes.last_time_us().unwrap_or_default();
        self.bytes += bytes;
        self.segments.push_back(Kept { last_index: changes.last_index(), form: Form::Whole(Arc::new(changes)), bytes });
        while self.bytes > self.limit
            && let Some(oldest) = self.segments.pop_front()
        {
            self.bytes -= oldest.bytes;
            self.aged = self.aged.saturating_sub(1);
            self.first += 1;
            self.start = oldest.last_index.unwrap_or(self.start);
        }
        self.pack_before(now.saturating_sub(PACKED_AFTER));
        number
    }

    /// Packs two segments for each new one at most, which catches up without a long pause.
    fn pack_before(&mut self, time: Micros) {
        for kept in self.segments.range_mut(self.aged..).take(2) {
            match &kept.form {
                Form::Whole(changes) if changes.last_time_us() >= Some(time) => return,
                Form::Whole(changes) if kept.bytes <= LARGEST_PACKED => {
                    kept.form = Form::Packed(PackedChanges::new(changes));
                }
                _ => {}
            }
            self.aged += 1;
        }
    }

    /// The number of the next segment.
    pub(super) fn next(&self) -> u64 {
        self.first + self.segments.len() as u64
    }

    pub(super) fn start(&self) -> LogIndex {
        self.start
    }

    /// `None` if the segment was dropped, or does not exist yet.
    pub(super) fn get(&self, number: u64) -> Option<Segment> {
        let nth = number.checked_sub(self.first)?;
        Some(match &self.segments.get(usize::try_from(nth).ok()?)?.form {
            Form::Whole(segment) => Arc::clone(segment),
            Form::Packed(packed) => Arc::new(packed.unpack()),
        })
    }

    /// The number of the first segment with a change after `index`.
    pub(super) fn after(&self, index: LogIndex) -> u64 {
        let older = |kept: &Kept| kept.last_index <= Some(index);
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
    fn old_segments_are_packed_and_still_found() {
        // The time of each change is its index.
        let nth = |nth: u64| changes(nth * PACKED_AFTER / 2..=nth * PACKED_AFTER / 2, 10);
        let mut history = History::new(0, 8 * nth(0).size());
        for number in 0..12 {
            history.push(nth(number));
        }
        let is_packed = |kept: &&Kept| matches!(kept.form, Form::Packed(_));
        assert_eq!(history.segments.iter().filter(is_packed).count(), 5);
        assert!(history.get(3).is_none());
        for number in 4..12 {
            assert_eq!(history.after(number * PACKED_AFTER / 2 - 1), number);
            assert!(history.get(number).expect("kept").iter().eq(nth(number).iter()));
        }
    }

    #[test]
    fn the_history_is_limited_and_knows_its_start() {
        let mut history = History::new(10, 10_000);
        assert_eq!(history.push(changes(11..=12, 3000)), 0);
        assert_eq!((history.start(), history.after(10), history.after(11)), (10, 0, 0));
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
