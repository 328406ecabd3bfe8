//! Deadlines of calls.

use std::time::{Duration, Instant};

use tonic::codegen::http::{HeaderMap, HeaderName};
use tonic::{Request, Status};

use super::server::accept::connection_of;
use super::status::deadline_passed;
use crate::node::proposal::proposer::Proposer;
use crate::proto::Certainty;

static GRPC_TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

pub(crate) const DEFAULT: Duration = Duration::from_secs(5);
pub(crate) const MAX: Duration = Duration::from_secs(60);
/// Reserved from the caller's deadline, so that the response, which may be "outcome unknown", arrives before the
/// caller and tonic give up.
const MARGIN: Duration = Duration::from_millis(50);

/// How much earlier than this node a leader may find the deadline passed. It is told whole milliseconds, and counts
/// them on its own clock.
const SKEW: Duration = Duration::from_millis(10);

/// The time that a long call reserves to clean up.
const LONG_MARGIN: Duration = Duration::from_secs(1);

/// The deadline of a long call: that of the `grpc-timeout` header without an upper limit, or none. A tenth is
/// reserved, at most a second.
pub(crate) fn asked<T>(request: &Request<T>) -> Option<Instant> {
    let asked = timeout(request.metadata().as_ref())?;
    Instant::now().checked_add(asked - LONG_MARGIN.min(asked / 10))
}

/// The deadline of one call, and its connection. Together they decide where its command waits at an overloaded leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Deadline {
    at: Instant,
    connection: Option<u64>,
}

impl Default for Deadline {
    /// The deadline of a call without the header.
    fn default() -> Self {
        Self { at: Instant::now() + DEFAULT, connection: None }
    }
}

impl Deadline {
    /// From the header `grpc-timeout`: 5 s without one, 60 s at most.
    pub(crate) fn of<T>(request: &Request<T>) -> Self {
        Self {
            // Calls whose connection is unknown might share one.
            connection: connection_of(request).or(Some(u64::MAX)),
            ..Self::after(Instant::now(), timeout(request.metadata().as_ref()))
        }
    }

    /// The deadline of a call that came at `arrival` with this timeout.
    pub(crate) fn after(arrival: Instant, timeout: Option<Duration>) -> Self {
        Self { at: arrival + budget(timeout), connection: None }
    }

    pub(crate) fn proposer(self) -> Proposer {
        self.connection.map_or(Proposer::Call, Proposer::Connection)
    }

    pub(crate) fn left(self) -> Duration {
        self.at.saturating_duration_since(Instant::now())
    }

    #[cfg(feature = "conveyor")]
    pub(crate) fn passed(self) -> bool {
        self.left().is_zero()
    }

    /// Whether the deadline explains a call that ends now without an outcome.
    pub(crate) fn is_missed(self) -> bool {
        self.left() <= SKEW
    }
}

/// The timeout of an item in a stream, as its unary call would have it in the header.
pub(crate) fn of_item(timeout_ms: u32) -> Option<Duration> {
    (timeout_ms > 0).then(|| Duration::from_millis(timeout_ms.into()))
}

fn budget(asked: Option<Duration>) -> Duration {
    match asked {
        None => DEFAULT,
        Some(asked) => {
            let asked = asked.min(MAX);
            asked - MARGIN.min(asked / 10)
        }
    }
}

/// Returns the status of a call whose handler has outlasted the header `grpc-timeout`, when that time is over.
pub(super) fn expiry(headers: &HeaderMap) -> impl Future<Output = Status> + use<> {
    let end = timeout(headers).and_then(|timeout| tokio::time::Instant::now().checked_add(timeout));
    async move {
        match end {
            Some(end) => tokio::time::sleep_until(end).await,
            None => std::future::pending().await,
        }
        expired()
    }
}

/// Takes the time that a call has waited from its header `grpc-timeout`. Returns whether any is left.
pub(super) fn deduct(headers: &mut HeaderMap, waited: Duration) -> bool {
    let Some(timeout) = timeout(headers) else {
        return true;
    };
    let left = timeout.saturating_sub(waited).as_millis();
    // The header has at most eight digits. Of more than a day, the wait is no part that matters.
    if left < 100_000_000 {
        let value = format!("{left}m").try_into();
        headers.insert(&GRPC_TIMEOUT, value.expect("digits and a letter"));
    }
    left > 0
}

