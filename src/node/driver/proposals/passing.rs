//! What becomes of queued commands that would be applied too late:
//! they pass commands with time to spare, or are refused.
//!
//! * A command passes only commands that came with a longer deadline, and that have time to spare afterwards.
//! * A few commands may pass even if no time is spare, since a queue that is filled to its deadlines never has any.
//!   They use the margin that each queued command has for its commit.
//! * While commits are the bottleneck, these few may go to the front even if they are late there too. A limited log
//!   can be longer than the deadline of a heartbeat, which still renews its lease if it is applied late.
//! * It passes none of its own [`Proposer`] or session.
//! * At most half of the work has passed other work, so a patient caller waits about twice as long at most.
//! * Other commands never change their order. The command of `due` is never late, so it passes nothing.
//!
//! Work is counted in entries or in bytes, depending on the [`Bottleneck`].

use std::collections::VecDeque;
use std::num::NonZero;

use hashbrown::HashMap;

use crate::error::{LeaderLimit, ProposeError};
use crate::node::proposal::envelope;
use crate::node::proposal::pending::PendingProposal;
use crate::node::proposal::proposer::Proposer;
use crate::types::{EntryKind, LogIndex, Micros};

/// How often the commands that are held back are checked.
pub(super) const CHECK_INTERVAL: Micros = 20_000;
/// The least margin of a command while commits are the bottleneck. It is committed only with the rest of its append.
pub(super) const COMMIT_MARGIN: Micros = 250_000;
/// The tokens that a command pays for passing, per unit of its work. With two, at most half of the work has passed.
const TOKENS_PER_PASS: u64 = 2;
/// A queued command keeps a sixteenth of its time as a margin for the commit. The margin shrinks while it waits, so
/// sixteen applied entries free the time for one more.
const MARGIN_DIVISOR: u64 = 16;
/// A proposer with more queued commands than this is busy. It gets only what others leave, since its repeated commands
/// have little time left and would take everything.
const BUSY_QUEUE_LENGTH: usize = 16;
/// The work for which tokens and spare time are kept for proposers that are not busy.
const RESERVED_WORK: Micros = 500_000;

/// Two token buckets, which limit passing during one overload. Each unit of finished work adds a token to both.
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

/// What the queued commands wait for.
#[derive(Clone, Copy, Debug)]
pub(super) enum Bottleneck {
    /// The state machine. Its work is counted in entries.
    Applying,
    /// The links or disks. Their work is counted in bytes.
    Commits {
        /// The limit that a refusal names.
        reason: LeaderLimit,
        /// A command with time for this much work keeps its place, whatever is queued before it.
        spare_bytes: u64,
    },
}

/// When queued commands will be applied.
#[derive(Clone, Copy, Debug)]
pub(super) struct Forecast {
    pub(super) now: Micros,
    /// The work in the log, which comes before all queued commands.
    pub(super) in_log: u64,
    /// Microseconds for a unit of work.
    pub(super) cost: f64,
    pub(super) bottleneck: Bottleneck,
}

impl Forecast {
    fn work(&self, command: &PendingProposal) -> u64 {
        match self.bottleneck {
            Bottleneck::Applying => 1,
            Bottleneck::Commits { .. } => command.frame_len() as u64,
        }
    }

    /// The time until a command is applied that is queued behind the work `before`.
    fn wait(&self, before: u64, command: &PendingProposal) -> Micros {
        ((self.in_log + before + self.work(command)) as f64 * self.cost) as Micros
    }

    /// Whether a command that is queued behind the work `before` will be answered in time.
    pub(super) fn is_in_time(&self, before: u64, command: &PendingProposal) -> bool {
        self.wait(before, command) <= self.limit(command)
    }

    /// Whether it is too early to judge a command as late.
    fn can_wait(&self, command: &PendingProposal) -> bool {
        match self.bottleneck {
            Bottleneck::Applying => false,
            Bottleneck::Commits { spare_bytes, .. } => Self { in_log: 0, ..*self }.is_in_time(spare_bytes, command),
        }
    }

    /// How much work is done in `time`.
    fn work_in(&self, time: Micros) -> u64 {
        (time as f64 / self.cost) as u64
    }

    /// How long a queued command may still wait. The rest is left for the commit.
    fn limit(&self, command: &PendingProposal) -> Micros {
        let left = command.time_left(self.now);
        let limit = left / MARGIN_DIVISOR * (MARGIN_DIVISOR - 1);
        match self.bottleneck {
            Bottleneck::Applying => limit,
            Bottleneck::Commits { .. } => limit.min(left.saturating_sub(COMMIT_MARGIN)),
        }
    }

