//! The node's clocks, and log time, which entries carry.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::types::Micros;

/// The node's monotonic clock, starting with the process. It includes the time that the machine is suspended, since
/// leases expire meanwhile.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock(Micros);

impl Clock {
    pub(crate) fn start() -> Self {
        Self(since_boot())
    }

    pub(crate) fn now(&self) -> Micros {
        since_boot().saturating_sub(self.0)
    }

    pub(crate) fn after(&self, timeout: Duration) -> Micros {
        after(self.now(), timeout)
    }
}

/// The time `timeout` after `start`, or the last moment there is.
pub(crate) fn after(start: Micros, timeout: Duration) -> Micros {
    start.saturating_add(Micros::try_from(timeout.as_micros()).unwrap_or(Micros::MAX))
}

fn since_boot() -> Micros {
    let time = crate::os::monotonic_time();
    time.tv_sec.unsigned_abs() * 1_000_000 + time.tv_nsec.unsigned_abs() / 1_000
}

/// The time of a turn.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Now {
    /// The node's monotonic clock.
    pub(crate) mono: Micros,
    /// Microseconds since the Unix epoch; used by a new leader only.
    pub(crate) wall: Micros,
}

impl Now {
    pub(super) fn read(clock: &Clock) -> Self {
        let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Self { mono: clock.now(), wall: wall.as_micros() as Micros }
    }
}

/// The leader's clock for entries: the time of its no-op plus the monotonic time since, so that it never goes backwards
/// and ignores steps of the wall clock.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LogTime {
    base: Micros,
    since: Micros,
    /// The time that entries carry while the leader can commit nothing.
    paused_at: Option<Micros>,
    /// The leader has not applied the first entry of its term yet.
    is_starting: bool,
    /// When this node last wrote entries, monotonic time.
    written: Micros,
    /// The clocks at the last turn.
    last: Option<Now>,
    /// How far a test has advanced log time. It is 0 outside a test cluster.
    advanced: Micros,
}

/// The difference between a new leader's clock and log time that is reported.
const FAR: Micros = 60 * 60 * 1_000_000;

/// The least difference between the clocks' progress that counts as a jump.
const STEP: Micros = 1_000;

/// A leader that needs this long to apply its first entry stops log time there, and later gives the rest back. An
/// ordinary election needs no second no-op.
const SLOW_START: Micros = 500_000;

impl LogTime {
    /// Returns the time of the term's first entry.
    pub(super) fn begin_term(&mut self, last: Micros, now: Now) -> Micros {
        self.base = (now.wall + self.advanced).max(last + 1);
        self.since = now.mono;
        self.paused_at = None;
        self.is_starting = true;
        self.base
    }

    pub(super) fn is_starting(&self) -> bool {
        self.is_starting
    }

    /// Whether log time stands still until [`end_start`](Self::end_start). A command must not carry that time, since a
    /// lease that it takes would have begun before it was asked for.
    pub(super) fn is_start_slow(&self, now: Now) -> bool {
        self.is_starting && now.mono.saturating_sub(self.since) >= SLOW_START
    }

    /// The leader has applied its first entry. If that took long, the wait becomes a pause, for a no-op to end.
    pub(super) fn end_start(&mut self, now: Now) {
        if self.is_start_slow(now) {
            self.pause(now);
        }
        self.is_starting = false;
    }

    /// Puts log time `total` ahead of the clocks, in this term and in later ones.
    #[cfg(feature = "testing")]
    pub(super) fn advance_to(&mut self, total: Micros) {
        let step = total.saturating_sub(self.advanced);
        self.advanced += step;
        self.base += step;
    }

    /// Stops log time, until [`resume`](Self::resume) or the next term.
    pub(super) fn pause(&mut self, now: Now) {
        self.paused_at = Some(self.at(now));
    }

    /// Lets log time jump to where it would be without the pause. The next entry must be a no-op.
    pub(super) fn resume(&mut self) {
        self.paused_at = None;
    }

    pub(super) fn is_paused(&self) -> bool {
        self.paused_at.is_some()
    }

    pub(super) fn is_running(&self) -> bool {
        !self.is_paused() && !self.is_starting()
    }

    pub(super) fn note_written(&mut self, now: Now) {
        self.written = now.mono;
    }

