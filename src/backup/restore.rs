//! Restores a backup as a new cluster.
//!
//! [`Verified::found`] creates the data directory of its first member. A node that waits with an empty directory
//! (`join = true`) can become that member too: its new directory is made complete at [`restored_directory`], and
//! [`take_up`] puts it in place before the next start. After a crash the node is either blank or complete.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::format::BackupInfo;
use super::job::Job;
use super::verify::Verified;
use crate::node::apply::replica_state::ReplicaState;
use crate::node::recover::{NewCluster, RecoverError, SavedState, aside, is_blank};
use crate::node::untyped::machine::DynMachine;
use crate::snapshot::last_of;
use crate::state_machine::StateMachine;
use crate::types::ReplicaId;
use crate::wal::{DirReader, META_FILE, OpenError, is_segment};

/// Why a backup cannot be restored, or a restored directory not be put in place.
///
/// A state machine that cannot read a snapshot returns the [`RestoreError`](crate::RestoreError) at the crate's root.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The new directory cannot be created.
    #[error(transparent)]
    Found(#[from] RecoverError),
    /// The directory to replace is not blank.
    #[error(
        "{} was restored to replace {}, which is not blank: move one of them away",
        .restored.display(), .data_dir.display()
    )]
    NotBlank {
        /// The restored directory.
        restored: PathBuf,
        /// The directory to replace.
        data_dir: PathBuf,
    },
    /// An error of the file system.
    #[error("{}: {source}", .path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The error.
        source: io::Error,
    },
}

/// A blank node on which a backup can be restored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Waiting {
    /// The node's data directory.
    pub data_dir: PathBuf,
    /// `host:port` of its peer listener.
    pub peer_address: String,
    /// The endpoint at which clients reach the member.
    pub client_endpoint: String,
}

impl<S: StateMachine> Verified<S> {
    /// Checks the arguments of [`found`](Self::found). Changes nothing.
    ///
    /// # Errors
    /// If the cluster is the backup's own, or `into` is in use.
    pub fn check(&self, into: &Path, new: &NewCluster) -> Result<(), RestoreError> {
        self.info.check_restore(into, new)
    }

    /// Creates `into`, the data directory of a new cluster with one member. It may exist already as an empty mount
    /// point, or as a symbolic link to an empty directory.
    ///
    /// In those two cases the new directory waits within `into`. **Call [`take_up`] after this and before you start the
    /// node or open its store**, or the node starts blank. That call does nothing in other cases, so make it before
    /// every start. A node of the module `server` does so by itself.
    ///
    /// # Errors
    /// Those of [`check`](Self::check), or if the directory cannot be written.
    pub fn found(self, into: &Path, new: &NewCluster) -> Result<ReplicaId, RestoreError> {
        self.found_for(into, new, &Job::at_rate(u64::MAX))
    }

    /// [`found`](Self::found) at the rate of a job. If that is cancelled, nothing is left behind.
    ///
    /// # Errors
    /// Those of [`found`](Self::found).
    pub fn found_for(self, into: &Path, new: &NewCluster, job: &Job) -> Result<ReplicaId, RestoreError> {
        self.info.found(&mut ReplicaState::new(self.machine), into, new, job)
    }
}

impl BackupInfo {
    /// [`Verified::check`] for any state machine.
    pub(crate) fn check_restore(&self, into: &Path, new: &NewCluster) -> Result<(), RestoreError> {
        Ok(new.check(self.cluster, &new_directory(into))?)
    }

    /// [`Verified::found_for`] for any `state` that this backup was restored into.
    pub(crate) fn found(
        &self,
        state: &mut ReplicaState<dyn DynMachine>,
        into: &Path,
        new: &NewCluster,
        job: &Job,
    ) -> Result<ReplicaId, RestoreError> {
        let saved = SavedState {
            machine: (),
            cluster: self.cluster,
            last: self.applied,
            time_us: self.time_us,
            feature_level: self.feature_level,
        };
        let job = job.clone();
        Ok(saved.found_at(state, &new_directory(into), new, &mut move |bytes| job.step(bytes))?)
    }
}

/// The directory that a restore creates to replace the blank `data_dir`: beside it, or within it if it is a mount
/// point or a symbolic link.
pub fn restored_directory(data_dir: &Path) -> PathBuf {
    if stays_in_place(data_dir) { data_dir.join("restored") } else { beside(data_dir, "restored") }
}

