//! The length of searches and soak tests in the two tiers of tests.

/// `quick` under `cargo test`, and `long` under `cargo test-long`, which sets `CONVEYOR_LONG`.
pub(crate) fn by_tier<T>(quick: T, long: T) -> T {
    match std::env::var_os("CONVEYOR_LONG") {
        Some(_) => long,
        None => quick,
    }
}
