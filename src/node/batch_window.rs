//! How many commands the batches at a node may have in flight together.
//!
//! Another caller's command waits behind them, so they get what the state machine applies in a short time. While
//! the cluster has such callers, they get a part of that.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;

use super::apply::apply_time::Work;
use crate::entry::frames_in;
use crate::types::{EntryKind, Micros, envelope};

/// The unit of the work that all batches may have in flight beyond their first windows.
const WORK: Duration = Duration::from_millis(2);
/// The commands that they share at most, since those also take time on the links and the disks.
const MOST: usize = 1 << 15;
/// Fewer entries say little about the cost of one, unless they are slow.
const EVIDENCE: u64 = 64;
/// Without other callers they get this many units. With fewer, the packets and syncs of a long batch's round trips cost
/// more than its commands.
const ALONE: usize = 4;
/// Beside other callers, they get one unit divided by this.
const YIELDING: usize = 8;
/// How long that lasts after the last command of such a caller, in log time.
const YIELD_TIME: Micros = 2_000_000;

/// The window that the batches at a node share.
#[derive(Debug)]
pub(crate) struct BatchWindow {
    /// What the state machine applies within [`WORK`].
    commands: AtomicUsize,
    most: usize,
    is_open: AtomicBool,
    /// The log time until which batches yield to other callers, or 0.
    yields_until: AtomicU64,
    batches: Arc<()>,
}

/// Counts as a batch in progress until it is dropped.
#[derive(Debug)]
pub(crate) struct Share {
    _batch: Arc<()>,
}

impl BatchWindow {
    /// For a node that lets this many commands be `queued`.
    pub(crate) fn new(queued: usize) -> Self {
        Self {
            commands: 0.into(),
            most: MOST.min(queued / 2),
            is_open: false.into(),
            yields_until: 0.into(),
            batches: Arc::default(),
        }
    }

    /// Takes the applier's latest work, before that is answered.
    pub(crate) fn measure(&self, work: Work) {
        if work.entries >= EVIDENCE || work.took >= WORK / 2 {
            let commands = WORK.as_micros() as f64 / work.cost();
            self.commands.store(self.most.min(commands as usize), Ordering::Relaxed);
        }
    }

    /// Looks for the commands of other callers among the unpacked frames that the applier gets.
    pub(crate) fn note_entries(&self, frames: &[Bytes]) {
        let mut time_us = 0;
        for (header, payload) in frames.iter().flat_map(|frames| frames_in(frames)).flatten() {
            time_us = header.time_us();
            // A command of a batch has a frame to itself only behind others that are still in flight.
            let session = envelope::split(payload).and_then(|(session, _)| session);
            let is_of_batch = session.is_some_and(|at| header.is_run() || at.seq > at.floor);
            if !is_of_batch && header.kind() == Ok(EntryKind::Command) {
                return self.yields_until.store(time_us.saturating_add(YIELD_TIME), Ordering::Relaxed);
            }
        }
        if time_us >= self.yields_until.load(Ordering::Relaxed) {
            self.yields_until.store(0, Ordering::Relaxed);
        }
    }

    /// Notes whether the table of sessions takes long rounds.
    pub(crate) fn set_open(&self, is_open: bool) {
        self.is_open.store(is_open, Ordering::Relaxed);
    }

    /// What the state machine applies within this `time`, or 0 while that is unknown.
    #[cfg(feature = "grpc")]
    pub(crate) fn applied_within(&self, time: Duration) -> usize {
        (self.commands.load(Ordering::Relaxed) as f64 * time.div_duration_f64(WORK)) as usize
    }

    pub(crate) fn enter(&self) -> Share {
        Share { _batch: Arc::clone(&self.batches) }
    }

    /// How many commands a batch may have in flight, if that is more than its first window.
    pub(crate) fn allowed(&self) -> usize {
        let batches = (Arc::strong_count(&self.batches) - 1).max(1);
        let unit = self.commands.load(Ordering::Relaxed);
        let yields = self.yields_until.load(Ordering::Relaxed) > 0;
        let shared = if yields { unit / YIELDING } else { self.most.min(unit * ALONE) };
        if self.is_open.load(Ordering::Relaxed) { shared / batches } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::frame;
    use crate::types::LogId;

    #[test]
    fn batches_share_what_the_state_machine_applies_quickly() {
        let window = BatchWindow::new(1 << 16);
        let after = |entries, micros| {
            window.measure(Work { entries, took: Duration::from_micros(micros) });
            window.allowed()
        };
        assert_eq!(after(256, 1), 0, "the sessions have the narrow window");

        window.set_open(true);
        assert_eq!(after(256, 1), MOST);
        assert_eq!(after(1, 50), MOST, "one command says little");
        assert_eq!(after(1, 1000), 8);
        assert_eq!(after(256, 512), 4000);

        let shares = [(); 4].map(|()| window.enter());
        assert_eq!(window.allowed(), 1000);
        drop(shares);
        assert_eq!(window.allowed(), 4000);
    }

    #[test]
    fn batches_yield_for_a_while_after_a_command_of_another_caller() {
        let window = BatchWindow::new(1 << 16);
        window.set_open(true);
        window.measure(Work { entries: 256, took: Duration::from_micros(1) });
        let after = |time_us, seq: Option<u64>| {
            let payload = envelope::sealed(seq.map(|seq| envelope::InSession { session: 1, seq, floor: 5 }), b"");
            window.note_entries(&[frame(LogId::new(1, 1), EntryKind::Command, time_us, &payload)]);
            MOST / window.allowed()
        };

        assert_eq!(after(1, Some(6)), 1);
        assert_eq!(after(1, None), YIELDING);
        assert_eq!(after(YIELD_TIME, Some(6)), YIELDING);
        assert_eq!(after(YIELD_TIME + 1, Some(6)), 1);
        assert_eq!(after(YIELD_TIME + 1, Some(5)), YIELDING);
    }
}
