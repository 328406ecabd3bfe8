//! The replicated state in a store on disk: opening it, transactions, and snapshots from and for peers.
//!
//! Entries are applied, and a received snapshot is imported, only once the log is durable up to there. So however
//! early a store makes a transaction durable, it is never ahead of its log.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};

use super::full_disk::describe;
use super::replica_error::{ApplyError, EntryError, LoadError, StoreFailure};
use super::replica_state::{ReplicaState, apply_entry, context_of, level_after, upgrade};
use super::sessions::Sessions;
use super::store_records::Progress;
use crate::core::Versions;
use crate::entry::EntryRef;
use crate::node::panics::panic_text;
use crate::node::proposal::pending::Outcome;
use crate::node::start::founding::{CHECK_STORE, has_mark};
use crate::node::start::restore_error::ReplicaRestoreError;
use crate::node::untyped::machine::DynMachine;
use crate::node::versions::versions_in;
use crate::snapshot::{ChooseError, SnapshotFile, SnapshotFolder, SnapshotHead};
use crate::state_machine::{
    Apply, ApplyContext, Changes, Exported, Hooks, StateMachine, StoreControl, StoreError, TemporaryError,
};
use crate::types::{ClusterId, EntryKind, LogId, LogIndex, ReplicaId};
use crate::wal::{Files, LogStorage, Medium};

/// The state of a store at one entry, for a peer.
pub(crate) struct StoreCut {
    /// The header of the snapshot, without the genesis, which the driver adds.
    pub(crate) head: SnapshotHead,
    pub(crate) sessions: Sessions,
    pub(crate) state: Exported,
}

/// Closes the store if `work` fails for good: after a failed sync, a later one could report lost data as durable.
fn with_store<D: StoreControl + ?Sized, T>(
    store: Option<&mut D>,
    work: impl FnOnce(&mut D) -> Result<T, StoreError>,
) -> Result<T, StoreFailure> {
    let store = store.ok_or(StoreFailure::NotOnDisk)?;
    let done = catch_unwind(AssertUnwindSafe(|| work(store))).unwrap_or_else(|panic| Err(panic_text(&panic).into()));
    done.map_err(|why| {
        if why.is::<TemporaryError>() {
            return StoreFailure::Temporary(describe(&why));
        }
        store.close();
        StoreFailure::Failed(describe(&why))
    })
}

impl ReplicaState<dyn DynMachine> {
    /// Continues from what the store holds, or finishes the installation of a snapshot. Returns where the state is.
    ///
    /// # Errors
    /// If the store fails or does not belong to this log.
    pub(crate) fn open_store<M: Medium>(
        &mut self,
        log: &LogStorage<M>,
        owner: (ClusterId, ReplicaId),
    ) -> Result<SnapshotHead, ReplicaRestoreError> {
        let refused = |why: &str| ReplicaRestoreError::ForeignStore { place: log.files().place(), why: why.to_owned() };
        // After a kill, the last transactions may be in the page cache only.
        self.sync_store()?;
        let records = with_store(self.machine.store(), |store| store.records())?;

        let start = log.snapshot();
        self.progress.owner = owner;
        let has_records = !records.is_empty();
        let found = has_records.then(|| Progress::decode(records.into_iter().collect(), self.sessions.limits));
        let files = &**log.files();
        let is_unchecked = has_mark(files, CHECK_STORE).map_err(ChooseError::Io)?;

        // Otherwise the log's snapshot replaces what a seed or an interrupted import has left in the store.
        let needs_empty_store = start.index == 0 || is_unchecked;
        if let Some(found) = found.transpose().map_err(refused)?.flatten() {
            (self.progress, self.sessions) = found;
        } else if needs_empty_store && (has_records || !with_store(self.machine.store(), |store| store.is_empty())?) {
            let place = files.place();
            return Err(match start.index {
                0 => ReplicaRestoreError::Unseeded { place },
                _ => ReplicaRestoreError::StoreInTheWay { place },
            });
        }
        if is_unchecked {
            files.remove(CHECK_STORE).and_then(|()| files.sync_dir()).map_err(ChooseError::Io)?;
        }

        let (cluster, replica) = self.progress.owner;
        let last = self.progress.last;
        if (cluster, replica) != owner {
            let why = format!("it belongs to replica {replica} of cluster {cluster}");
            return Err(refused(&why));
        }
        self.take_stored_versions();

        let folder = SnapshotFolder::new(log.files());
        let fits = |last: LogId| log.term(last.index) == Some(last.term);
        if last.index < start.index {
            let installed = folder.choose(start, fits, |mut file| {
                if (file.head.cluster, file.head.genesis) == (cluster, log.genesis()) {
                    Ok(self.import(&mut file)?)
                } else {
                    Err(LoadError::OtherCluster.into())
                }
            });
            let at = last.index;
            installed.map_err(|why| ReplicaRestoreError::StoreBehind { at, why })?;
        } else if last.index > 0 && !fits(last) {
            let why = format!("it is ahead of the log, which lacks entry {last}");
            return Err(refused(&why));
        }

        // The store needs none of them, and each is as large as it.
        let all = folder.list();
        let removed = all.and_then(|snapshots| snapshots.into_iter().try_for_each(|last| folder.remove(last)));
        let removed = removed.and_then(|()| folder.sweep_exports());
        removed.map_err(ReplicaRestoreError::RemoveSnapshot)?;
        Ok(self.head())
    }