/// Whether a call that has `waited` still has more time than a usual one starts with.
pub(super) fn has_time_to_spare(headers: &HeaderMap, waited: Duration) -> bool {
    timeout(headers).is_none_or(|timeout| timeout > waited + DEFAULT)
}

/// The status of a call that has outlasted its timeout.
pub(super) fn expired() -> Status {
    deadline_passed("the deadline passed before the call was answered", Certainty::Unknown)
}

fn timeout(headers: &HeaderMap) -> Option<Duration> {
    parse(headers.get(&GRPC_TIMEOUT)?.to_str().ok()?)
}

/// Parses `TimeoutValue TimeoutUnit` of the gRPC protocol: at most eight digits and a letter.
fn parse(text: &str) -> Option<Duration> {
    let (at, unit) = text.char_indices().next_back()?;
    let digits = text.get(..at)?;
    if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    let value: u64 = digits.parse().ok()?;
    match unit {
        'H' => Some(Duration::from_secs(value * 3600)),
        'M' => Some(Duration::from_secs(value * 60)),
        'S' => Some(Duration::from_secs(value)),
        'm' => Some(Duration::from_millis(value)),
        'u' => Some(Duration::from_micros(value)),
        'n' => Some(Duration::from_nanos(value)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_call_that_is_far_from_its_deadline_has_time_to_spare() {
        let mut headers = HeaderMap::new();
        assert!(has_time_to_spare(&headers, Duration::ZERO));
        headers.insert(&GRPC_TIMEOUT, "60S".parse().expect("ASCII"));
        assert!(has_time_to_spare(&headers, Duration::from_secs(54)));
        assert!(!has_time_to_spare(&headers, Duration::from_secs(56)));
    }

    #[test]
    fn timeouts_are_parsed_as_in_the_grpc_protocol() {
        for hour in ["1H", "60M", "3600S", "3600000m"] {
            assert_eq!(parse(hour), Some(Duration::from_secs(3600)), "{hour}");
        }
        for milli in ["1000u", "01000000n"] {
            assert_eq!(parse(milli), Some(Duration::from_millis(1)), "{milli}");
        }
        assert_eq!(parse("1500m"), Some(Duration::from_millis(1500)));
        assert_eq!(parse("99999999H").map(|d| budget(Some(d)) <= MAX), Some(true));
        for wrong in ["", "S", "1", "1s", "-1S", "+1S", "123456789S", "1.5S", "ä", "1ä"] {
            assert_eq!(parse(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn a_deadline_that_the_leader_has_rounded_down_counts_as_missed() {
        let after = |left| Deadline { at: Instant::now() + left, connection: None };
        assert!(after(Duration::from_millis(1)).is_missed());
        assert!(!after(MAX).is_missed());
    }

    #[test]
    fn a_wait_is_deducted_from_the_timeout() {
        let waited = Duration::from_millis(1500);
        for (asked, left) in [("2S", 500), ("1S", 0), ("100H", 360_000_000)] {
            let header = (GRPC_TIMEOUT.clone(), asked.try_into().expect("valid"));
            let mut headers = HeaderMap::from_iter([header]);
            assert_eq!(deduct(&mut headers, waited), left > 0);
            assert_eq!(timeout(&headers), Some(Duration::from_millis(left)));
        }
        let mut none = HeaderMap::new();
        assert!(deduct(&mut none, MAX) && none.is_empty());
    }

    #[test]
    fn responses_are_sent_before_the_deadline_of_the_caller() {
        assert_eq!(budget(None), DEFAULT);
        assert!(budget(Some(Duration::from_secs(1))) < Duration::from_secs(1));
        assert_eq!(budget(Some(Duration::ZERO)), Duration::ZERO);
        assert!(budget(Some(Duration::from_secs(3600))) <= MAX);
    }
}
