//! How many free segment files the log keeps for reuse.
//!
//! A new file is first filled with zeros, which doubles what the disk has to write. A snapshot of a large state frees
//! many segments at once, and the log needs as many again before the next one, however slowly it grows. So it keeps
//! them while the disk has room.

use std::sync::Arc;
use std::time::Duration;

use super::io::{Event, Files, Lane, Medium, MediumEvent};
use super::log::{LogStorage, SpaceBudget};

/// The entries begin and end within a segment, so they are spread over up to this many more than they would fill.
const PARTLY_USED: u64 = 2;

impl<M: Medium> LogStorage<M> {
    /// Lets the log keep the free files for entries of up to `log_bytes`, while the disk has room for two more
    /// snapshots of `snapshot_bytes`. With 0, it keeps only `pool_segments`.
    pub(crate) fn set_space_budget(&mut self, log_bytes: u64, snapshot_bytes: u64) {
        let snapshot_and_segment = snapshot_bytes.saturating_add(self.options.segment_bytes);
        self.budget = SpaceBudget { log_bytes, free_bytes: snapshot_and_segment.saturating_mul(2) };
    }

    /// The number of free files that may be kept now.
    pub(super) fn pool_limit(&self) -> usize {
        let configured = self.options.pool_segments;
        let free = self.disk.room.map_or(u64::MAX, |room| room.free);
        let has_room = !self.disk_full && free >= self.budget.free_bytes;
        if !self.pool_grows || !has_room || self.budget.log_bytes == 0 {
            return configured;
        }
        let in_budget = self.budget.log_bytes / self.options.segment_bytes + PARTLY_USED;
        configured + (in_budget as usize).saturating_sub(self.segments.len())
    }

    /// Removes the free files beyond the limit.
    pub(super) fn shrink_pool(&mut self) {
        let count = self.pool.len().saturating_sub(self.pool_limit());
        if count == 0 {
            return;
        }

        let surplus = Vec::from_iter(self.pool.drain(..count));
        let files = Arc::clone(&self.files);
        let task = move || {
            for free in surplus {
                // A mapped file cannot be freed in steps.
                drop(free.map);
                // The log does not depend on this, and an operator may have deleted the file to make room.
                if let Err(error) = files.remove(&free.name) {
                    tracing::warn!(%error, file = free.name, "a free segment file was not removed");
                }
            }
            MediumEvent(Event::Unmapped)
        };
        self.medium.submit(Lane::Prepare, Duration::ZERO, Box::new(task));
    }
}
