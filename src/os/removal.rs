//! Frees the blocks of a large file in small steps.
//!
//! The last close of a removed file frees all its blocks at once. On a file system that is mounted with `discard`, the
//! log's syncs wait until the disk has dropped them.
//!
//! The steps truncate the file, and the kernel does not tell whether it is bind-mounted. So they are only for a node's
//! working files, and never for one that users take elsewhere, such as a backup.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::fs::OFlags;

use super::open_elsewhere::is_open_elsewhere;
use super::{EXT4, XFS, file_system};

/// The bytes that are freed at once, unless that would take more than `MAX_STEPS`.
const STEP: u64 = 4 << 20;
const MAX_STEPS: u64 = 128;
/// The average time that a step may spend on its sync. On a slower disk, several steps share one.
const SYNC_TIME: Duration = Duration::from_millis(10);
/// The largest file that is freed at once.
const SMALL_FILE: u64 = 4 * STEP;
/// The time for an `open` that has found the name just before its removal. The kernel counts it only when it ends.
const OPEN_TIME: Duration = Duration::from_millis(10);

/// Keeps the blocks of a large file while its name is removed. Dropping it frees them at once.
#[derive(Debug)]
pub(crate) struct LargeFile {
    /// A descriptor of its own, so that the other descriptors and mappings of this process count as open elsewhere.
    file: File,
    pub(crate) len: u64,
}

impl LargeFile {
    /// Returns `None` for a file that is not to be freed in steps.
    pub(crate) fn open(path: &Path) -> Option<Self> {
        let len = fs::symlink_metadata(path).ok()?.len();
        if len <= SMALL_FILE {
            return None;
        }
        // The open must not wait for the lease of another process.
        let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits() as i32;
        let file = File::options().write(true).custom_flags(flags).open(path).ok()?;
        // On a network file system, the kernel knows nothing of readers on other machines.
        matches!(file_system(&file), Ok(Some(EXT4 | XFS))).then_some(Self { file, len })
    }

    /// Frees the blocks in steps, and the rest at once after an error or when `is_stopping`. A file that still has a
    /// name, or is open or mapped anywhere, stays whole.
    pub(crate) fn free(self, is_stopping: impl Fn() -> bool) -> io::Result<()> {
        let Self { file, mut len } = self;
        if file.metadata()?.nlink() > 0 {
            return Ok(());
        }
        std::thread::sleep(OPEN_TIME);
        if is_open_elsewhere(&file) != Some(false) {
            return Ok(());
        }

        let step = STEP.max(len / MAX_STEPS);
        let mut allowed = Duration::ZERO;
        let mut spent = Duration::ZERO;
        while len > 0 && !is_stopping() {
            len = len.saturating_sub(step);
            file.set_len(len)?;
            allowed += SYNC_TIME;
            if spent < allowed {
                // A journal would otherwise collect the steps, and discard all their blocks at its next commit.
                let began = Instant::now();
                file.sync_data()?;
                spent += began.elapsed();
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;
    use std::process::{Command, Stdio};

    use super::*;

    const LEN: u64 = SMALL_FILE + STEP + 1;

    fn large_file(dir: &Path) -> PathBuf {
        let path = dir.join("large");
        let file = File::create(&path).expect("created");
        file.set_len(LEN).expect("sized");
        path
    }

    /// Whether files in this directory are freed in steps. Elsewhere there is nothing to test.
    fn frees_in_steps(dir: &Path) -> bool {
        let kind = file_system(&File::open(dir).expect("opened")).expect("its type");
        matches!(kind, Some(EXT4 | XFS)) && cfg!(any(target_arch = "x86_64", target_arch = "aarch64"))
    }

    /// Removes the file, and returns the length that it is left with.
    fn len_after_removal(path: &Path) -> u64 {
        let large = LargeFile::open(path).expect("a large file");
        fs::remove_file(path).expect("removed");
        let same = large.file.try_clone().expect("a duplicate");
        large.free(|| false).expect("freed");
        same.metadata().expect("its length").len()
    }

    #[test]
    fn only_a_file_that_nothing_else_uses_is_shrunk() {
        let dir = tempfile::tempdir().expect("a directory");
        if !frees_in_steps(dir.path()) {
            return;
        }
        let new_file = || large_file(dir.path());
        // A process that another test is starting holds this one's descriptors for a moment.
        let lens: Vec<_> = (0..5).map(|_| len_after_removal(&new_file())).collect();
        assert!(lens.contains(&0), "{lens:?}");

        let path = new_file();
        let reader = File::open(&path).expect("opened");
        assert_eq!(len_after_removal(&path), LEN, "it is open");
        drop(reader);

        let path = new_file();
        let mapped = memmap2::MmapOptions::new().map_raw_read_only(&File::open(&path).expect("opened"));
        let mapped = mapped.expect("mapped");
        assert_eq!(len_after_removal(&path), LEN, "it is mapped");
        drop(mapped);

        let path = new_file();
        fs::hard_link(&path, dir.path().join("link")).expect("linked");
        assert_eq!(len_after_removal(&path), LEN, "it has another name");

        let path = new_file();
        let mut copier = Command::new("cat");
        copier.stdin(File::open(&path).expect("opened"));
        let child = copier.stdout(Stdio::piped()).spawn().expect("started");
        drop(copier);
        assert_eq!(len_after_removal(&path), LEN, "a process reads it");
        let copy = child.wait_with_output().expect("its output").stdout;
        assert_eq!(copy.len() as u64, LEN);
    }

    #[test]
    fn a_symbolic_link_is_not_followed() {
        let dir = tempfile::tempdir().expect("a directory");
        let target = large_file(dir.path());
        let link = dir.path().join("link");
        std::os::unix::fs::symlink(&target, &link).expect("linked");
        assert!(LargeFile::open(&link).is_none());
    }

    #[test]
    fn a_stop_ends_the_steps() {
        let dir = tempfile::tempdir().expect("a directory");
        if !frees_in_steps(dir.path()) {
            return;
        }
        let path = large_file(dir.path());
        let large = LargeFile::open(&path).expect("a large file");
        fs::remove_file(path).expect("removed");
        let same = large.file.try_clone().expect("a duplicate");
        let len = || same.metadata().expect("its length").len();
        large.free(|| len() < LEN).expect("freed");
        assert!(len() >= LEN - STEP);
    }
}
