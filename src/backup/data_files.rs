//! Tells the files of a node from all else in its data directory, which a restore must leave alone.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use crate::node::footprint::STORE;
use crate::node::start::founding::{RECOVERED, STRAY};
use crate::node::start::restore::IN_MEMORY_FILE;
use crate::snapshot::{is_unfinished, last_of};
use crate::wal::{HINT_FILE, LOCK_FILE, META_FILE, is_segment, segment_number};

/// Whether a node gives this very name to a file. One that only begins like it is a user's.
pub(super) fn is_node_file(name: &str) -> bool {
    [META_FILE, HINT_FILE, LOCK_FILE, RECOVERED, STRAY, IN_MEMORY_FILE].contains(&name)
        || segment_number(name).is_some()
        || is_snapshot(name)
        || is_unfinished(name)
}

pub(super) fn is_snapshot(name: &str) -> bool {
    last_of(name).is_some()
}

/// The names in a directory, in order. There are none if it does not exist.
pub(super) fn names_in(dir: &Path) -> io::Result<Vec<String>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let names = entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
    let mut names = names.collect::<io::Result<Vec<_>>>()?;
    names.sort();
    Ok(names)
}

/// Data that a restored log in its directory would destroy.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    /// A file of a log, which may hold the only copy of commands even if the log has lost its other files.
    Log(PathBuf),
    /// The directory of a store, whose content the first start would replace.
    Store(PathBuf),
}

/// What keeps a directory from counting as empty. Other files may stay beside a restored log.
pub(super) fn obstacle(dir: &Path) -> io::Result<Option<Obstacle>> {
    let names = names_in(dir)?;
    let is_data = |name: &&String| {
        *name == META_FILE || is_segment(name) || is_snapshot(name) || is_node_file(name) && !dir.join(name).is_file()
    };
    if let Some(name) = names.iter().find(is_data) {
        return Ok(Some(Obstacle::Log(dir.join(name))));
    }

    let store = dir.join(STORE);
    // The store may have a volume of its own.
    let has_data = store.is_dir() && names_in(&store)?.iter().any(|name| name != "lost+found");
    Ok(has_data.then_some(Obstacle::Store(store)))
}
