//! The log's files in a locked directory, and a thread for each lane.

use std::collections::HashMap;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use rustix::fs::FlockOperation;

use super::direct::DirectWrites;
use super::error::{failed_sync, is_full, lacked_room};
use super::file_system::FileSystem;
use super::io::{DiskRoom, EventSink, Files, History, Lane, Medium, Task};
use super::layout::{LOCK_FILE, MAX_UNIT, META_FILE, MIN_UNIT};
use super::legacy;
use super::mapping::Mapping;
use super::worker::{Worker, lock};
use super::write_back::write_back;
use super::{LogOptions, OpenError};
use crate::os::{self, removal::LargeFile};

/// A new segment is filled with zeros in pieces of this size, and synced after every few of them, so that a
/// sync of the log never waits for a whole segment.
const ZEROS: usize = 256 << 10;
const ZEROS_PER_SYNC: u64 = 8;

/// A process that this one is starting holds a copy of the last log's lock until it executes its program.
pub(super) const LOCK_TIMEOUT: Duration = Duration::from_millis(500);

/// The files of a directory on disk.
#[derive(Debug)]
pub struct DirFiles {
    path: PathBuf,
    dir: File,
    unit: u32,
    open: Mutex<HashMap<String, Arc<File>>>,
    stopping: Arc<AtomicBool>,
    /// Frees the blocks of removed files. It is `None` once the medium has stopped.
    freeing: Mutex<Option<Worker<LargeFile>>>,
    /// The bytes of the files that `freeing` has yet to finish.
    unfreed: Arc<AtomicU64>,
    /// A RAM file system, on which a sync does nothing.
    ram: bool,
    /// Mappings are private copies, which the sync lane writes to the files.
    through: bool,
    /// Set before the log opens, if direct writes are wanted and sound.
    direct: OnceLock<DirectWrites>,
    /// Set before the log opens, for a state in memory.
    history: OnceLock<Box<dyn History>>,
    /// The lock of the directory, held as long as a task may write.
    _lock: File,
}

impl DirFiles {
    fn path(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    fn opened(&self, name: &str) -> Option<Arc<File>> {
        lock(&self.open).get(name).cloned()
    }

    /// Opens a file, or returns it if it is open. The lock is not held meanwhile, since a slow disk would
    /// then block the other lanes.
    fn file(&self, name: &str, create: bool) -> io::Result<Arc<File>> {
        if let Some(file) = self.opened(name) {
            return Ok(file);
        }
        let file = Arc::new(self.open(name, create, false)?);
        lock(&self.open).insert(name.to_owned(), Arc::clone(&file));
        Ok(file)
    }

    fn open(&self, name: &str, create: bool, truncate: bool) -> io::Result<File> {
        OpenOptions::new().read(true).write(true).create(create).truncate(truncate).mode(0o600).open(self.path(name))
    }

    /// Does `work` again if it has met a full disk, and the history had space to give.
    fn at_cost_of_history(&self, work: impl Fn() -> io::Result<()>) -> io::Result<()> {
        let done = work();
        let history = self.history().filter(|_| done.as_ref().is_err_and(is_full));
        let paths = history.map(History::give_up).unwrap_or_default();
        if paths.is_empty() {
            return done;
        }

        tracing::warn!(place = self.place(), "the history is removed, because the disk is full");
        for path in paths {
            // Not in steps, since the space is needed now. Another thread may have been faster.
            let _ = fs::remove_file(self.path(&path));
        }
        work()
    }

    fn allocate_once(&self, name: &str, len: u64) -> io::Result<()> {
        lock(&self.open).remove(name);
        let file = self.open(name, true, true)?;
        if let Err(error) = self.fill(&file, len) {
            // Gives the space back.
            let _ = fs::remove_file(self.path(name));
            // Only the last sync leaves a file of this length. If that stays, the next attempt would take it for
            // finished.
            let stays = self.size(name).is_ok_and(|size| size == len);
            return Err(if stays { failed_sync(error) } else { error });
        }
        lock(&self.open).insert(name.to_owned(), Arc::new(file));
        Ok(())
    }

    fn fill(&self, file: &File, len: u64) -> io::Result<()> {
        let zeros = vec![0; ZEROS];
        let mut at = 0;
        let mut pieces = 0;
        while at < len {
            if self.stopping.load(Ordering::Relaxed) {
                return Err(io::Error::new(io::ErrorKind::Interrupted, "closing"));
            }

            let piece = (len - at).min(ZEROS as u64);
            file.write_all_at(zeros.get(..piece as usize).unwrap_or(&zeros), at)?;
            at += piece;
            pieces += 1;
            if pieces % ZEROS_PER_SYNC == 0 {
                file.sync_data().map_err(failed_fill)?;
            }
        }
        file.sync_all().map_err(failed_fill)
    }
}

/// The error of a sync of a new segment's zeros. NFS and FUSE may report a full disk only then. That file holds nothing
/// yet, so another one can take its place.
fn failed_fill(error: io::Error) -> io::Error {
    if lacked_room(&error) { error } else { failed_sync(error) }
}

/// Whether `path` still leads to an open file.
pub(crate) fn leads_to(path: &Path, file: &File) -> io::Result<bool> {
    let id = |metadata: fs::Metadata| (metadata.dev(), metadata.ino());
    match fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        found => Ok(id(found?) == id(file.metadata()?)),
    }
}

