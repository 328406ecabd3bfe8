//! Rebuilds the state for readers after the state machine has panicked, which may have left half a change behind.

use std::collections::BTreeSet;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;

use super::replica_error::{ApplyError, EntryError, LoadError};
use super::replica_state::{Put, following};
use super::sessions::Sessions;
use super::state_view::{CurrentState, StateView};
use crate::entry::{entries_in, unpack};
use crate::node::panics::panic_text;
use crate::state_machine::{Changes, Frozen, RestoreError, StateMachine, with_second_pass};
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
    #[error("the log ends at entry {0}")]
    LogEnds(LogIndex),
    #[error("the node is stopping")]
    Cancelled,
    #[error("{0}")]
    Panicked(String),
}

/// Gives readers the state that callers have seen. `initial` is the state before the first entry.
///
/// # Errors
/// If it could not get that far, or `is_cancelled`. Readers are then left with the last view, or else with the state as
/// the panic has left it, but never with an earlier state.
pub(super) fn rebuild<S: StateMachine>(
    view: &StateView<S>,
    current: &mut CurrentState<S>,
    history: History,
    initial: Option<Box<dyn Frozen>>,
    skips: &BTreeSet<LogIndex>,
    is_cancelled: impl Fn() -> bool,
) -> Result<(), RebuildError> {
    // A reader may have seen entries that were not answered yet.
    let served = view.last_summary().id.index;
    let last = view.index().max(served);
    // The replay overwrites this state, and may fail before it has caught up with it.
    let last_resort = current.try_view().ok();

    let mut rebuilt = None;
    let replay = || {
        if is_cancelled() {
            return Err(RebuildError::Cancelled);
        }

        restore(current, history.snapshot, initial)?;
        // If `view` itself panics, it may do so again at the end. The first state that may be served then has to do.
        let fallback = last_resort.is_none().then(|| served.max(current.at.index));
        let mut note_view = |current: &CurrentState<S>| {
            if current.at.index >= last || fallback == Some(current.at.index) {
                rebuilt = current.try_view().ok().or(rebuilt.take());
            }
        };
        note_view(current);

        let mut runs = history.runs;
        while current.at.index < last {
            let run = unpack(runs.next().ok_or(RebuildError::LogEnds(current.at.index))??);
            for entry in entries_in(&run).take((last - current.at.index) as usize) {
                if is_cancelled() {
                    return Err(RebuildError::Cancelled);
                }
                let entry = following(current.at.index, entry)?;
                if skips.contains(&entry.id.index) {
                    current.state.skip(&entry);
                } else {
                    // Watchers have had these changes.
                    let changes = &mut Changes::disabled();
                    let _ = current.state.apply(entry, current.time_us, changes)?;
                }
                current.at = entry.id;
                current.time_us = entry.time_us;
                note_view(current);
            }
        }
        Ok(())
    };

    let replayed = catch_unwind(AssertUnwindSafe(replay));
    view.end_rebuild(rebuilt, last_resort);
    replayed.unwrap_or_else(|panic| Err(RebuildError::Panicked(panic_text(&panic))))
}

fn restore<S: StateMachine>(
    current: &mut CurrentState<S>,
    snapshot: Option<(LogId, Micros, Put)>,
    initial: Option<Box<dyn Frozen>>,
) -> Result<(), RebuildError> {
    let state = &mut current.state;
    if let Some((last, time_us, put)) = snapshot {
        put(state)??;
        current.at = last;
        current.time_us = time_us;
    } else {
        let mut bytes = Vec::new();
        initial.ok_or(RebuildError::NoBase)?.write(&mut bytes)?;
        with_second_pass(|_| state.machine.restore(&mut &bytes[..]))?;
        state.sessions = Sessions::new(state.sessions.limits);
        state.version = 1;
        state.level = 0;
        current.at = LogId::default();
        current.time_us = 0;
    }
    Ok(())
}
