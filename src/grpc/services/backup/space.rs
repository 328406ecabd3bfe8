//! Keeps backups from taking the disk space that the log and the store need, and says what a backup lacks.
//!
//! Every backup stops at the small reserve of the disk. An automatic one also leaves all that the log may come to need.
//! The log takes space a segment at a time, so that rule deletes or refuses no backup for less than a segment.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use tonic::{Code, Status};

use crate::backup::{BackupError, BackupId, BackupStore, Job, Listed, Series};
use crate::node::footprint::{Footprint, STORE};
use crate::snapshot::{reserve, takes_reserve};
use crate::wal::DiskRoom;

use super::errors::full;

/// No file takes less.
const BLOCK: u64 = 4096;
/// An error names this many of the backups that only an operator deletes.
const NAMED: usize = 3;

/// Why a backup is made.
#[derive(Clone, Copy)]
pub(super) enum Trigger {
    Call,
    /// The backup is automatic, so it has to leave the log its space.
    Schedule,
}

/// The file system of a node's backups, which its log may share. All calls block.
#[derive(Clone)]
pub(super) struct Disk {
    pub(super) store: Arc<BackupStore>,
    pub(super) series: Series,
    pub(super) log: Footprint,
}

impl Disk {
    /// Deletes this cluster's oldest automatic backups, but not its newest, until the log has its reserve.
    pub(super) fn relieve_log(&self) {
        let mut lacking = self.lacking();
        if lacking < self.log.segment_bytes {
            return;
        }
        let dispensable = self.dispensable();
        if total(&dispensable) < self.log.segment_bytes {
            return;
        }

        for Listed { id, size, .. } in dispensable {
            match self.store.delete(&id) {
                Ok(()) => {
                    tracing::warn!(snapshot = %id, "an old backup was removed early, because the log needs the space");
                }
                // Another node that shares the directory was faster.
                Err(BackupError::NotFound(_)) => {}
                Err(error) => return tracing::warn!(%error, "an old backup was not removed"),
            }
            lacking = lacking.saturating_sub(size);
            if lacking == 0 {
                break;
            }
        }
    }

    /// The job of a requested backup, check or upload, of which `present` bytes are on the disk already.
    pub(super) fn sparing_the_reserve(&self, job: &Job, present: u64) -> Job {
        job.within(self.leaves_reserve(present))
    }

    /// Tells from the written bytes whether a job that begins now still leaves the reserve of the disk.
    fn leaves_reserve(&self, present: u64) -> impl Fn(u64) -> bool + use<> {
        let disk = self.clone();
        let is_needed = self.holds(&self.log.dir) || self.holds(&self.log.dir.join(STORE));
        // Only the free space shows what a temporary store takes.
        let before = self.usable_room().filter(|_| self.log.on_disk).map_or(0, |room| room.free);
        move |written| {
            !is_needed
                || disk.usable_room().is_none_or(|room| {
                    let taken = written.max(before.saturating_sub(room.free));
                    !takes_reserve(room, present.saturating_add(taken))
                })
        }
    }

    /// The job of an automatic backup, which fails before it takes a segment from the log's reserve.
    pub(super) fn sparing_the_log(&self, job: &Job, id: &BackupId) -> Job {
        let disk = self.clone();
        let segment = self.log.segment_bytes;
        let room = self.free().unwrap_or(0) + total(&self.dispensable()) + segment;
        // Older backups give way neither to an unconfirmed one, nor to one that would fail even without them.
        let may_delete = !id.is_unconfirmed() && self.reserve() + self.expected_bytes() < room;
        let leaves_reserve = self.leaves_reserve(0);
        job.within(move |written| {
            if may_delete {
                disk.relieve_log();
            }
            (written < segment || disk.lacking() < segment) && leaves_reserve(written)
        })
    }

    /// Adds the needed and the free bytes to the failure of a backup's `job`, if it lacked space.
    pub(super) fn explain(&self, failure: Status, job: &Job, trigger: Trigger, lacks_space: bool) -> Status {
        let needed = self.expected_bytes().max(job.written());
        if lacks_space {
            return self.too_full(needed, job, trigger);
        }
        // A temporary store reports a full disk in its own words. This is a guess, so those words are passed on.
        let store_lacks_space = self.log.on_disk
            && matches!(failure.code(), Code::Internal | Code::DataLoss)
            && self.free().is_some_and(|free| free < needed);
        if !store_lacks_space {
            return failure;
        }
        let guess = self.too_full(needed, job, trigger);
        full(format!("{}. The check failed with: {}", guess.message(), failure.message()))
    }

