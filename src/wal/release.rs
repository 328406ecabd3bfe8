//! Bounds the memory of the log, and reuses it.
//!
//! Beside the window ahead and what is not yet durable, a busy log holds at most `hot_bytes` of private pages. A new
//! page costs more than the entries that are copied into it, so a new segment takes over the pages of an old one. A
//! quiet log saves next to nothing by that, but would come to hold as much memory, since each sync takes at least one
//! page.

use std::sync::{Arc, Weak};
use std::time::Duration;

use super::holds::STEP;
use super::io::{Event, Lane, Medium, MediumEvent, PreparedSegment};
use super::layout::Lsn;
use super::log::{LogStorage, Segment};
use super::mapping::{Mapping, Pages};
use crate::types::Micros;

/// The time over which the rate of writing is measured.
const INTERVAL: Micros = 1_000_000;
/// A log that grows by this many bytes in an interval is busy.
const BUSY_BYTES: u64 = 16 << 20;
/// A log stays busy for this long, since load comes in bursts.
const BUSY_FOR: Micros = 30_000_000;
/// The newest durable bytes that even a quiet log keeps, for the applier and for followers.
const KEPT: u64 = 4 << 20;

/// Memory that is given back on a lane, since it takes milliseconds to free the pages of a segment.
#[derive(Default)]
struct Surplus {
    /// Mappings to release below an offset. Readers may hold one that the log has dropped.
    older: Vec<(Weak<Mapping>, u32)>,
    maps: Vec<Arc<Mapping>>,
    pages: Vec<Pages>,
}

impl Surplus {
    /// Adds the pages of a segment below `end`, and its mapping if those are all.
    fn add(&mut self, segment: &mut Segment, end: u32) {
        segment.released = end;
        self.older.push((segment.pinned.clone(), end));
        self.maps.extend(segment.map.take_if(|_| end == segment.size));
    }

    /// Returns whether there was anything to give back.
    fn give_back(self, medium: &mut impl Medium, lane: Lane) -> bool {
        let Self { older, maps, pages } = self;
        if older.is_empty() && maps.is_empty() && pages.is_empty() {
            return false;
        }
        let task = move || {
            drop((maps, pages));
            for (map, end) in older {
                if let Some(map) = map.upgrade() {
                    map.release(end as usize);
                }
            }
            MediumEvent(Event::Unmapped)
        };
        medium.submit(lane, Duration::ZERO, Box::new(task));
        true
    }
}

impl Segment {
    fn has_abandoned_pages(&self) -> bool {
        let map = self.pinned.upgrade();
        map.is_some_and(|map| map.has_abandoned_pages(self.released as usize))
    }

