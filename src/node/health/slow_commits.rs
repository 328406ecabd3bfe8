//! A leader that keeps committing, but late, because its links or the disks carry less than the callers bring.
//!
//! The leader only warns. A command in the log is applied even after its caller has left, so a late heartbeat still
//! renews its lease. A refusal that rests on a forecast would lose such commands, and others that would be in time.

use super::subject::{Observation, Subject, log_record};
use crate::config::limits::{MAX_LARGE_FRAME, MIN_UNCOMMITTED};
use crate::core::RaftCore;
use crate::types::Micros;

/// The wait from which on a sample is slow. Once the warning has begun, half of it is enough.
const SLOW: Micros = 2_000_000;
const SAMPLE_INTERVAL: Micros = 1_000_000;
/// The slow samples in a row that begin the warning. A stall or a pause ends with only one.
const SAMPLES: u32 = 3;

#[derive(Clone, Copy, Debug)]
struct Line {
    is_slow: bool,
    wait: Micros,
    bytes_per_second: u64,
}

/// Decides when the log says that commits are late. A second gives one sample, unless commands wait and none commits.
#[derive(Debug, Default)]
pub(crate) struct SlowCommits {
    /// How long the newest committed command has waited, unless a sample has taken that.
    wait: Option<Micros>,
    /// The bytes that were committed since the last sample, and the time of that.
    bytes: u64,
    sampled_at: Micros,
    next_sample: Micros,
    /// The newest samples in a row that were slow.
    slow_samples: u32,
    subject: Subject<Line>,
}

impl SlowCommits {
    /// Notes the time from the append of these bytes to their commit.
    #[inline]
    pub(crate) fn note_commit(&mut self, wait: Micros, bytes: usize) {
        self.wait = Some(wait);
        self.bytes += bytes as u64;
    }

    /// Takes a sample if one is due, and logs what is due. A node is idle if no command of its own awaits a commit.
    pub(crate) fn check(&mut self, core: &RaftCore, is_idle: bool, has_large_commands: bool, now: Micros) {
        if now < self.next_sample {
            return;
        }

        self.next_sample = now + SAMPLE_INTERVAL;
        if let Some(wait) = self.wait.take().or(is_idle.then_some(0)) {
            let elapsed = now - std::mem::replace(&mut self.sampled_at, now);
            let bytes_per_second = std::mem::take(&mut self.bytes) * 1_000_000 / elapsed.max(1);
            self.judge(Observation::of(core, now), wait, bytes_per_second);
        }

        let Some(record) = self.subject.take_due(now) else {
            return;
        };
        let node = core.me().node;
        let commit_ms = record.line.wait / 1000;
        if record.line.is_slow {
            let least = if has_large_commands { 2 * MAX_LARGE_FRAME } else { MIN_UNCOMMITTED };
            let budget = record.line.bytes_per_second.max(least as u64);
            log_record!(
                warn,
                module_path!(),
                record,
                [node, commit_ms],
                "this leader commits late: a command waits {commit_ms} ms in the log, so its call may end as unknown. \
                 The links or disks do not carry the load, so send less at once, or have the excess refused with \
                 `limits.uncommitted_bytes = {budget}`"
            );
        } else {
            log_record!(info, module_path!(), record, [node, commit_ms], "this leader no longer commits late");
        }
    }

    fn judge(&mut self, look: Observation, wait: Micros, bytes_per_second: u64) {
        let was_slow = self.slow_samples >= SAMPLES;
        let least = if was_slow { SLOW / 2 } else { SLOW };
        self.slow_samples = if wait >= least { self.slow_samples.saturating_add(1) } else { 0 };

        let is_slow = self.slow_samples >= SAMPLES;
        if is_slow {
            self.subject.fault(look, Line { is_slow, wait, bytes_per_second }, !was_slow);
        } else if was_slow {
            self.subject.change(look, Line { is_slow, wait, bytes_per_second });
        }
    }
}
