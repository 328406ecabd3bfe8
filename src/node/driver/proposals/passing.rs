//! What becomes of queued commands that would be applied too late:
//! they pass commands with time to spare, or are refused.
//!
//! * A command passes only commands that came with a longer deadline, and that have time to spare afterwards.
//! * A few commands may pass even if no time is spare, since a queue that is filled to its deadlines never has any.
//!   They use the margin that each queued command has for its commit.
//! * It passes none of its own [`Proposer`] or session.
//! * At most half of the applied entries have passed others, so a patient caller waits about twice as long at most.
//! * Other commands never change their order. The command of `due` is never late, so it passes nothing.

use std::collections::VecDeque;
use std::num::NonZero;

use hashbrown::HashMap;

use crate::error::ProposeError;
use crate::node::proposal::envelope;
use crate::node::proposal::pending::PendingProposal;
use crate::node::proposal::proposer::Proposer;
use crate::types::{EntryKind, Limit, LogIndex, Micros};

/// The tokens that a command pays for passing. With two, at most half of the applied entries have passed others.
const TOKENS_PER_PASS: u64 = 2;
/// A queued command keeps a sixteenth of its time as a margin for the commit. The margin shrinks while it waits, so
/// sixteen applied entries free the time for one more.
const MARGIN_DIVISOR: u64 = 16;
/// A proposer with more queued commands than this is busy. It gets only what others leave, since its repeated commands
/// have little time left and would take everything.
const BUSY_QUEUE_LENGTH: usize = 16;
/// The work for which tokens and spare time are kept for proposers that are not busy.
const RESERVED_WORK: Micros = 500_000;

/// Two token buckets, which limit passing during one overload. Each applied entry adds a token to both.
#[derive(Debug, Default)]
pub(super) struct Passing {
    /// Every command that passes pays from here. A check starts with at most the price of twice the reserved work.
    tokens: u64,
    /// A command that passes others without spare time also pays [`MARGIN_DIVISOR`] from here. A check starts with at
    /// most the price of the reserved work.
    margin_tokens: u64,
    /// A command was refused only because those before it had no time to spare. New commands must then bring some.
    needs_spare_time: bool,
}

/// When queued commands will be applied.
#[derive(Clone, Copy, Debug)]
pub(super) struct Forecast {
    pub(super) now: Micros,
    /// The entries in the log that come before all queued commands.
    pub(super) unapplied: u64,
    /// Microseconds for an entry.
    pub(super) cost: f64,
}

impl Forecast {
    /// The time until a command is applied that is queued behind `before` others.
    fn wait(&self, before: usize) -> Micros {
        ((self.unapplied + before as u64 + 1) as f64 * self.cost) as Micros
    }

    /// Whether any of the queued `proposals`, which have this many entries, would be late as the last of them.
    pub(super) fn may_be_late<'a>(
        &self,
        entries: usize,
        mut proposals: impl Iterator<Item = &'a PendingProposal>,
    ) -> bool {
        proposals.any(|proposal| self.wait(entries) > proposal.time_to_apply(self.now))
    }

    /// How many entries are applied in `time`.
    fn entries(&self, time: Micros) -> u64 {
        (time as f64 / self.cost) as u64
    }

    /// How long a queued command may still wait. The rest is left for the commit.
    fn limit(&self, command: &PendingProposal) -> Micros {
        command.time_left(self.now) / MARGIN_DIVISOR * (MARGIN_DIVISOR - 1)
    }
}

/// A command that would be applied too late.
struct Late {
    command: PendingProposal,
    /// How many commands that are in time were queued before it.
    position: usize,
    /// How long it may wait.
    limit: Micros,
    /// The command's position if it passes others.
    new_position: Option<usize>,
}

/// Commands that keep their order.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Group {
    Proposer(Proposer),
    Session(LogIndex),
}

#[derive(Default)]
struct Queued {
    count: usize,
    /// The first position that a further command of the group may take.
    end: usize,
}

impl Passing {
    pub(super) fn earn(&mut self, applied_entries: u64) {
        self.tokens += applied_entries;
        self.margin_tokens += applied_entries;
    }

    /// Moves forward or refuses the commands that would be late, and moves the entries of sessions to the front.
    pub(super) fn check(&mut self, forecast: Forecast, queued: &mut VecDeque<PendingProposal>) {
        let mut in_time = Vec::with_capacity(queued.len());
        let mut late = Vec::new();
        for mut command in std::mem::take(queued) {
            if command.kind == EntryKind::System {
                queued.push_back(command);
                continue;
            }

            let mut limit = forecast.limit(&command);
            if command.patience.is_none() {
                command.patience = NonZero::new(command.time_left(forecast.now));
                if self.needs_spare_time {
                    limit = command.time_to_apply(forecast.now);
                }
            }

            if forecast.wait(in_time.len()) <= limit || command.is_internal() {
                in_time.push(command);
            } else {
                late.push(Late { command, position: in_time.len(), limit, new_position: None });
            }
        }
        if !late.is_empty() {
            self.find_positions(forecast, &in_time, &mut late);
        }
        // The sort is stable, so commands of one group that get the same position keep their order.
        late.sort_by_key(|late| late.new_position);
        let mut in_time = in_time.into_iter();
        let mut taken = 0;
        for late in late {
            if let Some(position) = late.new_position {
                queued.extend(in_time.by_ref().take(position - taken));
                queued.push_back(late.command);
                taken = position;
            } else {
                let excess = forecast.wait(late.position) - late.limit;
                let retry_after_ms = (excess / 1000).clamp(Limit::ApplyTime.retry_after_ms(), 999);
                late.command.answer(Err(ProposeError::Overloaded { limit: Limit::ApplyTime, retry_after_ms }));
            }
        }
        queued.extend(in_time);
    }