/// Where to create the data directory `into`.
fn new_directory(into: &Path) -> PathBuf {
    if stays_in_place(into) && !has_data(into) { restored_directory(into) } else { into.to_owned() }
}

/// Whether a directory has a log or the remains of one, which a start on the restored log would destroy.
fn has_data(dir: &Path) -> bool {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut names = entries.flat_map(|entry| entry.file_name().into_string());
    names.any(|name| name == META_FILE || is_segment(&name) || last_of(&name).is_some())
}

/// Whether a restore must keep the directory and replace its content. A mount point cannot be renamed, and a directory
/// in the place of a link would be on another disk than the operator has chosen.
fn stays_in_place(dir: &Path) -> bool {
    // A trailing slash would follow the link.
    let is_link = dir.components().as_path().is_symlink();
    is_link && dir.is_dir() || is_mounted(dir)
}

/// Whether a path is a mount point. Bind mounts of the same file system are only known to Linux 5.8 and later.
fn is_mounted(path: &Path) -> bool {
    let Ok(path) = path.canonicalize() else {
        return false;
    };
    if crate::os::is_mount_root(&path) {
        return true;
    }
    let device = |path: &Path| fs::metadata(path).map(|metadata| metadata.dev()).ok();
    path.parent().is_some_and(|parent| device(parent) != device(&path))
}

fn io_error(path: &Path) -> impl FnOnce(io::Error) -> RestoreError + use<> {
    let path = path.to_owned();
    move |source| RestoreError::Io { path, source }
}

/// Puts a restored directory in place of the blank one at `data_dir`, and removes one that a crash left incomplete.
/// Returns whether there was one. Call it before the node starts. `machine` is not used.
///
/// If `data_dir` is a symbolic link to a member's directory, this does nothing and returns `false`.
///
/// # Errors
/// If the directory at `data_dir` is not blank or in use, or on an error of the file system.
pub fn take_up<S: StateMachine>(data_dir: &Path, machine: S) -> Result<bool, RestoreError> {
    drop(machine);
    replace_blank(data_dir)
}

/// [`take_up`] before there is a state machine, whose store may lie in the directory.
pub(crate) fn replace_blank(data_dir: &Path) -> Result<bool, RestoreError> {
    let restored = restored_directory(data_dir);
    let begun = aside(&restored);
    let exists = |path: &Path| path.try_exists().map_err(io_error(path));
    let within = restored.starts_with(data_dir);
    // No restore waits in a member's directory. Within a link, the operator may have had these names all along.
    let is_members_link = || -> Result<bool, RestoreError> {
        Ok(within && exists(&data_dir.join(META_FILE))? && !is_mounted(data_dir) && may_be_member(data_dir)?)
    };

    if begun.is_dir() && !is_in_use(data_dir) && !is_members_link()? {
        fs::remove_dir_all(&begun).map_err(io_error(&begun))?;
    }

    if !exists(&restored)? || restored.is_file() || is_members_link()? {
        return Ok(false);
    }

    let has_log = exists(&data_dir.join(META_FILE))? || (!within && exists(data_dir)?);
    // The blank one was replaced, and a crash left an empty directory behind.
    let is_done = within && !exists(&restored.join(META_FILE))?;
    if is_done && fs::read_dir(&restored).map_err(io_error(&restored))?.next().is_some() {
        // No restore leaves files without a log, so these are the operator's.
        return Ok(false);
    }
    if has_log && !is_blank(data_dir)? && !is_done {
        let data_dir = data_dir.to_owned();
        return Err(RestoreError::NotBlank { restored, data_dir });
    }

    if within {
        replace_content(data_dir, &restored).map_err(io_error(data_dir))?;
        return Ok(true);
    }

    if exists(data_dir)? {
        let kept = beside(data_dir, "blank");
        if exists(&kept)? {
            // A blank directory holds nothing but the identity of a replica that was never a member.
            fs::remove_dir_all(&kept).map_err(io_error(&kept))?;
        }
        fs::rename(data_dir, &kept).map_err(io_error(data_dir))?;
    }
    fs::rename(&restored, data_dir).map_err(io_error(&restored))?;

    let parent = match data_dir.parent() {
        Some(parent) if parent != Path::new("") => parent,
        _ => Path::new("."),
    };
    sync_dir(parent).map_err(io_error(parent))?;
    Ok(true)
}

