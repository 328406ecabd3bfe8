//! The clock by which the parent and the nodes compare times.

use rustix::time::{ClockId, clock_gettime};

/// Microseconds on a clock that all processes share.
pub(crate) fn now() -> u64 {
    let time = clock_gettime(ClockId::Monotonic);
    time.tv_sec.unsigned_abs() * 1_000_000 + time.tv_nsec.unsigned_abs() / 1_000
}