/// Whether a path leads to another file than the open one, or to none.
fn is_replaced(path: &Path, open: &File) -> bool {
    matches!(leads_to(path, open), Ok(false))
}

impl Files for DirFiles {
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
        os::mounts::disk_sequence(&self.dir)
    }

    fn list(&self) -> io::Result<Vec<String>> {
        names_in(&self.path)
    }

    fn size(&self, name: &str) -> io::Result<u64> {
        Ok(fs::metadata(self.path(name))?.len())
    }

    fn read(&self, name: &str, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.file(name, false)?.read_exact_at(buf, offset)
    }

    fn read_ahead(&self, name: &str, range: Range<u64>) {
        if self.direct.get().is_some()
            && let Ok(file) = self.file(name, false)
        {
            os::read_ahead(&file, range);
        }
    }

    fn write(&self, name: &str, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.at_cost_of_history(|| self.file(name, true)?.write_all_at(bytes, offset))
    }

    fn sync(&self, name: &str) -> io::Result<()> {
        self.file(name, false)?.sync_data()
    }

    fn allocate(&self, name: &str, len: u64) -> io::Result<()> {
        self.at_cost_of_history(|| self.allocate_once(name, len))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.path(from), self.path(to))?;
        let mut open = lock(&self.open);
        open.remove(to);
        // Stays open: a sync must never need a new descriptor.
        if let Some(file) = open.remove(from) {
            open.insert(to.to_owned(), file);
        }
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let large = LargeFile::open(&self.path(name));
        // The name goes first, or a read could open the file again and keep its space.
        let removed = fs::remove_file(self.path(name));
        let closed_without_the_lock = lock(&self.open).remove(name);
        drop(closed_without_the_lock);
        let Some(large) = large else { return removed };
        let unfreed = self.unfreed.load(Ordering::Relaxed) + large.len;
        // On a nearly full disk the file is freed at once, since the next one may need its room.
        if self.disk_room().is_none_or(|room| room.free >= unfreed)
            && let Some(freeing) = &*lock(&self.freeing)
        {
            self.unfreed.fetch_add(large.len, Ordering::Relaxed);
            freeing.submit(Duration::ZERO, large);
        }
        removed
    }

    fn retire(&self, name: &str) -> bool {
        let is_taken = self.history().is_some_and(|history| history.take(name));
        let closed_without_the_lock = is_taken.then(|| lock(&self.open).remove(name));
        closed_without_the_lock.is_some()
    }

    fn history(&self) -> Option<&dyn History> {
        Some(&**self.history.get()?)
    }

    fn is_used_elsewhere(&self, name: &str) -> bool {
        self.file(name, false).is_ok_and(|file| {
            let is_linked = file.metadata().is_ok_and(|metadata| metadata.nlink() > 1);
            is_linked || os::open_elsewhere::is_open_elsewhere(&file) == Some(true)
        })
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.dir.sync_all().map_err(failed_sync)
    }

    fn map(&self, name: &str) -> io::Result<Arc<Mapping>> {
        let file = self.file(name, false)?;
        if self.through { Mapping::copy_of_file(&file) } else { Mapping::of_file(&file) }
    }

    fn map_to_append(&self, name: &str, written: usize) -> io::Result<Arc<Mapping>> {
        if !self.through {
            return self.map(name);
        }
        let file = self.file(name, false)?;
        let map = Mapping::private(&file, written)?;
        let direct = self.direct.get();
        Ok(map.with_direct(direct.and_then(|direct| direct.open(&self.path(name), &file))))
    }

    fn write_map(&self, name: &str, mapping: &Mapping, range: Range<usize>) -> io::Result<()> {
        if !self.through {
            return Ok(());
        }
        let file = self.file(name, false)?;
        let put = |at: usize, bytes: &[u8]| match mapping.direct() {
            Some(direct) => direct.write(&file, bytes, at as u64),
            None => file.write_all_at(bytes, at as u64),
        };
        write_back(mapping, range, put)
    }

    fn sync_map(&self, name: &str, mapping: &Mapping, range: Range<usize>) -> io::Result<()> {
        if self.through {
            return self.sync(name);
        }
        mapping.flush(range)?;
        if os::PORTABLE {
            // Elsewhere `msync` may leave the data in the drive's cache.
            self.sync(name)?;
        }
        Ok(())
    }

    const TELLS_ROOM: bool = true;

    fn disk_room(&self) -> Option<DiskRoom> {
        let found = rustix::fs::fstatvfs(&self.dir).ok()?;
        Some(DiskRoom {
            // Without what is reserved for root.
            free: found.f_bavail.saturating_mul(found.f_frsize),
            size: found.f_blocks.saturating_mul(found.f_frsize),
        })
    }

    fn usable_room(&self) -> Option<DiskRoom> {
        let free = os::usable_bytes(&self.dir)?;
        Some(DiskRoom { free, ..self.disk_room()? })
    }

    fn replaced(&self, segment: &str) -> Option<String> {
        if is_replaced(&self.path, &self.dir) {
            return Some(self.place());
        }
        let mut open = [META_FILE, segment].into_iter().filter_map(|name| Some((self.path(name), self.opened(name)?)));
        open.find(|(path, file)| is_replaced(path, file)).map(|(path, _)| path.display().to_string())
    }

    fn warm(&self, mapping: &Mapping, range: Range<usize>) -> io::Result<()> {
        let stays = self.ram || self.through;
        if range.is_empty() || (stays && mapping.was_populated(range.end)) {
            return Ok(());
        }
        mapping.populate(range)
    }
}

