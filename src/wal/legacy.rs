//! Recognizes the data directory of Conveyor's former node, which used RocksDB, so that a new node does not start
//! there with an empty state.

use std::fs;
use std::path::Path;

use super::error::OpenError;
use super::layout::META_FILE;

/// The former node's database is in `raft-log-ID` under its data directory.
const BELOW: &str = "raft-log-";

/// Refuses a directory with a RocksDB database, unless it also has a log of this program. Ignores a directory that
/// cannot be read.
pub(super) fn refuse(path: &Path) -> Result<(), OpenError> {
    if path.join(META_FILE).exists() {
        return Ok(());
    }
    let below = names(path).filter(|name| name.starts_with(BELOW));
    let mut places = below.map(|name| path.join(name)).chain([path.to_owned()]);
    match places.find(|place| is_rocksdb(place)) {
        Some(place) => Err(OpenError::FormerNode { directory: place.display().to_string() }),
        None => Ok(()),
    }
}

/// Whether a directory has a manifest and the file that names it, as every RocksDB database does.
fn is_rocksdb(path: &Path) -> bool {
    path.join("CURRENT").is_file() && names(path).any(|name| name.starts_with("MANIFEST-"))
}

fn names(path: &Path) -> impl Iterator<Item = String> {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok())
}
