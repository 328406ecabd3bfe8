//! The folder of history: older snapshots and segments, from which a recovery rebuilds an earlier state.
//!
//! Files get there by a rename. A node never starts from them, so it may delete them at any time, and syncs nothing for
//! them. What they are good for is read from their headers each time, so no crash can leave a wrong record of it.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::folder::{SnapshotFolder, last_of, name_of};
use super::{FileError, SnapshotOptions};
use crate::types::{LogId, LogIndex, Micros};
use crate::wal::{DirReader, DiskRoom, HISTORY_DIR, History, Lineage, OpenError, is_segment};

/// At its default size, the history takes at most the volume divided by this.
const VOLUME_DIVISOR: u64 = 10;
/// It leaves this much free, or a quarter of a smaller volume. That is well above the reserve at which copies stop.
const MIN_FREE: u64 = 256 << 20;
/// The most states that it keeps.
const MAX_STATES: usize = 16;
/// A full history with more states than this gives its snapshots at most its size divided by `SNAPSHOT_DIVISOR`.
const FEW_STATES: usize = 4;
const SNAPSHOT_DIVISOR: u64 = 8;
/// The failed readings in a row that a history outlasts beyond its limit. There is at least one each second.
const READINGS: u32 = 10;

/// A state from which the log can be replayed: a snapshot, or the empty state before entry 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Base {
    pub(crate) last: LogId,
    pub(crate) time_us: Micros,
    /// What it takes of the history; 0 if it is not there.
    pub(crate) bytes: u64,
}

impl Base {
    /// Whether its snapshot lies in the folder of history. A live snapshot does not, and the empty state has none.
    pub(crate) fn is_in_history(&self) -> bool {
        self.bytes > 0
    }
}

/// The past states of a data directory that its own log continues.
#[derive(Debug)]
pub(crate) struct Past {
    /// Oldest first. The last is the one from which the node would start, if that can be read.
    pub(crate) bases: Vec<Base>,
    lineage: Lineage,
    /// All segments and snapshots in the folder, with their sizes.
    sizes: BTreeMap<String, u64>,
    /// Why `bases` may lack a snapshot that is of use.
    trouble: Option<String>,
}

impl Past {
    /// Reads the headers of the files. It fails for a directory without a folder of history.
    pub(crate) fn read(dir: &Path) -> Result<Self, OpenError> {
        let log = Arc::new(DirReader::open(dir)?);
        let history = Arc::new(DirReader::open(dir.join(HISTORY_DIR))?);
        let lineage = Lineage::read(&*log, &*history)?;
        let sizes = files_in(dir);

        // The header of a new log's first segment is written only with its first entry.
        let first = lineage.segments.first().map_or(0, |segment| segment.after);
        let mut trouble = None;
        let mut bases_in = |files, is_live: bool| {
            let folder = SnapshotFolder::new(files);
            let listed = folder.list().inspect_err(|why| trouble = Some(why.to_string())).unwrap_or_default();
            let heads = listed.into_iter().rev().filter_map(|last| {
                let opened = folder.open(last).inspect_err(|why| {
                    if is_live || matches!(why, FileError::Io(_)) {
                        trouble = Some(format!("{}: {why}", name_of(last)));
                    }
                });
                Some(opened.ok()?.head)
            });
            let own = heads.filter(|head| (head.cluster, head.genesis) == lineage.owner && head.last.index >= first);
            Vec::from_iter(own.map(|head| Base { last: head.last, time_us: head.time_us, bytes: 0 }))
        };

        let mut bases = bases_in(&log, true);
        // If no live snapshot can be read, a name still tells which ones are older.
        let named = || SnapshotFolder::new(&log).list().ok()?.first().copied();
        let oldest_live = bases.first().map(|base| base.last).or_else(named).map_or(0, |last| last.index);
        let older = bases_in(&history, false).into_iter().filter(|base| base.last.index < oldest_live);
        let older = older.filter_map(|base| Some(Base { bytes: *sizes.get(&name_of(base.last))?, ..base }));
        bases.splice(..0, (first == 0).then(Base::default).into_iter().chain(older));
        Ok(Self { bases, lineage, sizes, trouble })
    }

    /// The files in the folder that a replay from any of these `bases` reads.
    pub(crate) fn files_for(&self, bases: &[Base]) -> Vec<String> {
        let Some(oldest) = bases.first() else {
            return Vec::new();
        };
        let segments = &self.lineage.segments;
        let unneeded = segments.iter().rposition(|segment| segment.after <= oldest.last.index).unwrap_or(0);
        let segments = segments.iter().skip(unneeded).filter(|segment| segment.is_history);
        let snapshots = bases.iter().filter(|base| base.is_in_history()).map(|base| name_of(base.last));
        segments.map(|segment| segment.name.clone()).chain(snapshots).collect()
    }

    fn bytes_for(&self, bases: &[Base]) -> u64 {
        self.files_for(bases).iter().filter_map(|name| self.sizes.get(name)).sum()
    }

    /// The bases that reach back farthest within `limit` bytes.
    fn within(&self, limit: u64) -> Vec<Base> {
        let mut choices = (0..self.bases.len()).map(|first| self.thinned(self.bases[first..].to_vec(), limit));
        choices.find(|bases| self.bytes_for(bases) <= limit).unwrap_or_default()
    }

