//! Finds the state from which a recovery replays the log up to an entry or a time.

use std::convert::Infallible;
use std::fmt::Display;
use std::path::Path;
use std::sync::Arc;

use super::error::RecoverError;
use crate::snapshot::{Base, Past, SnapshotHead};
use crate::types::{LogId, LogIndex, Micros};
use crate::wal::{DirReader, OfflineLog};

/// A place in a log, as an operator names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LogPoint {
    Index(LogIndex),
    #[cfg_attr(not(feature = "server"), allow(dead_code, reason = "the commands take it"))]
    Time(Micros),
}

impl LogPoint {
    /// Whether the entry with this index and log time comes after the point.
    fn is_before(self, index: LogIndex, time_us: Micros) -> bool {
        match self {
            Self::Index(own) => own < index,
            Self::Time(own) => own < time_us,
        }
    }
}

/// What the history adds to a directory.
pub(super) struct Earlier {
    /// The last entry of its oldest state.
    pub(super) oldest: LogIndex,
    /// The last entry of the newest snapshot.
    pub(super) newest: LogId,
    /// The state to replay from, with the files for that, if the newest snapshot is too late.
    pub(super) chosen: Option<(Base, Arc<DirReader>)>,
}

impl Earlier {
    /// Returns `None` if the directory has no history that leads to its newest snapshot.
    pub(super) fn find(dir: &Path, log: &OfflineLog<'_, DirReader>, until: Option<LogPoint>) -> Option<Self> {
        let past = Past::read(dir).ok()?;
        let (newest, older) = past.bases.split_last()?;
        // The last base is in the history only if no live snapshot can be read.
        if newest.is_in_history() || !leads_to(log, newest.last) {
            return None;
        }

        let is_too_late = |base: &Base| until.is_some_and(|until| until.is_before(base.last.index, base.time_us));
        let chosen = match older.iter().rfind(|base| is_too_late(newest) && !is_too_late(base)) {
            Some(base) => {
                let files = DirReader::open(dir).ok()?.with_history(past.files_for(&[*base]));
                Some((*base, Arc::new(files)))
            }
            None => None,
        };
        Some(Self { oldest: older.first()?.last.index, newest: newest.last, chosen })
    }

    /// The log from the chosen state on, if there is one.
    pub(super) fn longer_log(&self) -> Result<Option<OfflineLog<'_, DirReader>>, RecoverError> {
        let Some((base, files)) = &self.chosen else {
            return Ok(None);
        };
        let log = OfflineLog::read_after(&**files, base.last).map_err(unusable_history)?;
        // The live log vouches for its own start, even if a crash has kept the entries that a snapshot replaces.
        if !leads_to(&log, self.newest) {
            return Err(unusable_history("a snapshot from the leader has replaced its entries"));
        }
        Ok(Some(log))
    }
}

/// Only a snapshot of the log's own entries proves that those before it were committed.
fn leads_to(log: &OfflineLog<'_, DirReader>, snapshot: LogId) -> bool {
    log.term(snapshot.index) == Some(snapshot.term)
}

pub(super) fn unusable_history(why: impl Display) -> RecoverError {
    RecoverError::State(format!("the history cannot give that state ({why}). Try the directory of another member"))
}

/// The last entry of `range` whose log time is at most `time_us`. `head` is that of the restored state.
pub(super) fn last_index_by(
    log: &OfflineLog<'_, DirReader>,
    head: &SnapshotHead,
    time_us: Micros,
    range: (LogIndex, LogIndex),
) -> Result<LogIndex, RecoverError> {
    let (mut last, mut last_us) = (head.last.index, head.time_us);
    let read = log.entries_after(last, |entry| {
        if entry.time_us <= time_us && entry.id.index <= range.1 {
            (last, last_us) = (entry.id.index, entry.time_us);
        }
        Ok::<_, Infallible>(())
    });
    read.map_err(|why| RecoverError::State(why.to_string()))?;

    if head.time_us > time_us || last == 0 {
        return Err(RecoverError::TooEarly { range });
    }
    // The log may lack entries from before that time, and nothing would be undone.
    if last == range.1 && last_us < time_us {
        return Err(RecoverError::TooLate { last });
    }
    Ok(last)
}
