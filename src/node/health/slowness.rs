//! Decides whether this node is slow, and tells the operator.
//!
//! There are two signs: the driver wakes late, or the leader applies entries later than the other voters. Each gives
//! one sample a second. A long pause is a single sample, so only trouble that lasts or returns counts.

use super::apply_race::{ApplyRace, Indexes};
use super::wakeups::{Paused, Wakeups};
use crate::core::{RaftCore, SLOW_COOLDOWN, Slowness};
use crate::node::facts::Facts;
use crate::types::{AdviceKind, LogIndex, Micros};
use crate::wal::Medium;

/// A sample spans several periods of a processor limit, and about a dozen probes.
const SAMPLE_INTERVAL: Micros = 1_000_000;
/// The samples that are kept. They outlast a snapshot or a burst of commands.
const WINDOW_SAMPLES: u32 = 10;
/// A node is slow once a sign holds in this many of them.
const SLOW_SAMPLES: u32 = 7;
/// From this many on it is suspected. A slow node also stays so down to this number, so that it does not flap.
const SUSPECT_SAMPLES: u32 = 2;
/// The share of late probes from which on a sample counts. A command needs several turns, so most are then delayed.
const LATE_PROBES_PERCENT: u64 = 25;
/// How long a node is slow before it hands over. Voters that became slow with it have said so by then.
const HANDOVER_DELAY: Micros = 2 * SAMPLE_INTERVAL;

/// Why a node is slow, with the remedy. The texts have no semicolon, which separates the parts of a status's advice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum SlowCause {
    #[error(
        "its driver wakes late, because the process is paused or lacks processor time. Raise its processor limit, \
         or take other load off its machine"
    )]
    Processor,
    #[error(
        "as the leader it applies entries much later than the other voters, because its store waits for the syncs \
         of its log. Check its disk"
    )]
    Log,
    #[error(
        "as the leader it applies entries much later than the other voters. Check what its state machine waits for, \
         such as processor time, readers or storage"
    )]
    StateMachine,
}

/// One bit for each sample of the window, the newest lowest.
#[derive(Clone, Copy, Debug, Default)]
struct Samples(u16);

impl Samples {
    fn push(&mut self, holds: bool) {
        self.0 = ((self.0 << 1) | u16::from(holds)) & ((1 << WINDOW_SAMPLES) - 1);
    }

    fn count(self) -> u32 {
        self.0.count_ones()
    }

    /// How many of the newest samples hold in a row.
    fn streak(self) -> u32 {
        self.0.trailing_ones()
    }
}

/// The measurements of this node's speed.
#[derive(Debug, Default)]
pub(crate) struct Speed {
    wakeups: Wakeups,
    /// The last pause of the process, and when it ended.
    last_pause: Option<(Micros, Paused)>,
    /// Set while the node leads and its state machine works.
    race: Option<ApplyRace>,
    next_sample: Micros,
    /// The commit index at the last sample, and whether it had risen since the one before.
    commit: LogIndex,
    is_busy: bool,
    wakes_late: Samples,
    applies_late: Samples,
    /// Either sign held while the node led and had commands.
    delays_commands: Samples,
    /// A follower cannot compare itself, so a node that applied late when it last led is suspected until then.
    suspected_until: Micros,
    /// Set while the node is slow.
    cause: Option<SlowCause>,
    /// When that cause was found.
    found_at: Micros,
}

impl Speed {
    /// A cause stays while its sign lasts, so that it is logged once.
    fn find_cause(&self, has_store: bool) -> Option<SlowCause> {
        let wakes_late = self.wakes_late.count();
        let applies_late = self.applies_late.count();
        let waited_for_log = self.race.as_ref().is_some_and(|race| race.waited_for_log);
        match self.cause {
            Some(SlowCause::Processor) if wakes_late >= SUSPECT_SAMPLES => self.cause,
            Some(SlowCause::Log | SlowCause::StateMachine) if applies_late >= SUSPECT_SAMPLES => self.cause,
            _ if wakes_late.max(applies_late) < SLOW_SAMPLES => None,
            // A node without processor time also applies late.
            _ if wakes_late >= WINDOW_SAMPLES / 2 => Some(SlowCause::Processor),
            _ if has_store && waited_for_log => Some(SlowCause::Log),
            _ => Some(SlowCause::StateMachine),
        }
    }

