//! A replica whose store on disk is importing a snapshot.
//!
//! Its log already continues from the snapshot, so it could win an election, but it answers no command until the import
//! ends. It therefore campaigns later, refuses transfers, and hands over if it wins. It tells its leader what the store
//! held before, so that it is not chosen as a successor. It still reports `Member`, since `Quarantined` counts towards
//! a skip.

use super::RaftCore;
use crate::types::{LogIndex, Micros};

impl RaftCore {
    /// The snapshot that was just installed has yet to be imported into a store that has applied up to `applied`.
    pub(crate) fn begin_import(&mut self, now: Micros, applied: LogIndex) {
        self.before_import = Some(applied);
        self.restart_election_timer(now);
    }

    /// The last entry of the snapshot that is being imported.
    pub(super) fn importing(&self) -> Option<LogIndex> {
        self.before_import.map(|_| self.applied)
    }

    pub(super) fn on_applied(&mut self, index: LogIndex) {
        if index >= self.applied {
            self.applied = index;
            self.before_import = None;
        }
    }
}
