//! Directories for stores that are needed only while a backup, or the store itself, is checked.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

const PREFIX: &str = "scratch-store-";

/// A directory that is removed when this is dropped.
pub(crate) struct ScratchDir {
    pub(crate) path: PathBuf,
    /// Tells a directory that is in use from one that a killed process left.
    _lock: File,
}

impl ScratchDir {
    /// Whether a directory has the name of a scratch directory.
    pub(crate) fn is_name(name: &str) -> bool {
        name.starts_with(PREFIX)
    }

    /// Creates an empty directory in `parent`, and removes those that no process uses.
    pub(crate) fn new(parent: &Path) -> io::Result<Self> {
        fs::create_dir_all(parent)?;
        // Keeps others from removing the new directory before it is locked.
        let turn = File::open(parent)?;
        turn.lock()?;

        for entry in fs::read_dir(parent)? {
            let entry = entry?;
            let is_scratch = Self::is_name(&entry.file_name().to_string_lossy());
            if is_scratch && File::open(entry.path()).is_ok_and(|dir| dir.try_lock().is_ok()) {
                // The directory may belong to another user.
                let _ = fs::remove_dir_all(entry.path());
            }
        }

        let mut paths = (1u64..).map(|number| parent.join(format!("{PREFIX}{number}")));
        let path = paths.find(|path| !path.exists()).expect("a number is free");
        // The store holds the whole state, and the parent may be a shared temporary directory.
        DirBuilder::new().mode(0o700).create(&path)?;
        let lock = File::open(&path)?;
        lock.lock()?;
        Ok(Self { path, _lock: lock })
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        // If this fails, the next scratch directory removes it.
        let _ = fs::remove_dir_all(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn only_the_owner_can_enter_the_directory_and_its_parent_keeps_its_mode() {
        let parent = tempfile::tempdir().expect("a directory");
        fs::set_permissions(&parent, PermissionsExt::from_mode(0o755)).expect("set");
        let scratch = ScratchDir::new(parent.path()).expect("made");
        let mode = |path: &Path| fs::metadata(path).expect("it exists").permissions().mode() & 0o777;
        assert_eq!([mode(&scratch.path), mode(parent.path())], [0o700, 0o755]);
    }

    #[test]
    fn only_directories_in_use_and_other_files_stay() {
        let parent = tempfile::tempdir().expect("a directory");
        let names = || {
            let entries = fs::read_dir(&parent).expect("readable");
            let mut names: Vec<_> = entries.map(|entry| entry.expect("entry").file_name()).collect();
            names.sort();
            names
        };
        fs::create_dir_all(parent.path().join("scratch-store-7/left")).expect("made");
        fs::write(parent.path().join("nightly"), "").expect("written");
        let both = [(); 2].map(|()| ScratchDir::new(parent.path()).expect("made"));
        fs::write(both[0].path.join("db"), "").expect("written");
        assert_eq!(names(), ["nightly", "scratch-store-1", "scratch-store-2"]);
        drop(both);
        assert_eq!(names(), ["nightly"]);
    }
}
