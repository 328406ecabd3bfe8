//! Measures how late the driver wakes, which shows when its process was paused or lacked processor time.
//!
//! The driver asks for a turn at regular times, the *probes*. They keep their schedule when one is late, since a
//! schedule that began again after each pause would fall into step with a periodic limit. So the share of late probes
//! estimates the share of the time in which the driver cannot run.

use crate::types::Micros;

/// A probe is late beyond this delay. Timers have a resolution of 1 ms, and a scheduler's slice lasts a few more.
const MAX_DELAY: Micros = 10_000;
/// The interval of probes in hundredths of a heartbeat. The golden ratio spreads them evenly over round periods.
const INTERVAL_PERCENT: u64 = 162;
/// The longest interval at a node that writes. It is below 100 ms, from which on a sync counts as slow.
const MAX_BUSY_INTERVAL: Micros = 81_000;
/// The longest interval at an idle node, which leaves a probe for each second.
const MAX_IDLE_INTERVAL: Micros = 810_000;

/// A time in which the driver did not run. It began between the last turn and the probe that it delayed.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Paused {
    pub(super) at_least: Micros,
    pub(super) at_most: Micros,
}

/// Counts measurements. `late` is at most `all`.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Tally {
    pub(super) all: u64,
    pub(super) late: u64,
}

/// The probes of one driver.
#[derive(Debug, Default)]
pub(super) struct Wakeups {
    /// `None` before the first turn.
    next_probe: Option<Micros>,
    last_turn: Micros,
    /// The probes since the last sample.
    pub(super) probes: Tally,
}

impl Wakeups {
    /// The time between two probes. It follows the heartbeats, so that slow ones keep an idle node cheap.
    pub(super) fn interval(heartbeat: Micros, is_busy: bool) -> Micros {
        let longest = if is_busy { MAX_BUSY_INTERVAL } else { MAX_IDLE_INTERVAL };
        (heartbeat.saturating_mul(INTERVAL_PERCENT) / 100).clamp(MAX_DELAY, longest)
    }

    pub(super) fn deadline(&self) -> Micros {
        self.next_probe.unwrap_or(0)
    }

    /// Notes the start of a turn, and returns the pause that has just ended, if any.
    #[inline]
    pub(super) fn note_turn(&mut self, now: Micros, interval: impl FnOnce() -> Micros) -> Option<Paused> {
        let last_turn = std::mem::replace(&mut self.last_turn, now);
        let due = self.next_probe.unwrap_or(now);
        let delay = now.checked_sub(due)?;
        let interval = interval();
        let passed = delay / interval + 1;
        self.next_probe = Some(due + passed * interval);
        self.probes.all += passed;
        self.probes.late += delay.saturating_sub(MAX_DELAY).div_ceil(interval);
        (delay > MAX_DELAY).then(|| Paused { at_least: delay, at_most: now - last_turn })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_share_of_late_probes_follows_the_share_of_paused_time() {
        for (pause_ms, period_ms) in [(5, 10), (47, 50), (50, 100), (100, 200), (400, 1000)] {
            let mut wakeups = Wakeups::default();
            for ms in (0..20_000).filter(|ms| ms % period_ms >= pause_ms) {
                wakeups.note_turn(ms * 1000, || Wakeups::interval(50_000, true));
            }
            let percent = 100 * wakeups.probes.late / wakeups.probes.all;
            let expected = 100 * pause_ms.saturating_sub(MAX_DELAY / 1000) / period_ms;
            assert!(percent.abs_diff(expected) <= 3, "{pause_ms}: {percent} %");
        }
    }
}