    /// Drops the snapshots that leave the smallest gaps. The reach falls by a whole gap when the oldest base goes.
    fn thinned(&self, mut bases: Vec<Base>, limit: u64) -> Vec<Base> {
        loop {
            let are_large = bases.iter().map(|base| base.bytes).sum::<u64>() > limit / SNAPSHOT_DIVISOR;
            let are_many =
                bases.len() > MAX_STATES || bases.len() > FEW_STATES && are_large && self.bytes_for(&bases) > limit;
            let inner = (1..bases.len().saturating_sub(1)).rev().filter(|nth| are_many && bases[*nth].is_in_history());
            match inner.min_by_key(|nth| self.gap(bases[nth - 1].last.index, bases[nth + 1].last.index)) {
                Some(nth) => bases.remove(nth),
                None => return bases,
            };
        }
    }

    /// The segments that begin between two entries, and the entries. Segments count first, as entries vary in size.
    fn gap(&self, from: LogIndex, to: LogIndex) -> (usize, u64) {
        (self.lineage.segments.iter().filter(|segment| (from..to).contains(&segment.after)).count(), to - from)
    }
}

/// The segments and snapshots in the folder of history. Any other file there is a user's.
fn files_in(dir: &Path) -> BTreeMap<String, u64> {
    let entries = fs::read_dir(dir.join(HISTORY_DIR)).into_iter().flatten().flatten();
    let files = entries.filter_map(|entry| Some((entry.file_name().into_string().ok()?, entry.metadata().ok()?.len())));
    files.filter(|(name, _)| is_segment(name) || last_of(name).is_some()).collect()
}

fn path_of(name: &str) -> String {
    format!("{HISTORY_DIR}/{name}")
}

/// The history of a running node.
#[derive(Debug)]
pub(crate) struct HistoryFolder {
    dir: PathBuf,
    max_bytes: u64,
    /// The bytes that it holds, or `None` if files have moved since they were counted. It is locked while files move or
    /// are counted.
    held: Mutex<Option<u64>>,
    /// The readings that have failed beyond its limit, since it has last chosen what to keep.
    failures: AtomicU32,
    /// It has its own lock, since the driver must not wait for the disk.
    reach: Mutex<Option<(LogIndex, Micros)>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl HistoryFolder {
    /// With a `max_bytes` of 0, it only removes what an earlier process has kept.
    pub(crate) fn new(dir: &Path, max_bytes: u64) -> Self {
        Self { dir: dir.to_owned(), max_bytes, held: Mutex::default(), failures: 0.into(), reach: Mutex::default() }
    }

    fn create(&self) -> io::Result<()> {
        match DirBuilder::new().mode(0o700).create(self.dir.join(HISTORY_DIR)) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            created => created,
        }
    }

    /// The bytes that it may take, if it holds `held` now.
    fn limit(&self, held: u64, room: Option<DiskRoom>, keep_free: u64) -> u64 {
        // A file system without a limit reports a size of 0.
        let Some(room) = room.filter(|room| room.size > 0) else {
            return self.max_bytes;
        };
        // The option is public and cannot tell a default from a choice.
        let is_default = self.max_bytes == SnapshotOptions::default().history_bytes;
        let share = if is_default { room.size / VOLUME_DIVISOR } else { u64::MAX };
        let spare = room.free.saturating_add(held).saturating_sub(keep_free.max(MIN_FREE.min(room.size / 4)));
        self.max_bytes.min(share).min(spare)
    }

    fn read(&self) -> Result<Past, Box<dyn std::error::Error>> {
        self.create()?;
        Ok(Past::read(&self.dir)?)
    }
}

impl History for HistoryFolder {
    fn take(&self, name: &str) -> bool {
        if self.max_bytes == 0 {
            return false;
        }
        let mut held = lock(&self.held);
        *held = None;
        let moved = self.create().and_then(|()| fs::rename(self.dir.join(name), self.dir.join(path_of(name))));
        moved.inspect_err(|error| tracing::warn!(%error, file = name, "a file was not kept as history")).is_ok()
    }

    fn surplus(&self, room: Option<DiskRoom>, keep_free: u64) -> Vec<(String, Option<String>)> {
        let mut held = lock(&self.held);
        if held.is_some_and(|held| held <= self.limit(held, room, keep_free)) {
            return Vec::new();
        }

        let mut files = files_in(&self.dir);
        let bytes = files.values().sum();
        let limit = self.limit(bytes, room, keep_free);
        let past = (self.max_bytes > 0).then(|| self.read()).transpose();
        let trouble = match &past {
            Ok(past) => past.as_ref().and_then(|past| past.trouble.clone()),
            Err(why) => Some(why.to_string()),
        };

        // What cannot be read goes, but only if the error lasts beyond the limit. A full history exceeds that with each
        // new file.
        if let Some(why) = trouble {
            if bytes <= limit || self.failures.fetch_add(1, Relaxed) < READINGS {
                tracing::warn!(%why, "the history cannot be read");
                *held = Some(bytes);
                return Vec::new();
            }
            match past {
                Ok(_) => tracing::warn!(%why, "the history keeps only the states that can be read"),
                Err(_) => tracing::warn!(%why, "the whole history is deleted, since it still cannot be read"),
            }
        }
        self.failures.store(0, Relaxed);

        let (kept, written, oldest) = match past {
            Ok(Some(past)) => {
                let bases = past.within(limit);
                (past.files_for(&bases), past.lineage.written, bases.first().copied())
            }
            Ok(None) | Err(_) => Default::default(),
        };

        *held = Some(kept.iter().filter_map(|name| files.remove(name)).sum());
        *lock(&self.reach) = oldest.map(|base| (base.last.index.max(1), base.time_us));
        files.into_keys().map(|name| (path_of(&name), written.contains(&name).then_some(name))).collect()
    }

    fn give_up(&self) -> Vec<String> {
        let mut held = lock(&self.held);
        *held = None;
        files_in(&self.dir).keys().map(|name| path_of(name)).collect()
    }

    fn reach(&self) -> Option<(LogIndex, Micros)> {
        *lock(&self.reach)
    }
}
