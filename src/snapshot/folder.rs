//! The snapshots in a log's directory: how they are written, and which one a node starts from.
//!
//! A snapshot gets its name only when it is complete and synced. The name is synced before the log drops the entries
//! that the snapshot replaces, and before the leader is told of it. So a crash never leaves an incomplete file of that
//! name.

use std::io;
use std::sync::Arc;

use super::file::{self, FileError, Pace, SnapshotFile, SnapshotHead, SnapshotSum};
use crate::state_machine::Frozen;
use crate::types::{LogId, LogIndex, Micros};
use crate::wal::Files;

const PREFIX: &str = "snap-";
/// The snapshot that this node is writing.
const WRITING: &str = "snap-writing.partial";
const RECEIVING: &str = "snap-receiving-";
/// The stream that a store has exported for peers.
pub(super) const EXPORTED: &str = "snap-export-";
const PARTIAL: &str = ".partial";

/// The file name of the snapshot at this entry.
pub(crate) fn name_of(last: LogId) -> String {
    format!("{PREFIX}{:016x}-{:012x}", last.index, last.term)
}

/// The last entry of a snapshot, if this is the file name of one.
pub(crate) fn last_of(name: &str) -> Option<LogId> {
    let (index, term) = name.strip_prefix(PREFIX)?.split_once('-')?;
    let number = |digits: &str| u64::from_str_radix(digits, 16).ok();
    let last = LogId::new(number(term)?, number(index)?);
    (name_of(last) == name).then_some(last)
}

/// The name of a snapshot that is being received.
pub(super) fn partial_of(id: u128) -> String {
    format!("{RECEIVING}{id:032x}{PARTIAL}")
}

/// Whether [`partial_of`] gives this name. One that only begins like it is a user's.
pub(super) fn is_received(name: &str) -> bool {
    let id = name.strip_prefix(RECEIVING).and_then(|rest| rest.strip_suffix(PARTIAL));
    id.and_then(|id| u128::from_str_radix(id, 16).ok()).is_some_and(|id| partial_of(id) == name)
}

fn is_export(name: &str) -> bool {
    name.strip_prefix(EXPORTED).is_some_and(|number| number.parse::<u64>().is_ok())
}

/// Whether this is the name of a snapshot that is being written, received or exported.
#[cfg(feature = "backup")]
pub(crate) fn is_unfinished(name: &str) -> bool {
    name == WRITING || is_received(name) || is_export(name)
}

/// A durable snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StoredSnapshot {
    pub(crate) last: LogId,
    /// Log time of its last entry, which the log may not hold any more.
    pub(crate) time_us: Micros,
    pub(crate) sum: SnapshotSum,
}

/// Why the caller of [`SnapshotFolder::choose`] does not accept a snapshot.
pub(crate) type Refusal = Box<dyn std::error::Error>;

/// The refusal of a snapshot whose checksums are all correct.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Intact(pub(crate) Refusal);

/// Why a node has no snapshot to start from.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ChooseError {
    #[error("reading the snapshots: {0}")]
    Io(#[from] io::Error),
    #[error(
        "the log in {place} begins after entry {start}, and no snapshot that covers it can be used ({}): \
         the state cannot be rebuilt here. If another version of the program wrote the snapshot, start that \
         one. If the file is damaged or lost, put it back, or move this directory away and replace the node",
        troubles.join("; ")
    )]
    NoneUsable { place: String, start: LogIndex, troubles: Vec<String> },
    #[error("the snapshot in {place} is intact, but this program cannot restore it ({}): correct the state's type or \
         its `restore`, for example with `#[serde(default)]` on a missing field, or start the version of the program \
         that wrote it. Keep this directory, since no data is lost", troubles.join("; "))]
    NotUnderstood { place: String, troubles: Vec<String> },
}

/// The snapshots in a log's directory.
#[derive(Debug)]
pub(crate) struct SnapshotFolder<F> {
    files: Arc<F>,
}

impl<F> Clone for SnapshotFolder<F> {
    fn clone(&self) -> Self {
        let files = Arc::clone(&self.files);
        Self { files }
    }
}

impl<F: Files> SnapshotFolder<F> {
    pub(crate) fn new(files: &Arc<F>) -> Self {
        let files = Arc::clone(files);
        Self { files }
    }

    pub(crate) fn files(&self) -> &Arc<F> {
        &self.files
    }

    /// All snapshots, newest first.
    pub(crate) fn list(&self) -> io::Result<Vec<LogId>> {
        let names = self.files.list()?;
        let mut all: Vec<_> = names.iter().filter_map(|name| last_of(name)).collect();
        all.sort_by_key(|last| std::cmp::Reverse(last.index));
        Ok(all)
    }

