//! The schedule of automatic backups, and how many are kept.
//!
//! Members that share a directory share the schedule too: one backup is due for all of them.

use std::time::{Duration, SystemTime};

use super::error::BackupError;
use super::id::BackupId;
use super::listing::Listed;
use super::store::BackupStore;
use crate::types::{ClusterId, LogIndex, Micros};

const PREFIX: &str = "auto-";

/// The schedule of automatic backups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Automatic {
    /// Time between two backups.
    pub every: Duration,
    /// Number of automatic backups that are kept, the newest.
    pub keep: usize,
}

/// The newest automatic backup, and the next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Due {
    /// When the newest backup was written.
    pub newest: Option<SystemTime>,
    /// When the next is due, possibly in the past; none while the state is unchanged.
    pub next: Option<SystemTime>,
}

impl Automatic {
    /// The name of an automatic backup. Names sort by age.
    ///
    /// # Errors
    /// Never, for the log time of any clock.
    pub fn name(index: LogIndex, time_us: Micros) -> Result<BackupId, super::BackupIdError> {
        format!("{PREFIX}{:015}-index-{index}", time_us / 1000).parse()
    }

    /// When the next backup is due, with the state now at `index`.
    ///
    /// # Errors
    /// If the directory cannot be read.
    pub fn due(
        &self,
        store: &BackupStore,
        index: LogIndex,
        now: SystemTime,
    ) -> Result<Due, BackupError> {
        self.due_after(&own(store)?, store, index, now)
    }

    /// [`due`](Self::due), counting only backups of this cluster. A restored cluster continues the indexes of the old
    /// one, whose later backups may be in the same directory.
    ///
    /// # Errors
    /// If the directory cannot be read.
    pub fn due_in(
        &self,
        store: &BackupStore,
        cluster: ClusterId,
        index: LogIndex,
        now: SystemTime,
    ) -> Result<Due, BackupError> {
        let mut own = own(store)?;
        own.retain(|one| one.info.cluster == cluster);
        self.due_after(&own, store, index, now)
    }

    fn due_after(
        &self,
        own: &[Listed],
        store: &BackupStore,
        index: LogIndex,
        now: SystemTime,
    ) -> Result<Due, BackupError> {
        let newest = own.iter().max_by_key(|one| one.info.applied.index);
        let Some(newest) = newest else {
            return Ok(Due {
                newest: None,
                next: (index > 0).then_some(now),
            });
        };
        let written = store.written(&newest.id)?;
        let next = match written <= now {
            true => written + self.every,
            // After the clock was set back, an extra backup is better than none.
            false => now,
        };
        Ok(Due {
            newest: Some(written),
            next: (newest.info.applied.index < index).then_some(next),
        })
    }

    /// Deletes the oldest automatic backups beyond [`keep`](Self::keep), and returns them. Others stay.
    ///
    /// # Errors
    /// If the directory cannot be read, or on an error of the file system.
    pub fn prune(&self, store: &BackupStore) -> Result<Vec<BackupId>, BackupError> {
        let mut deleted = Vec::new();
        for id in outdated(own(store)?, self.keep.max(1)) {
            match store.delete(&id) {
                Ok(()) => deleted.push(id),
                // Another node that shares the directory was faster.
                Err(BackupError::NotFound(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(deleted)
    }
}

fn own(store: &BackupStore) -> Result<Vec<Listed>, BackupError> {
    let mut all = store.list()?.whole;
    all.retain(|one| one.id.as_str().starts_with(PREFIX));
    Ok(all)
}

/// All but the newest `keep`, the oldest first. They are sorted by log time, since a restored cluster has lower indexes
/// than the last backups of the old one.
pub fn outdated(mut all: Vec<Listed>, keep: usize) -> Vec<BackupId> {
    all.sort_by_key(|one| (one.info.time_us, one.info.applied.index, one.id.clone()));
    let old = all.len().saturating_sub(keep);
    all.truncate(old);
    all.into_iter().map(|one| one.id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::tests::{info, job};
    use crate::backup::{BackupLimits, Compression};
    use crate::router::RouterStateMachine;
    use crate::state_machine::StateMachine;

    fn make(store: &BackupStore, id: &BackupId, index: LogIndex) {
        let machine = RouterStateMachine::new();
        let info = info(index, machine.digest());
        store
            .create(id, machine.freeze(), Compression::None, &job(), |_| {
                Ok(info)
            })
            .expect("made");
    }

    /// The alert on the newest backup's age fired for an idle cluster, and never for a node that had made
    /// none since its start.
    #[test]
    fn one_is_due_after_a_while_and_if_there_is_something_new() {
        let dir = tempfile::tempdir().expect("directory");
        let store = BackupStore::open(dir.path(), BackupLimits::default()).expect("store");
        let automatic = Automatic {
            every: Duration::from_secs(3600),
            keep: 2,
        };
        let due = |index, now| automatic.due(&store, index, now).expect("readable").next;
        let now = SystemTime::now();
        assert_eq!((due(0, now), due(5, now)), (None, Some(now)));
        make(&store, &Automatic::name(5, 5).expect("id"), 5);
        // The file system's clock is a little coarser.
        let now = SystemTime::now() + Duration::from_secs(1);
        assert_eq!(due(5, now), None);
        let next = due(6, now).expect("something new");
        assert!(next > now + Duration::from_secs(3000));
        // It stays due, since then, until it is made.
        assert_eq!(due(6, now + Duration::from_secs(4000)), Some(next));
        let set_back = now - Duration::from_secs(4000);
        assert_eq!(due(6, set_back), Some(set_back));
    }

    #[test]
    fn the_newest_are_kept_and_named_ones_stay() {
        let dir = tempfile::tempdir().expect("directory");
        let store = BackupStore::open(dir.path(), BackupLimits::default()).expect("store");
        let automatic = Automatic {
            every: Duration::ZERO,
            keep: 2,
        };
        make(&store, &"before-the-move".parse().expect("id"), 1);
        for index in [9, 10, 11, 100] {
            // All of one time: what counts is what they hold.
            make(&store, &Automatic::name(index, 0).expect("id"), index);
        }
        let gone = automatic.prune(&store).expect("pruned");
        assert_eq!(gone.len(), 2);
        let left = store.list().expect("list").whole;
        let indexes: Vec<_> = left.iter().map(|one| one.info.applied.index).collect();
        assert_eq!(indexes.len(), 3);
        assert!(
            [1, 11, 100].iter().all(|index| indexes.contains(index)),
            "{indexes:?}"
        );
    }

    #[test]
    fn later_backups_of_the_old_cluster_hold_up_none_of_a_restored_one() {
        let dir = tempfile::tempdir().expect("directory");
        let store = BackupStore::open(dir.path(), BackupLimits::default()).expect("store");
        let automatic = Automatic {
            every: Duration::from_secs(3600),
            keep: 2,
        };
        make(&store, &Automatic::name(900, 900).expect("id"), 900);
        let now = SystemTime::now() + Duration::from_secs(1);
        let due = |cluster| {
            let due = automatic.due_in(&store, ClusterId([cluster; 16]), 150, now);
            due.expect("readable").next
        };
        assert_eq!(due(7), None, "its own, of a state that it had before");
        assert_eq!(due(8), Some(now));
    }
}
