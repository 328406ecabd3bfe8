//! All I/O of the log: files and mappings through [`Files`], threads for blocking work through
//! [`Medium`].
//!
//! So the same log, with its syncs and its recovery, runs over a directory with threads and over memory
//! in a single-threaded test.

use std::fmt::Debug;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use super::error::FlushError;
use super::mapping::Mapping;
use crate::types::{LogIndex, Micros};

/// The files of one log directory. Names are plain file names, or paths into its history. All calls may block.
pub trait Files: Send + Sync + 'static {
    /// The directory, for messages.
    fn place(&self) -> String;
    /// The unit of writing, bytes: at least 4096, the page size and the device's physical block.
    fn unit(&self) -> u32;
    /// The kernel's boot id; `None` if it is unknown, which equals no other.
    fn boot_id(&self) -> Option<[u8; 16]>;
    /// The number that the kernel gave the device when it was attached (`diskseq`), if it is known.
    fn disk_sequence(&self) -> Option<u64> {
        None
    }
    /// All file names.
    fn list(&self) -> io::Result<Vec<String>>;
    /// The size of a file, bytes.
    fn size(&self, name: &str) -> io::Result<u64>;
    /// Fills `buf` from `offset` on (`pread`).
    fn read(&self, name: &str, offset: u64, buf: &mut [u8]) -> io::Result<()>;
    /// Announces that a range will be read in small pieces.
    fn read_ahead(&self, _name: &str, _range: Range<u64>) {}
    /// Writes at `offset` (`pwrite`); creates the file if it is missing.
    fn write(&self, name: &str, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Makes a file's bytes and size durable (`fdatasync`).
    fn sync(&self, name: &str) -> io::Result<()>;
    /// Creates a file of `len` zeros, written and synced, so that a store into its mapping never meets
    /// a full disk, which would raise SIGBUS instead of an error. Its name is durable after `sync_dir`.
    fn allocate(&self, name: &str, len: u64) -> io::Result<()>;
    /// Renames a file.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Removes a file.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Moves a segment or a snapshot that is no longer needed into the history. Returns `false` if the file has stayed.
    fn retire(&self, _name: &str) -> bool {
        false
    }
    /// The history, if the directory has one.
    fn history(&self) -> Option<&dyn History> {
        None
    }
    /// Whether a file is known to have another name or to be open elsewhere, so that it must not be overwritten.
    fn is_used_elsewhere(&self, _name: &str) -> bool {
        false
    }
    /// Makes names durable (`fsync` of the directory). Until then a crash can undo the creation, renaming or removal
    /// of a file, even if its content was synced.
    fn sync_dir(&self) -> io::Result<()>;
    /// Maps a whole file.
    fn map(&self, name: &str) -> io::Result<Arc<Mapping>>;
    /// Maps a file to append to it at `written`, a multiple of the unit. The mapping need not show the old bytes from
    /// there on.
    fn map_to_append(&self, name: &str, _written: usize) -> io::Result<Arc<Mapping>> {
        self.map(name)
    }
    /// Resets the mapping of a file that is reused. `None` if it has other holders; it is then unmapped
    /// with the last of them.
    fn renew(&self, _name: &str, mapping: Arc<Mapping>) -> Option<Arc<Mapping>> {
        mapping.renew().ok()
    }
    /// Writes a range of closed batches to the mapped file, where a store into the mapping does not: see
    /// [`WriteMode`](super::WriteMode).
    fn write_map(&self, name: &str, mapping: &Mapping, range: Range<usize>) -> io::Result<()>;
    /// Makes a range of a mapping durable, once it is in the file (`msync` or `fdatasync`).
    fn sync_map(&self, name: &str, mapping: &Mapping, range: Range<usize>) -> io::Result<()>;
    /// Makes the pages of a range writable in advance, so that stores do not fault.
    ///
    /// # Errors
    /// `EFAULT` or `EHWPOISON` if a store into the range would kill the process. The log ignores any other error.
    fn warm(&self, mapping: &Mapping, range: Range<usize>) -> io::Result<()>;
    /// Whether these files are on a disk that [`disk_room`](Self::disk_room) and
    /// [`replaced`](Self::replaced) can look at.
    const TELLS_ROOM: bool = false;
    /// Free space and size of the file system, if they are known.
    fn disk_room(&self) -> Option<DiskRoom> {
        None
    }
    /// As [`disk_room`](Self::disk_room), but with any reserved space that this process may use.
    fn usable_room(&self) -> Option<DiskRoom> {
        self.disk_room()
    }
    /// The path of the directory, of META or of `segment`, if it no longer leads to what is open: then it
    /// was deleted, moved or replaced.
    fn replaced(&self, _segment: &str) -> Option<String> {
        None
    }
    /// Fills `bytes` with randomness for the identity of a new directory. A repeatable simulation
    /// replaces the operating system's.
    fn random(&self, bytes: &mut [u8]) -> io::Result<()> {
        getrandom::fill(bytes).map_err(io::Error::other)
    }
}

