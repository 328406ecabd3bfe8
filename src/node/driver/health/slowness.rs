//! Decides whether this node is slow, and tells the operator and the core.
//!
//! There are two signs: the driver wakes late, or the leader applies entries later than the other voters. Each gives
//! one sample a second. A long pause is a single sample, so only trouble that lasts or returns counts.

use super::apply_race::{ApplyRace, Indexes};
use super::wakeups::Wakeups;
use crate::core::{SLOW_COOLDOWN, Slowness};
use crate::network::RaftNetwork;
use crate::node::driver::{Cause, Driver, Now};
use crate::types::{LogIndex, Micros};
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
pub(super) struct Speed {
    wakeups: Wakeups,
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
            Some(SlowCause::Log | SlowCause::StateMachine) if applies_late >= SUSPECT_SAMPLES => {
                self.cause
            }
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
            Some(_) if delays.count() >= SLOW_SAMPLES && delays.streak() > 0 => {
                Slowness::DelaysCommands
            }
            Some(_) => Slowness::Slow,
            None if signs >= SUSPECT_SAMPLES || now < self.suspected_until => Slowness::Suspected,
            None => Slowness::None,
        }
    }
}

impl<M: Medium, N: RaftNetwork> Driver<M, N> {
    /// Notes the start of a turn, before anything in it measures a time.
    pub(in crate::node::driver) fn note_wakeup(&mut self, now: Now) {
        let speed = &mut self.health.speed;
        let interval = || Wakeups::interval(self.core.heartbeat_interval(), speed.is_busy);
        if let Some(paused) = speed.wakeups.note_turn(now.mono, interval) {
            self.health.last_pause = Some((now.mono, paused));
            self.excuse_disk(paused);
        }
    }

    /// When the measurements need the next turn.
    pub(in crate::node::driver) fn speed_deadline(&self) -> Micros {
        let speed = &self.health.speed;
        let race = speed.race.as_ref().map_or(Micros::MAX, ApplyRace::deadline);
        speed.wakeups.deadline().min(race)
    }

    /// Times a leader's entries, and takes a sample if one is due. It runs after the turn's appends.
    pub(in crate::node::driver) fn measure_speed(&mut self, now: Now) {
        let speed = &mut self.health.speed;
        if self.core.is_leader() && self.failure.is_none() {
            let own = Indexes {
                last: self.core.last().index,
                durable: self.core.durable(),
                commit: self.core.commit(),
                applied: self.core.applied(),
            };
            let race = speed.race.get_or_insert_default();
            if race.observe(now.mono, own, || self.core.applied_by_other_voters()) {
                self.core.poll_voters(now.mono, &mut self.scratch);
                self.outputs.extend(self.scratch.drain(..));
                self.execute_all(now, &mut Cause::Other);
            }
        } else {
            speed.race = None;
        }
        if now.mono >= self.health.speed.next_sample {
            self.sample_speed(now.mono);
        }
    }

    fn sample_speed(&mut self, now: Micros) {
        let speed = &mut self.health.speed;
        speed.next_sample = now + SAMPLE_INTERVAL;
        speed.is_busy = speed.commit < self.core.commit();
        speed.commit = self.core.commit();
        let probes = std::mem::take(&mut speed.wakeups.probes);
        let wakes_late = 100 * probes.late >= LATE_PROBES_PERCENT * probes.all.max(1);
        let applies_late = speed.race.as_mut().map_or(Some(false), |race| {
            race.take_sample(self.core.applied(), self.core.applied_by_other_voters())
        });
        speed.wakes_late.push(wakes_late);
        if let Some(holds) = applies_late {
            speed.applies_late.push(holds);
        }
        if speed.race.is_some() {
            if let Some(delays) = (wakes_late && speed.is_busy)
                .then_some(true)
                .or(applies_late)
            {
                speed.delays_commands.push(delays);
            }
            // Late wake-ups explain late entries, and a follower goes on measuring those.
            let lasts = speed.applies_late.streak() >= SUSPECT_SAMPLES && !wakes_late;
            speed.suspected_until = if lasts { now + SLOW_COOLDOWN } else { 0 };
        } else {
            speed.delays_commands = Samples::default();
        }
        let cause = speed.find_cause(self.shared.machine.on_disk);
        if cause != speed.cause {
            speed.cause = cause;
            speed.found_at = now;
            self.report_speed(cause);
        }
        self.core.set_slowness(self.health.speed.slowness(now));
    }

    fn report_speed(&self, cause: Option<SlowCause>) {
        let node = self.shared.me.node;
        let members = self.core.configuration();
        let leadership = if members.is_none_or(|all| all.incoming.len() < 2) {
            ""
        } else if self.core.hands_over_when_slow() {
            ". As `node.hand_over_when_slow` is on, it gives the lead to a faster voter, at most once in ten minutes"
        } else {
            ". While it leads, it holds up all commands: run `conveyor-raft leave`, or turn on \
             `node.hand_over_when_slow` (`NodeBuilder::hand_over_when_slow`)"
        };
        let text = cause.map(|cause| format!("this node is slow: {cause}{leadership}"));
        match &text {
            Some(text) => tracing::warn!(node, "{text}"),
            None => tracing::info!(node, "this node no longer shows signs of being slow"),
        }
        self.shared.published().slow = text;
    }
}