    /// Gives each late command the first position that the rules allow, if it is in time there.
    fn find_positions(&mut self, forecast: Forecast, in_time: &[PendingProposal], late: &mut [Late]) {
        let reserve = forecast.entries(RESERVED_WORK).max(1);
        self.tokens = self.tokens.min(reserve.saturating_mul(2 * TOKENS_PER_PASS));
        self.margin_tokens = self.margin_tokens.min(reserve.saturating_mul(MARGIN_DIVISOR));

        let spare = spare_entries(forecast, in_time);
        let mut urgent = UrgentCommands::default();
        let mut groups = Groups::default();
        for late in late.iter() {
            groups.count(&late.command);
        }

        let mut noted = 0;
        let mut passed = 0;
        for late in late {
            for (position, command) in (noted..).zip(&in_time[noted..late.position]) {
                groups.note_in_time(command, position);
                urgent.note(command, position);
            }
            noted = late.position;

            let is_busy = groups.is_busy(&late.command);
            let reserved = if is_busy { reserve } else { 0 };
            if self.tokens / TOKENS_PER_PASS <= reserved {
                continue;
            }

            let allowed = urgent.first_position(&late.command).max(groups.first_position(&late.command));
            // A busy proposer also leaves room behind it, since a command with a similar deadline cannot pass it.
            let limit = late.limit - u64::from(is_busy) * deadline_tolerance(late.limit);
            // Commands that have passed in this check count as if they were all at the front.
            let is_in_time = |position| forecast.wait(position + passed) <= limit;
            if !is_in_time(allowed) {
                continue;
            }

            let needed = reserve.saturating_add(passed as u64);
            let mut position = allowed.max(spare.partition_point(|spare| *spare <= needed));
            if !is_in_time(position) {
                if is_busy || self.margin_tokens < MARGIN_DIVISOR {
                    self.needs_spare_time = true;
                    continue;
                }
                self.margin_tokens -= MARGIN_DIVISOR;
                position = allowed;
            }

            debug_assert!(position < late.position);
            groups.close_before(&late.command, position);
            late.new_position = Some(position);
            self.tokens -= TOKENS_PER_PASS;
            passed += 1;
        }
    }
}

/// A deadline counts as longer than `time` only if it exceeds it by this much, since equal deadlines differ a little by
/// the time that they are compared. A command passes only commands with longer deadlines.
fn deadline_tolerance(time: Micros) -> Micros {
    time / 8
}

/// For each position, how many more entries may be applied before all commands from there on. The numbers never fall.
fn spare_entries(forecast: Forecast, commands: &[PendingProposal]) -> Vec<u64> {
    let mut least = u64::MAX;
    let mut spare = vec![0; commands.len()];
    for (position, command) in commands.iter().enumerate().rev() {
        let limit = forecast.limit(command);
        let spare_time = limit.saturating_sub(forecast.wait(position));
        least = least.min(forecast.entries(spare_time));
        spare[position] = least;
    }
    spare
}

/// The patience and position of each command so far that has less patience than all behind it. Both rise.
#[derive(Default)]
struct UrgentCommands(Vec<(Micros, usize)>);

impl UrgentCommands {
    fn note(&mut self, command: &PendingProposal, position: usize) {
        let patience = command.patience.map_or(0, NonZero::get);
        self.0.truncate(self.count_below(patience));
        self.0.push((patience, position));
    }

    fn count_below(&self, limit: Micros) -> usize {
        self.0.partition_point(|(patience, _)| *patience < limit)
    }

    /// The position behind the last command that is not more patient than `command`.
    fn first_position(&self, command: &PendingProposal) -> usize {
        let patience = command.patience.map_or(0, NonZero::get);
        let similar = patience.saturating_add(deadline_tolerance(patience));
        let last = self.0[..self.count_below(similar)].last();
        last.map_or(0, |(_, position)| position + 1)
    }
}

/// The queued commands of each group.
#[derive(Default)]
struct Groups(HashMap<Group, Queued>);

impl Groups {
    fn count(&mut self, command: &PendingProposal) {
        let group = Group::Proposer(command.proposer);
        self.0.entry(group).or_default().count += 1;
    }

    fn note_in_time(&mut self, command: &PendingProposal, position: usize) {
        // Calls are independent of each other, so those that are in time say nothing about a late one.
        if command.proposer != Proposer::Call {
            self.count(command);
        }
        self.close_before(command, position + 1);
    }

    fn is_busy(&self, command: &PendingProposal) -> bool {
        let queued = self.0.get(&Group::Proposer(command.proposer));
        queued.is_some_and(|queued| queued.count > BUSY_QUEUE_LENGTH)
    }

    /// Later commands of the groups of `command` may take no position before `end`.
    fn close_before(&mut self, command: &PendingProposal, end: usize) {
        for group in groups_of(command.proposer, command) {
            self.0.entry(group).or_default().end = end;
        }
    }

    fn first_position(&self, command: &PendingProposal) -> usize {
        let groups = groups_of(command.proposer.stays_behind(), command);
        groups.filter_map(|group| Some(self.0.get(&group)?.end)).max().unwrap_or(0)
    }
}

fn groups_of(proposer: Proposer, command: &PendingProposal) -> impl Iterator<Item = Group> {
    let session = envelope::open(&command.payload).ok().and_then(|(at, _)| at);
    let session = session.map(|at| Group::Session(at.session));
    std::iter::once(Group::Proposer(proposer)).chain(session)
}

#[cfg(test)]
mod tests;
