//! Keeps automatic backups from taking the disk space that the log needs.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs, io};

use crate::backup::{Automatic, BackupError, BackupStore, Listed};
use crate::node::footprint::Footprint;

/// Backups may always take the free space divided by this, since deleting so little would not help the log.
const NEGLIGIBLE: u64 = 100;

/// Deletes the oldest automatic backups until the log has its reserve, if both share a file system. Without
/// `may_delete` it only checks.
///
/// # Errors
/// `StorageFull` if the log still lacks space, or an error of the file system.
pub(super) fn make_space(store: &BackupStore, log: &Footprint, may_delete: bool) -> io::Result<()> {
    let device = fs::metadata(store.dir())?.dev();
    if !fs::metadata(&log.dir).is_ok_and(|it| it.dev() == device) {
        return Ok(());
    }
    let disk = rustix::fs::statvfs(store.dir())?;
    let free = disk.f_bavail.saturating_mul(disk.f_frsize);
    let backups = sizes(store.dir(), Automatic::is_name)?;
    let snapshots = sizes(&log.dir, |name| name.starts_with("snap-"))?;
    let segments = sizes(&log.dir, |name| name.ends_with(".wal"))?;
    // Before the first snapshot, only a backup shows the size of the state.
    let state = snapshots.iter().max().or(backups.iter().max());
    let used = segments.iter().chain(&snapshots).sum();
    let reserve = log.reserve(used, state.copied().unwrap_or(0));
    let taken = backups
        .iter()
        .sum::<u64>()
        .saturating_sub(free / NEGLIGIBLE);
    let mut lacking = reserve.saturating_sub(free).min(taken);
    if lacking > 0 && may_delete {
        for Listed { id, size, .. } in Automatic::dispensable(store).map_err(io::Error::other)? {
            match store.delete(&id) {
                Ok(()) => {
                    tracing::warn!(snapshot = %id, "an old backup was removed early, because the log needs the space")
                }
                // Another node that shares the directory was faster.
                Err(BackupError::NotFound(_)) => {}
                Err(error) => return Err(io::Error::other(error)),
            }
            lacking = lacking.saturating_sub(size);
            if lacking == 0 {
                break;
            }
        }
    }
    match lacking {
        0 => Ok(()),
        _ => Err(io::ErrorKind::StorageFull.into()),
    }
}

/// The disk space of each file in `dir` whose name is `wanted`.
fn sizes(dir: &Path, wanted: fn(&str) -> bool) -> io::Result<Vec<u64>> {
    let entries = fs::read_dir(dir)?.flatten();
    let named = entries.filter(|it| it.file_name().to_str().is_some_and(wanted));
    // A file may have been removed since the directory was read.
    let found = named.filter_map(|it| it.metadata().ok());
    Ok(found.map(|it| it.blocks() * 512).collect())
}
