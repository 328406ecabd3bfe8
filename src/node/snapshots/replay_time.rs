//! The entries that a member could apply in a few seconds, by the time that this node has taken for them.

use std::time::Duration;

use crate::types::LogIndex;

/// The default deadline of a read at that member.
const SECONDS: usize = 5;

#[derive(Debug, Default)]
pub(super) struct ReplayTime {
    /// The applied index after each of the last full seconds of work, oldest first.
    indexes: [LogIndex; SECONDS],
    total: Duration,
}

impl ReplayTime {
    pub(super) fn add(&mut self, took: Duration, applied: LogIndex) {
        let before = self.total.as_secs();
        self.total += took;
        for _ in (before..self.total.as_secs()).take(SECONDS) {
            self.indexes.rotate_left(1);
            self.indexes[SECONDS - 1] = applied;
        }
    }

    /// The entries after this index took less than [`SECONDS`].
    pub(super) fn start(&self) -> LogIndex {
        self.indexes[0]
    }
}