    /// Returns by how many seconds this node's clock is ahead of log time, if by over an hour. Call it before
    /// [`begin_term`](Self::begin_term). `last` is the time of the last entry; the time since it was written counts
    /// as log time, since the cluster may have been idle.
    pub(super) fn jump(&self, last: Micros, now: Now) -> Option<i64> {
        let expected = last + now.mono.saturating_sub(self.written);
        let far = last > 0 && self.advanced == 0 && now.wall.abs_diff(expected) > FAR;
        far.then(|| now.wall.wrapping_sub(expected).cast_signed() / 1_000_000)
    }

    /// Whether the clocks have drifted apart by a step since the last turn. The monotonic clock may have missed a pause
    /// of a virtual machine, so that a lease is older than it seems.
    pub(super) fn clock_jumped(&mut self, now: Now) -> bool {
        let Some(last) = self.last.replace(now) else {
            return false;
        };
        let passed = now.mono.saturating_sub(last.mono);
        // Wall clocks are slewed by up to a tenth.
        now.wall.abs_diff(last.wall + passed) > passed / 10 + STEP
    }

    /// How far log time is ahead of the leader's wall clock, microseconds.
    pub(super) fn skew(&self, now: Now) -> i64 {
        self.running(now).wrapping_sub(now.wall).cast_signed()
    }

    pub(super) fn at(&self, now: Now) -> Micros {
        match self.paused_at {
            Some(paused_at) => paused_at,
            None if self.is_start_slow(now) => self.base + SLOW_START,
            None => self.running(now),
        }
    }

    fn running(&self, now: Now) -> Micros {
        self.base + now.mono.saturating_sub(self.since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A timeout of 2^60 seconds saturates when it is converted to microseconds.
    #[test]
    fn a_deadline_beyond_the_clock_is_its_end() {
        let clock = Clock::start();
        assert_eq!(clock.after(Duration::from_secs(1 << 60)), Micros::MAX);
        let soon = clock.after(Duration::from_secs(1));
        assert!((1_000_000..60_000_000).contains(&soon), "{soon}");
    }

    #[test]
    fn an_idle_cluster_is_not_taken_for_a_jump_of_the_clock() {
        let mut time = LogTime::default();
        let at = |mono, wall| Now { mono, wall };
        assert_eq!(time.jump(0, at(1, 50 * FAR)), None, "there is no log yet");
        time.note_written(at(FAR, 51 * FAR));
        let last = 51 * FAR;
        assert_eq!(time.jump(last, at(9 * FAR, 59 * FAR)), None);
        let jumped = time.jump(last, at(9 * FAR, 61 * FAR));
        assert_eq!(jumped, Some(7200));
        assert_eq!(time.jump(last, at(9 * FAR, 57 * FAR)), Some(-7200));
        // Log time is ahead of the clock from then on.
        time.begin_term(last, at(9 * FAR, 50 * FAR));
        assert_eq!(time.skew(at(9 * FAR, 50 * FAR)), FAR as i64 + 1);
    }

    #[test]
    #[cfg(feature = "testing")]
    fn advanced_time_counts_once_in_this_term_and_in_the_next_and_is_no_jump() {
        let mut time = LogTime::default();
        let at = |mono| Now { mono, wall: 50 * FAR + mono };
        time.begin_term(0, at(0));
        time.end_start(at(0));
        time.advance_to(2 * FAR);
        time.advance_to(2 * FAR);
        assert_eq!(time.at(at(5)), 52 * FAR + 5);
        assert_eq!(time.jump(52 * FAR, at(9)), None);
        assert_eq!(time.begin_term(50 * FAR, at(9)), 52 * FAR + 9);
    }

    #[test]
    fn a_step_of_the_wall_clock_is_a_jump_and_a_slew_is_none() {
        let mut time = LogTime::default();
        let mut jumped = |mono, wall| time.clock_jumped(Now { mono, wall });
        assert!(!jumped(5_000, 900_000), "the first turn");
        assert!(!jumped(55_000, 954_000), "slewed");
        assert!(jumped(56_000, 1_954_000), "corrected after a pause");
        assert!(!jumped(57_000, 1_955_000));
        assert!(jumped(58_000, 1_900_000), "set back");
    }
}
