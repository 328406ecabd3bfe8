//! Notices when commands spend most of their time copying a state that readers hold.

use std::sync::Arc;
use std::time::{Duration, Instant};

/// Copies are judged after this time at the earliest.
const WINDOW: Duration = Duration::from_secs(2);
/// Fewer copies are not judged, since a start and its first snapshot cause two or three.
const FEWEST: u32 = 5;
/// Copies that are faster on average are not worth a warning.
const SLOW: Duration = Duration::from_millis(1);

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
        let begun = (Arc::strong_count(state) > 1).then(Instant::now);
        let state = Arc::make_mut(state);
        if let Some(each) = begun.and_then(|begun| self.add(begun, begun.elapsed())) {
            tracing::warn!(
                state = std::any::type_name::<T>(),
                copy_ms = each.as_millis(),
                "copying the state limits the rate of commands, because readers hold on to it while commands come: \
                 drop the result of a read sooner, or keep large collections in persistent ones, such as those of the crate `imbl`"
            );
        }
        state
    }

    /// Counts a copy. Returns the average time of one when they first take over a third of a window. Dropping the
    /// copies takes about as long again.
    pub(super) fn add(&mut self, begun: Instant, took: Duration) -> Option<Duration> {
        if self.warned {
            return None;
        }
        let window = (begun + took).duration_since(*self.since.get_or_insert(begun));
        (self.count, self.took) = (self.count + 1, self.took + took);
        if window < WINDOW || self.count < FEWEST {
            return None;
        }
        let each = self.took / self.count;
        *self = Self {
            warned: self.took > window / 3 && each >= SLOW,
            ..Self::default()
        };
        self.warned.then_some(each)
    }
}
