//! How many free segment files the log keeps for reuse.
//!
//! A new file is first filled with zeros, which doubles what the disk has to write. A snapshot of a large state frees
//! many segments at once, and a busy log soon needs as many again. So it keeps them while the disk has room.
//!
//! The newest files keep their mappings and are reused first, so a larger pool maps no more than the log did before.

use std::sync::Arc;
use std::time::Duration;

use super::LogOptions;
use super::io::{Event, Files, Lane, Medium, MediumEvent};
use super::log::{LogStorage, SpaceBudget};

impl<M: Medium> LogStorage<M> {
    /// Lets a busy log keep free files while all its segments take at most `log_bytes`, and while the disk has room for
    /// two more snapshots of `snapshot_bytes`.
    pub(crate) fn set_space_budget(&mut self, log_bytes: u64, snapshot_bytes: u64) {
        let snapshot_and_segment = snapshot_bytes.saturating_add(self.options.segment_bytes);
        self.budget = SpaceBudget {
            log_bytes,
            free_bytes: snapshot_and_segment.saturating_mul(2),
        };
    }

    /// The number of free files that may be kept now.
    pub(super) fn pool_limit(&self) -> usize {
        let configured = self.options.pool_segments;
        let is_default = configured == LogOptions::default().pool_segments;
        let free = self.disk.room.map_or(u64::MAX, |room| room.free);
        let has_room = !self.disk_full && free >= self.budget.free_bytes;
        if !is_default || !has_room || !self.activity.is_busy() {
            return configured;
        }
        let in_budget = (self.budget.log_bytes / self.options.segment_bytes) as usize;
        configured + in_budget.saturating_sub(self.segments.len())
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
        self.medium
            .submit(Lane::Prepare, Duration::ZERO, Box::new(task));
    }
}
