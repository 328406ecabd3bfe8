//! `FILE.part`, which holds a download until it is whole.
//!
//! A lock keeps other runs out, but on a share it may not reach other machines. So two runs that do write to one file
//! write the same bytes to the same offsets: only its creator begins a file, and another run continues it only after it
//! has compared that beginning with its own backup.

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, Read, Seek};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use aws_lc_rs::digest::{Context as Hash, SHA256};

use crate::commands::output::note;
use crate::os::naming::{rename_new, sync_names};
use crate::server::failure::{Context, Failure};

/// The first bytes identify a backup, since they include its head with the length and the checksum.
const BEGINNING: usize = 512;
const IN_USE: &str = "another `backup fetch` is writing it; wait for that one, or give another --out";
const CHANGED: &str = "another process has changed or moved it, so this run has saved nothing";

pub(super) struct Part {
    pub(super) file: File,
    pub(super) path: PathBuf,
    /// The first bytes, if another run has written them.
    pub(super) beginning: Option<[u8; BEGINNING]>,
}

impl Part {
    /// Creates the file, or opens what an interrupted run has left.
    pub(super) fn open(out: &Path) -> Result<Self, Failure> {
        let path = out.with_added_extension("part");
        Self::resume_or_create(&path).context(path.display())
    }

    fn resume_or_create(path: &Path) -> io::Result<Self> {
        match Self::lock(path, false) {
            Ok(mut part) => {
                let beginning = part.beginning.insert([0; BEGINNING]);
                if part.file.read_exact_at(beginning, 0).is_ok() {
                    return Ok(part);
                }
                // The file is too short to compare, or lies in a mounted bucket, where no file can be continued.
                fs::remove_file(path)?;
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        Self::lock(path, true)
    }

    fn lock(path: &Path, is_new: bool) -> io::Result<Self> {
        let mut options = File::options();
        // Private, as the state in it may be.
        options.read(true).write(true).mode(0o600);
        let file = match options.create_new(is_new).open(path) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                return Err(io::Error::other(IN_USE));
            }
            file => file?,
        };
        Self::claim(file, path)
    }

    /// Locks a file that was opened as `path`.
    fn claim(file: File, path: &Path) -> io::Result<Self> {
        // Any other error means that the file system has no locks.
        let is_locked = matches!(file.try_lock(), Err(TryLockError::WouldBlock));
        let part = Self { file, path: path.to_owned(), beginning: None };
        if is_locked || !part.has_its_name() {
            return Err(io::Error::other(IN_USE));
        }
        Ok(part)
    }

    /// Closes the file, and opens it for reading only.
    fn reopen(self) -> Result<Self, Failure> {
        let Self { file, path, .. } = self;
        drop(file);
        File::open(&path).and_then(|file| Self::claim(file, &path)).context(path.display())
    }

    fn has_its_name(&self) -> bool {
        let both = (fs::metadata(&self.path), self.file.metadata());
        matches!(both, (Ok(named), Ok(open)) if named.ino() == open.ino())
    }

    /// The length and hash of the file. The next write continues after these bytes.
    pub(super) fn read(&self) -> Result<(u64, Hash), Failure> {
        let mut file = &self.file;
        let mut len = 0;
        let mut hash = Hash::new(&SHA256);
        let mut buffer = vec![0; 256 << 10];
        file.rewind().context(self.path.display())?;
        loop {
            let got = file.read(&mut buffer).context(self.path.display())?;
            if got == 0 {
                return Ok((len, hash));
            }
            hash.update(&buffer[..got]);
            len += got as u64;
        }
    }

    /// An empty part is of no use for another attempt.
    pub(super) fn remove_if_empty(&self) {
        if self.has_its_name() && self.file.metadata().is_ok_and(|part| part.len() == 0) {
            let _ = fs::remove_file(&self.path);
        }
    }

