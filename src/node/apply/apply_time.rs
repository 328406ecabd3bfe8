//! How long the state machine takes for its entries, as the applier measures it for the driver.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use crate::concurrency::lock;

/// How long the applier works before it answers the callers so far.
const SLICE: Duration = Duration::from_millis(50);
/// How long the applier works at most before it answers, if the commits of a store are slow.
const LONGEST_SLICE: Duration = Duration::from_millis(500);
/// The most entries of a slice between two readings of the clock.
const LOOK_EVERY: u64 = 32;

/// Entries, and the time that the state machine took for them.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Work {
    pub(crate) entries: u64,
    pub(crate) took: Duration,
}

impl Work {
    pub(crate) fn add(&mut self, other: Self) {
        self.entries += other.entries;
        self.took += other.took;
    }

    /// The mean time of an entry.
    pub(crate) fn mean(self) -> Duration {
        self.took.div_f64(self.entries.max(1) as f64)
    }

    /// Microseconds for one entry.
    pub(crate) fn cost(self) -> f64 {
        self.took.as_secs_f64() * 1e6 / self.entries.max(1) as f64
    }
}

/// The work since the driver last asked. `None` until the first report. In virtual time, only the simulator reports.
#[derive(Debug, Default)]
pub(crate) struct ApplyTime(Mutex<Option<Work>>);

impl ApplyTime {
    pub(crate) fn add(&self, work: Work) {
        lock(&self.0).get_or_insert_default().add(work);
    }

    pub(crate) fn take(&self) -> Option<Work> {
        lock(&self.0).as_mut().map(std::mem::take)
    }
}

/// The entries that are applied between two answers: for a store on disk, one transaction.
#[derive(Clone, Copy, Debug)]
pub(super) struct Slice {
    begun: Instant,
    limit: Duration,
    entries: u64,
}

impl Slice {
    /// `overhead` is what the previous slice took besides its entries, as for a commit. A slice is long enough that the
    /// entries get most of the time.
    pub(crate) fn begin(overhead: Duration) -> Self {
        Self { begun: Instant::now(), limit: (overhead * 8).clamp(SLICE, LONGEST_SLICE), entries: 0 }
    }

    /// Leaves out a time in which the applier waited for readers.
    pub(crate) fn exclude(&mut self, waited: Duration) {
        self.begun += waited;
    }

    pub(crate) fn work(&self) -> Work {
        Work { entries: self.entries, took: self.begun.elapsed() }
    }

    /// Whether the slice is over after `work`.
    pub(crate) fn ends_with(&self, work: Work) -> bool {
        work.took >= self.limit
    }

    /// Whether the slice is over with this many `more` entries. Reads the clock for few entries only, since that takes
    /// as long as a fast command.
    #[inline]
    pub(crate) fn ends_after(&self, more: u64) -> bool {
        let entries = self.entries + more;
        let looks = entries.is_multiple_of(LOOK_EVERY) || entries < LOOK_EVERY && entries.is_power_of_two();
        looks && self.ends_with(self.work())
    }

    /// Counts applied entries.
    #[inline]
    pub(crate) fn add(&mut self, entries: u64) {
        self.entries += entries;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slice_that_has_run_out_ends_at_the_next_reading_of_the_clock() {
        let mut slice = Slice { limit: Duration::ZERO, ..Slice::begin(Duration::ZERO) };
        slice.add(1);
        let ends = Vec::from_iter((1..=100).filter(|entries| slice.ends_after(entries - 1)));
        assert_eq!(ends, [1, 2, 4, 8, 16, 32, 64, 96]);

        slice.limit = Duration::MAX;
        assert!(!slice.ends_after(0));
    }
}
