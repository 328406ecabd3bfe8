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
///
/// Only a backup whose name has the form of [`name`](Self::name) counts as automatic.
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
    pub fn due(&self, store: &BackupStore, index: LogIndex, now: SystemTime) -> Result<Due, BackupError> {
        self.due_after(newest(automatic_backups(store)?).as_ref(), store, index, now)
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
        self.due_after(Self::newest_in(store, cluster)?.as_ref(), store, index, now)
    }

    /// The confirmed automatic backup of this cluster with the highest index.
    pub(crate) fn newest_in(store: &BackupStore, cluster: ClusterId) -> Result<Option<Listed>, BackupError> {
        automatic_backups_of(store, cluster).map(newest)
    }

    /// [`due`](Self::due), if this is the newest backup.
    pub(crate) fn due_after(
        &self,
        newest: Option<&Listed>,
        store: &BackupStore,
        index: LogIndex,
        now: SystemTime,
    ) -> Result<Due, BackupError> {
        let Some(newest) = newest else {
            return Ok(Due { newest: None, next: (index > 0).then_some(now) });
        };

        let written = store.written(&newest.id)?;
        // A file server's clock may be a little ahead of this one.
        let ahead = written.duration_since(now).unwrap_or_default();
        let next = if ahead <= self.every {
            written + self.every
        } else {
            // After the clock was set far back, an extra backup is better than none.
            now
        };
        Ok(Due { newest: Some(written), next: (newest.info.applied.index < index).then_some(next) })
    }

    /// Deletes the oldest automatic backups beyond [`keep`](Self::keep), and returns them. Others stay.
    ///
    /// # Errors
    /// If the directory cannot be read, or on an error of the file system.
    pub fn prune(&self, store: &BackupStore) -> Result<Vec<BackupId>, BackupError> {
        delete(store, outdated(automatic_backups(store)?, self.keep.max(1)))
    }
}

#[cfg(feature = "grpc")]
impl Automatic {
    /// [`prune`](Self::prune), counting only backups of this cluster. Those of another may be all that is left of it.
    pub(crate) fn prune_in(&self, store: &BackupStore, cluster: ClusterId) -> Result<Vec<BackupId>, BackupError> {
        delete(store, outdated(automatic_backups_of(store, cluster)?, self.keep.max(1)))
    }

    /// Whether an unconfirmed backup of the state at `index` is due.
    pub(crate) fn unconfirmed_is_due(
        &self,
        store: &BackupStore,
        cluster: ClusterId,
        index: LogIndex,
    ) -> Result<bool, BackupError> {
        let now = SystemTime::now();
        let due = self.due_after(newest(of_both_kinds(store, cluster)?).as_ref(), store, index, now)?;
        Ok(due.next.is_some_and(|next| next <= now))
    }

    /// Deletes the unconfirmed backups whose commands another automatic one holds too, and returns them.
    pub(crate) fn prune_unconfirmed(store: &BackupStore, cluster: ClusterId) -> Result<Vec<BackupId>, BackupError> {
        let mut all = of_both_kinds(store, cluster)?;
        all.sort_by_key(|one| (one.info.applied.index, !one.id.is_unconfirmed()));
        all.pop();
        let older = all.into_iter().map(|one| one.id);
        delete(store, older.filter(BackupId::is_unconfirmed).collect())
    }

    /// Whether this is the name of an automatic backup, confirmed or not.
    fn is_name(name: &str) -> bool {
        let name = name.strip_prefix(BackupId::UNCONFIRMED).unwrap_or(name);
        is_generated(name)
    }

    /// The backups that may be deleted for the sake of the log, oldest first.
    pub(crate) fn dispensable(store: &BackupStore, cluster: ClusterId) -> Result<Vec<Listed>, BackupError> {
        Ok(all_but_newest(automatic_backups_of(store, cluster)?, 1))
    }
}

#[cfg(feature = "grpc")]
fn of_both_kinds(store: &BackupStore, cluster: ClusterId) -> Result<Vec<Listed>, BackupError> {
    let mut all = store.list()?.whole;
    all.retain(|one| Automatic::is_name(one.id.as_str()) && one.info.cluster == cluster);
    Ok(all)
}

