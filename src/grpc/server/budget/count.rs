//! Counts things for as long as they last, also if the future that holds them is cancelled.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The number of its guards that have not been dropped.
#[derive(Default)]
pub(super) struct Count(Arc<AtomicUsize>);

impl Count {
    /// Adds one, until the guard is dropped.
    pub(super) fn enter(&self) -> CountGuard {
        self.0.fetch_add(1, Ordering::Relaxed);
        CountGuard(Arc::clone(&self.0))
    }

    pub(super) fn get(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

pub(super) struct CountGuard(Arc<AtomicUsize>);

impl Drop for CountGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