pub(super) fn names_in(directory: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(directory)? {
        // Names of the log are ASCII; others are ignored.
        if let Ok(name) = entry?.file_name().into_string() {
            names.push(name);
        }
    }
    names.sort();
    Ok(names)
}

/// The medium over a directory.
///
/// On a RAM file system, where a sync does nothing, the sync lane's tasks run on the caller's thread. That
/// saves two wake-ups for each.
pub struct MappedDir {
    files: Arc<DirFiles>,
    sink: EventSink,
    /// The sync lane runs on the caller's thread.
    here: bool,
    sync: Worker<Task>,
    prepare: Worker<Task>,
    warm: Worker<Task>,
    read: Worker<Task>,
}

impl MappedDir {
    /// Runs syncs within [`pump`](super::LogStorage::pump), on the caller's thread. That saves two wake-ups of
    /// a thread for a caller that waits for each sync anyway. A node must not use it, since a disk that stalls
    /// would then stall its heartbeats.
    #[must_use]
    pub fn with_syncs_on_caller(mut self) -> Self {
        self.here = true;
        self
    }

    /// See [`NodeBuilder::direct_writes`](crate::NodeBuilder::direct_writes).
    #[must_use]
    pub fn with_direct_writes(self, wanted: bool) -> Self {
        let files = &self.files;
        if wanted && let Some(direct) = DirectWrites::new(&files.dir, &files.path, files.through, files.unit) {
            files.direct.get_or_init(|| direct);
        }
        self
    }

