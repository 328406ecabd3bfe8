//! One digest after each pause of the writes. All members then rest at the same index, so their heartbeats can compare
//! the states without an entry in the log.

use crate::node::facts::Facts;
use crate::types::{LogIndex, Micros};
use crate::wal::Medium;

/// How long nothing must have been applied.
const PAUSE: Micros = 1_000_000;
/// Two of these digests are this many times as far apart as one takes.
const SPACING: u64 = 50;

#[derive(Debug, Default)]
pub(crate) struct IdleDigest {
    applied: LogIndex,
    /// When that index was first seen, until its digest is requested.
    since: Option<Micros>,
    requested_at: Micros,
}

impl IdleDigest {
    /// Whether the applier is to make a digest now.
    pub(crate) fn check(&mut self, facts: &Facts<'_, impl Medium>) -> bool {
        let applied = facts.context.applied_index();
        let took = facts.context.digests.took();
        rests_among_others(facts, applied) && self.is_due(facts.now, applied, took)
    }

    /// Whether to request a digest now, given the time that the last one took.
    pub(super) fn is_due(&mut self, now: Micros, applied: LogIndex, took: Micros) -> bool {
        if applied != self.applied {
            self.applied = applied;
            self.since = Some(now);
        }
        let due = self.since.is_some_and(|since| now >= since + PAUSE) && now >= self.requested_at + SPACING * took;
        if due {
            self.note_request(now);
        }
        due
    }

    pub(super) fn note_request(&mut self, now: Micros) {
        self.since = None;
        self.requested_at = now;
    }
}

/// Whether a running state machine has applied the whole log, and there are other members to compare it with.
pub(super) fn rests_among_others(facts: &Facts<'_, impl Medium>, applied: LogIndex) -> bool {
    applied == facts.core.last().index
        && !facts.has_failed
        && facts.core.configuration().is_some_and(|configuration| configuration.members().nth(1).is_some())
}

#[cfg(test)]
#[test]
fn each_pause_gets_one_digest_unless_digests_are_slow() {
    // The digests of 100 s, with writes that are the given tenths of a second apart.
    let digests = |tenths: u64, took| {
        let mut idle = IdleDigest::default();
        (0..1000).filter(|at| idle.is_due(at * 100_000, 1 + at / tenths, took)).count()
    };
    assert_eq!(digests(5, 0), 0);
    assert_eq!(digests(20, 0), 50);
    assert_eq!(digests(20, 400_000), 4);
    assert_eq!(digests(1000, 0), 1);
}
