//! Receives snapshots from peers: chunks are written in order, an interrupted transfer resumes, and only a file with
//! the right hash gets the name of a snapshot.

use std::io;

use super::file::{self, Pace, SnapshotFile, SnapshotHead, SnapshotSum};
use super::folder::{SnapshotFolder, StoredSnapshot, name_of, partial_of};
use super::reserve::{Size, fits, no_room, takes_reserve};
use crate::types::LogId;
use crate::wal::{DiskRoom, Files};

/// Bytes after which the file is synced: a single sync of a large one would delay the log's for seconds.
const SYNC_EVERY: u64 = 8 << 20;

/// Tells whether an import is known to need room beside its export. It may block.
pub(crate) type ImportNeedsRoom = dyn Fn() -> bool + Send;

/// A snapshot offered by a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Offered {
    pub(crate) last: LogId,
    pub(crate) sum: SnapshotSum,
    /// Length of all chunks but the last.
    pub(crate) chunk: u32,
}

/// The state of a transfer after an offer or a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Taken {
    /// The next chunk starts here.
    Next(u64),
    /// All bytes are here; [`Receiver::check`] is next.
    Whole,
}

/// An export did not fit, and its part was removed.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{why}")]
pub(crate) struct NoRoom {
    pub(crate) why: String,
    /// The free bytes of the disk without that part.
    pub(crate) free: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
struct Partial {
    offered: Offered,
    len: u64,
}

/// Receives snapshots.
///
/// If a second one is offered, the first is kept until more of the second was received: leaders that alternate must not
/// restart the transfer each time.
pub(crate) struct Receiver<F> {
    folder: SnapshotFolder<F>,
    current: Option<Partial>,
    other: Option<Partial>,
}

impl<F: Files> Receiver<F> {
    pub(crate) fn new(folder: SnapshotFolder<F>) -> Self {
        Self { folder, current: None, other: None }
    }

    fn files(&self) -> &F {
        self.folder.files()
    }

    /// Accepts an offer, and resumes what was received before, also before a restart. If a crash damaged that, the hash
    /// tells and the transfer starts over.
    ///
    /// # Errors
    /// Those of the files.
    pub(crate) fn offer(&mut self, offered: Offered) -> io::Result<Taken> {
        if self.current.is_some_and(|current| current.offered == offered) {
            return Ok(self.state());
        }
        if self.other.is_some_and(|other| other.offered == offered) {
            std::mem::swap(&mut self.current, &mut self.other);
            return Ok(self.state());
        }

        let old = self.current.take();
        let found = self.found(offered)?;
        if let Some(old) = old {
            let more = self.other.is_none_or(|other| other.len < old.len);
            let kept = if more { Some(old) } else { self.other };
            self.other = kept.filter(|kept| kept.len > 0);
        }

        self.current = Some(Partial { offered, len: found });
        self.forget_others()?;
        Ok(self.state())
    }

    /// Bytes on disk from before a restart.
    fn found(&self, offered: Offered) -> io::Result<u64> {
        let name = partial_of(offered.sum.id());
        let len = match self.files().size(&name) {
            Ok(len) => len,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(0),
            Err(error) => return Err(error),
        };
        if len > offered.sum.len {
            self.files().remove(&name)?;
            return Ok(0);
        }
        let chunk = u64::from(offered.chunk.max(1));
        Ok(if len == offered.sum.len { len } else { len / chunk * chunk })
    }

    fn state(&self) -> Taken {
        match self.current {
            Some(current) if current.len == current.offered.sum.len => Taken::Whole,
            Some(current) => Taken::Next(current.len),
            None => Taken::Next(0),
        }
    }

    /// Writes a chunk of snapshot `id`. Ignores one that is duplicate, too early or damaged. `None` if another snapshot
    /// is being received.
    ///
    /// # Errors
    /// Those of the files.
    pub(crate) fn chunk(&mut self, id: u128, offset: u64, crc: u32, bytes: &[u8]) -> io::Result<Option<Taken>> {
        let Some(mut current) = self.current.filter(|current| current.offered.sum.id() == id) else {
            return Ok(None);
        };

        let end = offset.saturating_add(bytes.len() as u64);
        let next = offset == current.len && end <= current.offered.sum.len && !bytes.is_empty();
        if next && crc32fast::hash(bytes) == crc {
            self.files().write(&partial_of(id), offset, bytes)?;
            current.len = end;
            self.current = Some(current);
            if offset / SYNC_EVERY < end / SYNC_EVERY {
                self.sync()?;
            }

            if self.other.is_some_and(|other| other.len <= current.len) {
                self.other = None;
                self.forget_others()?;
            }
        }
        Ok(Some(self.state()))
    }