/// A damaged log is left for the start to judge, which may have been told to distrust the page cache.
fn may_be_member(data_dir: &Path) -> Result<bool, RecoverError> {
    match is_blank(data_dir) {
        Err(RecoverError::Damaged(_)) => Ok(true),
        blank => blank.map(|blank| !blank),
    }
}

/// Replaces the blank log in `data_dir` by that in `restored`, a directory within it. Each step is durable before the
/// next, and a call after a crash continues: the old META is removed after all else of the blank log, and the new one
/// arrives after all else of the new log.
fn replace_content(data_dir: &Path, restored: &Path) -> io::Result<()> {
    let old = data_dir.join(META_FILE);
    let new = restored.join(META_FILE);
    if !new.try_exists()? {
        return fs::remove_dir_all(restored);
    }

    if old.try_exists()? {
        for entry in fs::read_dir(data_dir)? {
            let entry = entry?;
            // A blank log has no complete snapshot, so other names with "snap-" may be the operator's backups.
            let prefixes = ["seg-", "pool-", "snap-receiving-", "HINT"];
            let name = entry.file_name().into_string().unwrap_or_default();
            if prefixes.iter().any(|prefix| name.starts_with(prefix)) {
                fs::remove_file(entry.path())?;
            }
        }
        sync_dir(data_dir)?;
        fs::remove_file(&old)?;
        sync_dir(data_dir)?;
    }

    for entry in fs::read_dir(restored)? {
        let name = entry?.file_name();
        if name != META_FILE {
            fs::rename(restored.join(&name), data_dir.join(&name))?;
        }
    }
    sync_dir(data_dir)?;

    fs::rename(&new, &old)?;
    sync_dir(data_dir)?;
    fs::remove_dir_all(restored)
}

fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Whether a node runs there, which may be creating the directory that replaces its own.
fn is_in_use(data_dir: &Path) -> bool {
    let locked = DirReader::open(data_dir).and_then(|dir| dir.lock().map(drop));
    matches!(locked, Err(OpenError::Locked { .. }))
}

