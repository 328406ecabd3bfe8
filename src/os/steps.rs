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
/// The steps of each window that end with their first write. Their syncs show the latency alone, whereas even
/// [`MIN_STEP`] takes mostly transfer time on a narrow volume.
const PROBES: usize = 2;
/// A step is written for this many times the latency, so that slow syncs add at most half to its time. It is also no
/// larger than what the disk transfers in that time.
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
    /// The bytes at which this step ends in any case.
    most: u64,
    is_probe: bool,
    /// The bytes of the latest step that was no probe, and the duration of its sync.
    last_step: (u64, Duration),
    failure: Option<io::Error>,
}

impl SyncSteps {
    /// Steps that are larger if the disk's syncs are slow.
    pub(crate) fn timed() -> Self {
        Self { clock: Some(Instant::now), ..Self::fixed() }
    }

    /// Steps that depend on no clock, for a simulated disk.
    pub(crate) fn fixed() -> Self {
        Self {
            clock: None,
            unsynced: 0,
            syncs: 0,
            latest: [Duration::MAX; WINDOW],
            next_sync_at: None,
            most: MIN_STEP,
            is_probe: false,
            last_step: (0, Duration::ZERO),
            failure: None,
        }
    }

    /// Counts `bytes` that were written, and calls `sync` if they complete a step.
    ///
    /// # Errors
    /// If a sync has failed, now or earlier.
    pub(crate) fn wrote(&mut self, bytes: usize, sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        self.unsynced += bytes as u64;
        if self.failure.is_none() && (self.unsynced >= MIN_STEP || self.is_probe && bytes > 0) {
            let now = self.clock.map(|clock| clock());
            if now >= self.next_sync_at || self.unsynced >= self.most {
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
        let bytes = std::mem::take(&mut self.unsynced);
        self.syncs += 1;
        let Some((clock, began)) = self.clock.zip(began) else {
            return;
        };

        let now = clock();
        self.latest[self.syncs % WINDOW] = now - began;
        if !self.is_probe {
            self.last_step = (bytes, now - began);
        }

        let mut sorted = self.latest;
        sorted.sort_unstable();
        // Among three or more syncs, the second fastest depends on no single one, fast or slow.
        let latency = sorted[usize::from(self.syncs > PROBES)];
        self.is_probe = match self.syncs {
            // A slow sync would be a large part of a small file's time, so it is saved if the first two agree.
            PROBES => sorted[1] - sorted[0] > sorted[0] / 4,
            syncs => (1..=PROBES).contains(&(syncs % WINDOW)),
        };

        let writing = latency * WRITING_FACTOR;
        self.next_sync_at = (!self.is_probe).then_some(now + writing);

        let (bytes, took) = self.last_step;
        let transfer = took.saturating_sub(latency).as_nanos().max(1);
        let most = u128::from(bytes) * writing.as_nanos() / transfer;
        self.most = most.clamp(MIN_STEP.into(), MAX_STEP.into()) as u64;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    const MIB: u64 = 1 << 20;

    thread_local!(static NOW: Cell<Instant> = Cell::new(Instant::now()));

    /// The size of a write, and so of a probe.
    const PIECE: u64 = 64 << 10;

    fn pass(microseconds: u64) {
        NOW.set(NOW.get() + Duration::from_micros(microseconds));
    }

    /// Writes a MiB in every 4 ms. `sync_ms` gets the number and the whole MiB of a sync. Returns those of each step.
    fn steps_of(mebibytes: u64, sync_ms: impl Fn(usize, u64) -> u64) -> Vec<u64> {
        let mut steps = SyncSteps { clock: Some(|| NOW.get()), ..SyncSteps::fixed() };
        let (mut sizes, mut unsynced) = (Vec::new(), 0);
        for _ in 0..mebibytes * MIB / PIECE {
            pass(4000 * PIECE / MIB);
            unsynced += PIECE;
            let sync = || {
                let step = std::mem::take(&mut unsynced) / MIB;
                pass(1000 * sync_ms(sizes.len(), step));
                sizes.push(step);
                Ok(())
            };
            steps.wrote(PIECE as usize, sync).expect("synced");
        }
        sizes
    }

    #[test]
    fn steps_stay_small_on_a_fast_disk_even_after_a_slow_sync() {
        for slow in [0, 1, 5] {
            let sync_ms = |number, _| if number == slow { 1000 } else { 1 };
            let mut steps = steps_of(41, sync_ms);
            steps.retain(|step| *step > 0);
            assert_eq!(steps, [2; 20]);
        }
    }

    #[test]
    fn fast_syncs_do_not_keep_the_steps_small_on_a_slow_disk() {
        let count = |fast: std::ops::Range<usize>| {
            steps_of(500, |number, _| if fast.contains(&number) { 0 } else { 100 }).len()
        };
        let usual = count(0..0);
        for fast in 0..usual {
            assert!(count(fast..fast + 1) <= usual + 1, "{fast}");
        }
        assert!(count(0..10) <= usual + 10 + WINDOW + PROBES);
    }

    #[test]
    fn steps_stay_small_on_a_narrow_volume_even_after_a_slow_or_fast_sync() {
        for (latency, per_mib) in [(1, 8), (1, 42), (20, 42)] {
            for (odd, odd_ms) in (2..20).map(|odd| (odd, 0)).chain([(0, 1000), (5, 1000)]) {
                let sync_ms = |number, step| match number == odd {
                    true => odd_ms,
                    false => latency + per_mib * step,
                };
                let steps = steps_of(200, sync_ms);
                // Only a step that seemed to take no time lets the next one grow.
                let large = steps.iter().filter(|step| **step > 2).count();
                assert!(large <= usize::from(odd_ms < latency && latency > 1), "{steps:?}");
            }
        }
    }

    #[test]
    fn steps_are_large_where_flushes_are_slow() {
        assert_eq!(steps_of(140, |_, _| 5000), [2, 0, 64, 64]);
        assert_eq!(steps_of(140, |_, step| 100 + step), [2, 0, 50, 51]);
        // The disk transfers 25 MiB in twice its latency.
        assert_eq!(steps_of(30, |_, step| 100 + 8 * step), [2, 0, 25]);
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
        for (cause, reported) in [(StorageFull, StorageFull), (Interrupted, Other), (ConnectionAborted, Other)] {
            let mut steps = SyncSteps::fixed();
            let first = steps.wrote(MIN_STEP as usize, || Err(cause.into()));
            let second = steps.wrote(MIN_STEP as usize, || panic!("synced again"));
            for result in [first, second, steps.check()] {
                assert_eq!(result.expect_err("failed").kind(), reported);
            }
        }
    }
}
