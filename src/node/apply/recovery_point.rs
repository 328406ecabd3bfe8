//! An earlier state and the entries applied since, from which the applier rebuilds the state if the state machine
//! panics halfway through an entry.

use std::io;

use bytes::Bytes;

use super::replica_error::EntryError;
use super::replica_state::ReplicaState;
use super::sessions::Sessions;
use super::state_view::CurrentState;
use crate::entry::{FrameError, entries_in};
use crate::state_machine::{Changes, Frozen, RestoreError, StateMachine};
use crate::types::{LogId, LogIndex, Micros};

/// Holds what is needed to rebuild the state after the state machine has panicked.
pub(crate) struct RecoveryPoint {
    frozen: Box<dyn Frozen>,
    sessions: Sessions,
    version: u16,
    at: LogId,
    time_us: Micros,
    /// The entries since, as they lie in the log.
    runs: Vec<Bytes>,
    bytes: usize,
}

/// Why the state cannot be rebuilt from a recovery point.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RebuildError {
    #[error(transparent)]
    Write(#[from] io::Error),
    #[error(transparent)]
    Restore(#[from] RestoreError),
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error(transparent)]
    Entry(#[from] EntryError),
}

impl RecoveryPoint {
    /// The present state. Panics if the state machine does.
    pub(crate) fn new<S: StateMachine>(current: &CurrentState<S>) -> Self {
        let ReplicaState {
            machine, sessions, ..
        } = &current.state;
        Self {
            frozen: machine.freeze(),
            sessions: sessions.clone(),
            version: current.state.version,
            at: current.at,
            time_us: current.time_us,
            runs: Vec::new(),
            bytes: 0,
        }
    }

    /// Adds entries that are about to be applied.
    pub(crate) fn add(&mut self, run: Bytes) {
        self.bytes += run.len();
        self.runs.push(run);
    }

    /// Bytes of the entries since.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Rebuilds the state as of entry `last`, without the `skipped` entries. Panics if the state machine does.
    ///
    /// # Errors
    /// If it cannot be written, restored or applied. The state is then incomplete.
    pub(crate) fn rebuild<S: StateMachine>(
        self,
        current: &mut CurrentState<S>,
        last: LogIndex,
        skipped: impl Fn(LogIndex) -> bool,
    ) -> Result<(), RebuildError> {
        let mut bytes = Vec::new();
        self.frozen.write(&mut bytes)?;
        current.state.machine.restore(&mut &bytes[..])?;
        current.state.sessions = self.sessions;
        current.state.version = self.version;
        (current.at, current.time_us) = (self.at, self.time_us);
        for entry in self.runs.iter().flat_map(|run| entries_in(run)) {
            let entry = entry?;
            if entry.id.index > last {
                break;
            }
            if !skipped(entry.id.index) {
                // Watchers have had these changes.
                let changes = &mut Changes::disabled();
                let _ = current.state.apply(entry, current.time_us, changes)?;
            }
            (current.at, current.time_us) = (entry.id, entry.time_us);
        }
        Ok(())
    }
}