    /// As [`chunk`](Self::chunk), for the export of a store, which may have to leave the disk's reserve. The snapshot
    /// of a state in memory need not, since it frees the log.
    ///
    /// This node gets no entries meanwhile, so only the import could need the reserve. A store may import in place or
    /// on another disk, so an export that fits goes on unless the `import_needs_room`.
    ///
    /// # Errors
    /// Those of the files. If the disk is too full, the error holds a [`NoRoom`].
    pub(crate) fn chunk_of_export(
        &mut self,
        id: u128,
        offset: u64,
        crc: u32,
        bytes: &[u8],
        import_needs_room: &ImportNeedsRoom,
    ) -> io::Result<Option<Taken>> {
        use io::ErrorKind::{QuotaExceeded, StorageFull};
        let Some(current) = self.current.filter(|part| part.offered.sum.id() == id) else {
            return Ok(None);
        };

        let taken = current.len + self.other.map_or(0, |other| other.len);
        let len = current.offered.sum.len;
        let must_stop =
            |room: &DiskRoom| takes_reserve(*room, taken) && (!fits(*room, len - current.len) || import_needs_room());
        let why = match self.files().usable_room().filter(must_stop) {
            Some(room) => no_room(self.files(), room, taken).to_string(),
            None => match self.chunk(id, offset, crc, bytes) {
                Err(error) if matches!(error.kind(), StorageFull | QuotaExceeded) => {
                    format!("the disk of {} is full: {error}", self.files().place())
                }
                result => return result,
            },
        };

        if self.other.take().is_some() {
            // The part from an earlier leader gives way first.
            self.forget_others()?;
            return self.chunk_of_export(id, offset, crc, bytes, import_needs_room);
        }

        let removed = self.current.take().map_or(0, |part| part.len);
        let no_room = NoRoom {
            why: format!("it has {}, and {why}", Size(len)),
            free: self.files().usable_room().map(|room| room.free + removed),
        };
        self.forget_others()?;
        Err(io::Error::new(StorageFull, no_room))
    }

    /// Whether all bytes of snapshot `id` before `end` were received.
    pub(crate) fn holds(&self, id: u128, end: u64) -> bool {
        let current = self.current.filter(|current| current.offered.sum.id() == id);
        current.is_some_and(|current| current.len >= end)
    }

    /// Step 1 after the last chunk: compares the file with the offer, and discards it if they differ.
    ///
    /// # Errors
    /// Those of the files.
    pub(crate) fn check(&mut self, pace: &mut Pace) -> io::Result<Option<(StoredSnapshot, SnapshotHead)>> {
        let Some(current) = self.current else {
            return Ok(None);
        };

        let name = partial_of(current.offered.sum.id());
        let sum = file::paced_sum(self.files(), &name, pace)?;
        let opened = SnapshotFile::open(self.folder.files(), &name);
        match opened {
            Ok(file) if sum == current.offered.sum && file.head.last == current.offered.last => {
                let stored = StoredSnapshot { last: current.offered.last, time_us: file.head.time_us, sum };
                Ok(Some((stored, file.head)))
            }
            _ => {
                self.discard()?;
                Ok(None)
            }
        }
    }

    /// Step 2: syncs the file, or discards it: after a failed sync the data may be lost, and a second sync would not
    /// report that.
    pub(crate) fn sync(&mut self) -> io::Result<()> {
        let Some(current) = self.current else {
            return Ok(());
        };
        let synced = self.files().sync(&partial_of(current.offered.sum.id()));
        synced.or_else(|error| self.discard().and(Err(error)))
    }

    /// Discards what was received of the current snapshot.
    ///
    /// # Errors
    /// Those of the files.
    fn discard(&mut self) -> io::Result<()> {
        match self.current.take() {
            Some(current) => self.files().remove(&partial_of(current.offered.sum.id())),
            None => Ok(()),
        }
    }

    /// Step 3: gives it its name, and drops the other transfer. [`SnapshotFolder::sync_names`] is the last step.
    pub(crate) fn name(&mut self) -> io::Result<()> {
        if self.other.take().is_some() {
            self.forget_others()?;
        }
        let Some(current) = self.current.take() else {
            return Ok(());
        };
        let partial = partial_of(current.offered.sum.id());
        self.files().rename(&partial, &name_of(current.offered.last))
    }

    /// Removes the files of all other transfers.
    fn forget_others(&self) -> io::Result<()> {
        let kept = self.current.iter().chain(&self.other);
        let kept: Vec<_> = kept.map(|partial| partial_of(partial.offered.sum.id())).collect();
        for name in self.files().list()? {
            if super::folder::is_received(&name) && !kept.contains(&name) {
                self.files().remove(&name)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
