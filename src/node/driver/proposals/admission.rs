//! Admission: a leader appends only the commands that its state machine can apply in time.
//!
//! A command in the log whose deadline passes has an unknown outcome, while one that waits in the queue can still be
//! refused. So the leader keeps the entries that are not applied few, and holds other commands back. It holds back by
//! the latest measurement, which costs little if that is wrong, and refuses only once the state machine has been slow
//! for a while.

use std::time::Duration;

use super::passing::{Forecast, Passing};
use super::queue::Queue;
use crate::config::Budgets;
use crate::node::apply::apply_time::Work;
use crate::node::proposal::pending::PendingProposal;
use crate::types::{LogIndex, Micros};

/// The longest time that the entries in the log may keep the applier busy.
const HORIZON: Micros = 500_000;
/// Entries that may be unapplied after an idle time, when the cost of the next commands is unknown.
const FIRST_WINDOW: u64 = 64;
/// Each entry that was applied within the last two periods makes room for this many more.
const GROWTH: u64 = 8;
const PERIOD: Micros = 250_000;
/// Work of this length counts as one measurement for refusals.
const EVIDENCE: Micros = 100_000;
/// How often the commands that are held back are checked.
const CHECK_INTERVAL: Micros = 20_000;
/// At this rate, a sync of half a second has room for as many commands as the leader's queue.
const COMMANDS_PER_SYNC_MS: u64 = 128;

/// What the leader knows of its state machine's speed.
#[derive(Debug, Default)]
pub(in crate::node::driver) struct Admission {
    /// Microseconds for an entry of the latest work; `None` if nothing is measured.
    cost: Option<f64>,
    /// What `cost` was for the work before the latest.
    earlier_cost: f64,
    /// Entries applied in the period that ends at `period_end`, and in the one before.
    recent: [u64; 2],
    period_end: Micros,
    hold: Option<Hold>,
    /// The milliseconds that a sync of the log takes. It rises in steps, since a single stall says little.
    sync_ms: u64,
}

/// A time during which commands are held back.
#[derive(Debug, Default)]
struct Hold {
    /// The applied index at the latest decision.
    applied: LogIndex,
    /// Work that is not part of a measurement yet.
    work: Work,
    /// Microseconds for an entry by the last two measurements; 0 before there are any.
    costs: [f64; 2],
    next_check: Micros,
    passing: Passing,
}

impl Admission {
    /// Takes the applier's work since the last call. `idle`: it has applied all that is committed.
    pub(super) fn measure(&mut self, now: Micros, work: Option<Work>, idle: bool) {
        let Some(work) = work else { return };

        if now >= self.period_end {
            let follows = now < self.period_end + PERIOD;
            self.recent = [0, if follows { self.recent[0] } else { 0 }];
            self.period_end = now + PERIOD;
        }
        self.recent[0] += work.entries;

        let cost = self.cost.get_or_insert_default();
        if work.entries > 0 {
            self.earlier_cost = std::mem::replace(cost, work.cost());
        } else if idle && self.recent == [0, 0] {
            // One slow measurement may be a pause of the thread, and no further work corrects it.
            *cost = cost.min(self.earlier_cost);
        }

        if let Some(hold) = &mut self.hold {
            hold.passing.earn(work.entries);
            hold.work.add(work);
            if hold.work.took.as_micros() >= EVIDENCE.into() {
                hold.costs = [std::mem::take(&mut hold.work).cost(), hold.costs[0]];
            }
        }
    }

