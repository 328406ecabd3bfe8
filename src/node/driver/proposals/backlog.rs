//! The backlog of uncommitted commands: a leader whose links or disks are the bottleneck keeps it short.
//!
//! Such a leader commits at the full rate, but would commit each command only after its deadline. So it keeps about a
//! second of commits in the log. The other commands wait in the queue, where they can still pass or be refused.
//!
//! A backlog alone is no harm. A command in the log is applied even if its caller has left, so a late heartbeat still
//! renews its lease. The limit therefore starts only if much work would be late, or if queued commands expire.
//!
//! A limit that follows the rate of commits must not lower that rate, or the two would fall together. It therefore
//! always covers the time that a commit takes without any backlog: the round trip, and the syncs. Both are recent
//! measurements, since a route can get longer and a follower's disk slower within a term.

use std::collections::VecDeque;

use super::passing::{Bottleneck, CHECK_INTERVAL, COMMIT_MARGIN, Forecast, Passing};
use crate::core::Backlogged;
use crate::error::LeaderLimit;
use crate::node::proposal::pending::PendingProposal;
use crate::types::Micros;

/// A sample ends with the first commit after this time.
const SAMPLE_TIME: Micros = 500_000;
/// The samples that are kept.
const SAMPLES: usize = 4;
/// So many of them must end with a backlog before the limit starts. A stalled disk, a lost quorum or an election does
/// not cause that, and the rate of these samples is not that of the callers.
const BACKLOGGED_SAMPLES: usize = 3;
/// The limit does not start before the newest entry will wait this long.
const LONG_WAIT: Micros = 2_000_000;
/// The limit starts once commands that take this long to commit would be late. A few heartbeats take far less.
const LATE_WORK: Micros = 250_000;
/// The log holds the commits of at least this time, besides those of a round trip.
const HORIZON: Micros = 1_000_000;
/// The pauses between commits that an entry may have to wait for. It can just miss a sync, and the syncs of two
/// followers can take turns.
const PAUSES_PER_COMMIT: u64 = 3;
/// So many commands may be uncommitted whatever their size, so that one travels while the other is synced.
const LEAST_COMMANDS: u64 = 2;
/// A queued command is not judged as late while it has time for this many full logs, since the links may recover.
const LOGS_TO_SPARE: u64 = 2;
/// While the backlog is limited, it travels in about so many appends.
const APPENDS: u64 = 16;
/// The limit ends once it has held back no command for this long.
const LINGER: Micros = 1_000_000;

/// How fast commands are committed, in one sample or by the last ones.
#[derive(Clone, Copy, Debug, Default)]
struct Speed {
    /// Microseconds for a byte.
    cost: f64,
    /// The longest time between two commits. Slow syncs show here, also those of the followers.
    pause: Micros,
    /// The quorum's round trip.
    round_trip: Micros,
}

impl Speed {
    /// Combines samples, so that a stall or a short queue in the network leaves the result unchanged.
    fn of(samples: &[Sample; SAMPLES]) -> Self {
        let speeds = samples.map(|sample| sample.speed);
        let mut costs = speeds.map(|speed| speed.cost);
        costs.sort_by(f64::total_cmp);

        let least = |time: fn(&Self) -> Micros| speeds.iter().map(time).min().unwrap_or(0);
        // The lowest cost may be that of commits which a stall has pushed together.
        Self { cost: costs[1], pause: least(|speed| speed.pause), round_trip: least(|speed| speed.round_trip) }
    }

    /// The bytes that are committed in a round trip and `time`.
    fn bytes(&self, time: Micros) -> u64 {
        ((self.round_trip + time) as f64 / self.cost) as u64
    }

    /// The time that the commits of `bytes` take.
    fn time(&self, bytes: u64) -> Micros {
        (bytes as f64 * self.cost) as Micros
    }

    /// The time that would go to commands without a margin before their deadline, if all were committed in order.
    fn late_work(&self, now: Micros, waiting: impl Iterator<Item = (u64, Micros)>) -> Micros {
        let mut total = 0;
        let mut late = 0;
        for (bytes, deadline) in waiting {
            total += bytes;
            if self.time(total) > deadline.saturating_sub(now + COMMIT_MARGIN) {
                late += bytes;
            }
        }
        self.time(late)
    }

