//! Directories for stores that are needed only while a backup, or the store itself, is checked.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

const PREFIX: &str = "scratch-store-";

/// A directory that is removed when this is dropped.
pub(crate) struct ScratchDir {
    pub(crate) path: PathBuf,
    /// Tells a directory that is in use from one that a killed process left.
    _lock: File,
}

impl ScratchDir {
    /// Creates an empty directory in `parent`, and removes those that no process uses.
    pub(crate) fn new(parent: &Path) -> io::Result<Self> {
        fs::create_dir_all(parent)?;
        // Keeps others from removing the new directory before it is locked.
        let turn = File::open(parent)?;
        turn.lock()?;

        for entry in fs::read_dir(parent)? {
            let entry = entry?;
            let is_scratch = entry.file_name().to_string_lossy().starts_with(PREFIX);
            if is_scratch && File::open(entry.path()).is_ok_and(|dir| dir.try_lock().is_ok()) {
                // The directory may belong to another user.
                let _ = fs::remove_dir_all(entry.path());
            }
        }

        let mut paths = (1u64..).map(|number| parent.join(format!("{PREFIX}{number}")));
        let path = paths.find(|path| !path.exists()).expect("a number is free");
        fs::create_dir(&path)?;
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
    use super::*;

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
