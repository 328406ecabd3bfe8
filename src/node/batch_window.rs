//! How many commands the batches at a node may have in flight together.
//!
//! Another caller's command waits behind them, so they get what the state machine applies in a short time.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use super::apply::apply_time::Work;

/// The work that all batches may have in flight beyond their first windows.
const WORK: Duration = Duration::from_millis(2);
/// The commands that they share at most, since those also take time on the links and the disks.
const MOST: usize = 1 << 15;
/// Fewer entries say little about the cost of one, unless they are slow.
const EVIDENCE: u64 = 64;

/// The window that the batches at a node share.
#[derive(Debug)]
pub(crate) struct BatchWindow {
    /// What the state machine applies within [`WORK`].
    commands: AtomicUsize,
    most: usize,
    is_open: AtomicBool,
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
        Self { commands: 0.into(), most: MOST.min(queued / 2), is_open: false.into(), batches: Arc::default() }
    }

    /// Takes the applier's latest work, before that is answered.
    pub(crate) fn measure(&self, work: Work) {
        if work.entries >= EVIDENCE || work.took >= WORK / 2 {
            let commands = WORK.as_micros() as f64 / work.cost();
            self.commands.store(self.most.min(commands as usize), Ordering::Relaxed);
        }
    }

    /// Notes whether the table of sessions takes long rounds.
    pub(crate) fn set_open(&self, is_open: bool) {
        self.is_open.store(is_open, Ordering::Relaxed);
    }

    /// What the state machine applies within [`WORK`], or 0 while that is unknown.
    #[cfg(feature = "grpc")]
    pub(crate) fn quick_commands(&self) -> usize {
        self.commands.load(Ordering::Relaxed)
    }

    pub(crate) fn enter(&self) -> Share {
        Share { _batch: Arc::clone(&self.batches) }
    }

    /// How many commands the next round of a batch may have, if that is more than a first round has.
    pub(crate) fn allowed(&self) -> usize {
        let batches = (Arc::strong_count(&self.batches) - 1).max(1);
        if self.is_open.load(Ordering::Relaxed) { self.commands.load(Ordering::Relaxed) / batches } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        assert_eq!(after(1, 1000), 2);
        assert_eq!(after(256, 128), 4000);

        let shares = [(); 4].map(|()| window.enter());
        assert_eq!(window.allowed(), 1000);
        drop(shares);
        assert_eq!(window.allowed(), 4000);
    }
}
