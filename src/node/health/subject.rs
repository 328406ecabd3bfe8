//! Limits the lines about one subject, such as a peer, without losing its newest state.

use crate::core::RaftCore;
use crate::types::{Backoff, Micros, Term};

/// Changes that are logged at once. They cover a start and two failovers.
const FREE_LINES: u32 = 6;
/// The intervals between further changes, and between the repeats of a lasting fault.
const INTERVALS: Backoff = Backoff::new(10_000_000, 300_000_000);
/// A subject that has not changed for this long does not flap.
const CALM: Micros = 60_000_000;

/// When a node was observed, and under which timeouts.
#[derive(Clone, Copy, Debug)]
pub(super) struct Observation {
    pub(super) now: Micros,
    pub(super) term: Term,
    /// The range of the election timeouts.
    pub(super) shortest_timeout: Micros,
    pub(super) longest_timeout: Micros,
    /// This process was just paused, so no peer is to be blamed for its silence.
    pub(super) is_excused: bool,
}

impl Observation {
    /// An observation that no pause of the process preceded.
    pub(super) fn of(core: &RaftCore, now: Micros) -> Self {
        Self {
            now,
            term: core.term(),
            shortest_timeout: core.shortest_election_timeout(),
            longest_timeout: core.stall_limit(),
            is_excused: false,
        }
    }
}

/// A line that is due.
#[derive(Debug)]
pub(super) struct Record<L> {
    pub(super) line: L,
    pub(super) term: Term,
    /// The changes of its subject since the last line.
    pub(super) changes: u32,
    /// How often the line has been repeated, with this time.
    pub(super) repeats: u32,
    /// How long it was held back.
    pub(super) age: Micros,
}

/// Logs a [`Record`] at a level and with a target. The fields that every record has follow the given ones.
macro_rules! log_record {
    ($level:ident, $target:expr, $record:ident, [$($fields:tt)*], $($text:tt)*) => {
        tracing::$level!(
            target: $target,
            $($fields)*,
            term = $record.term,
            changes = ($record.changes > 1).then_some($record.changes),
            repeats = ($record.repeats > 0).then_some($record.repeats),
            ago_ms = ($record.age > 0).then_some($record.age / 1000),
            $($text)*
        )
    };
}
pub(super) use log_record;

/// The newest state of something that the log follows, and when to log it. `L` is the line for a state.
#[derive(Debug)]
pub(super) struct Subject<L> {
    /// The line for that state, if it has one, with the time and term in which it was observed.
    newest: Option<(Observation, L)>,
    /// The state is a fault that was observed again since the last [`take_due`](Self::take_due).
    lasts: bool,
    /// A fault was [raised](Self::raise) and not cleared.
    is_raised: bool,
    /// The changes since the last line.
    changes: u32,
    changed_at: Micros,
    /// The lines for changes since the subject was calm.
    lines: u32,
    /// The lines since the last one for a change.
    repeats: u32,
    logged_at: Micros,
}

impl<L> Default for Subject<L> {
    fn default() -> Self {
        Self {
            newest: None,
            lasts: false,
            is_raised: false,
            changes: 0,
            changed_at: 0,
            lines: 0,
            repeats: 0,
            logged_at: 0,
        }
    }
}

impl<L: Clone> Subject<L> {
    /// Notes a new state, which may have no line.
    pub(super) fn change(&mut self, look: Observation, line: impl Into<Option<L>>) {
        self.forget_if_calm(look.now);
        self.newest = line.into().map(|line| (look, line));
        self.changes = self.changes.saturating_add(1);
        self.changed_at = look.now;
    }

    /// Notes a fault with its present numbers. Unless it `is_new`, its line is repeated at growing intervals.
    pub(super) fn fault(&mut self, look: Observation, line: L, is_new: bool) {
        if is_new {
            self.change(look, line);
        } else {
            self.newest = Some((look, line));
            self.lasts = true;
        }
    }

    /// Notes a fault that is new only the first time after it was [cleared](Self::clear).
    pub(super) fn raise(&mut self, look: Observation, line: L) {
        let is_new = !std::mem::replace(&mut self.is_raised, true);
        self.fault(look, line, is_new);
    }

