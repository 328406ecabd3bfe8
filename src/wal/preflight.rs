//! Whether a log could be opened in a directory. Nothing is created or locked, so its node may be running.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::Access;

use super::file_system::FileSystem;
use super::offline::DirReader;
use super::recovery::check_owner;
use super::{LogIdentity, LogOptions, OpenError, legacy, meta};

/// Checks the permissions, the file system and the owner of a data directory, which need not exist yet.
///
/// # Errors
/// Those of opening the log, except for a lock and for damaged segments.
pub fn check_directory(path: &Path, identity: LogIdentity, options: &LogOptions) -> Result<(), OpenError> {
    let place = path.display().to_string();
    let failed = || OpenError::io(format!("using the directory {place}"));
    legacy::refuse(path)?;
    let file_system = check_writable(path).and_then(File::open).and_then(|dir| FileSystem::of(&dir));
    file_system.map_err(failed())?.check(&place, options)?;
    if !path.exists() {
        return Ok(());
    }
    let files = DirReader::open(path)?;
    match meta::read_valid(&files) {
        Ok((slot, _)) => check_owner(&files, &slot, identity),
        Err(OpenError::NoLog { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Why a directory is no place for a new log, if its file system is ephemeral and it is not below `temporary`. The
/// directory need not exist yet. Opening the log reports one that cannot be used at all.
pub(crate) fn ephemeral_refusal(path: &Path, temporary: &Path) -> Option<OpenError> {
    let nearest = check_writable(path).ok()?.canonicalize().ok()?;
    let found = FileSystem::of(&File::open(&nearest).ok()?).ok()?.ephemeral()?.to_owned();
    let is_temporary = temporary.canonicalize().is_ok_and(|temporary| nearest.starts_with(temporary));
    (!is_temporary).then(|| OpenError::UnsupportedFileSystem { directory: path.display().to_string(), found })
}

/// Checks that this process could write to a directory, or create it. Returns the longest part of the path that exists.
///
/// # Errors
/// If that part is no directory, or may not be written.
pub fn check_writable(path: &Path) -> io::Result<PathBuf> {
    let mut nearest = std::path::absolute(path)?;
    while nearest.symlink_metadata().is_err() && nearest.pop() {}
    if !nearest.metadata()?.is_dir() {
        return Err(io::ErrorKind::NotADirectory.into());
    }
    rustix::fs::access(&nearest, Access::WRITE_OK | Access::EXEC_OK)?;
    Ok(nearest)
}