    /// Takes its memory, unless a reader holds some or a part was released. All its bytes must be durable.
    fn take_pages(&mut self) -> Option<Pages> {
        match self.map.take_if(|_| self.released == 0)?.into_pages() {
            Ok(pages) => {
                self.released = self.size;
                Some(pages)
            }
            Err(map) => {
                self.set_map(&map);
                None
            }
        }
    }
}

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
        activity.measured_at = now;
        activity.written = written;

        if self.poison.is_some() {
            return;
        }
        self.shrink_pool();

        let abandoned = self.segments.iter().filter(|segment| segment.has_abandoned_pages());
        let abandoned = Vec::from_iter(abandoned.map(|segment| (segment.pinned.clone(), segment.released)));
        let mut surplus = Surplus::default();
        if !self.activity.is_busy() {
            surplus = self.surplus_beyond(KEPT);
            let pooled = self.pool.iter_mut().filter_map(|free| free.map.take_if(|map| map.has_file()));
            surplus.maps.extend(pooled);
        }

        surplus.older.extend(abandoned);
        surplus.give_back(&mut self.medium, Lane::Warm);
    }

    /// Releases private pages beyond `hot_bytes`, if the durable end has moved a step since `before`. The kernel can
    /// reclaim the pages of a shared mapping by itself.
    pub(super) fn stay_within_hot_bytes(&mut self, before: Lsn) {
        let step = |end: Lsn| end.0 / u64::from(STEP);
        if step(before) == step(self.durable_upto) || !self.tail().writer.map().is_private() {
            return;
        }
        let tail = self.tail();
        let beyond_window = tail.writer.map().populated_above(tail.warm as usize);
        let to_keep = self.options.hot_bytes.saturating_sub(beyond_window as u64);
        // On the lane that adds pages, so that those never outrun this.
        let surplus = self.surplus_beyond(to_keep.max(KEPT));
        surplus.give_back(&mut self.medium, Lane::Warm);
    }

    /// Takes all durable and spare pages but `to_keep` bytes. The newest entries are the first to be kept.
    fn surplus_beyond(&mut self, mut to_keep: u64) -> Surplus {
        let durable = self.durable_upto;
        let mut surplus = Surplus::default();
        let newest_first = self.segments.iter_mut().rev();
        for segment in newest_first.filter(|segment| segment.seq <= durable.segment()) {
            let in_file = if segment.seq == durable.segment() { durable.offset() } else { segment.size };
            if in_file <= segment.released || !segment.pinned.upgrade().is_some_and(|map| map.has_file()) {
                continue;
            }

            let kept = to_keep.min(u64::from(in_file - segment.released));
            to_keep -= kept;
            let end = (in_file - kept as u32) / STEP * STEP;
            if end > segment.released {
                surplus.add(segment, end);
            }
        }

        let fitting = (to_keep / self.options.segment_bytes).min(self.spare.freed.len() as u64);
        surplus.pages = self.spare.freed.split_off(fitting as usize);
        surplus
    }

    /// Gives the segment that begins now the pages of an earlier one, if there are any to spare.
    pub(super) fn reuse_pages(&mut self, next: &mut PreparedSegment) {
        if !next.map.is_private() {
            return;
        }
        if let Some(pages) = self.spare.freed.pop().or_else(|| self.take_cooling_pages()) {
            self.spare.for_next = Some(next.map.exchange_pages(pages));
        }
    }

    /// Takes the pages of a finished segment that would be released while the next one is filled.
    fn take_cooling_pages(&mut self) -> Option<Pages> {
        let size = self.options.segment_bytes;
        let oldest_tail = self.tails.front()?.seq;
        let mut hot = size;
        for segment in self.segments.iter_mut().rev() {
            hot += u64::from(segment.size);
            if hot > self.options.hot_bytes && segment.seq < oldest_tail {
                let fits = u64::from(segment.size) == size;
                return fits.then(|| segment.take_pages()).flatten();
            }
        }
        None
    }

    /// Keeps the private pages of a segment that has left the log, or else releases them: its removal may have to wait
    /// for a new file, and a reader of one entry would hold all of them.
    pub(super) fn keep_or_release_pages(&mut self, segment: &mut Segment) {
        if !segment.pinned.upgrade().is_some_and(|map| map.is_private()) {
            return;
        }
        let fits = u64::from(segment.size) == self.options.segment_bytes;
        if fits && let Some(pages) = segment.take_pages() {
            return self.spare.freed.push(pages);
        }
        let surplus = Surplus { older: vec![(segment.pinned.clone(), segment.size)], ..Surplus::default() };
        surplus.give_back(&mut self.medium, Lane::Warm);
    }

    /// Unmaps all that the log does not write to, before the next attempt to map a segment. Returns whether there was
    /// any.
    pub(super) fn unmap_finished(&mut self) -> bool {
        let oldest_tail = self.tails.front().map_or(0, |tail| tail.seq);
        let mut surplus = Surplus {
            older: Vec::new(),
            maps: Vec::from_iter(self.pool.iter_mut().filter_map(|free| free.map.take())),
            pages: std::mem::take(&mut self.spare.freed),
        };
        for segment in &mut self.segments {
            if segment.seq < oldest_tail && segment.map.is_some() {
                surplus.add(segment, segment.size);
            }
        }
        surplus.give_back(&mut self.medium, Lane::Prepare)
    }
}
