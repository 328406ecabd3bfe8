//! Puts a restored directory in the place of a blank log.
//!
//! What the two directories hold is decided once, under their locks and before anything is changed. Then the files of
//! the blank log are deleted, and those of the restored one are moved in. The data directory itself stays, with all
//! else that it holds, whether it is a plain directory, a link or a mount point.

#[cfg(test)]
mod tests;

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use super::data_files::{Obstacle, is_node_file, is_snapshot, names_in, obstacle};
use super::restore::{RestoreError, io_error, is_link, restored_directory};
use crate::node::recover::{RecoverError, aside, parent};
use crate::node::start::abstention::has_run;
use crate::node::start::founding::{CHECK_STORE, RECOVERED};
use crate::node::start::restore::IN_MEMORY_FILE;
use crate::snapshot::last_of;
use crate::wal::{DirReader, LOCK_FILE, LogIdentity, META_FILE, OpenError, Verified, verify};

/// Marks a restored directory whose files have begun to move. The data directory is no longer as it was judged then.
const BEGUN: &str = "TAKING-UP";
/// The mark before it has its name, if [`move_file`] has to copy it.
const BEGUN_COPY: &str = "TAKING-UP.copy";

/// Replaces the blank log in `data_dir` by the restored one that waits at [`restored_directory`], and removes one that
/// a crash left incomplete. Returns whether there was one. Call it before you open the node's store, which would be in
/// the way.
///
/// No other file in `data_dir` is touched, nor is a directory of that name in which a node has run. If `data_dir` is a
/// symbolic link to a member's directory, this does nothing and returns `false`.
///
/// # Errors
/// If a restored log waits, but is damaged, or `data_dir` is in use or holds a member's log, the remains of a log or a
/// store without a log. Nothing is changed then. After an error of the file system, the next call continues.
pub fn install_restored(data_dir: &Path) -> Result<bool, RestoreError> {
    replace_blank(data_dir, None)
}

/// As [`install_restored`]. If the `owner` of the directory is known, a restore for any other node is left alone.
pub(crate) fn replace_blank(data_dir: &Path, owner: Option<LogIdentity>) -> Result<bool, RestoreError> {
    let restored = restored_directory(data_dir);
    let incomplete = aside(&restored);
    if !is_directory(&restored) && !is_directory(&incomplete) {
        return Ok(false);
    }

    let _lock = match lock(data_dir) {
        // The node that runs there may be writing its restored directory.
        Err(OpenError::Locked { .. }) if !is_directory(&restored) => return Ok(false),
        locked => locked.map_err(RecoverError::Open)?,
    };
    let content = Content::of(data_dir)?;
    let is_begun = restored.join(BEGUN).exists();

    if content == Content::Member {
        if is_begun && has_moved(&restored) {
            return run(&removal_of(&restored), data_dir).map(|()| true);
        }
        // A member needs nothing from there, so only a restore that was surely meant for it is a reason not to start.
        // Within a link, the operator may have had that name all along.
        if !is_link(data_dir) && matches!(waiting_restore(&restored, owner), Ok(Some(_))) {
            return Err(RestoreError::NotBlank { restored, data_dir: data_dir.to_owned() });
        }
        return Ok(false);
    }

    let _restored_lock = if is_begun && !data_dir.join(META_FILE).exists() {
        lock(&restored).map_err(RecoverError::Open)?
    } else {
        let Some(waiting) = waiting_restore(&restored, owner)? else {
            return discard(&incomplete).map(|()| false);
        };
        if let Content::Other(obstacle) = content {
            return Err(in_the_way(&restored, &obstacle));
        }
        waiting.lock
    };

    let steps = replacement(data_dir, &restored).map_err(io_error(data_dir))?;
    run(&steps, data_dir).map(|()| true)
}

/// What a data directory holds.
#[derive(Debug, PartialEq, Eq)]
enum Content {
    /// No log and no store, or the log of a node that was never a member. Only the store beside such a log can tell
    /// whether it has data, so the next start asks it.
    Blank,
    /// The log of a member. A damaged log counts too: the start judges it, and may distrust the page cache.
    Member,
    Other(Obstacle),
}

