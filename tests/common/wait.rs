//! Waits for a condition, and fails the test if it does not come about in time.
//!
//! tests/long/pages.rs also pastes this file into a crate that has only the manual's dependencies and features.

use std::fmt::Display;
use std::time::{Duration, Instant};

/// A wait pauses for a tenth of its length so far. Short waits thus end promptly, and costly attempts become rare.
fn pause(begun: Instant, timeout: Duration, why: impl Display) -> Duration {
    let waited = begun.elapsed();
    assert!(waited < timeout, "not within {timeout:?}: {why}");
    (waited / 10).clamp(Duration::from_millis(2), Duration::from_millis(20))
}

/// Blocks until an attempt succeeds. A failure of the test names the last error. A slow attempt, such as one that
/// starts a program, is followed by a longer pause, so that waiting leaves the processors to other tests.
pub(crate) fn retry<T, E: Display>(timeout: Duration, mut attempt: impl FnMut() -> Result<T, E>) -> T {
    let begun = Instant::now();
    loop {
        let attempted = Instant::now();
        let why = match attempt() {
            Ok(found) => return found,
            Err(why) => why,
        };
        let rest = (3 * attempted.elapsed()).min(Duration::from_millis(150));
        std::thread::sleep(pause(begun, timeout, why).max(rest));
    }
}

/// Waits until a condition holds.
pub(crate) async fn eventually(timeout: Duration, what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let begun = Instant::now();
    while !holds().await {
        tokio::time::sleep(pause(begun, timeout, what)).await;
    }
}
