//! Entries that the cluster skips, and the snapshots that this allows.

use crate::core::RaftCore;
use crate::types::LogIndex;

/// The skips that the applier knows.
#[derive(Debug, Default)]
pub(crate) struct Skips {
    pub(crate) known: Vec<LogIndex>,
    /// The index of the configuration with the newest skip. A snapshot below it could hold the skipped entry.
    pub(crate) settled_at: LogIndex,
}

impl Skips {
    /// Whether a snapshot of the state at `applied` has a configuration that lists all skips in it.
    pub(crate) fn allow_snapshot(&self, applied: LogIndex) -> bool {
        applied >= self.settled_at
    }

    /// Takes over the skips of the snapshot that the state was restored from.
    pub(crate) fn restore(&mut self, core: &RaftCore) {
        let applied = core.applied();
        // The newest committed configuration may be later than the snapshot.
        let mut newest_first = core.configurations().iter().rev();
        if let Some((_, known)) = newest_first.find(|(index, _)| *index <= applied) {
            self.known.clone_from(&known.skipped);
        }
    }

    /// Whether the configuration at `applied` lists all entries that a store has skipped, also before this start.
    pub(crate) fn are_listed_at(&self, core: &RaftCore, applied: LogIndex) -> bool {
        self.allow_snapshot(applied) && applied <= core.last_applicable(&self.known)
    }
}
