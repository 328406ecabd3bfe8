//! The schedule of automatic backups, and how many are kept.
//!
//! Members that share a directory share the schedule too: one backup is due for all of them.

use std::time::{Duration, SystemTime};

use super::error::BackupError;
use super::id::{BackupId, BackupIdError};
use super::listing::Listed;
use super::store::BackupStore;
use crate::node::history::History;
use crate::types::{ClusterId, Incarnation, LogIndex, Micros};

/// The schedule of automatic backups.
///
/// Their names have the form `auto-TIME-FOUNDING-index-N`. A cluster counts and deletes only those of its own founding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Automatic {
    /// Time between two backups.
    pub every: Duration,
    /// Number of automatic backups that are kept, the newest.
    pub keep: usize,
}

/// The newest automatic backup, and the next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Due {
    /// When the newest backup was written.
    pub(crate) newest: Option<SystemTime>,
    /// When the next is due, possibly in the past; none while the state is unchanged.
    pub(crate) next: Option<SystemTime>,
}

/// The automatic backups of one founding of a cluster.
///
/// A cluster that is restored, recovered or founded anew may have the id of an earlier one, whose backups may be all
/// that is left of it. The head of a backup does not tell the two apart, so the name does.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Series {
    pub(crate) cluster: ClusterId,
    pub(crate) founding: Incarnation,
    /// At a sole voter, what tells the backups of commands that its log has lost. They are no part of the series.
    pub(crate) history: Option<History>,
}

impl Automatic {
    /// When the next backup is due, with the state now at `index`.
    pub(crate) fn due(
        &self,
        store: &BackupStore,
        series: Series,
        index: LogIndex,
        now: SystemTime,
    ) -> Result<Due, BackupError> {
        let newest = series.confirmed(store)?.pop();
        // The index has fallen if the volumes were put back to an earlier time.
        let has_changed = index > 0 && newest.as_ref().is_none_or(|backup| backup.info.applied.index != index);
        let due = self.due_after(newest, store, now)?;
        Ok(Due { next: due.next.filter(|_| has_changed), ..due })
    }

    /// Whether an unconfirmed backup of the state at `index` is due.
    pub(crate) fn unconfirmed_is_due(
        &self,
        store: &BackupStore,
        series: Series,
        index: LogIndex,
    ) -> Result<bool, BackupError> {
        let now = SystemTime::now();
        let newest = series.all(store)?.pop();
        let is_ahead = newest.as_ref().map_or(0, |backup| backup.info.applied.index) < index;
        Ok(is_ahead && self.due_after(newest, store, now)?.next.is_some_and(|next| next <= now))
    }