    /// The status of a backup of `needed` bytes that does not fit, or whose `job` was stopped at a reserve.
    pub(super) fn too_full(&self, needed: u64, job: &Job, trigger: Trigger) -> Status {
        let room = self.room().unwrap_or_default();
        let needed = needed.max(BLOCK);
        let was_stopped = job.go_on().is_err_and(|error| error.kind() == io::ErrorKind::StorageFull);
        let needs = match trigger {
            _ if !was_stopped => format!("needs about {needed} bytes"),
            Trigger::Schedule => {
                format!("needs about {needed} bytes and the log {}", self.reserve())
            }
            Trigger::Call => {
                format!("was stopped, since it must leave up to {} bytes to the running node", reserve(room))
            }
        };
        let dir = self.store.dir().to_owned();
        let mut text = format!("{}. The backup {needs}, and {} are free", BackupError::Full { dir }, room.free);

        let mut others = self.backups();
        others.retain(|backup| !self.series.includes(backup));
        if !others.is_empty() {
            let names = Vec::from_iter(others.iter().take(NAMED).map(|backup| backup.id.as_str()));
            let bytes = total(&others);
            let names = names.join(", ");
            text += &format!(". Backups that this node never deletes take {bytes} bytes: {names}");
            if others.len() > NAMED {
                text += &format!(" and {} more", others.len() - NAMED);
            }
            text += ". Delete those that you no longer need with `backup delete NAME`, or move them away";
        }

        full(text)
    }

    /// The bytes by which the free space falls short of the log's reserve.
    fn lacking(&self) -> u64 {
        let lacking = |free| self.reserve().saturating_sub(free);
        self.free().map_or(0, lacking)
    }

    /// The free bytes that the log needs; 0 if it is on another file system.
    fn reserve(&self) -> u64 {
        if !self.holds(&self.log.dir) {
            return 0;
        }
        let used = self.log_files(|name| is_snapshot(name) || name.ends_with(".wal"));
        self.log.reserve(used.sum(), self.state_bytes())
    }

    /// Whether `dir` is on this file system.
    fn holds(&self, dir: &Path) -> bool {
        let device = |dir: &Path| fs::metadata(dir).map(|metadata| metadata.dev()).ok();
        device(dir).is_some_and(|other| device(self.store.dir()) == Some(other))
    }

    /// What a backup takes while it is made: the plain state, beside the compressed one or a temporary store.
    fn expected_bytes(&self) -> u64 {
        let state = self.state_bytes();
        if self.log.on_disk {
            return 2 * state;
        }
        state + self.newest().map_or(0, |backup| backup.size.min(state))
    }

    /// The size of a snapshot. Before the first one, and for a store, only a backup shows it.
    fn state_bytes(&self) -> u64 {
        let snapshot = self.log_files(is_snapshot).max();
        let backup = || self.store.state_bytes(&self.newest()?.id).ok();
        let known = snapshot.filter(|_| !self.log.on_disk).or_else(backup);
        known.unwrap_or(0)
    }

    fn newest(&self) -> Option<Listed> {
        self.backups()
            .into_iter()
            .filter(|backup| backup.info.cluster == self.series.cluster)
            .max_by_key(|backup| backup.info.applied.index)
    }

    /// A directory that cannot be read seems empty here. Writing a backup reports it.
    fn backups(&self) -> Vec<Listed> {
        self.store.list().unwrap_or_default().whole
    }

    fn dispensable(&self) -> Vec<Listed> {
        self.series.dispensable(&self.store).unwrap_or_default()
    }

    pub(super) fn free(&self) -> Option<u64> {
        self.room().map(|room| room.free)
    }

    fn usable_room(&self) -> Option<DiskRoom> {
        let free = crate::os::usable_bytes(&fs::File::open(self.store.dir()).ok()?)?;
        Some(DiskRoom { free, ..self.room()? })
    }

    fn room(&self) -> Option<DiskRoom> {
        let disk = rustix::fs::statvfs(self.store.dir()).ok()?;
        Some(DiskRoom {
            free: disk.f_bavail.saturating_mul(disk.f_frsize),
            size: disk.f_blocks.saturating_mul(disk.f_frsize),
        })
    }

    /// The disk space of each file in the data directory whose name is `wanted`.
    fn log_files(&self, wanted: fn(&str) -> bool) -> impl Iterator<Item = u64> {
        let entries = fs::read_dir(&self.log.dir).into_iter().flatten().flatten();
        let named = entries.filter(move |entry| entry.file_name().to_str().is_some_and(wanted));
        // A file may have been removed since the directory was read.
        named.filter_map(|entry| Some(entry.metadata().ok()?.blocks() * 512))
    }
}

fn is_snapshot(name: &str) -> bool {
    name.starts_with("snap-")
}

fn total(backups: &[Listed]) -> u64 {
    backups.iter().map(|backup| backup.size).sum()
}
