//! Notices that commands copy much of a serde state although its `clone` is cheap.
//!
//! That happens to a std collection within an `Arc` or a persistent map: `apply` makes the copy. The time of `apply`
//! does not show it, since a command may be slow by itself. But a view that outlasts the command owns the old
//! collection, so freeing the view takes far longer than small commands can explain.
//!
//! A wrong verdict does more harm than a missed one, because readers then wait for commands, and `apply` may wait for a
//! reader. So a verdict needs repeated evidence, and it expires. It usually comes after three copies, and then holds
//! for ever longer periods. It misses a collection that is quick to free, such as a `HashMap` of numbers or of a few
//! large values, and copies by commands of several KB.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// A freeing that takes less is no sign of a large copy.
const LEAST_FREEING: Duration = Duration::from_millis(1);
/// The time for freeing that a small command can cause, since it copies a few nodes of a persistent collection.
const PER_ENTRY: Duration = Duration::from_micros(200);
/// The size of the largest small entry, with its header.
const SMALL_ENTRY: u64 = 512;
/// The time for freeing that each further byte can cause. An import may name another key every few bytes.
const PER_BYTE: Duration = Duration::from_micros(5);
/// A collection takes about as long to free as to copy. Commands that work this many times as long have mostly done
/// something else, or have copied a few large values of a persistent map.
const MOST_WORK_PER_FREEING: u32 = 5;
/// The slow freeings that make a verdict.
const REPEATS: u32 = 3;
/// This many fast freeings in a row refute the slow ones. Fewer do not,
/// since only some commands may touch the large part.
const REFUTING: u32 = 16;
/// The first verdict expires after this many views were withdrawn.
const FIRST_VERDICT_LENGTH: u32 = 32;
/// Each verdict lasts this many times as long as the one before, which makes the copies between them ever rarer.
const VERDICT_GROWTH: u32 = 4;

/// The evidence of hidden copies, and the verdict on it.
#[derive(Debug, Default)]
pub(super) struct HiddenCopies {
    /// The longest freeing that the entries of the current job can cause in a persistent collection.
    explained: Duration,
    /// The processor time at which commands began to change a state that a view shares. It takes a system call, so it
    /// is read only once a freeing has been slow.
    shared_at: Option<Duration>,
    /// The slow freeings that have not been refuted.
    slow: u32,
    /// The fast freeings since the last slow one.
    fast: u32,
    /// The time of the last slow freeing.
    freeing: Duration,
    /// The length of the last verdict, in withdrawn views.
    verdict_length: u32,
    /// What is left of that.
    left: u32,
}

impl HiddenCopies {
    /// What a copy costs at least, while a verdict lasts.
    pub(super) fn cost(&self) -> Option<Duration> {
        (self.left > 0).then_some(self.freeing)
    }

    pub(super) fn begin_job(&mut self, entries: u64, bytes: u64) {
        let further_bytes = bytes.saturating_sub(entries.saturating_mul(SMALL_ENTRY));
        let factor = |count: u64| u32::try_from(count).unwrap_or(u32::MAX);
        self.explained = LEAST_FREEING + PER_ENTRY * factor(entries) + PER_BYTE * factor(further_bytes);
        self.shared_at = None;
    }

    /// Notes that a view shares the state with the next commands. `clock` gives the [`processor_time`].
    pub(super) fn note_sharing(&mut self, clock: impl Fn() -> Duration) {
        if self.slow > 0 {
            self.shared_at.get_or_insert_with(clock);
        }
    }

    /// Without a view nothing is copied, so only the end of a verdict can show that it no longer holds.
    pub(super) fn note_withdrawal(&mut self) {
        self.left = self.left.saturating_sub(1);
    }

    /// Runs `free`, and passes on its result: how long it took to free the old state, if it did.
    pub(super) fn free_view(
        &mut self,
        free: impl FnOnce() -> Option<Duration>,
        clock: impl Fn() -> Duration,
    ) -> Option<Duration> {
        let Some(shared_at) = self.shared_at.take() else {
            let elapsed = free()?;
            // The thread may have lost its processor, so this can only raise a suspicion.
            if self.slow == 0 && elapsed > self.explained {
                self.slow = 1;
            }
            return Some(elapsed);
        };

        let begun = clock();
        let elapsed = free()?;
        let work = begun.saturating_sub(shared_at);
        // What took less time to make than to free was removed and not copied, as by a `clear`.
        let freeing = clock().saturating_sub(begun).min(elapsed).min(work);

        if work > self.explained && work > freeing * MOST_WORK_PER_FREEING {
            // Large values are slow to free only when the allocator returns them to the system,
            // so one such case refutes.
            self.forget();
        } else if freeing > self.explained {
            self.note_slow(freeing);
        } else {
            self.note_fast();
        }
        Some(elapsed)
    }

