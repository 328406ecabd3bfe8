//! Reading a log without opening it: no file is locked, created, changed or mapped, so this also
//! works on the log of a running node, on a copy, and on a damaged log.

use std::cmp::max_by_key;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustix::fs::FlockOperation;

use super::directory::{LOCK_TIMEOUT, lock_file, names_in, unit_of};
use super::error::VisitError;
use super::io::Files;
use super::layout::{HISTORY_DIR, LOCK_FILE, MetaSlot};
use super::log::Segment;
use super::mapping::Mapping;
use super::read::{frame_bytes, read};
use super::replay::Replayer;
use super::scan::{self, Listing, LogContents, io_error};
use super::survey::{Verified, VerifiedSegment, end_of, survey};
use super::{OpenError, meta};
use crate::entry::entries;
use crate::os;
use crate::types::{ClusterId, Entry, Incarnation, LogId, LogIndex, Term};

/// Bytes of entries that are read at once.
const PIECE: usize = 1 << 20;

/// The files of a directory, read with `pread` only. Every change is refused.
#[derive(Debug)]
pub struct DirReader {
    path: PathBuf,
    unit: u32,
    /// The only files that are listed, if the reader [holds](Self::holding) them.
    held: Option<BTreeMap<String, File>>,
    /// The files of the history that are read as if they were still in the directory.
    history: Option<Vec<String>>,
}

impl DirReader {
    /// Opens a directory.
    ///
    /// # Errors
    /// If it does not exist or cannot be read.
    pub fn open(path: impl AsRef<Path>) -> Result<Self, OpenError> {
        let path = path.as_ref().to_owned();
        let failed = || OpenError::io(format!("opening the directory {}", path.display()));
        let dir = File::open(&path).map_err(failed())?;
        if !dir.metadata().map_err(failed())?.is_dir() {
            return Err(failed()(io::ErrorKind::NotADirectory.into()));
        }
        Ok(Self { unit: unit_of(&dir), path, held: None, history: None })
    }

    /// Opens the `wanted` files, and from then on lists only those. They stay readable when a running node removes
    /// them, since a node neither reuses nor truncates a file that it knows to be open.
    ///
    /// # Errors
    /// If one of them cannot be opened, or has just vanished.
    pub(crate) fn holding(self, wanted: impl Fn(&str) -> bool) -> Result<Self, OpenError> {
        let names = names_in(&self.path).map_err(io_error(&self, "reading names"))?;
        let mut held = BTreeMap::new();
        for name in names.into_iter().filter(|name| wanted(name)) {
            let file = File::open(self.path.join(&name)).map_err(io_error(&self, &format!("opening {name}")))?;
            held.insert(name, file);
        }
        Ok(Self { held: Some(held), ..self })
    }

    /// Also lists these files of the history, and finds those that a running node moves there.
    pub(crate) fn with_history(self, names: Vec<String>) -> Self {
        Self { history: Some(names), ..self }
    }

    fn find<T>(&self, name: &str, open: impl Fn(PathBuf) -> io::Result<T>) -> io::Result<T> {
        match open(self.path.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && self.history.is_some() => {
                open(self.path.join(HISTORY_DIR).join(name))
            }
            found => found,
        }
    }

    fn held_file(&self, name: &str) -> Option<&File> {
        self.held.as_ref()?.get(name)
    }

    /// Takes the lock that a running node holds. No process can open the log until the file is dropped.
    ///
    /// # Errors
    /// If a process has the log open, or there is no lock file, which every log has.
    pub(crate) fn lock(&self) -> Result<File, OpenError> {
        self.lock_within(LOCK_TIMEOUT)
    }

    /// As [`lock`](Self::lock), but waits only this long for another holder.
    pub(crate) fn lock_within(&self, timeout: Duration) -> Result<File, OpenError> {
        let path = self.path.join(LOCK_FILE);
        let failed = OpenError::io(format!("locking {}", path.display()));
        // NFS gives an exclusive lock only to a descriptor that can write, see flock(2). On a read-only copy, a shared
        // lock keeps nodes out just as well.
        let (file, how) = match File::options().write(true).open(&path) {
            Ok(file) => (file, FlockOperation::NonBlockingLockExclusive),
            Err(_) => {
                let file = File::open(&path).map_err(failed)?;
                (file, FlockOperation::NonBlockingLockShared)
            }
        };
        lock_file(file, how, timeout, &self.place())
    }

