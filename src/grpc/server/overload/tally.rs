//! A sum over the connections and streams of an edge.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

/// One part of a shared sum. It counts until it is dropped.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    /// The sum of `own` over all parts.
    total: Arc<AtomicUsize>,
    own: usize,
}

impl Tally {
    /// Adds a part to the same sum.
    pub(crate) fn part(&self, own: usize) -> Self {
        let total = Arc::clone(&self.total);
        total.fetch_add(own, Relaxed);
        Self { total, own }
    }

    pub(crate) fn set(&mut self, own: usize) {
        if own != self.own {
            // The addition wraps too, so this also subtracts.
            self.total.fetch_add(own.wrapping_sub(self.own), Relaxed);
            self.own = own;
        }
    }

    pub(crate) fn own(&self) -> usize {
        self.own
    }

    pub(crate) fn total(&self) -> usize {
        self.total.load(Relaxed)
    }
}

impl Drop for Tally {
    fn drop(&mut self) {
        self.set(0);
    }
}