fn beside(path: &Path, what: &str) -> PathBuf {
    // Without a trailing slash.
    let mut name = path.components().as_path().as_os_str().to_owned();
    name.push(".");
    name.push(what);
    name.into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::FEATURES;
    use crate::types::{ClusterId, LogId};

    #[test]
    fn a_mount_point_is_told_from_a_directory() {
        let dir = tempfile::tempdir().expect("directory");
        let data = dir.path().join("data");
        fs::create_dir(&data).expect("made");
        assert!(is_mounted(Path::new("/proc")) && !is_mounted(&data));
        assert_eq!(restored_directory(&data), dir.path().join("data.restored"));
        let within = Path::new("/proc/restored");
        assert_eq!(restored_directory(Path::new("/proc")), within);
    }

    #[test]
    fn a_link_to_a_directory_is_restored_into() {
        let dir = tempfile::tempdir().expect("directory");
        let link = dir.path().join("data");
        std::os::unix::fs::symlink("disk", &link).expect("linked");
        // The disk may not be mounted yet, so a link that leads nowhere is refused like any name that is taken.
        assert_eq!(new_directory(&link), link);

        fs::create_dir(dir.path().join("disk")).expect("made");
        for spelling in ["data", "data/", "data/."] {
            let data_dir = dir.path().join(spelling);
            assert_eq!(restored_directory(&data_dir), link.join("restored"), "{spelling}");
            assert_eq!(new_directory(&data_dir), link.join("restored"), "{spelling}");
        }

        fs::write(link.join("snap-monday.backup"), "a backup").expect("written");
        assert_eq!(new_directory(&link), link.join("restored"));

        // A log that has lost a file may still hold the only copy of commands.
        for name in [META_FILE, "seg-0000000000000001.wal", "snap-0000000000000002-000000000002"] {
            fs::write(link.join(name), "data").expect("written");
            assert_eq!(new_directory(&link), link, "{name}");
            fs::remove_file(link.join(name)).expect("removed");
        }
    }

    #[test]
    fn a_start_removes_a_directory_named_restored_only_if_it_is_empty() {
        let dir = tempfile::tempdir().expect("directory");
        let link = dir.path().join("data");
        let notes = dir.path().join("disk/restored/notes");
        fs::create_dir_all(&notes).expect("made");
        std::os::unix::fs::symlink("disk", &link).expect("linked");

        assert!(!replace_blank(&link).expect("nothing waits") && notes.exists());
        fs::remove_dir(notes).expect("removed");
        assert!(replace_blank(&link).expect("finished") && !link.join("restored").exists());
    }

    #[test]
    fn a_member_in_a_link_starts_beside_whatever_is_named_restored() {
        let dir = tempfile::tempdir().expect("directory");
        let found = |name: &str| {
            let saved = SavedState {
                machine: crate::RouterStateMachine::new(),
                cluster: ClusterId([1; 16]),
                last: LogId::new(1, 1),
                time_us: 0,
                feature_level: FEATURES.0,
            };
            let peer_address = Some("127.0.0.1:1".to_owned());
            let new = NewCluster { peer_address, ..NewCluster::new(ClusterId([2; 16]), 1) };
            saved.found(dir.path().join(name), &new).expect("founded");
        };
        let link = dir.path().join("data");
        std::os::unix::fs::symlink("disk", &link).expect("linked");
        let restored = link.join("restored");

        fs::create_dir(dir.path().join("disk")).expect("made");
        fs::write(&restored, "on Monday").expect("written");
        fs::write(aside(&restored), "on Sunday").expect("written");
        assert!(!replace_blank(&link).expect("a new node leaves files alone"));

        fs::remove_dir_all(dir.path().join("disk")).expect("removed");
        found("disk");
        fs::write(&restored, "on Monday").expect("written");
        assert!(!replace_blank(&link).expect("a file is left alone"));

        fs::remove_file(&restored).expect("removed");
        found("disk/restored");
        fs::create_dir(aside(&restored)).expect("made");
        assert!(!replace_blank(&link).expect("a rehearsal is left alone") && restored.join(META_FILE).exists());
        assert!(aside(&restored).exists());

        for entry in fs::read_dir(&link).expect("listed").flatten() {
            if entry.file_name().to_str().is_some_and(is_segment) {
                fs::remove_file(entry.path()).expect("removed");
            }
        }
        assert!(matches!(is_blank(&link), Err(RecoverError::Damaged(_))));
        assert!(!replace_blank(&link).expect("the start judges the damage"));
        assert!(restored.join(META_FILE).exists() && aside(&restored).exists());
    }

    /// A mount point cannot be renamed, so a restore replaces its content.
    #[test]
    fn the_log_in_a_mount_point_is_replaced_after_a_crash_at_any_step() {
        let old = ["HINT", "pool-1", "seg-1", "snap-receiving-1.partial", "META"];
        let new = ["HINT", "LOCK", "seg-1", "snap-7", "META"];
        for crash in 0..=old.len() + new.len() {
            let dir = tempfile::tempdir().expect("directory");
            let (data, restored) = (dir.path(), dir.path().join("restored"));
            fs::create_dir(&restored).expect("made");
            fs::create_dir(data.join("lost+found")).expect("made");
            fs::write(data.join("snap-monday.backup"), "new").expect("written");
            for name in old {
                fs::write(data.join(name), "old").expect("written");
            }
            for name in new {
                fs::write(restored.join(name), "new").expect("written");
            }

            for name in &old[..crash.min(old.len())] {
                fs::remove_file(data.join(name)).expect("removed");
            }
            for name in &new[..crash.saturating_sub(old.len())] {
                fs::rename(restored.join(name), data.join(name)).expect("moved");
            }

            replace_content(data, &restored).expect("replaced");

            let names = fs::read_dir(data).expect("names").map(|entry| entry.expect("entry").file_name());
            let mut names: Vec<_> = names.filter(|name| name != "lost+found").collect();
            names.sort();
            assert_eq!(names, ["HINT", "LOCK", "META", "seg-1", "snap-7", "snap-monday.backup"], "{crash}");
            for name in names {
                let text = fs::read_to_string(data.join(name)).expect("read");
                assert_eq!(text, "new", "{crash}");
            }
        }
    }
}