    /// When a backup of a changed state is due, if this is the newest one.
    fn due_after(&self, newest: Option<Listed>, store: &BackupStore, now: SystemTime) -> Result<Due, BackupError> {
        let Some(newest) = newest else {
            return Ok(Due { newest: None, next: Some(now) });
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
        Ok(Due { newest: Some(written), next: Some(next) })
    }

    /// Deletes the oldest confirmed backups beyond [`keep`](Self::keep), and the unconfirmed ones that a newer backup
    /// follows. Returns them.
    pub(crate) fn prune(&self, store: &BackupStore, series: Series) -> Result<Vec<BackupId>, BackupError> {
        let mut old = all_but_newest(series.confirmed(store)?, self.keep.max(1));
        let followed = all_but_newest(series.all(store)?, 1);
        old.extend(followed.into_iter().filter(|backup| backup.id.is_unconfirmed()));

        let mut deleted = Vec::new();
        for Listed { id, .. } in old {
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

impl Series {
    /// The name of the backup of a state. Names sort by age.
    pub(crate) fn name(self, index: LogIndex, time_us: Micros, is_confirmed: bool) -> Result<BackupId, BackupIdError> {
        let kind = if is_confirmed { "" } else { BackupId::UNCONFIRMED };
        // Half of the random bytes are enough to tell foundings apart.
        let founding = u128::from_be_bytes(self.founding.0) >> 64;
        format!("{kind}auto-{:015}-{founding:016x}-index-{index}", time_us / 1000).parse()
    }

    /// The backups that may be deleted for the sake of the log, oldest first.
    pub(crate) fn dispensable(self, store: &BackupStore) -> Result<Vec<Listed>, BackupError> {
        Ok(all_but_newest(self.confirmed(store)?, 1))
    }

    fn confirmed(self, store: &BackupStore) -> Result<Vec<Listed>, BackupError> {
        let mut all = self.all(store)?;
        all.retain(|backup| !backup.id.is_unconfirmed());
        Ok(all)
    }

    /// Renames the automatic backups of a lost history, which a later start could not tell from the series.
    pub(crate) fn rename_lost(self, store: &BackupStore) {
        // The caller finds out by itself that the directory cannot be listed.
        let listed = self.history.and_then(|_| store.list().ok()).unwrap_or_default();
        for backup in listed.whole.iter().filter(|backup| self.has_named(backup) && self.is_lost(backup)) {
            let name = backup.id.as_str().replacen("auto-", "lost-history-", 1);
            let kept = name.parse().expect("a generated name is far below the limit of its length");
            let outcome = match store.rename(&backup.id, &kept) {
                Ok(()) => format!("It is kept as {kept}"),
                Err(error) => format!("Move it away before the next start, since it cannot be renamed ({error})"),
            };
            tracing::warn!(
                dir = %store.dir().display(),
                "the backup {} has commands that this node's log lacks, so the data directory is an old copy or has \
                 lost entries. {outcome}. To get those commands back, restore the newest such backup \
                 (docs/operations/backups.md)",
                backup.id
            );
        }
    }

    /// Whether a backup of this cluster has commands that the log has lost.
    pub(crate) fn is_lost(self, Listed { info, .. }: &Listed) -> bool {
        self.history.is_some_and(|history| history.has_lost(info.applied.index, info.time_us))
    }

    /// Whether the backup counts for the schedule, and may be deleted.
    pub(crate) fn includes(self, backup: &Listed) -> bool {
        self.has_named(backup) && !self.is_lost(backup)
    }

    /// Whether this founding has made the backup by itself.
    fn has_named(self, Listed { id, info, .. }: &Listed) -> bool {
        let name = self.name(info.applied.index, info.time_us, !id.is_unconfirmed());
        info.cluster == self.cluster && name.as_ref() == Ok(id)
    }

    /// The backups of both kinds, oldest first. Of two with the same state, the confirmed one counts as newer.
    fn all(self, store: &BackupStore) -> Result<Vec<Listed>, BackupError> {
        let mut all = store.list()?.whole;
        all.retain(|backup| self.includes(backup));
        all.sort_by_key(|backup| (backup.info.time_us, backup.info.applied.index, !backup.id.is_unconfirmed()));
        Ok(all)
    }
}

fn all_but_newest(mut oldest_first: Vec<Listed>, keep: usize) -> Vec<Listed> {
    oldest_first.truncate(oldest_first.len().saturating_sub(keep));
    oldest_first
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::tests::{LIMITS, id, info, job, store};
    use crate::backup::{BackupInfo, Compression};
    use crate::router::RouterStateMachine;
    use crate::state_machine::StateMachine;

    const OWN: Series = Series { cluster: ClusterId([7; 16]), founding: Incarnation([1; 16]), history: None };
    const HOURLY: Automatic = Automatic { every: Duration::from_secs(3600), keep: 1 };

    fn make_named(store: &BackupStore, id: BackupId, index: LogIndex, time_us: Micros) -> BackupId {
        let machine = RouterStateMachine::new();
        let info = BackupInfo { time_us, ..info(index, machine.digest()) };
        store.create(&id, machine.freeze(), Compression::None, &job(), |_| Ok(info.clone())).expect("made").id
    }

    fn make(store: &BackupStore, series: Series, index: LogIndex, is_confirmed: bool) -> BackupId {
        make_named(store, series.name(index, index, is_confirmed).expect("id"), index, index)
    }

    /// An idle cluster needs no further backup. One that is due stays due until it is made.
    #[test]
    fn one_is_due_after_a_while_and_if_there_is_something_new() {
        let (_dir, store) = store(LIMITS);
        let due = |index, now| HOURLY.due(&store, OWN, index, now).expect("readable").next;
        let now = SystemTime::now();
        assert_eq!((due(0, now), due(5, now)), (None, Some(now)));

        make(&store, OWN, 5, true);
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
    fn the_newest_are_kept() {
        let (_dir, store) = store(LIMITS);
        let made = [9, 10, 11, 100].map(|index| make(&store, OWN, index, true));
        assert_eq!(Automatic { keep: 2, ..HOURLY }.prune(&store, OWN).expect("pruned"), made[..2]);
    }

    #[test]
    fn unconfirmed_backups_neither_put_off_nor_displace_confirmed_ones() {
        let (_dir, store) = store(LIMITS);
        let automatic = Automatic { every: Duration::ZERO, keep: 1 };
        let made = [(5, true), (6, false), (7, false)].map(|(index, kind)| make(&store, OWN, index, kind));

        assert!(automatic.due(&store, OWN, 7, SystemTime::now()).expect("readable").next.is_some());
        let is_due = |index| automatic.unconfirmed_is_due(&store, OWN, index).expect("readable");
        assert_eq!([6, 7, 8].map(is_due), [false, false, true]);

        let pruned = || automatic.prune(&store, OWN).expect("pruned");
        assert_eq!(pruned(), made[1..2]);
        make(&store, OWN, 7, true);
        assert_eq!(pruned(), [made[0].clone(), made[2].clone()]);
    }

    #[test]
    fn only_the_backups_of_this_founding_count_and_are_deleted() {
        let (_dir, store) = store(LIMITS);
        let earlier = Series { founding: Incarnation([2; 16]), ..OWN };
        for (index, is_confirmed) in [(1, true), (2, false), (900, true), (901, false)] {
            make(&store, earlier, index, is_confirmed);
        }
        let own = OWN.name(1, 1, true).expect("id");
        let of_0_1_13 = "auto-000000000000000-index-1";
        for name in [of_0_1_13, &format!("unconfirmed-{of_0_1_13}"), "auto-before-upgrade", &format!("{own}.copy")] {
            make_named(&store, id(name), 1, 1);
        }

        let now = SystemTime::now();
        assert_eq!(HOURLY.due(&store, OWN, 1, now).expect("readable"), Due { newest: None, next: Some(now) });
        assert!(HOURLY.unconfirmed_is_due(&store, OWN, 1).expect("readable"));

        let made = [5, 6].map(|index| make(&store, OWN, index, true));
        let other_cluster = Series { cluster: ClusterId([8; 16]), ..OWN };
        assert_eq!(HOURLY.prune(&store, other_cluster).expect("pruned"), []);
        let dispensable = OWN.dispensable(&store).expect("readable");
        assert_eq!(Vec::from_iter(dispensable.into_iter().map(|backup| backup.id)), made[..1]);
        assert_eq!(HOURLY.prune(&store, OWN).expect("pruned"), made[..1]);
    }

    #[test]
    fn backups_go_on_after_the_log_was_put_back() {
        let (_dir, store) = store(LIMITS);
        let next = |index| HOURLY.due(&store, OWN, index, SystemTime::now()).expect("readable").next;
        make(&store, OWN, 900, true);
        assert!(next(150).is_some());

        make_named(&store, OWN.name(150, 5000, true).expect("id"), 150, 5000);
        assert_eq!(next(150), None);
    }

    #[test]
    fn backups_of_a_lost_history_are_never_deleted_and_leave_the_series() {
        let (_dir, store) = store(LIMITS);
        let history = Some(History { last_at_start: 10, from_us: 1000, until_us: 2000 });
        let series = Series { history, ..OWN };
        let make = |(index, time_us, is_confirmed)| {
            make_named(&store, OWN.name(index, time_us, is_confirmed).expect("id"), index, time_us)
        };
        let own = [(10, 10, true), (11, 1000, true), (500, 2000, true)].map(make);
        // The last one is from before the clock was set back.
        let lost = [(11, 11, true), (90, 90, false), (70, 3000, true)].map(make);
        make_named(&store, id("nightly"), 80, 80);

        assert_eq!(series.dispensable(&store).expect("readable").len(), 2);
        assert_eq!(HOURLY.prune(&store, series).expect("pruned"), own[..2]);
        series.rename_lost(&store);
        assert_eq!(HOURLY.prune(&store, OWN).expect("pruned"), []);

        let mut expected = Vec::from(lost.map(|name| id(&name.as_str().replace("auto", "lost-history"))));
        expected.extend([own[2].clone(), id("nightly")]);
        expected.sort();
        let found = store.list().expect("readable").whole;
        assert_eq!(Vec::from_iter(found.into_iter().map(|backup| backup.id)), expected);
    }
}