    /// The process that has the log open, if the kernel's list of locks shows it: those of other containers
    /// and machines are missing there, and only Linux has such a list.
    pub fn in_use_by(&self) -> Option<u32> {
        let lock = fs::metadata(self.path.join(LOCK_FILE)).ok()?;
        os::lock_holder(&lock)
    }
}

fn refused<T>() -> io::Result<T> {
    let why = "the directory was opened for reading only";
    Err(io::Error::new(io::ErrorKind::ReadOnlyFilesystem, why))
}

impl Files for DirReader {
    fn place(&self) -> String {
        self.path.display().to_string()
    }

    fn unit(&self) -> u32 {
        self.unit
    }

    fn boot_id(&self) -> Option<[u8; 16]> {
        os::boot_id()
    }

    fn disk_sequence(&self) -> Option<u64> {
        os::mounts::disk_sequence(&File::open(&self.path).ok()?)
    }

    fn list(&self) -> io::Result<Vec<String>> {
        match &self.held {
            Some(held) => Ok(held.keys().cloned().collect()),
            None => {
                let history = self.history.iter().flatten().cloned();
                Ok(BTreeSet::from_iter(history.chain(names_in(&self.path)?)).into_iter().collect())
            }
        }
    }

    fn size(&self, name: &str) -> io::Result<u64> {
        match self.held_file(name) {
            Some(file) => Ok(file.metadata()?.len()),
            None => Ok(self.find(name, fs::metadata)?.len()),
        }
    }

    fn read(&self, name: &str, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        match self.held_file(name) {
            Some(file) => file.read_exact_at(buf, offset),
            // Opened each time: a running node may have reused the file under another name.
            None => self.find(name, File::open)?.read_exact_at(buf, offset),
        }
    }

    fn write(&self, _: &str, _: u64, _: &[u8]) -> io::Result<()> {
        refused()
    }

    fn sync(&self, _: &str) -> io::Result<()> {
        refused()
    }

    fn allocate(&self, _: &str, _: u64) -> io::Result<()> {
        refused()
    }

    fn rename(&self, _: &str, _: &str) -> io::Result<()> {
        refused()
    }

    fn remove(&self, _: &str) -> io::Result<()> {
        refused()
    }

    fn sync_dir(&self) -> io::Result<()> {
        refused()
    }

    fn map(&self, _: &str) -> io::Result<Arc<Mapping>> {
        refused()
    }

    fn write_map(&self, _: &str, _: &Mapping, _: Range<usize>) -> io::Result<()> {
        refused()
    }

    fn sync_map(&self, _: &str, _: &Mapping, _: Range<usize>) -> io::Result<()> {
        refused()
    }

    fn warm(&self, _: &Mapping, _: Range<usize>) -> io::Result<()> {
        refused()
    }
}

/// A whole log, read without opening it. Unless [`DirReader::lock`] is held as long as this lives, any error may come
/// from the writes of a node.
pub(crate) struct OfflineLog<'a, F> {
    files: &'a F,
    meta: MetaSlot,
    contents: LogContents,
    segments: VecDeque<Segment>,
    pub(crate) verified: Verified,
}

impl<'a, F: Files> OfflineLog<'a, F> {
    /// Reads and checks the log.
    ///
    /// # Errors
    /// Those that opening would return.
    pub(crate) fn read(files: &'a F, distrust_page_cache: bool) -> Result<Self, OpenError> {
        let (meta, listing, replayer) = survey(files, distrust_page_cache)?;
        Self::replayed(files, meta, &listing, &replayer)
    }

    /// As [`read`](Self::read), as if the log still began after `start`.
    pub(crate) fn read_after(files: &'a F, start: LogId) -> Result<Self, OpenError> {
        let (mut meta, _) = meta::read_valid(files)?;
        meta.set_start(start);
        Self::replayed(files, meta, &scan::list(files, &meta.log_id)?, &Replayer::new(files, meta, false))
    }