impl Content {
    fn of(dir: &Path) -> Result<Self, RestoreError> {
        let names = names_in(dir).map_err(io_error(dir))?;
        if names.iter().any(|name| name == META_FILE) {
            if names.iter().any(|name| is_snapshot(name)) {
                return Ok(Self::Member);
            }
            match read_log(dir) {
                Ok(log) if log.last.index == 0 => return Ok(Self::Blank),
                Err(OpenError::NoLog { .. }) => {}
                Err(error @ OpenError::Io { .. }) => return Err(RecoverError::Open(error).into()),
                _ => return Ok(Self::Member),
            }
        }
        Ok(obstacle(dir).map_err(io_error(dir))?.map_or(Self::Blank, Self::Other))
    }
}

/// A restored directory that is whole, and in which no node has run.
struct WaitingRestore {
    lock: Option<File>,
}

/// Returns `None` if the directory is someone else's, and refuses it if that cannot be told.
fn waiting_restore(dir: &Path, owner: Option<LogIdentity>) -> Result<Option<WaitingRestore>, RestoreError> {
    if !is_directory(dir) {
        return Ok(None);
    }
    let blocked = |why: String| RestoreError::Blocked { restored: dir.to_owned(), why };
    let names = names_in(dir).map_err(|error| {
        let real = dir.canonicalize().unwrap_or_else(|_| dir.to_owned());
        blocked(format!("it cannot be read ({error}); run `chown -R` on {} for the node's user", real.display()))
    })?;
    if !names.iter().any(|name| name == META_FILE) || has_run(dir) {
        return Ok(None);
    }

    let lock = lock(dir).map_err(|error| blocked(error.to_string()))?;
    let is_whole = |log: &Verified| names.iter().any(|name| last_of(name) == Some(log.start));
    let log = match read_log(dir) {
        Err(error @ (OpenError::Io { .. } | OpenError::Version { .. })) => return Err(blocked(error.to_string())),
        log => log.ok().filter(is_whole),
    };
    let Some(log) = log else {
        let why = "it is damaged or lacks files; if an interrupted start has moved some into the data directory, move \
                   them back, and otherwise restore again";
        return Err(blocked(why.to_owned()));
    };

    if owner.is_some_and(|owner| (owner.cluster, owner.node) != (log.cluster, log.node)) {
        tracing::warn!(
            place = %dir.display(),
            "this restored directory is for node {} of cluster {}, so only a node with that id and that cluster's name \
             or certificates takes it up",
            log.node,
            log.cluster
        );
        return Ok(None);
    }
    match foreign_entry(dir, &names) {
        Some(name) => Err(blocked(format!("no restore has written {name} there; move that out of it"))),
        None => Ok(Some(WaitingRestore { lock })),
    }
}

fn foreign_entry<'a>(dir: &Path, names: &'a [String]) -> Option<&'a String> {
    let is_own = |name: &str| is_node_file(name) || [BEGUN, BEGUN_COPY].contains(&name);
    names.iter().find(|name| !is_own(name) || !dir.join(name).is_file())
}

/// Whether the log of a restored directory has moved. META goes last, and a crash after its copy leaves it in both.
fn has_moved(restored: &Path) -> bool {
    let is_left = |name: &String| is_node_file(name) && name != META_FILE && name != LOCK_FILE;
    names_in(restored).is_ok_and(|names| !names.iter().any(is_left))
}

fn in_the_way(restored: &Path, obstacle: &Obstacle) -> RestoreError {
    let why = match obstacle {
        Obstacle::Log(file) => format!("{} may be what is left of another log; move its files away", file.display()),
        Obstacle::Store(store) => format!(
            "it would replace the data in {}; move that away, and do not open the store before `install_restored`",
            store.display()
        ),
    };
    RestoreError::Blocked { restored: restored.to_owned(), why }
}

/// Removes what an interrupted restore has written, if the directory holds nothing else and no restore still writes it.
fn discard(dir: &Path) -> Result<(), RestoreError> {
    if !is_directory(dir) {
        return Ok(());
    }
    let (Ok(_lock), Ok(names)) = (lock(dir), names_in(dir)) else {
        return Ok(());
    };
    if foreign_entry(dir, &names).is_some() || has_run(dir) {
        return Ok(());
    }

    let files = names.iter().map(|name| Step::Remove(dir.join(name)));
    run(&Vec::from_iter(files.chain([Step::RemoveDirectory(dir.to_owned())])), dir)
}

/// A change to the file system.
#[derive(Debug)]
enum Step {
    MakeDirectory(PathBuf),
    Create(PathBuf),
    Move(PathBuf, PathBuf),
    Remove(PathBuf),
    RemoveDirectory(PathBuf),
}

