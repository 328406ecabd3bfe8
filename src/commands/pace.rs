//! `--pace`: sends commands at their recorded times.

use std::time::{Duration, Instant};

/// Computes when commands are due, from the `at_ms` of their lines.
#[derive(Debug)]
pub(crate) struct Pace {
    /// Speed-up factor.
    factor: f64,
    /// When the first command with a time was read, and that time.
    begun: Option<(Instant, u64)>,
}

impl Pace {
    pub(crate) fn new(factor: f64) -> Self {
        Self { factor, begun: None }
    }

    /// How long to wait before the next command. Commands without a time, or with one that has
    /// passed, are sent at once.
    pub(crate) fn wait(&mut self, at_ms: Option<u64>, now: Instant) -> Duration {
        let Some(at_ms) = at_ms else {
            return Duration::ZERO;
        };
        let (begun, first) = *self.begun.get_or_insert((now, at_ms));
        let since = at_ms.saturating_sub(first) as f64 / 1000.0 / self.factor;
        // Too long for a Duration.
        let since = Duration::try_from_secs_f64(since).unwrap_or(Duration::MAX);
        since.saturating_sub(now - begun)
    }
}

/// Parses a speed-up factor.
///
/// # Errors
/// If it is not a number above 0.
pub(crate) fn factor(text: &str) -> Result<f64, String> {
    let factor = text.parse::<f64>().ok();
    let factor = factor.filter(|factor| factor.is_finite() && *factor > 0.0);
    factor.ok_or_else(|| "must be a number above 0, such as 60 to replay an hour in a minute".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intervals_are_divided_by_the_factor() {
        let mut pace = Pace::new(10.0);
        let begun = Instant::now();
        let mut wait = |at_ms, ms| pace.wait(at_ms, begun + Duration::from_millis(ms));
        let ms = Duration::from_millis;
        assert_eq!(wait(None, 0), ms(0), "without a time");
        assert_eq!(wait(Some(5000), 0), ms(0), "the first begins the day");
        assert_eq!(wait(Some(6000), 0), ms(100));
        assert_eq!(wait(Some(6000), 70), ms(30));
        assert_eq!(wait(Some(6000), 200), ms(0), "late ones are not held up");
        assert_eq!(wait(Some(1), 200), ms(0), "and those out of order neither");
        assert_eq!(wait(Some(8000), 200), ms(100), "by the begin, not by the one before");
        assert!(wait(Some(u64::MAX), 0) > ms(1 << 40));
    }

    #[test]
    fn a_factor_is_above_0() {
        assert_eq!(factor("1.5"), Ok(1.5));
        for wrong in ["0", "-1", "NaN", "inf", "fast", ""] {
            assert!(factor(wrong).is_err(), "{wrong}");
        }
    }
}