    /// The refusal of a command that would be late by `excess`.
    fn refusal(&self, excess: Micros) -> ProposeError {
        match self.bottleneck {
            Bottleneck::Applying => ProposeError::Overloaded {
                budget: "the time that the state machine has for commands",
                // An odd delay tells a follower which limit this is; see `LeaderLimit`.
                retry_after_ms: (excess / 1000).clamp(50, 999) | 1,
            },
            Bottleneck::Commits { reason, .. } => reason.used_up(),
        }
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
    pub(super) fn earn(&mut self, work: u64) {
        self.tokens += work;
        self.margin_tokens += work;
    }

    /// Moves forward or refuses the commands that would be late, and moves the entries of sessions to the front.
    /// Returns the length of the queue up to the last command that has passed all others.
    pub(super) fn check(&mut self, forecast: Forecast, queued: &mut VecDeque<PendingProposal>) -> usize {
        let mut in_time = Vec::with_capacity(queued.len());
        // The work that is queued before each position.
        let mut before = Vec::with_capacity(queued.len() + 1);
        before.push(0);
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
                    limit = limit.min(command.time_to_apply(forecast.now));
                }
            }

            let ahead = before[in_time.len()];
            if forecast.wait(ahead, &command) <= limit || command.is_internal() || forecast.can_wait(&command) {
                before.push(ahead + forecast.work(&command));
                in_time.push(command);
            } else {
                late.push(Late { command, position: in_time.len(), limit, new_position: None });
            }
        }

        if !late.is_empty() {
            self.find_positions(forecast, &in_time, &before, &mut late);
        }

        // The sort is stable, so commands of one group that get the same position keep their order.
        late.sort_by_key(|late| late.new_position);
        let mut in_time = in_time.into_iter();
        let mut taken = 0;
        let mut front = 0;
        for late in late {
            if let Some(position) = late.new_position {
                queued.extend(in_time.by_ref().take(position - taken));
                queued.push_back(late.command);
                taken = position;
                if position == 0 {
                    front = queued.len();
                }
            } else {
                let excess = forecast.wait(before[late.position], &late.command) - late.limit;
                late.command.answer(Err(forecast.refusal(excess)));
            }
        }
        queued.extend(in_time);
        front
    }

    /// Gives each late command the first position that the rules allow, if there is one.
    fn find_positions(&mut self, forecast: Forecast, in_time: &[PendingProposal], before: &[u64], late: &mut [Late]) {
        let reserve = forecast.work_in(RESERVED_WORK).max(1);
        self.tokens = self.tokens.min(reserve.saturating_mul(2 * TOKENS_PER_PASS));
        self.margin_tokens = self.margin_tokens.min(reserve.saturating_mul(MARGIN_DIVISOR));

        let spare = spare_work(forecast, in_time, before);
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
            let work = forecast.work(&late.command);
            if self.tokens / TOKENS_PER_PASS < reserved.saturating_add(work) {
                continue;
            }

            let allowed = urgent.first_position(&late.command).max(groups.first_position(&late.command));
            // A busy proposer also leaves room behind it, since a command with a similar deadline cannot pass it.
            let limit = late.limit - u64::from(is_busy) * deadline_tolerance(late.limit);
            // Commands that have passed in this check count as if they were all at the front.
            let is_in_time = |position: usize| forecast.wait(before[position] + passed, &late.command) <= limit;
            let passes_all = allowed == 0 && late.position > 0;
            let may_be_late = passes_all && matches!(forecast.bottleneck, Bottleneck::Commits { .. });
            if !is_in_time(allowed) && !may_be_late {
                continue;
            }

            let needed = reserve.saturating_add(passed + work);
            let mut position = allowed.max(spare.partition_point(|spare| *spare < needed));
            if !is_in_time(position) {
                if is_busy || self.margin_tokens < MARGIN_DIVISOR * work {
                    self.needs_spare_time = true;
                    continue;
                }
                self.margin_tokens -= MARGIN_DIVISOR * work;
                position = allowed;
            }

            debug_assert!(position < late.position);
            groups.close_before(&late.command, position);
            late.new_position = Some(position);
            self.tokens -= TOKENS_PER_PASS * work;
            passed += work;
        }
    }
}

/// A deadline counts as longer than `time` only if it exceeds it by this much, since equal deadlines differ a little by
/// the time that they are compared. A command passes only commands with longer deadlines.
fn deadline_tolerance(time: Micros) -> Micros {
    time / 8
}

/// For each position, how much more work may be done before all commands from there on. The numbers never fall.
fn spare_work(forecast: Forecast, commands: &[PendingProposal], before: &[u64]) -> Vec<u64> {
    let mut least = u64::MAX;
    let mut spare = vec![0; commands.len()];
    for (position, command) in commands.iter().enumerate().rev() {
        let limit = forecast.limit(command);
        let spare_time = limit.saturating_sub(forecast.wait(before[position], command));
        least = least.min(forecast.work_in(spare_time));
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