    /// Removes a snapshot that a crash left incomplete. One that was being received stays, so that the transfer
    /// resumes.
    pub(crate) fn sweep(&self) -> io::Result<()> {
        match self.files.remove(WRITING) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Removes the exports of an earlier process. They may be incomplete.
    pub(crate) fn sweep_exports(&self) -> io::Result<()> {
        let names = self.files.list()?;
        names.iter().filter(|name| is_export(name)).try_for_each(|name| self.files.remove(name))
    }

    /// Step 1 of a new snapshot: writes the file.
    ///
    /// # Errors
    /// Those of the files and of the state. The file is removed then, if possible.
    pub(crate) fn write(
        &self,
        head: &SnapshotHead,
        state: Box<dyn Frozen>,
        pace: &mut Pace,
    ) -> io::Result<SnapshotSum> {
        self.sweep()?;
        file::write(&*self.files, WRITING, head, state, pace).inspect_err(|_| {
            let _ = self.files.remove(WRITING);
        })
    }

    /// Lets `check` read the file of step 1, and removes the file if that fails.
    pub(crate) fn check_written<T>(&self, check: impl FnOnce(&mut SnapshotFile<F>) -> io::Result<T>) -> io::Result<T> {
        let file = SnapshotFile::open(&self.files, WRITING).map_err(io::Error::other);
        file.and_then(|mut file| check(&mut file)).inspect_err(|_| drop(self.sweep()))
    }

    /// Step 2: syncs the file.
    pub(crate) fn sync_written(&self) -> io::Result<()> {
        self.files.sync(WRITING)
    }

    /// Step 3: gives it its name.
    pub(crate) fn name_written(&self, last: LogId) -> io::Result<()> {
        self.files.rename(WRITING, &name_of(last))
    }

    /// Step 4: syncs the name. The snapshot is durable then.
    pub(crate) fn sync_names(&self) -> io::Result<()> {
        self.files.sync_dir()
    }

    /// Removes a snapshot, or leaves it to the history.
    pub(crate) fn remove(&self, last: LogId) -> io::Result<()> {
        let name = name_of(last);
        if self.files.retire(&name) { Ok(()) } else { self.files.remove(&name) }
    }

    /// Reads a part of a snapshot.
    pub(crate) fn read(&self, last: LogId, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; len];
        self.files.read(&name_of(last), offset, &mut bytes)?;
        Ok(bytes)
    }

    /// Opens a snapshot for reading.
    ///
    /// # Errors
    /// What is wrong with it.
    pub(crate) fn open(&self, last: LogId) -> Result<SnapshotFile<F>, FileError> {
        let file = SnapshotFile::open(&self.files, &name_of(last))?;
        if file.head.last != last {
            return Err(FileError::OtherEntry(file.head.last));
        }
        Ok(file)
    }

    /// The length and hash of a snapshot's file.
    pub(crate) fn sum(&self, last: LogId) -> io::Result<SnapshotSum> {
        file::sum(&*self.files, &name_of(last))
    }

    /// Computes the same as [`sum`](Self::sum), unless `pace` cancels it.
    pub(crate) fn paced_sum(&self, last: LogId, pace: &mut Pace) -> io::Result<SnapshotSum> {
        file::paced_sum(&*self.files, &name_of(last), pace)
    }

    /// Restores the newest snapshot that covers the log start `start`, from which the log continues (`fits`), and that
    /// `restore` accepts. Removes an incomplete one first.
    ///
    /// # Errors
    /// If there is none, although the log begins behind an entry. The text says what to do.
    pub(crate) fn choose(
        &self,
        start: LogId,
        fits: impl Fn(LogId) -> bool,
        restore: impl FnMut(SnapshotFile<F>) -> Result<(), Refusal>,
    ) -> Result<Option<StoredSnapshot>, ChooseError> {
        self.sweep()?;
        self.pick(start, fits, restore)
    }

    /// [`choose`](Self::choose) without a change to the directory.
    pub(crate) fn pick(
        &self,
        start: LogId,
        fits: impl Fn(LogId) -> bool,
        mut restore: impl FnMut(SnapshotFile<F>) -> Result<(), Refusal>,
    ) -> Result<Option<StoredSnapshot>, ChooseError> {
        let mut troubles = Vec::new();
        let mut intact = false;
        for last in self.list()? {
            if last.index < start.index || !fits(last) {
                troubles.push(format!("{}: the log does not continue from it", name_of(last)));
                continue;
            }

            let restored = self.open(last).map_err(Refusal::from).and_then(|file| {
                let time_us = file.head.time_us;
                restore(file).map(|()| time_us)
            });
            match restored {
                Ok(time_us) => {
                    let sum = self.sum(last)?;
                    return Ok(Some(StoredSnapshot { last, time_us, sum }));
                }
                Err(why) => {
                    intact |= why.is::<Intact>();
                    let why = why.to_string();
                    tracing::error!(snapshot = name_of(last), why, "a snapshot cannot be used");
                    troubles.push(format!("{}: {why}", name_of(last)));
                }
            }
        }

        if start == LogId::default() {
            return Ok(None);
        }
        if intact {
            let place = self.files.place();
            return Err(ChooseError::NotUnderstood { place, troubles });
        }
        if troubles.is_empty() {
            troubles.push("there is none".to_owned());
        }
        Err(ChooseError::NoneUsable { place: self.files.place(), start: start.index, troubles })
    }
}

#[cfg(test)]
mod tests;
