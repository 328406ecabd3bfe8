//! The delay before a dialer tries again, and the time that it gives the next handshake.

use std::time::Duration;

use super::limits::{BACKOFF_LONG, BACKOFF_MAX, BACKOFF_MIN, HELLO_TIMEOUT, HELLO_TIMEOUT_MAX};
use super::refusals::Reason;
use crate::types::Backoff;
use crate::wire::{CloseCode, Redial, SLOW_RETRY};

/// Consecutive failures to connect to one address.
#[derive(Clone, Debug, Default)]
pub(super) struct DialFailures {
    failures: u32,
    malformed: u32,
    /// Handshakes that were answered, but not finished in time.
    slow: u32,
}

impl DialFailures {
    /// The limit for the next handshake. On a starved node, a dozen handshakes share the processor. With a fixed limit
    /// they would all expire together, and begin again.
    pub(super) fn hello_timeout(&self) -> Duration {
        Backoff::between(HELLO_TIMEOUT, HELLO_TIMEOUT_MAX).duration(self.slow)
    }

    /// Notes a failed attempt. A silent peer gets the first limit again: QUIC repeats a first packet ever more rarely,
    /// so a long attempt would be slow to notice the end of an outage, or to reach the peer's next address.
    pub(super) fn failed(&mut self, reason: &Reason, is_answered: bool) {
        if !is_answered {
            self.slow = 0;
        } else if matches!(reason, Reason::Timeout | Reason::Theirs(CloseCode::HelloTimeout)) {
            self.slow += 1;
        }
    }

    /// Resets the backoff after a connection that was up for `time`. A short one counts as a failure:
    /// otherwise two nodes that close each other's connections would dial without a pause.
    pub(super) fn lasted(&mut self, time: Duration) {
        if time > BACKOFF_MAX {
            *self = Self::default();
        }
    }

    /// The delay after a failed attempt or a lost connection: full jitter, drawn by `up_to`, below a limit
    /// that doubles. The first failure has no delay, so that a restarted peer is found at once.
    pub(super) fn after(&mut self, reason: &Reason, up_to: impl FnOnce(u64) -> u64) -> Duration {
        let redial = match reason {
            // The peer may start again with an empty directory, and listens only briefly before it founds a cluster.
            Reason::Theirs(CloseCode::WrongDestination) => Redial::Slow(BACKOFF_MAX),
            Reason::Ours(code, _) | Reason::Theirs(code) => code.redial(),
            Reason::TheirsUnknown(_) | Reason::Certificate(..) | Reason::OwnCertificate(..) | Reason::Tls(_) => {
                Redial::Slow(SLOW_RETRY)
            }
            _ => Redial::Backoff,
        };

        let limit = match redial {
            Redial::Slow(wait) => return wait,
            Redial::Backoff => {
                self.failures += 1;
                doubled(self.failures, BACKOFF_MAX)
            }
            Redial::Long => {
                self.malformed += 1;
                doubled(self.malformed + 5, BACKOFF_LONG)
            }
        };
        if limit.is_zero() { limit } else { Duration::from_micros(up_to(limit.as_micros() as u64)) }
    }
}

fn doubled(failures: u32, max: Duration) -> Duration {
    match failures.checked_sub(2) {
        None => Duration::ZERO,
        Some(more) => Backoff::between(BACKOFF_MIN, max).duration(more),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The limits after consecutive failures.
    fn waits(backoff: &mut DialFailures, reason: &Reason, count: usize) -> Vec<u128> {
        let wait = |_| backoff.after(reason, |limit| limit).as_millis();
        (0..count).map(wait).collect()
    }

    #[test]
    fn waits_double_and_begin_anew_after_each_connection_that_lasted() {
        let mut backoff = DialFailures::default();
        for _ in 0..2 {
            let waits = waits(&mut backoff, &Reason::Timeout, 10);
            assert_eq!(waits, [0, 20, 40, 80, 160, 320, 640, 1280, 2000, 2000]);
            backoff.lasted(BACKOFF_MAX);
            let short = backoff.after(&Reason::Timeout, |limit| limit);
            assert_eq!(short, BACKOFF_MAX, "one that did not last is a failure");
            backoff.lasted(BACKOFF_MAX + Duration::from_millis(1));
        }
    }

    #[test]
    fn what_was_malformed_counts_for_itself_and_is_forgotten_too() {
        let mut backoff = DialFailures::default();
        let malformed = Reason::Ours(CloseCode::Malformed, String::new());
        for _ in 0..2 {
            assert_eq!(waits(&mut backoff, &malformed, 3), [320, 640, 1280]);
            assert_eq!(waits(&mut backoff, &Reason::Timeout, 2), [0, 20]);
            backoff.lasted(2 * BACKOFF_MAX);
        }
    }

    #[test]
    fn a_refusal_has_a_fixed_wait() {
        let mut backoff = DialFailures::default();
        let revoked = Reason::Theirs(CloseCode::Revoked);
        assert_eq!(waits(&mut backoff, &revoked, 3), [30_000; 3]);
        let wiped = Reason::Theirs(CloseCode::WrongDestination);
        assert_eq!(waits(&mut backoff, &wiped, 2), [2_000; 2]);
        assert_eq!(waits(&mut backoff, &Reason::Timeout, 2), [0, 20]);
    }
}