    /// The commits of this time and a round trip keep the links and disks busy.
    fn least_time(&self) -> Micros {
        COMMIT_MARGIN.max(2 * self.pause)
    }

    /// Up to so many bytes in the log, a command is appended even if it seems to be late.
    fn least_bytes(&self) -> u64 {
        self.bytes(self.least_time())
    }

    /// The bytes that the log may hold.
    fn most_bytes(&self) -> u64 {
        self.bytes(HORIZON.max(COMMIT_MARGIN + PAUSES_PER_COMMIT * self.pause))
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Sample {
    end: Micros,
    speed: Speed,
    /// At its end, an entry had waited far longer than the round trip and a pause explain.
    is_backlogged: bool,
}

/// The situation after a commit.
#[derive(Clone, Copy, Debug)]
pub(super) struct Commit {
    /// The bytes of proposals that were committed in this term.
    pub(super) total_bytes: u64,
    /// The bytes of those that are still uncommitted, and how long the oldest of them has waited.
    pub(super) left_in_log: u64,
    pub(super) waited: Micros,
    /// The quorum's round trip.
    pub(super) round_trip: Micros,
}

/// The leader's proposals that are appended and not committed.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct InLog {
    pub(super) entries: u64,
    pub(super) bytes: u64,
}

/// A time during which the backlog is limited.
#[derive(Debug, Default)]
struct Limit {
    speed: Speed,
    /// When it ends, unless it holds back a further command.
    until: Micros,
    next_check: Micros,
    /// A queued command has run out of time. Until then the forecast refuses none, since it has a margin.
    has_run_out: bool,
    passing: Passing,
}

/// What the leader knows of the speed of its commits in this term.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// Newest first.
    samples: [Sample; SAMPLES],
    last_commit: Micros,
    /// The longest time between two commits since the newest sample.
    pause: Micros,
    /// The bytes that were committed at the end of the newest sample.
    sampled_bytes: u64,
    /// When the last large command was appended.
    large_at: Micros,
    /// When the deadline of a queued command last passed.
    expired_at: Micros,
    /// The samples show a lasting backlog.
    is_lasting: bool,
    limit: Option<Limit>,
}

impl Backlog {
    /// Notes a commit, and returns whether [`measure`](Self::measure) has anything to do.
    pub(super) fn note_commit(&mut self, now: Micros) -> bool {
        self.pause = self.pause.max(now.saturating_sub(self.last_commit));
        self.last_commit = now;
        self.is_lasting || now >= self.samples[0].end + SAMPLE_TIME
    }

    /// Ends a sample and starts the limit, if these are due. Returns how to replicate while there is a backlog.
    ///
    /// `waiting` has the bytes and deadlines of what is in the log or queued, in its order.
    pub(super) fn measure(
        &mut self,
        now: Micros,
        commit: Commit,
        waiting: impl Iterator<Item = (u64, Micros)>,
    ) -> Option<Backlogged> {
        let ends_sample = now >= self.samples[0].end + SAMPLE_TIME;
        if ends_sample {
            self.end_sample(now, commit);
        }
        if !self.is_limited(now) && !self.is_lasting {
            return None;
        }

        let speed = Speed::of(&self.samples);
        let is_long = speed.time(commit.left_in_log) >= LONG_WAIT;
        // The earlier samples may be from before an idle time of any length.
        if ends_sample && self.is_lasting && self.samples[0].is_backlogged && is_long {
            let commands_expire = self.expired_at > self.samples[SAMPLES - 1].end;
            if commands_expire || speed.late_work(now, waiting) >= LATE_WORK {
                self.limit.get_or_insert_default().until = now + LINGER;
            }
        }

        let mut append_bytes = usize::MAX;
        if let Some(limit) = &mut self.limit {
            limit.speed = speed;
            append_bytes = (speed.most_bytes() / APPENDS).max(1) as usize;
        }
        Some(Backlogged { append_bytes, until: now + LINGER + 2 * speed.pause })
    }

