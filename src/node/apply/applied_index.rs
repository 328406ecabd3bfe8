//! The index of the last entry that readers see, and waiting for it.

use std::pin::pin;

use super::sync::{AtomicBool, AtomicU64, AtomicUsize, Notify, Ordering, fence};
use crate::types::{LogIndex, Micros};

/// Publishes the applied index and wakes the tasks that wait for it. Only the applier raises the index.
///
/// A waiter announces itself before it reads the index, and the applier raises the index before it checks for waiters.
/// A fence between the two steps on each side makes one of them see the other.
pub(crate) struct AppliedIndex {
    index: AtomicU64,
    /// Log time there.
    time_us: AtomicU64,
    /// Tasks that wait for a higher index.
    waiting: AtomicUsize,
    raised: Notify,
    /// The driver holds committed entries back until the applier catches up.
    driver_waits: AtomicBool,
}

/// Counts a waiter while it exists.
struct Waiting<'a>(&'a AtomicUsize);

impl<'a> Waiting<'a> {
    fn announce(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::SeqCst);
        fence(Ordering::SeqCst);
        Self(count)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

impl AppliedIndex {
    pub(crate) fn new(index: LogIndex, time_us: Micros) -> Self {
        Self {
            index: AtomicU64::new(index),
            time_us: AtomicU64::new(time_us),
            waiting: AtomicUsize::new(0),
            raised: Notify::new(),
            driver_waits: AtomicBool::new(false),
        }
    }

    pub(crate) fn get(&self) -> LogIndex {
        self.index.load(Ordering::Acquire)
    }

    /// Log time there, or at a later entry.
    pub(crate) fn time_us(&self) -> Micros {
        self.time_us.load(Ordering::Relaxed)
    }

    /// Raises the index and wakes waiting tasks. Returns whether the driver waits too.
    #[must_use = "the driver may sleep"]
    pub(crate) fn raise(&self, index: LogIndex, time_us: Micros) -> bool {
        self.time_us.store(time_us, Ordering::Relaxed);
        self.index.store(index, Ordering::Release);
        fence(Ordering::SeqCst);
        if self.waiting.load(Ordering::Relaxed) > 0 {
            self.raised.notify_waiters();
        }
        self.driver_waits.load(Ordering::Relaxed)
    }

    /// Waits until the index is at least `wanted`.
    pub(crate) async fn reach(&self, wanted: LogIndex) {
        if self.get() >= wanted {
            return;
        }
        let _waiting = Waiting::announce(&self.waiting);
        loop {
            let mut raised = pin!(self.raised.notified());
            raised.as_mut().enable();
            if self.get() >= wanted {
                return;
            }
            raised.await;
        }
    }

    /// Sets whether the driver waits for the index to rise above `seen`. Returns whether it need not wait, since the
    /// index has risen meanwhile.
    #[must_use = "the applier may not have noticed"]
    pub(crate) fn set_driver_waits(&self, waits: bool, seen: LogIndex) -> bool {
        self.driver_waits.store(waits, Ordering::Relaxed);
        if !waits {
            return false;
        }
        fence(Ordering::SeqCst);
        self.get() > seen
    }
}