/// The steps that are left to replace the blank log in `data_dir`. After a crash at any of them, these are the rest.
fn replacement(data_dir: &Path, restored: &Path) -> io::Result<Vec<Step>> {
    let old = names_in(data_dir)?;
    let mut new = names_in(restored)?;
    let has_old = |name: &str| old.iter().any(|old| old == name);
    let mut steps = Vec::new();

    if !data_dir.exists() {
        steps.push(Step::MakeDirectory(data_dir.to_owned()));
    }
    if has_old(META_FILE) && !has_old(IN_MEMORY_FILE) {
        steps.push(Step::Create(data_dir.join(CHECK_STORE)));
    }
    // One rename ends the blank log and sets the mark, so that its remains are never taken for those of a member.
    let begun = restored.join(BEGUN);
    if has_old(META_FILE) {
        steps.push(Step::Move(data_dir.join(META_FILE), begun));
    } else if !begun.exists() {
        steps.push(Step::Create(begun));
    }

    // The snapshot moves first. As long as it has not, no file in the data directory is one of the restored log.
    if new.iter().any(|name| is_snapshot(name)) {
        let kept = [META_FILE, LOCK_FILE, RECOVERED];
        let blank = old.iter().filter(|name| is_node_file(name) && !kept.contains(&name.as_str()));
        steps.extend(blank.map(|name| Step::Remove(data_dir.join(name))));
    }

    // The lock that we hold must stay in place, and the log exists once META has arrived.
    new.retain(|name| is_node_file(name) && !(name == LOCK_FILE && has_old(LOCK_FILE)));
    new.sort_by_key(|name| (name == META_FILE, !is_snapshot(name)));
    steps.extend(new.iter().map(|name| Step::Move(restored.join(name), data_dir.join(name))));
    steps.extend(removal_of(restored));
    Ok(steps)
}

/// The steps that remove a restored directory whose log has moved.
fn removal_of(restored: &Path) -> [Step; 5] {
    [
        Step::Remove(restored.join(META_FILE)),
        Step::Remove(restored.join(BEGUN_COPY)),
        Step::Remove(restored.join(LOCK_FILE)),
        Step::Remove(restored.join(BEGUN)),
        Step::RemoveDirectory(restored.to_owned()),
    ]
}

fn run(steps: &[Step], place: &Path) -> Result<(), RestoreError> {
    steps.iter().try_for_each(Step::run).map_err(io_error(place))
}

impl Step {
    /// Makes the change durable, so that no crash keeps a later one without it.
    fn run(&self) -> io::Result<()> {
        let (Self::MakeDirectory(path)
        | Self::Create(path)
        | Self::Move(_, path)
        | Self::Remove(path)
        | Self::RemoveDirectory(path)) = self;

        match self {
            Self::MakeDirectory(_) => DirBuilder::new().mode(0o700).create(path)?,
            Self::Create(_) => drop(File::create(path)?),
            Self::Move(from, _) => move_file(from, path).and_then(|()| sync_name(from))?,
            Self::Remove(_) if !path.try_exists()? => {}
            Self::Remove(_) => fs::remove_file(path)?,
            Self::RemoveDirectory(_) => fs::remove_dir(path)?,
        }
        sync_name(path)
    }
}

/// A directory with a project quota of its own looks like any other, but no file can be renamed into it.
fn move_file(from: &Path, to: &Path) -> io::Result<()> {
    match fs::rename(from, to) {
        Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {}
        renamed => return renamed,
    }

    let copy = to.with_added_extension("copy");
    fs::copy(from, &copy)?;
    File::open(&copy)?.sync_all()?;
    fs::rename(&copy, to)?;
    sync_name(to)?;
    fs::remove_file(from)
}

fn sync_name(path: &Path) -> io::Result<()> {
    File::open(parent(path))?.sync_all()
}

/// A link is none, since no restore makes one.
fn is_directory(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir())
}

/// Takes the lock of a directory, unless it has none yet.
fn lock(dir: &Path) -> Result<Option<File>, OpenError> {
    if dir.join(LOCK_FILE).exists() { DirReader::open(dir)?.lock().map(Some) } else { Ok(None) }
}

fn read_log(dir: &Path) -> Result<Verified, OpenError> {
    verify(&DirReader::open(dir)?, false)
}
