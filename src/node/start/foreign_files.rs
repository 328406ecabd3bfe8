//! Warns of a new log beside other files, which may be the data that a service has brought from another Raft library.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use crate::node::footprint::STORE;
use crate::types::NodeId;
use crate::wal::{LOCK_FILE, META_FILE};

/// How long a start waits to learn what the other entries hold. One of them may be a mount that hangs.
const LOOK_TIMEOUT: Duration = Duration::from_secs(2);

/// Call it before the log is opened. The directory has a log from then on, so the warning comes once.
pub(super) fn warn_of_foreign_files(node: NodeId, dir: &Path, has_store: bool) {
    if let Some(file) = foreign_file(dir, has_store) {
        tracing::warn!(
            node,
            place = %dir.display(),
            file,
            "this node begins an empty log beside files that are no part of it, and does not read them; if they are \
             the data of another Raft library, see docs/from-openraft.md for how to bring that along"
        );
    }
}

/// The first name in a directory without a log that may hold data of another program.
fn foreign_file(dir: &Path, has_store: bool) -> Option<String> {
    if dir.join(META_FILE).exists() {
        return None;
    }
    let is_own = |name: &str| name == LOCK_FILE || has_store && name == STORE;
    let names = fs::read_dir(dir).ok()?.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned());
    // Volumes bring hidden files of their own.
    let foreign = names.filter(|name| !is_own(name) && !name.starts_with('.'));
    let first = first_in_time(foreign.map(|name| dir.join(name)).collect(), holds_data, LOOK_TIMEOUT)?;
    Some(first.file_name()?.to_string_lossy().into_owned())
}

/// The first path by name that passes a `test`, which may never return.
fn first_in_time(mut paths: Vec<PathBuf>, test: fn(&Path) -> bool, timeout: Duration) -> Option<PathBuf> {
    if paths.is_empty() {
        return None;
    }
    paths.sort();
    let (found, answer) = mpsc::channel();
    let look = move || found.send(paths.into_iter().find(|path| test(path)));
    std::thread::Builder::new().name("raft-data-dir".to_owned()).spawn(look).ok()?;
    answer.recv_timeout(timeout).ok()?
}

/// A socket holds none. Nor does an empty directory, such as `lost+found` or a new one for backups.
fn holds_data(path: &Path) -> bool {
    path.is_file() || fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_some())
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn an_entry_that_hangs_is_given_up() {
        let hangs = |_: &Path| {
            std::thread::sleep(Duration::from_secs(30));
            true
        };
        assert_eq!(first_in_time(vec!["backups".into()], hangs, Duration::from_millis(10)), None);
    }

    #[test]
    fn only_data_of_others_beside_a_new_log_is_named() {
        let folder = tempfile::tempdir().expect("a folder");
        let dir = folder.path();
        let write = |name| fs::write(dir.join(name), "data").expect("written");
        for name in ["lost+found", "store", "entries"] {
            fs::create_dir(dir.join(name)).expect("made");
        }
        let _socket = UnixListener::bind(dir.join("operator.sock")).expect("bound");
        for name in [LOCK_FILE, ".snapshot", "store/map"] {
            write(name);
        }
        assert_eq!(foreign_file(dir, true), None);
        assert_eq!(foreign_file(dir, false).as_deref(), Some("store"));
        write("entries/1");
        assert_eq!(foreign_file(dir, true).as_deref(), Some("entries"));
        write(META_FILE);
        assert_eq!(foreign_file(dir, true), None);
    }
}