/// Whether [`Automatic::name`] gives this name. One that only begins like it, as `auto-before-upgrade`, is a user's.
fn is_generated(name: &str) -> bool {
    let regenerated = || {
        let (time_ms, index) = name.strip_prefix(PREFIX)?.split_once("-index-")?;
        let time_us = time_ms.parse::<Micros>().ok()?.checked_mul(1000)?;
        Automatic::name(index.parse().ok()?, time_us).ok()
    };
    regenerated().is_some_and(|id| id.as_str() == name)
}

fn newest(all: Vec<Listed>) -> Option<Listed> {
    all.into_iter().max_by_key(|one| one.info.applied.index)
}

fn delete(store: &BackupStore, ids: Vec<BackupId>) -> Result<Vec<BackupId>, BackupError> {
    let mut deleted = Vec::new();
    for id in ids {
        match store.delete(&id) {
            Ok(()) => deleted.push(id),
            // Another node that shares the directory was faster.
            Err(BackupError::NotFound(_)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(deleted)
}

fn automatic_backups(store: &BackupStore) -> Result<Vec<Listed>, BackupError> {
    let mut all = store.list()?.whole;
    all.retain(|one| is_generated(one.id.as_str()));
    Ok(all)
}

fn automatic_backups_of(store: &BackupStore, cluster: ClusterId) -> Result<Vec<Listed>, BackupError> {
    let mut own = automatic_backups(store)?;
    own.retain(|one| one.info.cluster == cluster);
    Ok(own)
}

/// All but the newest `keep`, the oldest first. They are sorted by log time, since a restored cluster has lower
/// indexes than the last backups of the old one. [Unconfirmed](BackupId::is_unconfirmed) backups are counted
/// separately, and follow the others.
pub fn outdated(all: Vec<Listed>, keep: usize) -> Vec<BackupId> {
    let (confirmed, unconfirmed) = all.into_iter().partition(|one| !one.id.is_unconfirmed());
    let old = [confirmed, unconfirmed].map(|kind| all_but_newest(kind, keep));
    old.into_iter().flatten().map(|one| one.id).collect()
}

fn all_but_newest(mut all: Vec<Listed>, keep: usize) -> Vec<Listed> {
    all.sort_by_key(|one| (one.info.time_us, one.info.applied.index, one.id.clone()));
    let old = all.len().saturating_sub(keep);
    all.truncate(old);
    all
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
        store.create(id, machine.freeze(), Compression::None, &job(), |_| Ok(info)).expect("made");
    }

    #[cfg(feature = "grpc")]
    fn generated(index: LogIndex) -> BackupId {
        Automatic::name(index, 1_799_000_000_123_456).expect("id")
    }

    #[cfg(feature = "grpc")]
    fn unconfirmed(index: LogIndex) -> BackupId {
        format!("{}{}", BackupId::UNCONFIRMED, generated(index)).parse().expect("id")
    }

    /// An idle cluster needs no further backup. One that is due stays due until it is made.
    #[test]
    fn one_is_due_after_a_while_and_if_there_is_something_new() {
        let dir = tempfile::tempdir().expect("directory");
        let store = BackupStore::open(dir.path(), BackupLimits::default()).expect("store");
        let automatic = Automatic { every: Duration::from_secs(3600), keep: 2 };
        let due = |index, now| automatic.due(&store, index, now).expect("readable").next;
        let now = SystemTime::now();
        assert_eq!((due(0, now), due(5, now)), (None, Some(now)));

        make(&store, &Automatic::name(5, 5).expect("id"), 5);
        // The file system's clock is a little coarser.
        let now = SystemTime::now() + Duration::from_secs(1);
        assert_eq!(due(5, now), None);
        let next = due(6, now).expect("something new");
        assert!(next > now + Duration::from_secs(3000));

        // The backup stays due, since then, until it is made.
        assert_eq!(due(6, now + Duration::from_secs(4000)), Some(next));
        assert_eq!(due(6, now - Duration::from_secs(3000)), Some(next));
        let set_back = now - Duration::from_secs(4000);
        assert_eq!(due(6, set_back), Some(set_back));
    }

    #[test]
    fn the_newest_are_kept_and_named_ones_stay() {
        let dir = tempfile::tempdir().expect("directory");
        let store = BackupStore::open(dir.path(), BackupLimits::default()).expect("store");
        let automatic = Automatic { every: Duration::ZERO, keep: 2 };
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
        assert!([1, 11, 100].iter().all(|index| indexes.contains(index)), "{indexes:?}");
    }

    #[cfg(feature = "grpc")]
    #[test]
    fn unconfirmed_backups_neither_put_off_nor_displace_confirmed_ones() {
        let dir = tempfile::tempdir().expect("directory");
        let store = BackupStore::open(dir.path(), BackupLimits::default()).expect("store");
        let (every, cluster) = (Duration::ZERO, ClusterId([7; 16]));
        let automatic = Automatic { every, keep: 1 };
        make(&store, &generated(5), 5);
        make(&store, &unconfirmed(6), 6);
        make(&store, &unconfirmed(7), 7);

        let due = automatic.due_in(&store, cluster, 7, SystemTime::now());
        assert!(due.expect("readable").next.is_some());
        let is_due = |index| automatic.unconfirmed_is_due(&store, cluster, index).expect("readable");
        assert!(!is_due(7) && is_due(8));

        assert_eq!(automatic.prune(&store).expect("pruned"), []);
        assert_eq!(outdated(store.list().expect("list").whole, 1), [unconfirmed(6)]);
        let pruned = || Automatic::prune_unconfirmed(&store, cluster).expect("pruned");
        assert_eq!(pruned(), [unconfirmed(6)]);

        make(&store, &generated(7), 7);
        assert_eq!(pruned(), [unconfirmed(7)]);
    }

    #[cfg(feature = "grpc")]
    #[test]
    fn a_name_that_only_resembles_a_generated_one_is_not_automatic() {
        let dir = tempfile::tempdir().expect("directory");
        let store = BackupStore::open(dir.path(), BackupLimits::default()).expect("store");
        let automatic = Automatic { every: Duration::from_secs(3600), keep: 1 };
        let cluster = ClusterId([7; 16]);
        for name in [
            "auto-before-upgrade",
            "auto-5",
            "auto-20270104-index-1",
            "auto-000000000000001-index-",
            "auto-000000000000001-index-01",
            "auto-000000000000001-index-1-keep",
            "auto-000000000000001-index-1.copy",
            "auto-99999999999999999999-index-1",
            "unconfirmed-auto-before-upgrade",
        ] {
            make(&store, &name.parse().expect("id"), 1);
        }

        let now = SystemTime::now();
        assert_eq!(automatic.due_in(&store, cluster, 1, now).expect("readable"), Due { newest: None, next: Some(now) });
        assert!(automatic.unconfirmed_is_due(&store, cluster, 1).expect("readable"));

        make(&store, &generated(5), 5);
        make(&store, &generated(6), 6);
        let dispensable = Automatic::dispensable(&store, cluster).expect("readable");
        assert_eq!(Vec::from_iter(dispensable.into_iter().map(|one| one.id)), [generated(5)]);
        assert_eq!(automatic.prune_in(&store, cluster).expect("pruned"), [generated(5)]);
        assert_eq!(automatic.prune(&store).expect("pruned"), []);
        assert_eq!(Automatic::prune_unconfirmed(&store, cluster).expect("pruned"), []);
    }

    #[test]
    fn later_backups_of_the_old_cluster_hold_up_none_of_a_restored_one() {
        let dir = tempfile::tempdir().expect("directory");
        let store = BackupStore::open(dir.path(), BackupLimits::default()).expect("store");
        let automatic = Automatic { every: Duration::from_secs(3600), keep: 2 };
        make(&store, &Automatic::name(900, 900).expect("id"), 900);
        let now = SystemTime::now() + Duration::from_secs(1);
        let due = |cluster| automatic.due_in(&store, ClusterId([cluster; 16]), 150, now).expect("readable").next;
        assert_eq!(due(7), None, "its own, of a state that it had before");
        assert_eq!(due(8), Some(now));
    }
}
