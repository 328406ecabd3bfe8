//! Waits that are multiples of the election timeout, and pauses that double.

use std::ops::Mul;
use std::time::Duration;

use super::Micros;

/// A number of election timeouts. Multiplied by that timeout, it gives a time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeouts(pub(crate) u64);

impl Mul<Micros> for Timeouts {
    type Output = Micros;

    fn mul(self, election_timeout: Micros) -> Micros {
        self.0 * election_timeout
    }
}

/// Pauses that double from the first up to the longest. Its user counts the failures.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Backoff {
    first: Micros,
    longest: Micros,
}

impl Backoff {
    pub(crate) const fn new(first: Micros, longest: Micros) -> Self {
        Self { first, longest }
    }

    pub(crate) const fn between(first: Duration, longest: Duration) -> Self {
        Self::new(first.as_micros() as Micros, longest.as_micros() as Micros)
    }

    /// Pauses that double at most `times` times.
    pub(crate) const fn doubling(first: Micros, times: u32) -> Self {
        Self::new(first, first.saturating_mul(1 << times))
    }

    /// The pause that follows `earlier` others.
    pub(crate) fn micros(self, earlier: u32) -> Micros {
        let factor = 2_u64.saturating_pow(earlier);
        self.first.saturating_mul(factor).min(self.longest)
    }

    /// As [`micros`](Self::micros).
    pub(crate) fn duration(self, earlier: u32) -> Duration {
        Duration::from_micros(self.micros(earlier))
    }
}

#[cfg(test)]
#[test]
fn pauses_double_up_to_the_longest_after_any_number_of_failures() {
    let pauses = |backoff: Backoff| [0, 1, 2, 3, 64, u32::MAX].map(|count| backoff.micros(count));
    assert_eq!(pauses(Backoff::new(10, 50)), [10, 20, 40, 50, 50, 50]);
    assert_eq!(pauses(Backoff::doubling(10, 2)), [10, 20, 40, 40, 40, 40]);
    assert_eq!(pauses(Backoff::new(70, 50)), [50; 6]);
}
