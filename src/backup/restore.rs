//! Restores a backup as a new cluster.
//!
//! [`Verified::found`] creates the data directory of its first member. A node that waits with an empty directory
//! (`join = true`) can become that member too: its new directory is made complete at [`restored_directory`], and
//! [`install_restored`](super::install_restored) puts it in place before the next start. After a crash the node is
//! either blank or complete.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::data_files::{Obstacle, obstacle};
use super::format::BackupInfo;
use super::job::Job;
use super::verify::Verified;
use crate::node::apply::replica_state::ReplicaState;
use crate::node::recover::{NewCluster, RecoverError, SavedState};
use crate::node::start::abstention::beside;
use crate::node::start::foreign_files::foreign_file;
use crate::node::untyped::machine::DynMachine;
use crate::state_machine::{ScratchDir, StateMachine};
use crate::types::ReplicaId;

/// Why a backup cannot be restored, or a restored directory not be put in place.
///
/// A state machine that cannot read a snapshot returns the [`RestoreError`](crate::RestoreError) at the crate's root.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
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
    /// A restored directory waits, but cannot be put in place without a risk to other data. Nothing was changed.
    #[error(
        "{} is not taken up as the data directory, and nothing was changed: {why}. To do without it, move it away",
        .restored.display()
    )]
    Blocked {
        /// The restored directory.
        restored: PathBuf,
        /// The cause, and its cure.
        why: String,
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
    /// If the cluster is the backup's own, or `into` is in use or may hold a store.
    pub fn check(&self, into: &Path, new: &NewCluster) -> Result<(), RestoreError> {
        self.check_place(into, new).map(drop)
    }

    fn check_place(&self, into: &Path, new: &NewCluster) -> Result<PathBuf, RestoreError> {
        let place = self.info.check_restore(into, new)?;
        // The first start replaces the content of the store, and only the caller knows which of the files that is.
        let is_no_store = |name: &str| ScratchDir::is_name(name) || name.ends_with(super::store::SUFFIX);
        if S::INTERNALS.on_disk
            && let Some(file) = foreign_file(into, is_no_store)
        {
            return Err(RecoverError::Exists(into.join(file)).into());
        }
        Ok(place)
    }

    /// Creates `into`, the data directory of a new cluster with one member. It may exist already as an empty mount
    /// point, or as a symbolic link to an empty directory.
    ///
    /// In those two cases the new directory waits within `into`. **Call [`install_restored`](super::install_restored)
    /// after this and before you start the node or open its store.** That call does nothing in other cases, so make it
    /// before every start. A node of the module `server` does so by itself.
    ///
    /// # Errors
    /// Those of [`check`](Self::check), or if the directory cannot be written.
    pub fn found(self, into: &Path, new: &NewCluster) -> Result<ReplicaId, RestoreError> {
        let place = self.check_place(into, new)?;
        self.info.found(&mut ReplicaState::new(self.machine), &place, new, &Job::at_rate(u64::MAX))
    }
}

impl BackupInfo {
    /// [`Verified::check`] for any state machine. Returns the place at which the new directory is to be made.
    pub(crate) fn check_restore(&self, into: &Path, new: &NewCluster) -> Result<PathBuf, RestoreError> {
        let place = new_directory(into)?;
        new.check(self.cluster, &place)?;
        Ok(place)
    }

    /// Creates the directory `place`, which must not exist, from any `state` that this backup was restored into.
    pub(crate) fn found(
        &self,
        state: &mut ReplicaState<dyn DynMachine>,
        place: &Path,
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
        Ok(saved.found_at(state, place, new, &mut move |bytes| job.step(bytes))?)
    }
}

/// The directory that a restore creates to replace the blank `data_dir`: beside it, or within it if it is a mount
/// point or a symbolic link.
pub fn restored_directory(data_dir: &Path) -> PathBuf {
    if stays_in_place(data_dir) { data_dir.join("restored") } else { beside(data_dir, "restored") }
}

/// Where to create the data directory `into`.
fn new_directory(into: &Path) -> Result<PathBuf, RestoreError> {
    if !stays_in_place(into) {
        return Ok(into.to_owned());
    }
    match obstacle(into).map_err(io_error(into))? {
        None => Ok(restored_directory(into)),
        Some(Obstacle::Store(store)) => Err(RecoverError::Exists(store).into()),
        Some(Obstacle::Log(_)) => Err(RecoverError::Exists(into.to_owned()).into()),
    }
}

/// Whether a restore must keep the directory and replace its content. A mount point cannot be renamed, and a directory
/// in the place of a link would be on another disk than the operator has chosen.
fn stays_in_place(dir: &Path) -> bool {
    is_link(dir) && dir.is_dir() || is_mounted(dir)
}

pub(super) fn is_link(path: &Path) -> bool {
    // A trailing slash would follow the link.
    path.components().as_path().is_symlink()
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

pub(super) fn io_error(path: &Path) -> impl FnOnce(io::Error) -> RestoreError + use<> {
    let path = path.to_owned();
    move |source| RestoreError::Io { path, source }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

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
        assert_eq!(new_directory(&link).ok().as_ref(), Some(&link));

        fs::create_dir(dir.path().join("disk")).expect("made");
        for spelling in ["data", "data/", "data/."] {
            let data_dir = dir.path().join(spelling);
            assert_eq!(restored_directory(&data_dir), link.join("restored"), "{spelling}");
            assert_eq!(new_directory(&data_dir).ok(), Some(link.join("restored")), "{spelling}");
        }

        fs::write(link.join("snap-monday.backup"), "a backup").expect("written");
        fs::create_dir_all(link.join("store/lost+found")).expect("made");
        assert_eq!(new_directory(&link).ok(), Some(link.join("restored")));

        // A log that has lost a file may still hold the only copy of commands.
        for name in ["META", "seg-0000000000000001.wal", "snap-0000000000000002-000000000002", "store/ledger.db"] {
            fs::write(link.join(name), "data").expect("written");
            assert_matches!(new_directory(&link), Err(RestoreError::Found(RecoverError::Exists(_))), "{name}");
            fs::remove_file(link.join(name)).expect("removed");
        }
    }
}
