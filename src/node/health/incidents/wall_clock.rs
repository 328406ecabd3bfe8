//! A step of the wall clock, which shifts the times in the log and may put certificates out of date.

use super::line::Line;
use crate::node::health::subject::{Observation, Subject};
use crate::types::Micros;

/// Steps up to this size are not logged.
const SMALL_STEP: Micros = 60_000_000;

#[derive(Debug, Default)]
pub(super) struct WallClock {
    /// How far the wall clock was ahead of the monotonic clock at the last look.
    offset: Option<i64>,
    pub(super) subject: Subject<Line>,
}

impl WallClock {
    pub(super) fn observe(&mut self, look: Observation, wall: Micros) {
        let offset = wall.wrapping_sub(look.now).cast_signed();
        let step = offset.wrapping_sub(self.offset.replace(offset).unwrap_or(offset));
        if step.unsigned_abs() > SMALL_STEP {
            // The two clocks are not read at the same moment, so a step of whole seconds has to be rounded.
            let seconds = step.saturating_add(500_000).div_euclid(1_000_000);
            self.subject.change(look, Line::ClockStep { seconds });
        }
    }
}
