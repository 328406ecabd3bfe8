//! Gives the memory of older entries back while the log is written slowly.
//!
//! A busy log reuses its files together with their pages, which saves a fault for each page. A quiet log saves next to
//! nothing by that, but would come to hold as much memory, since each sync takes at least one page.

use std::time::Duration;

use super::io::{Event, Lane, Medium, MediumEvent};
use super::log::LogStorage;
use crate::types::Micros;

/// The time over which the rate of writing is measured.
const INTERVAL: Micros = 1_000_000;
/// A log that grows by this many bytes in an interval is busy.
const BUSY_BYTES: u64 = 16 << 20;
/// It stays so for this long, since load comes in bursts.
const BUSY_FOR: Micros = 30_000_000;
/// The newest durable bytes that a quiet log keeps, for the applier and for followers.
const KEPT: u32 = 4 << 20;
/// Memory is released in multiples of this, which is a multiple of every page size.
const STEP: u32 = 1 << 20;

impl<M: Medium> LogStorage<M> {
    /// Measures the rate of writing, and gives back the free files and the memory that it does not justify.
    pub(super) fn release_unneeded(&mut self, now: Micros) {
        let activity = &mut self.activity;
        let elapsed = now.saturating_sub(activity.measured_at);
        if elapsed < INTERVAL {
            return;
        }
        let written = self.counters.entry_bytes + self.counters.padding_bytes;
        if (written - activity.written).saturating_mul(INTERVAL) / elapsed >= BUSY_BYTES {
            activity.busy_until = now + BUSY_FOR;
        }
        (activity.measured_at, activity.written) = (now, written);
        if self.poison.is_some() {
            return;
        }
        self.shrink_pool();
        if !self.activity.is_busy() {
            self.release();
        }
    }

    fn release(&mut self) {
        let (durable, mut to_keep, mut older) = (self.durable_upto, KEPT, Vec::new());
        let newest_first = self.segments.iter_mut().rev();
        for segment in newest_first.filter(|it| it.seq <= durable.segment()) {
            let in_file = if segment.seq == durable.segment() {
                durable.offset()
            } else {
                segment.size
            };
            let end = in_file.saturating_sub(to_keep) / STEP * STEP;
            to_keep = to_keep.saturating_sub(in_file);
            // Readers may hold a mapping that the log has dropped.
            if end > segment.released
                && let Some(map) = segment.pinned.upgrade().filter(|map| map.has_file())
            {
                segment.released = end;
                older.push((map, end as usize));
            }
        }
        let pooled = self.pool.iter_mut();
        let pooled: Vec<_> = pooled
            .filter_map(|free| free.map.take_if(|map| map.has_file()))
            .collect();
        if older.is_empty() && pooled.is_empty() {
            return;
        }
        // On a lane, since it takes milliseconds to free the pages of a segment.
        let task = move || {
            drop(pooled);
            older.into_iter().for_each(|(map, end)| map.release(end));
            MediumEvent(Event::Unmapped)
        };
        self.medium
            .submit(Lane::Prepare, Duration::ZERO, Box::new(task));
    }
}
