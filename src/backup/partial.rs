//! Files that are still being written. A lock tells them from those that a crashed process left behind.
//!
//! On some shares a lock does not reach other machines, so a node may remove a file that another is writing. No two
//! files ever have the same name, so that writer then fails, and cannot publish another's file in place of its own.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};

use super::id::BackupId;
use crate::os::removal::LargeFile;
use crate::os::steps::SyncSteps;
use crate::wal::leads_to;

pub(super) const PARTIAL: &str = ".partial";
pub(super) const PACKING: &str = ".packing";

/// Stands between the id and the random part of a name. No id contains it.
const SEPARATOR: char = '~';

/// A name for an incomplete file of this backup, which no other file has had.
pub(super) fn unique_name(id: &BackupId, suffix: &str) -> io::Result<String> {
    let random = getrandom::u64().map_err(|error| io::Error::other(error.to_string()))?;
    Ok(format!("{id}{SEPARATOR}{random:016x}{suffix}"))
}

/// The id in the name of an incomplete file. Releases up to 0.1.10 add no random part.
pub(super) fn id_of_incomplete(name: &str) -> Option<&str> {
    let stem = name.strip_suffix(PARTIAL).or(name.strip_suffix(PACKING))?;
    stem.split(SEPARATOR).next()
}

/// Whether a file is locked, or its lock cannot be tested.
pub(super) fn is_in_use(path: &Path) -> bool {
    match File::open(path) {
        Ok(file) => flock(&file, FlockOperation::NonBlockingLockShared).is_err(),
        Err(error) => error.kind() == io::ErrorKind::PermissionDenied,
    }
}

/// Removes a file unless another process has locked it: then it is being written.
pub(super) fn remove_unlocked(path: &Path) -> io::Result<()> {
    use io::ErrorKind::{NotFound, PermissionDenied};
    let file = match OpenOptions::new().write(true).open(path) {
        // Another node may run as another user, and its files cannot be locked.
        Err(error) if matches!(error.kind(), NotFound | PermissionDenied) => return Ok(()),
        file => file?,
    };
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        // A node of an earlier release may have removed it before it was locked, and now write a new one of this name.
        Ok(()) if !leads_to(path, &file)? => Ok(()),
        Ok(()) => fs::remove_file(path),
        Err(error) => {
            tracing::info!(path = %path.display(), %error, "left an incomplete backup that is in use");
            Ok(())
        }
    }
}

/// Creates a new file and locks it, so that no other node takes it for what a crash left.
pub(super) fn create_locked(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create_new(true).mode(0o600);
    loop {
        let file = options.open(path)?;
        if let Err(error) = flock(&file, FlockOperation::LockExclusive) {
            // Without locks, no other node removes the file.
            tracing::debug!(path = %path.display(), %error, "the file system has no locks");
        }
        // Another node may have removed it before it was locked.
        if file.metadata()?.nlink() > 0 {
            return Ok(file);
        }
    }
}

/// An incomplete file, removed when this is dropped.
#[derive(Debug)]
pub(super) struct Partial {
    pub(super) file: File,
    pub(super) path: PathBuf,
    /// The name must go while `file` holds the lock, and the blocks only after `file` is closed. So this comes last.
    pub(super) blocks: Blocks,
}

/// Frees a removed file in steps when it is dropped.
#[derive(Debug, Default)]
pub(super) struct Blocks(Option<LargeFile>);

impl Drop for Blocks {
    fn drop(&mut self) {
        // After an error, the rest is freed at once.
        let _ = self.0.take().map(|file| file.free(|| false));
    }
}

impl Drop for Partial {
    fn drop(&mut self) {
        self.blocks.0 = LargeFile::open(&self.path);
        // If this fails, the next open of the directory removes the file.
        let _ = fs::remove_file(&self.path);
    }
}

/// Appends to a file, and syncs it in steps. After a failed sync, every write and flush fails.
pub(super) struct SteppedWriter<'a> {
    file: &'a File,
    steps: SyncSteps,
}

impl<'a> SteppedWriter<'a> {
    pub(super) fn new(file: &'a File) -> Self {
        let steps = SyncSteps::timed();
        Self { file, steps }
    }
}

impl Write for SteppedWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.steps.check()?;
        let written = self.file.write(bytes)?;
        self.steps.wrote(written, || self.file.sync_data())?;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.steps.check()
    }
}

#[cfg(all(test, target_os = "linux"))]
#[test]
fn a_writer_that_ignores_a_failed_sync_cannot_finish_the_file() {
    use crate::os::steps::MIN_STEP;

    // This device takes every write, and refuses every sync.
    let file = File::options().write(true).open("/dev/null").expect("opened");
    let mut writer = SteppedWriter::new(&file);
    let half = vec![0; MIN_STEP as usize / 2];
    writer.write_all(&half).expect("less than a step");
    writer.flush().expect("nothing was synced");
    writer.write_all(&half).expect_err("the sync fails");
    writer.write_all(b"more").expect_err("that is final");
    writer.flush().expect_err("that is final");
}
