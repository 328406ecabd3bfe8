//! Writes the bodies of large batches past the page cache (`O_DIRECT`), which saves a copy.
//!
//! The order of writes and the sync stay as they are. Only the sync lane writes to a live segment, and it waits for
//! each write. That must stay so: if a page of the cache is dirtied during a direct write, the kernel fails the next
//! sync.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Mutex, Once};

use super::holds::Holds;
use super::layout::MIN_UNIT;
use super::worker::lock;
use crate::os::{self, EXT4, XFS};

/// A direct write waits for the disk once more before the sync, which costs more than to copy fewer bytes than these.
const LEAST: usize = 64 << 10;

/// The direct writes of a directory in which they are sound.
#[derive(Debug)]
pub(super) struct DirectWrites {
    warning: Once,
}

impl DirectWrites {
    /// Returns `None`, and warns, if the log in `dir` cannot have them.
    pub(super) fn new(dir: &File, path: &Path, is_through: bool, unit: u32) -> Option<Self> {
        let kind = os::file_system(dir).ok().flatten();
        let block = rustix::fs::fstatvfs(dir).map_or(u64::MAX, |found| found.f_bsize);
        if let Some(why) = obstacle(kind, is_through, block.max(unit.into())) {
            warn(path, why);
            return None;
        }
        let warning = Once::new();
        Some(Self { warning })
    }

    /// Opens a segment's `file` a second time. If that fails, the segment is written through the cache.
    pub(super) fn open(&self, path: &Path, file: &File) -> Option<DirectSegment> {
        let opened = os::open_direct(path, file, MIN_UNIT).and_then(DirectSegment::new);
        let warn = |error: &io::Error| warn(path, &format!("opening the file for them failed: {error}"));
        opened.inspect_err(|error| self.warning.call_once(|| warn(error))).ok()
    }
}

/// Why direct writes are unsound on this kind of file system, where no page or block is larger than `block`.
fn obstacle(kind: Option<u64>, is_through: bool, block: u64) -> Option<&'static str> {
    if !matches!(kind, Some(EXT4 | XFS)) {
        Some("they need ext4 or XFS on Linux")
    } else if !is_through {
        Some("they need WriteMode::Through")
    } else if block > MIN_UNIT.into() {
        // The buffered header would share its page or block with the body.
        Some("they need pages and blocks of at most 4 KiB")
    } else {
        None
    }
}

fn warn(path: &Path, why: &str) {
    let place = path.display().to_string();
    tracing::warn!(place, "direct writes are not used, since {why}");
}

/// What the mapping of a segment needs for direct writes.
#[derive(Debug)]
pub(super) struct DirectSegment {
    /// The descriptor with `O_DIRECT`, until the seal is durable.
    file: Mutex<Option<File>>,
    pub(super) holds: Holds,
}

impl DirectSegment {
    pub(super) fn new(file: File) -> io::Result<Self> {
        let holds = Holds::new(file.metadata()?.len() as usize);
        let file = Mutex::new(Some(file));
        Ok(Self { file, holds })
    }

    /// Writes whole pages of the mapping. `buffered` is the segment's other descriptor.
    pub(super) fn write(&self, buffered: &File, bytes: &[u8], at: u64) -> io::Result<()> {
        write(lock(&self.file).as_ref(), buffered, bytes, at)
    }

    /// Closes the descriptor, with which the file would count as open elsewhere and not be reused.
    pub(super) fn close(&self) {
        *lock(&self.file) = None;
    }
}

fn write<F: FileExt>(direct: Option<&F>, buffered: &F, bytes: &[u8], at: u64) -> io::Result<()> {
    let direct = direct.filter(|_| bytes.len() >= LEAST);
    let done = match direct.map_or(Ok(0), |file| file.write_at(bytes, at)) {
        Err(error) if error.kind() == io::ErrorKind::Interrupted => 0,
        done => done?,
    };
    // The rest of a short write need not be aligned.
    buffered.write_all_at(&bytes[done..], at + done as u64)
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use rustix::io::Errno;

    use super::*;

    /// A file that takes at most so many bytes at a time, and notes each write.
    struct Noting {
        most: Result<usize, Errno>,
        writes: RefCell<Vec<(u64, Vec<u8>)>>,
    }

    impl FileExt for Noting {
        fn read_at(&self, _: &mut [u8], _: u64) -> io::Result<usize> {
            Err(io::ErrorKind::Unsupported.into())
        }

        fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<usize> {
            let len = self.most?.min(bytes.len());
            self.writes.borrow_mut().push((at, bytes[..len].to_vec()));
            Ok(len)
        }
    }

    #[test]
    fn large_writes_go_direct_short_ones_continue_buffered_and_errors_are_final() {
        for (len, most, expected) in [
            (LEAST - 4096, Ok(usize::MAX), Some(0)),
            (LEAST, Ok(usize::MAX), Some(LEAST)),
            (3 * LEAST, Ok(512), Some(512)),
            (LEAST, Err(Errno::INTR), Some(0)),
            (LEAST, Err(Errno::IO), None),
            (LEAST, Err(Errno::INVAL), None),
        ] {
            let bytes = Vec::from_iter((0..len).map(|nth| (nth % 251) as u8));
            let files = [most, Ok(usize::MAX)].map(|most| Noting { most, writes: RefCell::default() });

            let written = write(Some(&files[0]), &files[1], &bytes, 4096);
            assert_eq!(written.is_ok(), expected.is_some(), "{most:?}");
            let parts = expected.map_or([0..0, 0..0], |direct| [0..direct, direct..len]);
            for (file, part) in files.into_iter().zip(parts) {
                let write = (!part.is_empty()).then(|| (4096 + part.start as u64, bytes[part].to_vec()));
                assert!(file.writes.take() == Vec::from_iter(write), "{len}, {most:?}");
            }
        }
    }

    #[test]
    fn each_obstacle_is_named() {
        for (kind, is_through, block, named) in [
            (None, true, 4096, "Linux"),
            (Some(0x9123_683e), true, 4096, "ext4 or XFS"),
            (Some(EXT4), false, 4096, "WriteMode::Through"),
            (Some(XFS), true, 16 << 10, "4 KiB"),
        ] {
            assert!(obstacle(kind, is_through, block).is_some_and(|why| why.contains(named)));
        }
        assert_eq!([EXT4, XFS].map(|kind| obstacle(Some(kind), true, 4096)), [None; 2]);
    }

    #[test]
    fn a_name_that_leads_to_another_file_is_not_written_to() {
        let [own, other] = [(); 2].map(|()| tempfile::NamedTempFile::new().expect("a file"));
        let direct = DirectWrites { warning: Once::new() };
        assert!(direct.open(other.path(), own.as_file()).is_none());
        assert!(direct.warning.is_completed());
    }
}
