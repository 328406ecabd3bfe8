//! A disk that answers, but takes long for each sync, as a throttled volume does.
//!
//! Each second in which a small sync has ended gives one sample. A second without any says nothing about the disk.

use std::time::Duration;

use super::subject::{Observation, Subject, log_record};
use super::wakeups::Paused;
use crate::core::RaftCore;
use crate::types::Micros;

/// The time of a larger sync depends on its size.
const SMALL_BYTES: u64 = 1 << 20;
/// The average time from which on a sample is slow.
const SLOW: Micros = 100_000;
const SAMPLE_INTERVAL: Micros = 1_000_000;
/// The samples in a row that begin the warning, and those that end it.
const SAMPLES: u32 = 5;

/// A number of syncs, and the sum of their times.
#[derive(Clone, Copy, Debug, Default)]
struct Syncs {
    count: u64,
    time: Micros,
}

impl Syncs {
    fn add(&mut self, other: Self) {
        self.count += other.count;
        self.time += other.time;
    }

    fn average(self) -> Option<Micros> {
        self.time.checked_div(self.count)
    }
}

#[derive(Clone, Copy, Debug)]
struct Line {
    is_slow: bool,
    average: Micros,
}

/// Decides when the log says that syncs are slow.
#[derive(Debug, Default)]
pub(crate) struct SlowSyncs {
    /// The log's count of synced bytes after the last sync.
    synced_bytes: u64,
    /// The longest that the process may have been paused during the sync in flight.
    paused: Micros,
    /// The small syncs since the last sample.
    current: Syncs,
    next_sample: Micros,
    is_slow: bool,
    /// The newest samples in a row that contradict `is_slow`, and their syncs.
    contrary_samples: u32,
    contrary: Syncs,
    subject: Subject<Line>,
}

impl SlowSyncs {
    /// Keeps a pause that has just ended from counting against the sync in flight.
    pub(crate) fn excuse(&mut self, paused: Paused) {
        self.paused += paused.at_most;
    }

    /// Notes a sync, after which the log has synced so many bytes in all.
    #[inline]
    pub(crate) fn note_sync(&mut self, took: Duration, synced_bytes: u64) {
        let bytes = synced_bytes - std::mem::replace(&mut self.synced_bytes, synced_bytes);
        let paused = std::mem::take(&mut self.paused);
        if bytes < SMALL_BYTES {
            self.current.add(Syncs { count: 1, time: (took.as_micros() as Micros).saturating_sub(paused) });
        }
    }

    /// Takes a sample if one is due, and logs what is due.
    pub(crate) fn check(&mut self, core: &RaftCore, now: Micros) {
        if now < self.next_sample {
            return;
        }

        // Late looks must not stretch the seconds.
        self.next_sample = now - now % SAMPLE_INTERVAL + SAMPLE_INTERVAL;
        let sample = std::mem::take(&mut self.current);
        if let Some(average) = sample.average() {
            self.judge(Observation::of(core, now), sample, average);
        }

        let Some(record) = self.subject.take_due(now) else {
            return;
        };
        let node = core.me().node;
        let sync_ms = record.line.average / 1000;
        if record.line.is_slow {
            log_record!(
                warn,
                module_path!(),
                record,
                [node, sync_ms],
                "the disk of this node is slow: a small sync of the log takes {sync_ms} ms on average, so check \
                 whether its volume is throttled or busy"
            );
        } else {
            log_record!(info, module_path!(), record, [node, sync_ms], "the disk of this node is no longer slow");
        }
    }

    fn judge(&mut self, look: Observation, sample: Syncs, average: Micros) {
        let is_slow = average >= SLOW;
        if is_slow == self.is_slow {
            self.contrary_samples = 0;
            self.contrary = Syncs::default();
            if is_slow {
                self.subject.fault(look, Line { is_slow, average }, false);
            }
            return;
        }

        self.contrary_samples += 1;
        self.contrary.add(sample);
        if self.contrary_samples == SAMPLES {
            self.is_slow = is_slow;
            self.contrary_samples = 0;
            let average = std::mem::take(&mut self.contrary).average().unwrap_or(average);
            self.subject.change(look, Line { is_slow, average });
        }
    }
}
