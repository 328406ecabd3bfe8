//! Exponential backoff for a copy of the state, which ends early when its disk has gained room.

use crate::types::{Backoff, Micros};

/// The first pause by default. A copy reads the whole state, so even one repetition is costly.
const FIRST_PAUSE: Micros = 10_000_000;
/// The longest pause, which bounds the delay after a repair that the free space does not show.
const LONGEST_PAUSE: Micros = 600_000_000;
/// Free space always varies a little. A gain counts from the earlier free space divided by this, within the bounds
/// below.
const GAIN_DIVISOR: u64 = 16;
const MIN_GAIN: u64 = 1 << 20;
const MAX_GAIN: u64 = 64 << 20;

/// When a copy that has failed may be tried again.
#[derive(Debug)]
pub(crate) struct CopyAttempts {
    backoff: Backoff,
    failures: u32,
    retry_at: Micros,
    /// The free bytes that the last attempt had, if more of them could help.
    failed_with: Option<u64>,
}

impl Default for CopyAttempts {
    fn default() -> Self {
        Self::starting_at(FIRST_PAUSE)
    }
}

impl CopyAttempts {
    pub(crate) fn starting_at(first_pause: Micros) -> Self {
        Self { backoff: Backoff::new(first_pause, LONGEST_PAUSE), failures: 0, retry_at: 0, failed_with: None }
    }

    /// Counts the failure of an attempt that had `free` bytes, and returns the pause.
    pub(crate) fn fail(&mut self, now: Micros, free: Option<u64>) -> Micros {
        let pause = self.backoff.micros(self.failures);
        self.failures = self.failures.saturating_add(1);
        self.retry_at = now + pause;
        self.failed_with = free;
        pause
    }

    /// Whether the next attempt may begin, on a disk that now has `free` bytes.
    pub(crate) fn is_due(&self, now: Micros, free: Option<u64>) -> bool {
        let has_gained = self.failed_with.zip(free).is_some_and(|(before, free)| {
            free.saturating_sub(before) >= (before / GAIN_DIVISOR).clamp(MIN_GAIN, MAX_GAIN)
        });
        now >= self.retry_at || has_gained
    }
}

#[cfg(test)]
#[test]
fn pauses_double_and_only_a_clear_gain_of_room_ends_one_early() {
    let mut backoff = CopyAttempts::default();
    assert!(backoff.is_due(0, None));
    let seconds = [(); 8].map(|()| backoff.fail(0, Some(160 << 20)) / 1_000_000);
    assert_eq!(seconds, [10, 20, 40, 80, 160, 320, 600, 600]);
    assert!(!backoff.is_due(LONGEST_PAUSE - 1, Some(169 << 20)));
    assert!(backoff.is_due(1, Some(170 << 20)));
    assert!(backoff.is_due(LONGEST_PAUSE, Some(0)));
    backoff.fail(0, None);
    assert!(!backoff.is_due(1, Some(u64::MAX)));
}