    /// Lets the log and the snapshots leave their old files to `history`.
    #[must_use]
    pub(crate) fn with_history(self, history: impl History + 'static) -> Self {
        self.files.history.get_or_init(|| Box::new(history));
        self
    }

    /// Locks a directory, which is created with mode 0700 if it is missing, and starts the lanes' threads.
    /// They, or `pump`, pass events to `sink`.
    ///
    /// # Errors
    /// If the directory holds another program's log, is in use by another process or is on an unsupported file
    /// system, or on an error of the operating system.
    pub fn open(path: impl AsRef<Path>, sink: EventSink, options: &LogOptions) -> Result<Self, OpenError> {
        let path = path.as_ref();
        let place = path.display().to_string();
        let io = |what: &str| OpenError::io(format!("{what} {place}"));

        legacy::refuse(path)?;
        DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(io("making the directory"))?;
        let dir = File::open(path).map_err(io("opening the directory"))?;

        let file_system = FileSystem::of(&dir).map_err(io("statfs of"))?;
        file_system.check(&place, options)?;
        let ram = file_system.is_ram();
        if ram {
            tracing::warn!(place, "the log is on a RAM file system: it is lost when the machine restarts");
        }
        let lock = take_lock(path, &place)?;

        let stopping = Arc::new(AtomicBool::new(false));
        let is_stopping = Arc::clone(&stopping);
        let unfreed = Arc::new(AtomicU64::new(0));
        let remaining = Arc::clone(&unfreed);
        let free = move |file: LargeFile| {
            let len = file.len;
            let _ = file.free(|| is_stopping.load(Ordering::Relaxed));
            remaining.fetch_sub(len, Ordering::Relaxed);
        };
        let freeing = Worker::spawn("wal-free", false, free).map_err(io("starting a thread for"))?;

        let files = Arc::new(DirFiles {
            path: path.to_owned(),
            unit: unit_of(&dir),
            dir,
            open: Mutex::default(),
            stopping,
            freeing: Mutex::new(Some(freeing)),
            unfreed,
            ram,
            through: options.write_mode.is_through(ram, options.sync),
            direct: OnceLock::new(),
            history: OnceLock::new(),
            _lock: lock,
        });

        let spawn = |name, finish| {
            let sink = Arc::clone(&sink);
            Worker::spawn(name, finish, move |task: Task| sink(task())).map_err(OpenError::io("starting a thread"))
        };
        Ok(Self {
            here: files.ram,
            files,
            sync: spawn("wal-sync", true)?,
            prepare: spawn("wal-prepare", false)?,
            warm: spawn("wal-warm", false)?,
            read: spawn("wal-read", false)?,
            sink,
        })
    }
}

fn take_lock(path: &Path, place: &str) -> Result<File, OpenError> {
    let file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path.join(LOCK_FILE))
        .map_err(OpenError::io(format!("locking {place}")))?;
    let how = FlockOperation::NonBlockingLockExclusive;
    lock_file(file, how, LOCK_TIMEOUT, place)
}