    fn replayed(
        files: &'a F,
        mut meta: MetaSlot,
        listing: &Listing,
        replayer: &Replayer<'_, F>,
    ) -> Result<Self, OpenError> {
        let mut recovered = replayer.replay(listing)?;
        let end = end_of(&meta, &recovered);
        recovered.add_pending(files)?;

        let segments = recovered.take_segments();
        let mut contents = recovered.contents;
        let start = meta.start();
        // A crash during the install of a snapshot leaves the entries that it replaces. Opening drops them too.
        if contents.terms.term_at(start.index).is_some_and(|term| term != start.term) {
            contents = LogContents { commit: contents.commit, ..LogContents::begin(start) };
        }
        let last = max_by_key(start, contents.last(), |id| id.index);
        meta.raise_term(last.term);

        let verified = Verified {
            node: meta.node.get(),
            cluster: ClusterId(meta.cluster),
            incarnation: Incarnation(meta.log_id),
            hard_state: meta.hard_state(),
            start,
            last,
            commit: contents.commit.min(last.index),
            end,
            repairing: meta.repairing(),
            segments: segments
                .iter()
                .map(|segment| VerifiedSegment {
                    file: segment.name.clone(),
                    size: segment.size.into(),
                    range: segment.index.range(),
                    frame_bytes: frame_bytes(files, segment),
                })
                .collect(),
            spare: listing.spare(&recovered.chain),
        };
        Ok(Self { files, meta, contents, segments, verified })
    }

    /// The founder's incarnation; none while the replica is blank.
    pub(crate) fn genesis(&self) -> Incarnation {
        Incarnation(self.meta.genesis)
    }

    /// The term of an entry, or of the log start; `None` outside of the log.
    pub(crate) fn term(&self, index: LogIndex) -> Option<Term> {
        let start = self.verified.start;
        if index <= start.index {
            return (index == start.index).then_some(start.term);
        }
        self.contents.terms.term_at(index)
    }

    /// The configuration entries behind the log start, in order.
    pub(crate) fn configurations(&self) -> impl Iterator<Item = &Entry> {
        let start = self.verified.start.index;
        self.contents.configurations.iter().filter(move |entry| entry.id.index > start)
    }

    /// Calls `each` for every entry behind `after`, in order.
    ///
    /// # Errors
    /// If an entry cannot be read, or the error of `each`.
    pub(crate) fn entries_after<E>(
        &self,
        after: LogIndex,
        mut each: impl FnMut(Entry) -> Result<(), E>,
    ) -> Result<(), VisitError<E>> {
        let end = self.verified.last.index;
        let mut last = after.max(self.verified.start.index);
        while last < end {
            let found = read(self.files, &self.segments, last + 1, end, PIECE)?;
            for entry in found.runs.into_iter().flat_map(entries) {
                each(entry?).map_err(VisitError::Visitor)?;
            }
            last = found.last;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    /// A child process may hold a copy of a closed log's lock for a moment.
    #[test]
    fn a_held_lock_is_waited_for_before_it_is_refused() {
        let dir = tempfile::tempdir().expect("directory");
        File::create(dir.path().join(LOCK_FILE)).expect("a file");
        let files = DirReader::open(dir.path()).expect("opens");
        let _held = files.lock().expect("free");
        let begun = std::time::Instant::now();
        assert_matches!(files.lock(), Err(OpenError::Locked { .. }));
        assert!(begun.elapsed().as_millis() >= 100);
    }

    #[test]
    fn the_lock_is_taken_through_a_descriptor_that_can_write() {
        let dir = tempfile::tempdir().expect("directory");
        File::create(dir.path().join(LOCK_FILE)).expect("a file");
        let files = DirReader::open(dir.path()).expect("opens");
        let flags = rustix::fs::fcntl_getfl(files.lock().expect("free"));
        assert!(flags.expect("flags").contains(rustix::fs::OFlags::WRONLY));
    }
}
