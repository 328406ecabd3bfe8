//! The sequence numbers of a session: at most [`BATCH`] from the lowest one that may still be sent.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::sync::{Mutex, MutexGuard, Notify, PoisonError};

/// Commands of a session in flight, and most commands in a batch. A session remembers this many responses of usual
/// size.
pub const BATCH: usize = 100;

/// Hands out the sequence numbers of a session, and bounds how far they run ahead of the oldest open command.
#[derive(Debug)]
pub(in crate::client) struct SequenceNumbers {
    state: Mutex<SequenceState>,
    /// Wakes those who wait for a number when the floor rises: nothing else makes room.
    freed: Notify,
}

#[derive(Debug)]
struct SequenceState {
    next: u64,
    /// Numbers of commands that may still be sent.
    open: BTreeSet<u64>,
}

impl Default for SequenceNumbers {
    fn default() -> Self {
        let open = BTreeSet::new();
        Self { state: Mutex::new(SequenceState { next: 1, open }), freed: Notify::new() }
    }
}

impl SequenceState {
    /// The lowest number that may still be sent.
    fn floor(&self) -> u64 {
        self.open.first().copied().unwrap_or(self.next)
    }
}

impl SequenceNumbers {
    fn state(&self) -> MutexGuard<'_, SequenceState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(in crate::client) fn floor(&self) -> u64 {
        self.state().floor()
    }

    /// How many are reserved.
    pub(in crate::client) fn open(&self) -> usize {
        self.state().open.len()
    }

    /// The next free number.
    pub(in crate::client) fn next(&self) -> u64 {
        self.state().next
    }

    /// Reserves `count` consecutive numbers, as soon as they are close enough to the floor.
    pub(in crate::client) async fn take(self: &Arc<Self>, count: u64) -> Reservation {
        loop {
            // Subscribed before the check, so that no release is missed.
            let freed = self.freed.notified();
            if let Some(first) = self.try_take(count) {
                return Reservation { numbers: Arc::clone(self), first, count };
            }
            freed.await;
        }
    }

    fn try_take(&self, count: u64) -> Option<u64> {
        let mut state = self.state();
        let first = state.next;
        if first + count > state.floor() + BATCH as u64 {
            return None;
        }
        state.next += count;
        state.open.extend(first..first + count);
        Some(first)
    }
}

/// Reserved numbers; their commands may be sent until this is dropped.
#[derive(Debug)]
pub(in crate::client) struct Reservation {
    numbers: Arc<SequenceNumbers>,
    pub(in crate::client) first: u64,
    count: u64,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut state = self.numbers.state();
        let before = state.floor();
        for number in self.first..self.first + self.count {
            state.open.remove(&number);
        }
        let raised = state.floor() > before;
        drop(state);
        if raised {
            self.numbers.freed.notify_waiters();
        }
    }
}