/// Keeps older segments and snapshots in a folder, for a recovery. The caller removes the files that it gives up, whose
/// paths are relative to the log's directory.
pub trait History: Debug + Send + Sync {
    /// Moves a file into the folder, and returns whether it has.
    fn take(&self, name: &str) -> bool;
    /// Gives up the files that are of no use, that exceed its limit, or that would leave less than `keep_free` bytes on
    /// the disk. A segment of this log comes with its former name.
    fn surplus(&self, room: Option<DiskRoom>, keep_free: u64) -> Vec<(String, Option<String>)>;
    /// Gives up all files.
    fn give_up(&self) -> Vec<String>;
    /// The first entry whose state a recovery can give, and its log time if that is known. This does not block.
    fn reach(&self) -> Option<(LogIndex, Micros)>;
}

/// Blocking work that runs on a lane of the medium.
pub type Task = Box<dyn FnOnce() -> MediumEvent + Send>;

/// Receives the events of a medium, on the medium's threads or within
/// [`LogStorage::pump`](super::LogStorage::pump) on the caller's. It must not block or call the log.
pub type EventSink = Arc<dyn Fn(MediumEvent) + Send + Sync>;

/// A queue of tasks that run in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// META updates and syncs, which acknowledgements wait for.
    Sync,
    /// Creation and removal of segments: slow, and not urgent.
    Prepare,
    /// Pages made writable ahead of the append position, and released behind it: short, and soon needed.
    Warm,
}

/// Files, and lanes for blocking work on them.
pub trait Medium: Send + 'static {
    /// The files of this medium.
    type Files: Files;

    /// The files, shared with tasks.
    fn files(&self) -> &Arc<Self::Files>;

    /// Runs `task` on `lane`, after `delay`, and passes its event to the sink.
    fn submit(&mut self, lane: Lane, delay: Duration, task: Task);

    /// Runs a task that reads old entries, and passes its event to the sink.
    fn submit_read(&mut self, task: Task) {
        self.submit(Lane::Prepare, Duration::ZERO, task);
    }

    /// Finishes the tasks of the sync lane, drops those of the others that have not begun, and returns
    /// when no task runs.
    fn stop(&mut self);
}

/// The result of a task, for [`LogStorage::handle`](super::LogStorage::handle).
#[derive(Debug)]
pub struct MediumEvent(pub(super) Event);

#[cfg(test)]
impl MediumEvent {
    /// Lets a test in virtual time say how long a sync has taken.
    pub(crate) fn set_sync_time(&mut self, time: Duration) {
        if let Event::Flushed { took, .. } = &mut self.0 {
            *took = time;
        }
    }
}

#[derive(Debug)]
pub(super) enum Event {
    /// A sync job has ended.
    Flushed {
        took: Duration,
        result: Result<(), FlushError>,
    },
    Prepared(io::Result<PreparedSegment>),
    /// Pages of segment `seq` up to `upto` were made writable, or cannot be stored to.
    Warmed {
        seq: u64,
        upto: u32,
        result: io::Result<()>,
    },
    /// Old segments were removed, but for these.
    Trimmed(io::Result<Vec<FreeSegment>>),
    /// A regular look at the disk.
    Disk {
        room: Option<DiskRoom>,
        usable: Option<DiskRoom>,
        /// See [`Files::replaced`].
        replaced: Option<String>,
    },
    /// Memory or free files were given back.
    Unmapped,
    Fetched,
}

/// A segment file without entries.
#[derive(Debug)]
pub(super) struct PreparedSegment {
    pub(super) seq: u64,
    pub(super) map: Arc<Mapping>,
    /// Writable without a fault up to here.
    pub(super) warm: u32,
    pub(super) recycled: bool,
}

/// A segment file that can be reused.
#[derive(Clone, Debug)]
pub(super) struct FreeSegment {
    pub(super) name: String,
    /// The mapping of the file, if it was kept.
    pub(super) map: Option<Arc<Mapping>>,
}

impl FreeSegment {
    pub(super) fn unmapped(name: String) -> Self {
        Self { name, map: None }
    }
}

/// Space on a disk, bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskRoom {
    /// Free for this process.
    pub free: u64,
    /// The whole file system.
    pub size: u64,
}