    fn note_slow(&mut self, freeing: Duration) {
        self.slow = self.slow.saturating_add(1);
        self.fast = 0;
        self.freeing = freeing;
        if self.slow >= REPEATS && self.left == 0 {
            self.verdict_length = self.verdict_length.saturating_mul(VERDICT_GROWTH).max(FIRST_VERDICT_LENGTH);
            self.left = self.verdict_length;
        }
    }

    fn note_fast(&mut self) {
        self.fast += 1;
        if self.fast == REFUTING {
            self.forget();
        }
    }

    fn forget(&mut self) {
        *self = Self { explained: self.explained, ..Self::default() };
    }
}

/// The time for which this thread has run.
pub(super) fn processor_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// The entries of a job, and the processor time that they and the freeing of a kept view take, in microseconds.
    #[derive(Clone, Copy, Debug, PartialEq)]
    struct Job {
        entries: u64,
        bytes: u64,
        work: u64,
        freeing: u64,
    }

    const COPY: Job = Job { entries: 1, bytes: 200, work: 15_000, freeing: 10_000 };
    const QUICK: Job = Job { work: 20, freeing: 10, ..COPY };

    /// Runs jobs with a read after each, and returns those for which the view was kept.
    fn run(hidden: &mut HiddenCopies, jobs: impl IntoIterator<Item = Job>) -> Vec<Job> {
        let time = Cell::new(0);
        let clock = || Duration::from_micros(time.get());
        let mut kept = Vec::new();

        for job in jobs {
            hidden.begin_job(job.entries, job.bytes);
            if hidden.cost().is_some() {
                hidden.note_withdrawal();
                continue;
            }

            hidden.note_sharing(clock);
            time.set(time.get() + job.work);
            let free = || {
                time.set(time.get() + job.freeing);
                Some(Duration::from_micros(job.freeing))
            };
            hidden.free_view(free, clock);
            kept.push(job);
        }
        kept
    }

    fn count_copies(jobs: u32, copies: fn(u32) -> bool) -> usize {
        let jobs = (0..jobs).map(|number| if copies(number) { COPY } else { QUICK });
        let kept = run(&mut HiddenCopies::default(), jobs);
        kept.iter().filter(|job| **job == COPY).count()
    }

    #[test]
    fn copies_become_ever_rarer_even_if_only_some_commands_make_them() {
        assert_eq!(count_copies(100, |_| true), 4);
        assert_eq!(count_copies(100_000, |_| true), 9);
        assert_eq!(count_copies(100, |number| number.is_multiple_of(5)), 4);
    }

    #[test]
    fn an_occasional_purge_makes_no_verdict() {
        assert_eq!(count_copies(1000, |number| number % 20 < 2), 100);
    }

    #[test]
    fn imports_queues_removals_and_large_values_make_no_verdict() {
        for job in [
            Job { bytes: 5000, ..COPY },
            Job { entries: 100, ..COPY },
            Job { work: 20, ..COPY },
            Job { freeing: 1500, ..COPY },
        ] {
            assert_eq!(run(&mut HiddenCopies::default(), [job; 20]), [job; 20]);
        }
    }

    #[test]
    fn large_values_that_are_only_sometimes_slow_to_free_make_no_verdict() {
        let reused = Job { freeing: 10, ..COPY };
        let jobs = [COPY, reused].repeat(10);
        assert_eq!(run(&mut HiddenCopies::default(), jobs.clone()), jobs);
    }

    #[test]
    fn a_verdict_ends_once_the_state_has_shrunk() {
        let mut hidden = HiddenCopies::default();
        run(&mut hidden, [COPY; 3]);
        assert_eq!(hidden.cost(), Some(Duration::from_millis(10)));
        assert_eq!(run(&mut hidden, [QUICK; 100]).len(), 100 - 32);
        assert_eq!(run(&mut hidden, [COPY; 4]).len(), 3, "it takes new evidence");
    }
}
