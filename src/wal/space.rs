//! The space that entries take in their segments.
//!
//! This space is more than the bytes of their frames. Each sync is padded to a whole unit, and marks, truncated entries
//! and the unused ends of segments stay on the disk for as long as the entries before them do.

use super::io::Medium;
use super::log::LogStorage;
use crate::types::LogIndex;

impl<M: Medium> LogStorage<M> {
    /// The bytes that the entries after `after`, up to `last`, take on the disk. The entries of a batch share its space
    /// evenly.
    pub(crate) fn stored_bytes(&self, after: LogIndex, last: LogIndex) -> u64 {
        self.stored_after(after).saturating_sub(self.stored_after(last))
    }

    /// The lowest index, from the log start on, after which the entries up to `last` take at most `bytes` on the disk.
    pub(crate) fn start_within(&self, last: LogIndex, bytes: u64) -> LogIndex {
        let most = self.stored_after(last).saturating_add(bytes);
        let mut low = self.snapshot().index;
        let mut high = last;
        while low < high {
            let middle = low.midpoint(high);
            if self.stored_after(middle) <= most {
                high = middle;
            } else {
                low = middle + 1;
            }
        }
        low
    }

    /// How far, up to `last`, a reader may take the entries after `after` if it is to pin about `bytes` of memory. The
    /// entry that reaches this limit is included.
    ///
    /// Only with direct writes does a reader pin pages, and then also their padding.
    pub(crate) fn end_to_hold(&self, after: LogIndex, last: LogIndex, bytes: u64) -> LogIndex {
        if !self.has_direct_writes() || self.stored_bytes(after, last) < bytes {
            return last;
        }
        let mut low = after + 1;
        let mut high = last;
        while low < high {
            let middle = low.midpoint(high);
            if self.stored_bytes(after, middle) < bytes {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        high
    }

    /// The bytes by which the log grows on the disk at a time.
    pub(crate) fn segment_bytes(&self) -> u64 {
        self.options.segment_bytes
    }

    fn stored_after(&self, index: LogIndex) -> u64 {
        let mut append_at = self.tails.back().map(|tail| tail.at);
        let mut bytes = 0;
        for segment in self.segments.iter().rev() {
            let end = append_at.take().unwrap_or(segment.size);
            match segment.index.space_from(index + 1, end) {
                Some(space) => return bytes + u64::from(space),
                None => bytes += u64::from(end),
            }
        }
        bytes
    }
}