    fn end_sample(&mut self, now: Micros, Commit { total_bytes, waited, round_trip, .. }: Commit) {
        let bytes = total_bytes.saturating_sub(std::mem::replace(&mut self.sampled_bytes, total_bytes));
        let cost = (now - self.samples[0].end) as f64 / bytes.max(1) as f64;
        let pause = std::mem::take(&mut self.pause);
        let is_backlogged = waited >= round_trip + pause + SAMPLE_TIME;
        self.samples.rotate_right(1);
        self.samples[0] = Sample { end: now, speed: Speed { cost, pause, round_trip }, is_backlogged };

        let backlogged = self.samples.iter().filter(|sample| sample.is_backlogged).count();
        self.is_lasting = backlogged >= BACKLOGGED_SAMPLES && self.large_at < self.samples[SAMPLES - 1].end;
        if let Some(limit) = &mut self.limit {
            limit.passing.earn(bytes);
        }
    }

    /// Notes that a large command is appended. A wait behind it is no sign of an overload.
    pub(super) fn note_large(&mut self, now: Micros) {
        self.large_at = now;
        self.is_lasting = false;
    }

    /// Notes that the deadline of a queued command has passed.
    pub(super) fn note_expired(&mut self, now: Micros) {
        self.expired_at = now;
    }

    /// Whether the backlog is limited. This ends a limit that is not needed any more.
    pub(super) fn is_limited(&mut self, now: Micros) -> bool {
        self.limit.take_if(|limit| limit.until <= now);
        self.limit.is_some()
    }

    /// Notes that the limit holds back a command.
    pub(super) fn note_held(&mut self, now: Micros) {
        if let Some(limit) = &mut self.limit {
            limit.until = now + LINGER;
        }
    }

    /// How many of the queued commands may be appended, in their order.
    pub(super) fn admitted(&self, now: Micros, mut in_log: InLog, queued: &VecDeque<PendingProposal>) -> usize {
        let Some(Limit { speed, .. }) = &self.limit else {
            return queued.len();
        };
        let least = speed.least_bytes();
        let most = speed.most_bytes();
        let forecast = forecast(now, speed, 0, LeaderLimit::UNCOMMITTED);

        let passes = |proposal: &&PendingProposal| {
            let is_needed = in_log.entries < LEAST_COMMANDS || in_log.bytes < least;
            let fits = in_log.bytes < most && forecast.is_in_time(in_log.bytes, proposal);
            in_log.entries += 1;
            in_log.bytes += proposal.frame_len() as u64;
            is_needed || fits || proposal.is_internal()
        };
        queued.iter().take_while(passes).count()
    }

    /// Lets the queued commands that would be committed too late pass others, or refuses them for `reason`. If a
    /// check was due, this returns how many have passed to the front, and are appended however full the log is.
    pub(super) fn check_late(
        &mut self,
        now: Micros,
        in_log: InLog,
        reason: LeaderLimit,
        queued: &mut VecDeque<PendingProposal>,
    ) -> Option<usize> {
        let is_due = |limit: &&mut Limit| limit.next_check <= now && in_log.bytes >= limit.speed.least_bytes();
        let limit = self.limit.as_mut().filter(is_due)?;
        limit.next_check = now + CHECK_INTERVAL;

        let least_wait = limit.speed.round_trip + limit.speed.least_time();
        limit.has_run_out = limit.has_run_out || queued.iter().any(|command| command.time_left(now) < least_wait);
        if !limit.has_run_out {
            return Some(0);
        }

        let before = queued.len();
        let front = limit.passing.check(forecast(now, &limit.speed, in_log.bytes, reason), queued);
        if queued.len() < before {
            self.note_held(now);
        }
        Some(front)
    }
}

fn forecast(now: Micros, speed: &Speed, in_log: u64, reason: LeaderLimit) -> Forecast {
    let spare_bytes = speed.most_bytes().saturating_mul(LOGS_TO_SPARE);
    Forecast { now, in_log, cost: speed.cost, bottleneck: Bottleneck::Commits { reason, spare_bytes } }
}
