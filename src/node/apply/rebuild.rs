//! Rebuilds the state for readers after the state machine has panicked, which may have left half a change behind.

use std::collections::BTreeSet;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;

use super::replica_error::{ApplyError, EntryError, LoadError};
use super::replica_state::{Put, following};
use super::sessions::Sessions;
use super::state_view::{CurrentState, StateView};
use crate::entry::entries_in;
use crate::node::panics::panic_text;
use crate::state_machine::{Changes, Frozen, RestoreError, StateMachine};
use crate::types::{LogId, LogIndex, Micros};
use crate::wal::ReadError;

/// What a start would make the state from.
pub(crate) struct History {
    /// The newest snapshot: its last entry, the log time there, and how to restore it.
    pub(crate) snapshot: Option<(LogId, Micros, Put)>,
    /// The entries after it, in runs of whole frames.
    pub(crate) runs: Box<dyn Iterator<Item = Result<Bytes, ReadError>> + Send>,
}

/// Why the state cannot be rebuilt.
#[derive(Debug, thiserror::Error)]
pub(super) enum RebuildError {
    #[error("there is neither a snapshot nor the initial state")]
    NoBase,
    #[error(transparent)]
    Write(#[from] io::Error),
    #[error(transparent)]
    Restore(#[from] RestoreError),
    #[error("the snapshot cannot be restored: {0}")]
    Snapshot(#[from] LoadError),
    #[error(transparent)]
    Log(#[from] ReadError),
    #[error(transparent)]
    Frame(#[from] ApplyError),
    #[error(transparent)]
    Entry(#[from] EntryError),
    #[error("{0}")]
    Panicked(String),
}

/// Gives readers the state that callers have seen, or the newest one that can be had. `initial` is the state before the
/// first entry.
///
/// # Errors
/// If it could not get that far.
pub(super) fn rebuild<S: StateMachine>(
    (view, current): (&StateView<S>, &mut CurrentState<S>),
    history: History,
    initial: Option<Box<dyn Frozen>>,
    skips: &BTreeSet<LogIndex>,
) -> Result<(), RebuildError> {
    // A reader may have seen entries that were not answered yet.
    let seen = view.last_summary().id.index;
    let last = view.index().max(seen);
    let mut newest = None;
    let replay = || {
        restore(current, history.snapshot, initial)?;
        // The views on the way are all that is left if `view` or `apply` panics further on.
        newest = current.try_view().ok();
        let mut runs = history.runs;
        let mut apply_all = || {
            while current.at.index < last
                && let Some(run) = runs.next()
            {
                for entry in entries_in(&run?).take((last - current.at.index) as usize) {
                    let entry = following(current.at.index, entry)?;
                    if !skips.contains(&entry.id.index) {
                        // Watchers have had these changes.
                        let changes = &mut Changes::disabled();
                        let _ = current.state.apply(entry, current.time_us, changes)?;
                    }
                    (current.at, current.time_us) = (entry.id, entry.time_us);
                    if entry.id.index == seen && seen < last {
                        newest = current.try_view().ok().or(newest.take());
                    }
                }
            }
            Ok(())
        };
        let applied = apply_all();
        newest = current.try_view().ok().or(newest.take());
        applied
    };
    let rebuilt = catch_unwind(AssertUnwindSafe(replay));
    view.end_rebuild(current, newest);
    rebuilt.unwrap_or_else(|panic| Err(RebuildError::Panicked(panic_text(&panic))))
}

fn restore<S: StateMachine>(
    current: &mut CurrentState<S>,
    snapshot: Option<(LogId, Micros, Put)>,
    initial: Option<Box<dyn Frozen>>,
) -> Result<(), RebuildError> {
    let state = &mut current.state;
    (current.at, current.time_us) = if let Some((last, time_us, put)) = snapshot {
        put(state)??;
        (last, time_us)
    } else {
        let mut bytes = Vec::new();
        initial.ok_or(RebuildError::NoBase)?.write(&mut bytes)?;
        state.machine.restore(&mut &bytes[..])?;
        (state.sessions, state.version) = (Sessions::new(state.sessions.limits), 1);
        Default::default()
    };
    Ok(())
}
