//! Syncs a large file while it is written.
//!
//! A sync of the log waits behind whatever the disk was given before it. One sync at the end of a large file would
//! therefore stop all commits until that file is on the disk.

use std::io;
use std::time::{Duration, Instant};

/// The bytes between two syncs on a fast disk.
pub(crate) const MIN_STEP: u64 = 2 << 20;
/// The bytes between two syncs, however slow those are.
const MAX_STEP: u64 = 64 << 20;
/// The number of latest syncs from which the disk's latency is estimated. It outlasts a burst of other writes.
const WINDOW: usize = 16;
/// The steps of each window that have the least size. A larger step takes longer to sync, so without them steps would
/// keep growing on a disk that is slower than the writer.
const PROBES: usize = 2;
/// Writing goes on for this many times the duration of a sync, so that slow syncs add at most half to its time.
const WRITING_FACTOR: u32 = 2;

/// Decides when one file is synced, and remembers if that has failed.
#[derive(Debug)]
pub(crate) struct SyncSteps {
    /// `None` keeps every step at [`MIN_STEP`].
    clock: Option<fn() -> Instant>,
    unsynced: u64,
    syncs: usize,
    /// A ring of the durations of the latest syncs. An unused place has `Duration::MAX`.
    latest: [Duration; WINDOW],
    /// When writing has gone on for long enough.
    next_sync_at: Option<Instant>,
    failure: Option<io::Error>,
}

impl SyncSteps {
    /// Steps that are larger if the disk's syncs are slow.
    pub(crate) fn timed() -> Self {
        Self {
            clock: Some(Instant::now),
            ..Self::fixed()
        }
    }

    /// Steps that depend on no clock, for a simulated disk.
    pub(crate) fn fixed() -> Self {
        Self {
            clock: None,
            unsynced: 0,
            syncs: 0,
            latest: [Duration::MAX; WINDOW],
            next_sync_at: None,
            failure: None,
        }
    }

    /// Counts `bytes` that were written, and calls `sync` if they complete a step.
    ///
    /// # Errors
    /// If a sync has failed, now or earlier.
    pub(crate) fn wrote(
        &mut self,
        bytes: usize,
        sync: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        self.unsynced += bytes as u64;
        if self.failure.is_none() && self.unsynced >= MIN_STEP {
            let now = self.clock.map(|clock| clock());
            if now >= self.next_sync_at || self.unsynced >= MAX_STEP {
                self.failure = sync().err();
                self.note_sync(now);
            }
        }
        self.check()
    }

    /// Fails if a sync has failed. The kernel may have dropped those bytes, and a later sync would not report that.
    pub(crate) fn check(&self) -> io::Result<()> {
        use io::ErrorKind::{Other, QuotaExceeded, StorageFull};
        let Some(error) = &self.failure else {
            return Ok(());
        };
        // Callers take some other kinds for an interruption, after which they would go on with this file.
        let kind = match error.kind() {
            kind @ (StorageFull | QuotaExceeded) => kind,
            _ => Other,
        };
        Err(io::Error::new(kind, format!("sync failed: {error}")))
    }

    fn note_sync(&mut self, began: Option<Instant>) {
        self.unsynced = 0;
        self.syncs += 1;
        if let Some((clock, began)) = self.clock.zip(began) {
            let now = clock();
            self.latest[self.syncs % WINDOW] = now - began;
            self.next_sync_at = None;
            if self.syncs % WINDOW >= PROBES {
                let mut sorted = self.latest;
                sorted.sort_unstable();
                // Among three or more syncs, the second fastest depends on no single one, fast or slow.
                let latency = sorted[usize::from(self.syncs > PROBES)];
                self.next_sync_at = Some(now + latency * WRITING_FACTOR);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    const MIB: u64 = 1 << 20;

    thread_local!(static NOW: Cell<Instant> = Cell::new(Instant::now()));

    fn pass(milliseconds: u64) {
        NOW.set(NOW.get() + Duration::from_millis(milliseconds));
    }

    /// Writes a MiB in every 4 ms. `sync_ms` gets the number and the MiB of a sync. Returns the MiB of each step.
    fn steps_of(mebibytes: u64, sync_ms: impl Fn(usize, u64) -> u64) -> Vec<u64> {
        let mut steps = SyncSteps {
            clock: Some(|| NOW.get()),
            ..SyncSteps::fixed()
        };
        let mut sizes = Vec::new();
        for written in 1..=mebibytes {
            pass(4);
            let unsynced = written - sizes.iter().sum::<u64>();
            let sync = || {
                pass(sync_ms(sizes.len(), unsynced));
                sizes.push(unsynced);
                Ok(())
            };
            steps.wrote(MIB as usize, sync).expect("synced");
        }
        sizes
    }

    #[test]
    fn steps_stay_small_on_a_fast_disk_even_after_a_slow_sync() {
        for slow in [0, 1, 5] {
            let sync_ms = |number, _| if number == slow { 1000 } else { 1 };
            assert_eq!(steps_of(40, sync_ms), [2; 20]);
        }
    }

    #[test]
    fn fast_syncs_do_not_keep_the_steps_small_on_a_slow_disk() {
        let count = |fast: std::ops::Range<usize>| {
            steps_of(
                500,
                |number, _| if fast.contains(&number) { 0 } else { 100 },
            )
            .len()
        };
        let usual = count(0..0);
        for fast in 0..usual {
            assert!(count(fast..fast + 1) <= usual + 1, "{fast}");
        }
        assert!(count(0..10) <= usual + 10 + WINDOW + PROBES);
    }

    #[test]
    fn steps_do_not_keep_growing_on_a_disk_that_is_slower_than_the_writer() {
        let steps = steps_of(1000, |_, mebibytes| 8 * mebibytes);
        assert_eq!(steps.into_iter().max(), Some(8));
        assert_eq!(steps_of(140, |_, _| 5000), [2, 2, 64, 64]);
    }

    /// Without steps, a snapshot takes the time to write it and the syncs of its file and its name.
    #[test]
    fn syncs_of_100_ms_at_most_double_the_time_of_a_snapshot() {
        for mebibytes in [1, 2, 4, 10, 54, 55, 300, 1000] {
            let added = 100 * steps_of(mebibytes, |_, _| 100).len() as u64;
            assert!(added <= 4 * mebibytes + 200, "{mebibytes} MiB");
        }
    }

    #[test]
    fn a_failed_sync_is_final_and_never_looks_like_an_interruption() {
        use io::ErrorKind::{ConnectionAborted, Interrupted, Other, StorageFull};
        for (cause, reported) in [
            (StorageFull, StorageFull),
            (Interrupted, Other),
            (ConnectionAborted, Other),
        ] {
            let mut steps = SyncSteps::fixed();
            let first = steps.wrote(MIN_STEP as usize, || Err(cause.into()));
            let second = steps.wrote(MIN_STEP as usize, || panic!("synced again"));
            for result in [first, second, steps.check()] {
                assert_eq!(result.expect_err("failed").kind(), reported);
            }
        }
    }
}