/// Locks the lock file of the directory `place`.
pub(super) fn lock_file(file: File, how: FlockOperation, timeout: Duration, place: &str) -> Result<File, OpenError> {
    let give_up = Instant::now() + timeout;
    loop {
        match rustix::fs::flock(&file, how) {
            Ok(()) => return Ok(file),
            Err(rustix::io::Errno::WOULDBLOCK) if Instant::now() < give_up => {
                thread::sleep(Duration::from_millis(5));
            }
            Err(rustix::io::Errno::WOULDBLOCK) => {
                return Err(OpenError::Locked { directory: place.to_owned() });
            }
            Err(error) => return Err(OpenError::io(format!("locking {place}"))(error.into())),
        }
    }
}

/// The unit of writing: the largest of 4096, the page size and the device's physical block.
pub(super) fn unit_of(dir: &File) -> u32 {
    let page = rustix::param::page_size() as u32;
    let block = os::mounts::physical_block(dir).unwrap_or(MIN_UNIT);
    MIN_UNIT.max(page).max(block).next_power_of_two().min(MAX_UNIT)
}

impl Medium for MappedDir {
    type Files = DirFiles;

    fn files(&self) -> &Arc<DirFiles> {
        &self.files
    }

    fn submit(&mut self, lane: Lane, delay: Duration, task: Task) {
        match lane {
            Lane::Sync if self.here => (self.sink)(task()),
            Lane::Sync => self.sync.submit(delay, task),
            Lane::Prepare => self.prepare.submit(delay, task),
            Lane::Warm => self.warm.submit(delay, task),
        }
    }

    fn submit_read(&mut self, task: Task) {
        self.read.submit(Duration::ZERO, task);
    }

    fn stop(&mut self) {
        self.files.stopping.store(true, Ordering::Relaxed);
        self.sync.stop();
        self.prepare.stop();
        self.warm.stop();
        self.read.stop();
        if let Some(mut freeing) = lock(&self.files.freeing).take() {
            freeing.stop();
        }
    }
}

impl Drop for MappedDir {
    fn drop(&mut self) {
        self.stop();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::prepare::is_shortage;

    #[test]
    fn a_removal_leaves_the_freeing_to_another_thread() {
        const LEN: u64 = 17 << 20;
        let dir = tempfile::tempdir().expect("a directory");
        let options = LogOptions { allow_unsupported_fs: true, ..LogOptions::default() };
        let mut medium = MappedDir::open(dir.path(), Arc::new(drop), &options).expect("opened");
        let files = Arc::clone(medium.files());
        let (pass_on, passed) = std::sync::mpsc::channel();
        let recorder = Worker::spawn("recorder", true, move |file| drop(pass_on.send(file)));
        let replaced = lock(&files.freeing).replace(recorder.expect("a thread"));
        replaced.expect("it runs").stop();

        files.write("large", LEN - 1, &[1]).expect("written");
        let has_steps = LargeFile::open(&files.path("large")).is_some();
        files.remove("large").expect("removed");
        assert!(!files.path("large").exists());

        // This one is freed at once, since more waits to be freed than the disk has left.
        files.unfreed.store(u64::MAX / 2, Ordering::Relaxed);
        files.write("large", LEN - 1, &[1]).expect("written");
        files.remove("large").expect("removed");
        medium.stop();
        assert_eq!(passed.iter().count(), usize::from(has_steps));
    }

    #[test]
    fn a_failed_sync_is_no_shortage() {
        let full = || io::Error::from(io::ErrorKind::StorageFull);
        assert!(is_shortage(&full()) && !is_shortage(&failed_sync(full())));
        assert!(lacked_room(&failed_sync(full())), "the message still says so");
    }

    #[test]
    fn only_a_full_disk_lets_the_sync_of_a_new_segment_be_tried_again() {
        use rustix::io::Errno;
        let errors = [Errno::NOSPC, Errno::DQUOT, Errno::IO, Errno::NOMEM];
        let is_retried = |error: Errno| is_shortage(&failed_fill(error.into()));
        assert_eq!(errors.map(is_retried), [true, true, false, false]);
    }
}