    /// The version that the records of a store name, if it has belonged to a replica.
    pub(in crate::node) fn stored_version(&mut self) -> Result<Option<u16>, StoreFailure> {
        if !self.machine.info().on_disk {
            return Ok(None);
        }
        let records = with_store(self.machine.store(), |store| store.records())?;
        let found = Progress::decode(records.into_iter().collect(), self.sessions.limits);
        Ok(found.ok().flatten().map(|(progress, _)| versions_in(&progress.configuration.1).machine))
    }

    /// Continues from the records of a store without a node, if it has belonged to a replica.
    /// Returns where the state is.
    pub(in crate::node) fn resume_store(&mut self) -> Result<Option<SnapshotHead>, StoreFailure> {
        if !self.machine.info().on_disk {
            return Ok(None);
        }
        let records = with_store(self.machine.store(), |store| store.records())?;
        if records.is_empty() {
            return Ok(None);
        }
        let found = Progress::decode(records.into_iter().collect(), self.sessions.limits);
        let Some(found) = found.map_err(|why| StoreFailure::Failed(why.to_owned()))? else {
            return Ok(None);
        };
        (self.progress, self.sessions) = found;
        self.take_stored_versions();
        Ok(Some(self.head()))
    }

    fn take_stored_versions(&mut self) {
        let versions = versions_in(&self.progress.configuration.1);
        self.version = versions.machine;
        self.level = versions.level;
    }

    fn head(&self) -> SnapshotHead {
        SnapshotHead {
            cluster: self.progress.owner.0,
            last: self.progress.last,
            time_us: self.progress.time_us,
            digest: self.digest(),
            session_bytes: self.sessions.encoded_len(),
            configuration: self.progress.configuration.clone(),
            ..SnapshotHead::default()
        }
    }

    pub(super) fn sync_store(&mut self) -> Result<(), StoreFailure> {
        with_store(self.machine.store(), |store| store.sync())
    }

    /// Drops the store.
    pub(super) fn close_store(&mut self, sync: bool) -> Result<(), StoreFailure> {
        with_store(self.machine.store(), |store| {
            let synced = if sync { store.sync() } else { Ok(()) };
            store.close();
            synced
        })
    }

    /// Drops the last view of a closed store. If it `stays_readable`, each later read opens the store again.
    #[cfg(feature = "server")]
    pub(crate) fn release_store(&mut self, stays_readable: bool) {
        let left = (self.progress.owner, self.progress.last);
        let limits = self.sessions.limits;
        let is_last = move |records: Vec<(u64, Vec<u8>)>| {
            if records.is_empty() {
                return left.1.index == 0;
            }
            let found = Progress::decode(records.into_iter().collect(), limits);
            matches!(found, Ok(Some((found, _))) if (found.owner, found.last) == left)
        };
        if let Some(store) = self.machine.store() {
            store.release(stays_readable.then_some(Box::new(is_last) as _));
        }
    }

    pub(crate) fn cut(&mut self) -> Result<StoreCut, StoreFailure> {
        Ok(StoreCut {
            state: with_store(self.machine.store(), |store| store.export())?,
            head: self.head(),
            sessions: self.sessions.clone(),
        })
    }

