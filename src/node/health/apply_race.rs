//! Measures whether a leader applies entries clearly later than a quorum's worth of other voters.
//!
//! One entry at a time is timed from its append. The voters tell in their answers to heartbeats what they have applied.
//! Their time thus includes their disks and two round trips, so distant or equally slow voters never look faster.

use super::wakeups::Tally;
use crate::types::{LogIndex, Micros};

/// The least time between two timed entries, which keeps the cost of timing small.
const SPACING: Micros = 200_000;
/// The leader is late if it takes more than this share of the others' time. Among equal disks one may take twice as
/// long as another, since a write can wait for the sync before its own.
const LATE_PERCENT: u64 = 250;
/// A smaller difference is not worth another leader.
const MIN_DIFFERENCE: Micros = 10_000;
/// The age at which the voters are first asked about an entry, which then doubles. Regular heartbeats are too rare to
/// time them, and a healthy leader has mostly applied the entry by then.
const FIRST_POLL: Micros = 5_000;
/// The samples in a row without a timed entry that are left out, so that rare commands and bursts count too. After
/// that the leader is idle, and no longer late.
const MAX_EMPTY_SAMPLES: u32 = 5;

/// The indexes of a leader at the end of a turn.
#[derive(Clone, Copy, Debug)]
pub(super) struct Indexes {
    pub(super) last: LogIndex,
    pub(super) durable: LogIndex,
    pub(super) commit: LogIndex,
    pub(super) applied: LogIndex,
}

#[derive(Clone, Copy, Debug)]
struct Timed {
    index: LogIndex,
    appended_at: Micros,
    others_have_applied: bool,
    /// When to ask the others again or, once they have applied the entry, when the leader is late.
    due: Micros,
}

/// The timing of entries during one leadership.
#[derive(Debug, Default)]
pub(super) struct ApplyRace {
    /// The end of the log after the previous turn.
    last: LogIndex,
    timed: Option<Timed>,
    next_start: Micros,
    /// The timed entries since the last sample.
    entries: Tally,
    /// The samples in a row that had none.
    empty_samples: u32,
    /// What the others had applied at the last sample.
    others_at_sample: LogIndex,
    /// The last late entry was not yet durable here.
    pub(super) waited_for_log: bool,
}

impl ApplyRace {
    pub(super) fn deadline(&self) -> Micros {
        self.timed.map_or(Micros::MAX, |timed| timed.due)
    }

    /// Notes the end of a turn. `others` gives the index that they have applied. Returns whether to ask them again.
    #[inline]
    pub(super) fn observe(&mut self, now: Micros, own: Indexes, others: impl FnOnce() -> LogIndex) -> bool {
        let has_appended = std::mem::replace(&mut self.last, own.last) < own.last;
        let Some(timed) = &mut self.timed else {
            if has_appended && now >= self.next_start {
                self.next_start = now + SPACING;
                self.timed = Some(Timed {
                    index: own.last,
                    appended_at: now,
                    others_have_applied: false,
                    due: now + FIRST_POLL,
                });
            }
            return false;
        };

        let age = now - timed.appended_at;
        if own.applied >= timed.index {
            self.finish(false);
        } else if timed.others_have_applied {
            if now >= timed.due {
                self.waited_for_log = own.durable < timed.index;
                self.finish(true);
            }
        } else if others() >= timed.index {
            timed.others_have_applied = true;
            timed.due = timed.appended_at + (age * LATE_PERCENT / 100).max(age + MIN_DIFFERENCE);
        } else if now >= timed.due {
            timed.due = now + age;
            return own.commit >= timed.index;
        }
        false
    }

    fn finish(&mut self, is_late: bool) {
        self.timed = None;
        self.entries.all += 1;
        self.entries.late += u64::from(is_late);
    }

    /// Whether the leader was late for most entries since the last call. `None` without evidence.
    pub(super) fn take_sample(&mut self, applied: LogIndex, others: LogIndex) -> Option<bool> {
        let others_before = std::mem::replace(&mut self.others_at_sample, others);
        let entries = std::mem::take(&mut self.entries);
        if entries.all > 0 {
            self.empty_samples = 0;
            return Some(2 * entries.late > entries.all);
        }
        if self.timed.is_none() && applied < others_before {
            // A leader whose state machine hangs admits no entry that could be timed.
            return Some(true);
        }
        self.empty_samples = self.empty_samples.saturating_add(1);
        (self.empty_samples > MAX_EMPTY_SAMPLES).then_some(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The sample of a second with an entry in each millisecond, which the nodes apply after these times.
    fn is_late(own_ms: u64, others_ms: u64) -> bool {
        let mut race = ApplyRace::default();
        let mut reported = 0;
        for ms in 1000..2000 {
            let own = Indexes { last: ms, durable: ms, commit: ms, applied: ms - own_ms };
            if race.observe(ms * 1000, own, || reported) {
                reported = ms - others_ms;
            }
        }
        race.take_sample(2000 - own_ms, reported) == Some(true)
    }

    #[test]
    fn a_leader_is_late_only_by_a_clear_factor_and_a_clear_time() {
        assert!(is_late(20, 2) && is_late(200, 30));
        assert!(!is_late(12, 1), "the difference is small");
        assert!(!is_late(160, 80), "equal disks are out of step");
        assert!(!is_late(100, 200), "the others are distant");
    }

    #[test]
    fn a_leader_that_appends_nothing_is_late_if_it_stays_behind_for_a_sample() {
        let mut race = ApplyRace::default();
        let samples = [5, 5, 9].map(|applied| race.take_sample(applied, 9));
        assert_eq!(samples, [None, Some(true), None]);
    }
}
