//! Times the copies of a serde state, and notices when commands spend most of their time copying a state that readers
//! hold.

use std::cell::Cell;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Copies are judged after this time at the earliest.
const WINDOW: Duration = Duration::from_secs(2);
/// Fewer copies are not judged, since a start and its first snapshot cause two or three.
const FEWEST: u32 = 5;
/// Copies that are faster on average are not worth a warning.
const SLOW_COPY: Duration = Duration::from_millis(1);

thread_local! {
    /// The applier knows a state only as a `StateMachine`, which has no method for this. It has a thread of its own.
    static CLONE_TIME: Cell<Option<Duration>> = const { Cell::new(None) };
}

/// The time of the latest `clone` of a serde state on this thread, if there was one since the last call.
pub(crate) fn take_clone_time() -> Option<Duration> {
    CLONE_TIME.take()
}

/// The copies of the current window.
#[derive(Debug, Default)]
pub(super) struct Copies {
    since: Option<Instant>,
    count: u32,
    took: Duration,
    warned: bool,
}

impl Copies {
    /// Does what [`Arc::make_mut`] does, and reads the clock only if that is a copy.
    #[inline]
    pub(super) fn make_mut<'a, T: Clone>(&mut self, state: &'a mut Arc<T>) -> &'a mut T {
        if Arc::strong_count(state) == 1 {
            return Arc::make_mut(state);
        }

        let begun = Instant::now();
        let copy = T::clone(state);
        let took = begun.elapsed();
        // This may free the old state, if its reader has left meanwhile. That is no part of the clone's time.
        *state = Arc::new(copy);
        CLONE_TIME.set(Some(took));

        if let Some(each) = self.add(begun, took) {
            tracing::warn!(
                state = std::any::type_name::<T>(),
                copy_ms = each.as_millis(),
                "copying the state limits the rate of commands, because readers hold on to it while commands come: \
                 drop the result of a read sooner, or keep large collections in persistent ones, such as those of the \
                 crate `imbl`"
            );
        }
        Arc::make_mut(state)
    }

    /// Counts a copy. Returns the average time of one when they first take over a third of a window. Dropping the
    /// copies takes about as long again.
    pub(super) fn add(&mut self, begun: Instant, took: Duration) -> Option<Duration> {
        if self.warned {
            return None;
        }
        let window = (begun + took).duration_since(*self.since.get_or_insert(begun));
        self.count += 1;
        self.took += took;
        if window < WINDOW || self.count < FEWEST {
            return None;
        }
        let each = self.took / self.count;
        *self = Self { warned: self.took > window / 3 && each >= SLOW_COPY, ..Self::default() };
        self.warned.then_some(each)
    }
}
