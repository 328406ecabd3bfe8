//! Decides when the process returns freed memory to the system.
//!
//! A trim can hold up other threads, and takes about as long if nothing was freed since the last one. So it follows
//! growth, and a process whose memory is steady is never trimmed.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use crate::os::heap;

/// How often the resident memory is measured.
pub(super) const INTERVAL: Duration = Duration::from_millis(100);
/// A trim is due once the memory has grown by `max(MIN_GROWTH, memory / GROWTH_DIVISOR)`.
const MIN_GROWTH: u64 = 16 << 20;
const GROWTH_DIVISOR: u64 = 16;
/// The time after the last growth at which one more trim follows. Growth is often a second copy of the state, and one
/// of the two is freed a little later.
const FOLLOW_UP: Duration = Duration::from_secs(5);
/// A trim is followed by a rest of this many times its duration.
const REST_FACTOR: u32 = 50;

/// All nodes of a process share its heap.
static SCHEDULE: Mutex<Schedule> = Mutex::new(Schedule::new());

/// Trims the heap if that is due, and if a node whose newest snapshot has `state_bytes` may do so.
pub(super) fn trim_if_due(state_bytes: u64) {
    if !heap::may_trim(state_bytes) {
        return;
    }
    // If it is locked, another node is doing this.
    let Ok(mut schedule) = SCHEDULE.try_lock() else {
        return;
    };
    let begun = Instant::now();
    if heap::resident_bytes().is_some_and(|resident| schedule.is_due(begun, resident)) {
        heap::trim();
        let resident = heap::resident_bytes().unwrap_or_default();
        schedule.note_trim(begun, begun.elapsed(), resident);
    }
}

struct Schedule {
    /// The least resident bytes since the last trim. It is 0 before the first, which frees what the start has left.
    least: u64,
    rests_until: Option<Instant>,
    follow_up_at: Option<Instant>,
}

impl Schedule {
    const fn new() -> Self {
        Self { least: 0, rests_until: None, follow_up_at: None }
    }

    fn is_due(&mut self, now: Instant, resident: u64) -> bool {
        self.least = self.least.min(resident);
        if self.rests_until.is_some_and(|end| now < end) {
            return false;
        }
        if resident - self.least >= MIN_GROWTH.max(self.least / GROWTH_DIVISOR) {
            self.follow_up_at = Some(now + FOLLOW_UP);
            return true;
        }
        self.follow_up_at.take_if(|at| now >= *at).is_some()
    }

    fn note_trim(&mut self, begun: Instant, took: Duration, resident: u64) {
        self.least = resident;
        self.rests_until = Some(begun + took * REST_FACTOR);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds at which a process is trimmed that has this many MiB in each second.
    fn trims(took: Duration, mebibytes: impl IntoIterator<Item = u64>) -> Vec<u64> {
        let mut schedule = Schedule::new();
        let start = Instant::now();
        let mut seconds = Vec::new();
        for (second, resident) in (0..).zip(mebibytes) {
            let now = start + Duration::from_secs(second);
            if schedule.is_due(now, resident << 20) {
                schedule.note_trim(now, took, resident << 20);
                seconds.push(second);
            }
        }
        seconds
    }

    #[test]
    fn growth_gets_a_trim_and_one_more_while_steady_memory_gets_none() {
        let steady = [[1600; 20], [1699; 20], [1700; 20], [100; 20], [116; 20]];
        let expected = [0, 5, 40, 45, 80, 85];
        assert_eq!(trims(Duration::ZERO, steady.concat()), expected);
    }

    #[test]
    fn slow_trims_take_a_fiftieth_of_the_time() {
        let growing = (1..=12).map(|nth| nth * 100);
        assert_eq!(trims(Duration::from_millis(100), growing), [0, 5, 10]);
    }
}