    fn slowness(&self, now: Micros) -> Slowness {
        let delays = self.delays_commands;
        let signs = self.wakes_late.count().max(self.applies_late.count());
        match self.cause {
            Some(_) if now < self.found_at + HANDOVER_DELAY => Slowness::Slow,
            Some(_) if delays.count() >= SLOW_SAMPLES && delays.streak() > 0 => Slowness::DelaysCommands,
            Some(_) => Slowness::Slow,
            None if signs >= SUSPECT_SAMPLES || now < self.suspected_until => Slowness::Suspected,
            None => Slowness::None,
        }
    }

    /// Notes the start of a turn, and returns the pause of the process that has just ended, if any.
    pub(crate) fn note_wakeup(&mut self, now: Micros, heartbeat: Micros) -> Option<Paused> {
        let interval = || Wakeups::interval(heartbeat, self.is_busy);
        let paused = self.wakeups.note_turn(now, interval)?;
        self.last_pause = Some((now, paused));
        Some(paused)
    }

    /// Whether the process had a pause that ended at `since` or later, and may have lasted for `least`.
    pub(crate) fn was_paused(&self, since: Micros, least: Micros) -> bool {
        self.last_pause.is_some_and(|(ended, paused)| ended >= since && paused.at_most >= least)
    }

    /// When the measurements need the next turn.
    pub(crate) fn deadline(&self) -> Micros {
        let race = self.race.as_ref().map_or(Micros::MAX, ApplyRace::deadline);
        self.wakeups.deadline().min(race)
    }

    /// Times a leader's entries. Returns whether the voters are to be asked how far they have applied.
    pub(crate) fn time_entries(&mut self, facts: &Facts<'_, impl Medium>) -> bool {
        let core = facts.core;
        if !core.is_leader() || facts.has_failed {
            self.race = None;
            return false;
        }
        let own = Indexes {
            last: core.last().index,
            durable: core.durable(),
            commit: core.commit(),
            applied: core.applied(),
        };
        self.race.get_or_insert_default().observe(facts.now, own, || core.applied_by_other_voters())
    }

    /// Takes a sample if one is due, and then returns how slow the node is.
    pub(crate) fn sample(&mut self, facts: &Facts<'_, impl Medium>) -> Option<Slowness> {
        let now = facts.now;
        if now < self.next_sample {
            return None;
        }
        self.next_sample = now + SAMPLE_INTERVAL;
        self.push_signs(facts.core, now);
        let cause = self.find_cause(facts.context.machine.on_disk);
        if cause != self.cause {
            self.cause = cause;
            self.found_at = now;
            facts.context.advise(AdviceKind::Slow, report(facts.core, cause));
        }
        Some(self.slowness(now))
    }

    fn push_signs(&mut self, core: &RaftCore, now: Micros) {
        self.is_busy = self.commit < core.commit();
        self.commit = core.commit();
        let probes = std::mem::take(&mut self.wakeups.probes);
        let wakes_late = 100 * probes.late >= LATE_PROBES_PERCENT * probes.all.max(1);
        let applies_late = self
            .race
            .as_mut()
            .map_or(Some(false), |race| race.take_sample(core.applied(), core.applied_by_other_voters()));

        self.wakes_late.push(wakes_late);
        if let Some(holds) = applies_late {
            self.applies_late.push(holds);
        }

        if self.race.is_some() {
            if let Some(delays) = (wakes_late && self.is_busy).then_some(true).or(applies_late) {
                self.delays_commands.push(delays);
            }
            // Late wake-ups explain late entries, and a follower goes on measuring those.
            let lasts = self.applies_late.streak() >= SUSPECT_SAMPLES && !wakes_late;
            self.suspected_until = if lasts { now + SLOW_COOLDOWN } else { 0 };
        } else {
            self.delays_commands = Samples::default();
        }
    }
}

/// Logs a new cause or its end, and returns the advice.
fn report(core: &RaftCore, cause: Option<SlowCause>) -> Option<String> {
    let node = core.me().node;
    let members = core.configuration();
    let leadership = if members.is_none_or(|members| members.incoming.len() < 2) {
        ""
    } else if core.hands_over_when_slow() {
        ". As `node.hand_over_when_slow` is on, it gives the lead to a faster voter, at most once in ten minutes"
    } else {
        ". While it leads, it holds up all commands: run `leave`, or turn on \
         `node.hand_over_when_slow` (`NodeBuilder::hand_over_when_slow`)"
    };
    let text = cause.map(|cause| format!("this node is slow: {cause}{leadership}"));

    match &text {
        Some(text) => tracing::warn!(node, "{text}"),
        None => tracing::info!(node, "this node no longer shows signs of being slow"),
    }
    text
}
