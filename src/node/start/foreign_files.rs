//! Warns of a new log beside other files, which may be the data that a service has brought from another Raft library.

use std::fs::{self, DirEntry};
use std::path::Path;

use crate::node::footprint::STORE;
use crate::os::mounts::MountPoints;
use crate::types::NodeId;
use crate::wal::{HISTORY_DIR, LOCK_FILE, META_FILE};

/// Call it before the log is opened. The directory has a log from then on, so the warning comes once.
pub(super) fn warn_of_foreign_files(node: NodeId, dir: &Path, has_store: bool) {
    if let Some(file) = foreign_file(dir, |name| has_store && name == STORE) {
        tracing::warn!(
            node,
            place = %dir.display(),
            file,
            "this node begins an empty log beside files that are no part of it, and does not read them; if they are \
             the data of another Raft library, see docs/guide/from-openraft.md for how to bring that along"
        );
    }
}

/// The first name in a directory without a log that may hold data of another program, and is not known to the caller.
pub(crate) fn foreign_file(dir: &Path, is_known: impl Fn(&str) -> bool) -> Option<String> {
    if dir.join(META_FILE).exists() {
        return None;
    }
    // Without the table, any entry could be a mount.
    let mounts = MountPoints::read()?;
    let is_own = |name: &str| [LOCK_FILE, HISTORY_DIR].contains(&name) || is_known(name);
    let name = |entry: &DirEntry| entry.file_name().to_string_lossy().into_owned();
    let mut entries = Vec::from_iter(fs::read_dir(dir.canonicalize().ok()?).ok()?.flatten());
    // Volumes bring hidden files of their own.
    entries.retain(|entry| !is_own(&name(entry)) && !name(entry).starts_with('.'));
    entries.sort_by_cached_key(name);
    entries.into_iter().find(|entry| holds_data(entry, &mounts)).as_ref().map(name)
}

/// A socket holds none. Nor does an empty directory, such as `lost+found` or a new one for backups. A mount or a link
/// is not opened, since it may lead to a share that hangs.
fn holds_data(entry: &DirEntry, mounts: &MountPoints) -> bool {
    let path = entry.path();
    let has_entries = || fs::read_dir(&path).is_ok_and(|mut entries| entries.next().is_some());
    // On some file systems, even the question for the type reaches the mount.
    !mounts.contains(&path) && entry.file_type().is_ok_and(|kind| kind.is_file() || kind.is_dir() && has_entries())
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn a_mount_is_not_opened() {
        let mut entries = fs::read_dir("/").expect("listed").flatten();
        let mount = entries.find(|entry| entry.file_name() == "proc").expect("mounted");
        assert!(!holds_data(&mount, &MountPoints::read().expect("a table")));
    }

    #[test]
    fn only_data_of_others_beside_a_new_log_is_named() {
        let folder = tempfile::tempdir().expect("a folder");
        let dir = folder.path();
        let is_store = |name: &str| name == STORE;
        let write = |name| fs::write(dir.join(name), "data").expect("written");
        for name in ["lost+found", "store", "entries"] {
            fs::create_dir(dir.join(name)).expect("made");
        }
        let _socket = UnixListener::bind(dir.join("operator.sock")).expect("bound");
        for name in [LOCK_FILE, ".snapshot", "store/map"] {
            write(name);
        }
        std::os::unix::fs::symlink("store", dir.join("backups")).expect("linked");

        assert_eq!(foreign_file(dir, is_store), None);
        assert_eq!(foreign_file(dir, |_| false).as_deref(), Some("store"));

        write("entries/1");
        assert_eq!(foreign_file(dir, is_store).as_deref(), Some("entries"));

        write(META_FILE);
        assert_eq!(foreign_file(dir, is_store), None);
    }
}