    /// Reads the file back, and gives it the name `out` if it has this hash.
    pub(super) fn finish(mut self, out: &Path, sha256: &[u8]) -> Result<(), Failure> {
        self.file.sync_all().context(self.path.display())?;
        let (len, hash) = match self.read() {
            Ok(read) => read,
            // A mounted bucket reads no file that is open for writing. Elsewhere the file stays open, to keep its lock.
            Err(_) => {
                self = self.reopen()?;
                self.read()?
            }
        };

        let changed = || Err(Failure::new(CHANGED)).context(self.path.display());
        if hash.finish().as_ref() != sha256 || !self.has_its_name() {
            return changed();
        }

        rename_new(&self.path, out).context(out.display())?;
        // The part may have been replaced just now. Inodes cannot tell, since a rename changes them
        // in a mounted bucket.
        if fs::metadata(out).context(out.display())?.len() != len {
            fs::remove_file(out).context(out.display())?;
            return changed();
        }

        // A directory that takes files need not be readable, and some shares cannot sync one.
        if let Err(error) = sync_names(&out.with_file_name("."))
            && error.kind() != ErrorKind::PermissionDenied
        {
            note!("{}: its name may not survive a power cut: {error}", out.display());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    const WHOLE: [u8; 4 * BEGINNING] = [7; 4 * BEGINNING];

    fn begin(len: usize) -> (tempfile::TempDir, PathBuf, Part) {
        let dir = tempfile::tempdir().expect("a directory");
        let out = dir.path().join("copy.snapshot");
        let mut part = Part::open(&out).expect("created");
        part.file.write_all(&WHOLE[..len]).expect("written");
        (dir, out, part)
    }

    fn finish(mut part: Part, from: usize, out: &Path) -> Result<(), Failure> {
        part.file.write_all(&WHOLE[from..]).expect("written");
        part.finish(out, aws_lc_rs::digest::digest(&SHA256, &WHOLE).as_ref())
    }

    #[test]
    fn a_second_run_is_refused_while_the_first_writes() {
        for len in [0, BEGINNING] {
            let (_dir, out, first) = begin(len);
            let refusal = Part::open(&out).err().expect("refused").to_string();
            assert!(refusal.ends_with(IN_USE), "{refusal}");
            finish(first, len, &out).expect("saved");
            assert_eq!(fs::read(&out).expect("there"), WHOLE);
        }
    }

    #[test]
    fn without_locks_only_one_run_succeeds_and_its_file_stays_whole() {
        for (len, is_continued) in [(0, false), (BEGINNING - 1, false), (BEGINNING, true)] {
            let (_dir, out, first) = begin(len);
            first.file.unlock().expect("unlocked");
            let second = Part::open(&out).expect("opened");
            assert_eq!(second.beginning.is_some(), is_continued);
            let from = second.read().expect("read").0 as usize;
            assert_eq!(finish(first, len, &out).is_ok(), is_continued);
            assert_eq!(out.exists(), is_continued);
            assert_eq!(finish(second, from, &out).is_ok(), !is_continued);
            assert_eq!(fs::read(&out).expect("there"), WHOLE);
        }
    }

    #[test]
    fn a_part_that_cannot_be_read_while_it_is_written_is_checked_afterwards() {
        for (from, is_whole) in [(0, true), (1, false)] {
            let (_dir, out, mut part) = begin(0);
            let write_only = File::options().write(true).open(&part.path);
            part.file = write_only.expect("opened");
            part.file.try_lock().expect("locked");
            assert_eq!(finish(part, from, &out).is_ok(), is_whole);
            assert_eq!(fs::read(&out).ok(), is_whole.then(|| WHOLE.to_vec()));
        }
    }

    #[test]
    fn a_part_that_another_program_has_changed_gets_no_name() {
        let (_dir, out, part) = begin(BEGINNING);
        fs::write(&part.path, "other").expect("written");
        finish(part, BEGINNING, &out).expect_err("it is damaged");
        assert!(!out.exists());
    }
}
