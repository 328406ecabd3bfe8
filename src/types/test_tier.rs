//! The length of searches and soak tests in the two tiers of tests.

/// `quick` under `cargo test`, and `long` under `cargo test-long`, which sets `CONVEYOR_LONG`.
pub(crate) fn by_tier<T>(quick: T, long: T) -> T {
    match std::env::var_os("CONVEYOR_LONG") {
        Some(_) => long,
        None => quick,
    }
}

/// All `cases` in the long tier, and only the first in the quick tier.
pub(crate) fn first_or_all<I: IntoIterator>(cases: I) -> impl Iterator<Item = I::Item> {
    cases.into_iter().take(by_tier(1, usize::MAX))
}