    /// Notes the end of such a fault, if there is one.
    pub(super) fn clear(&mut self, look: Observation, line: impl Into<Option<L>>) {
        if std::mem::take(&mut self.is_raised) {
            self.change(look, line);
        }
    }

    /// Returns the line of the newest state, if it is to be logged now.
    pub(super) fn take_due(&mut self, now: Micros) -> Option<Record<L>> {
        self.forget_if_calm(now);
        let lasts = std::mem::take(&mut self.lasts);
        let waited = now.saturating_sub(self.logged_at);
        if self.changes > 0 {
            let limited = self.lines.checked_sub(FREE_LINES);
            if limited.is_some_and(|earlier| waited < INTERVALS.micros(earlier)) {
                return None;
            }
            self.lines += 1;
            self.repeats = 0;
        } else if lasts && waited >= INTERVALS.micros(self.repeats) {
            self.repeats += 1;
        } else {
            return None;
        }

        self.logged_at = now;
        let changes = std::mem::take(&mut self.changes);
        let (look, line) = self.newest.clone()?;
        Some(Record { line, term: look.term, changes, repeats: self.repeats, age: now.saturating_sub(look.now) })
    }

    fn forget_if_calm(&mut self, now: Micros) {
        if now >= self.changed_at + CALM {
            self.lines = 0;
        }
    }
}

#[cfg(test)]
impl Observation {
    /// An observation in term 1 with the default timeouts, at a time in milliseconds.
    pub(super) fn at(ms: u64) -> Self {
        Self { now: ms * 1000, term: 1, shortest_timeout: 150_000, longest_timeout: 300_000, is_excused: false }
    }

    /// The same just after a pause.
    pub(super) fn excused_at(ms: u64) -> Self {
        Self { is_excused: true, ..Self::at(ms) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Micros = 1_000_000;

    /// Calls `observe` once a second, and returns what is logged in which second. Each line is the second in which it
    /// was observed.
    fn logged(seconds: u64, observe: impl Fn(&mut Subject<u64>, Observation, u64)) -> Vec<(u64, Record<u64>)> {
        let mut subject = Subject::default();
        let records = (0..seconds).filter_map(|second| {
            observe(&mut subject, Observation::at(second * 1000), second);
            Some((second, subject.take_due(second * SECOND)?))
        });
        records.collect()
    }

    #[test]
    fn a_flapping_subject_is_logged_at_growing_intervals_and_ends_with_its_newest_state() {
        let records = logged(1000, |subject, look, second| {
            if second <= 300 {
                subject.change(look, second);
            }
        });
        let seconds: Vec<_> = records.iter().map(|(second, _)| *second).collect();
        assert_eq!(seconds, [0, 1, 2, 3, 4, 5, 15, 35, 75, 155, 315]);
        assert_eq!(records.iter().map(|(_, record)| record.changes).sum::<u32>(), 301);
        let (_, last) = &records[10];
        assert_eq!((last.line, last.age), (300, 15 * SECOND));
    }

    #[test]
    fn a_lasting_fault_is_repeated_at_growing_intervals_and_its_end_is_logged_at_once() {
        let records = logged(2000, |subject, look, second| match second {
            ..1000 => subject.fault(look, second, second == 0),
            1000 => subject.change(look, second),
            _ => {}
        });
        let seconds: Vec<_> = records.iter().map(|(second, _)| *second).collect();
        assert_eq!(seconds, [0, 10, 30, 70, 150, 310, 610, 910, 1000]);
        let repeats: Vec<_> = records.iter().map(|(_, record)| record.repeats).collect();
        assert_eq!(repeats, [0, 1, 2, 3, 4, 5, 6, 7, 0]);
        assert!(records.iter().all(|(at, record)| record.line == *at));
    }

    #[test]
    fn a_subject_that_was_calm_for_a_minute_is_logged_at_once_again() {
        let records = logged(300, |subject, look, second| {
            if second <= 160 || second == 230 || second == 231 {
                subject.change(look, second);
            }
        });
        let seconds: Vec<_> = records.iter().map(|(second, _)| *second).collect();
        assert_eq!(seconds[9..], [155, 220, 230, 231]);
    }
}