    /// Replaces the state by that of a snapshot, durably. The records come last, when the state is complete and
    /// checked: a start without them imports the file again.
    pub(crate) fn import<F: Files>(&mut self, file: &mut SnapshotFile<F>) -> Result<(), LoadError> {
        self.restore(file)??;
        self.progress = Progress {
            owner: self.progress.owner,
            last: file.head.last,
            time_us: file.head.time_us,
            configuration: file.head.configuration.clone(),
            skipped: Vec::new(),
        };
        let none = (&Progress::default(), &Sessions::default());
        with_store(self.machine.store(), |store| {
            store.change_records(&|| self.progress.changes(&self.sessions, none))
        })?;
        self.sync_store()?;
        Ok(())
    }
}

impl<S: StateMachine> ReplicaState<S> {
    /// Applies `entries` but the `skips` in one transaction, which ends early once `enough` returns true. The outcomes
    /// and the `changes` count only if it succeeds.
    pub(super) fn transact(
        &mut self,
        entries: &[EntryRef<'_>],
        skips: &BTreeSet<LogIndex>,
        changes: &mut Changes,
        enough: impl Fn() -> bool,
        mut outcome: impl FnMut(LogId, Outcome<S::Response>),
    ) -> Result<(), ApplyError> {
        let mut progress = self.progress.clone();
        let mut sessions = self.sessions.clone();
        let mut versions = Versions { level: self.level, machine: self.version };

        let stopped = with_store((const { S::INTERNALS.disk_store })(&mut self.machine), |store| {
            let hooks = store.hooks();
            let mut stopped = None;
            // A panic, or an entry that cannot be read, is not temporary whatever the store says.
            let mut may_be_temporary = true;
            let done = store.transact(&mut |apply| {
                for entry in entries {
                    let index = entry.id.index;
                    versions.level = level_after(versions.level, entry);
                    if skips.contains(&index) {
                        progress.skipped.push(index);
                    } else {
                        let applied =
                            apply_one::<S>(&mut sessions, &progress, *entry, &mut versions, &hooks, changes, apply);
                        let applied = applied.map_err(|(why, original)| {
                            may_be_temporary = original.is_some();
                            let error = original.unwrap_or_else(|| why.clone().into());
                            stopped = Some(ApplyError::Entry { index, why });
                            error
                        });
                        outcome(entry.id, applied?);
                    }

                    if entry.kind == EntryKind::Configuration {
                        progress.configuration = (index, entry.payload.to_vec());
                    }
                    progress.last = entry.id;
                    progress.time_us = entry.time_us;
                    if enough() {
                        break;
                    }
                }
                Ok(progress.changes(&sessions, (&self.progress, &self.sessions)))
            });

            match done {
                Err(why) if may_be_temporary && why.is::<TemporaryError>() => Err(why),
                _ if stopped.is_some() => Ok(stopped),
                done => done.map(|()| None),
            }
        });
        stopped?.map_or(Ok(()), Err)?;

        self.progress = progress;
        self.sessions = sessions;
        self.version = versions.machine;
        self.level = versions.level;
        Ok(())
    }
}

/// An error says that the state machine cannot apply the entry: its command cannot be decoded, fails or panics. It
/// comes with the error of `apply`, if there is one, which the store gets back unchanged so that it can judge it.
fn apply_one<S: StateMachine>(
    sessions: &mut Sessions,
    before: &Progress,
    entry: EntryRef<'_>,
    versions: &mut Versions,
    hooks: &Hooks<S::Command>,
    changes: &mut Changes,
    apply: &mut Apply<'_, S::Command, S::Response>,
) -> Result<Outcome<S::Response>, (EntryError, Option<StoreError>)> {
    let mut original = None;
    let mut failed = |error: StoreError| EntryError::Machine(describe(original.insert(error)));
    let applied = catch_unwind(AssertUnwindSafe(|| {
        upgrade::<S>(&mut versions.machine, &entry, changes, |version, changes| {
            let applied = (hooks.upgrade)(version).map(|command| apply(&context_of(&entry), command, changes));
            applied.transpose().map(drop).map_err(&mut failed)
        })?;

        let mut apply = |context: &ApplyContext, command| {
            changes.begin(context.index, context.time_us);
            let response = apply(context, command, changes);
            changes.end();
            response.map_err(&mut failed)
        };
        if entry.kind == EntryKind::Noop
            && let Some(command) = (hooks.begin_term)()
        {
            apply(&context_of(&entry), command)?;
        }
        apply_entry::<S>(sessions, entry, before.time_us, versions.level, |context, payload| {
            apply(context, S::decode(payload)?)
        })
    }));

    let applied = applied.unwrap_or_else(|panic| Err(EntryError::Machine(panic_text(&panic))));
    applied.map_err(|why| (why, original))
}