    /// How many entries of `proposals` may be appended, in their order, behind `unapplied` others.
    pub(super) fn admitted<'a>(
        &self,
        now: Micros,
        unapplied: u64,
        proposals: impl Iterator<Item = &'a PendingProposal>,
    ) -> usize {
        let Some(cost) = self.cost else {
            return proposals.map(|proposal| proposal.count).sum();
        };
        let window = FIRST_WINDOW + GROWTH * (self.recent[0] + self.recent[1]);
        let mut entries = unapplied;
        for proposal in proposals {
            let time = HORIZON.min(proposal.time_to_apply(now));
            let in_time = if cost > 0.0 { (time as f64 / cost) as u64 } else { u64::MAX };
            let most = if proposal.is_internal() { u64::MAX } else { window.min(in_time).max(1) };
            let end = entries + proposal.count as u64;
            entries = most.clamp(entries, end);
            if entries < end {
                break;
            }
        }
        (entries - unapplied) as usize
    }

    /// The commands that may wait for one sync that `took` this long,
    /// and that the state machine can then apply in time.
    pub(in crate::node::driver) fn per_sync(&mut self, took: Duration, unapplied: u64) -> u64 {
        self.sync_ms = (took.as_millis() as u64).min(16 * (self.sync_ms + 1));
        // The cost is that of a burst's own commands only once the burst is beyond its first window.
        let cost = self.cost.filter(|_| unapplied > 4 * FIRST_WINDOW);
        let applicable = cost.map_or(0.0, |cost| (2 * HORIZON) as f64 / cost);
        (self.sync_ms * COMMANDS_PER_SYNC_MS).min(applicable as u64)
    }

    /// Notes whether commands are held back until the applier is beyond `applied`.
    pub(super) fn set_hold(&mut self, holds: bool, applied: LogIndex) {
        if holds { self.hold.get_or_insert_default().applied = applied } else { self.hold = None }
    }

    /// The applied index that has to rise before more commands are appended.
    pub(in crate::node::driver) fn held_at(&self) -> Option<LogIndex> {
        self.hold.as_ref().map(|hold| hold.applied)
    }

    /// Lets the queued commands that would be applied too late pass others, or refuses them.
    pub(super) fn check_late(&mut self, now: Micros, unapplied: u64, queued: &mut Queue) {
        let Some(hold) = self.hold.as_mut().filter(|hold| hold.next_check <= now) else {
            return;
        };
        hold.next_check = now + CHECK_INTERVAL;
        let forecast = Forecast { now, unapplied, cost: hold.costs[0].min(hold.costs[1]) };
        let may_be_late = forecast.may_be_late(queued.len(), queued.iter());
        queued.change(|proposals| {
            // Each command of a run may then have another fate.
            if may_be_late {
                *proposals = proposals.drain(..).flat_map(PendingProposal::singles).collect();
            }
            hold.passing.check(forecast, proposals);
        });
    }
}

/// The commands of this size that the edge of each node can have in flight before the leader's budgets refuse any.
pub(in crate::node::driver) fn share_of_budgets(budgets: &Budgets, entry_bytes: u64, nodes: usize) -> u64 {
    // The leader may shed commands from half of its uncommitted bytes on,
    // and a window grows from this room with its answers.
    let by_bytes = budgets.uncommitted_bytes as u64 / 8 / entry_bytes.max(1);
    // Even a single edge leaves half, since new senders may overdraw its window.
    by_bytes.min(budgets.queued as u64) / nodes.max(2) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_room_for_slow_syncs_stays_within_the_budgets() {
        let mut budgets = Budgets::default();
        assert_eq!(share_of_budgets(&budgets, 128, 1), 32_768);
        assert_eq!(share_of_budgets(&budgets, 4096, 1), 1024);
        budgets.queued = 9000;
        assert_eq!(share_of_budgets(&budgets, 128, 3), 3000);
    }

    #[test]
    fn slow_syncs_make_room_only_if_they_last_and_commands_are_cheap() {
        for (cost, unapplied, rooms) in
            [(5.0, 500, [2048, 34_816, 64_000]), (5.0, 100, [0; 3]), (500.0, 500, [2000; 3])]
        {
            let mut admission = Admission { cost: Some(cost), ..Admission::default() };
            let syncs = [Duration::from_millis(500); 3];
            assert_eq!(syncs.map(|took| admission.per_sync(took, unapplied)), rooms);
        }
    }
}
