//! The replicated state in a store on disk: opening it, transactions, and snapshots from and for peers.
//!
//! Entries are applied, and a received snapshot is imported, only once the log is durable up to there. So however
//! early a store makes a transaction durable, it is never ahead of its log.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};

use super::pending::Outcome;
use super::replica_state::{ReplicaState, apply_entry, panic_text};
use super::sessions::Sessions;
use super::store_records::Progress;
use crate::entry::EntryRef;
use crate::snapshot::{SnapshotFile, SnapshotFolder, SnapshotHead};
use crate::state_machine::{Apply, Exported, StateMachine, Store, StoreError};
use crate::types::{ClusterId, EntryKind, LogId, LogIndex, ReplicaId};
use crate::wal::{Files, LogStorage, Medium};

/// Why a transaction was not committed.
pub(super) enum Aborted {
    /// The state machine cannot apply this entry. The store is as before.
    At(LogIndex, String),
    /// The store has failed.
    Failed(String),
}

/// The state of a store at one entry, for a peer.
pub(crate) struct StoreCut {
    /// The header of the snapshot, without the genesis, which the driver adds.
    pub(super) head: SnapshotHead,
    pub(super) sessions: Sessions,
    pub(super) state: Exported,
}

/// The reason for a replica whose store has failed.
pub(super) fn store_failed(why: impl std::fmt::Display) -> String {
    format!("the state machine's store has failed: {why}")
}

/// Closes the store if `work` fails: after a failed sync, a later one could report lost data as durable.
fn with_store<S: StateMachine, T>(
    machine: &mut S,
    work: impl FnOnce(&mut dyn Store<S::Command, S::Response>) -> Result<T, StoreError>,
) -> Result<T, String> {
    let store = machine.disk_store().ok_or("the state is not on disk")?;
    let done = catch_unwind(AssertUnwindSafe(|| work(store)));
    let done = done.unwrap_or_else(|panic| Err(panic_text(&panic).into()));
    done.inspect_err(|_| store.close()).map_err(store_failed)
}

impl<S: StateMachine> ReplicaState<S> {
    /// Continues from what the store holds, or finishes the installation of a snapshot. Returns where the state is.
    ///
    /// # Errors
    /// If the store fails or does not belong to this log.
    pub(super) fn open_store<M: Medium>(
        &mut self,
        log: &LogStorage<M>,
        owner: (ClusterId, ReplicaId),
    ) -> Result<SnapshotHead, String> {
        let refused = |why: &str| {
            format!(
                "the state machine's store cannot be used with the log in {}: {why}. Start with the \
                 store of this log, or move both away and replace the node",
                log.files().place()
            )
        };
        // After a kill, the last transactions may be in the page cache only.
        self.sync_store()?;
        let records = with_store(&mut self.machine, |store| store.records())?;
        let start = log.snapshot();
        self.progress.owner = owner;
        // A log that starts after a snapshot has the whole state, which replaces that of the store.
        let unseeded = || {
            format!(
                "the state machine's store has data, but it belongs to no replica, so only this node \
                 would have that data. To start a new cluster with it, remove {} and call \
                 `conveyor_raft::node::recover::seed` before the start. To join a cluster, start with \
                 an empty store",
                log.files().place()
            )
        };
        if records.is_empty() {
            if start.index == 0 && !with_store(&mut self.machine, |store| store.is_empty())? {
                return Err(unseeded());
            }
        } else {
            let found = Progress::decode(records.into_iter().collect(), self.sessions.limits);
            match found.map_err(refused)? {
                Some(found) => (self.progress, self.sessions) = found,
                None if start.index == 0 => return Err(unseeded()),
                None => {}
            }
        }
        let ((cluster, replica), last) = (self.progress.owner, self.progress.last);
        if (cluster, replica) != owner {
            let why = format!("it belongs to replica {replica} of cluster {cluster}");
            return Err(refused(&why));
        }
        let folder = SnapshotFolder::new(log.files());
        let fits = |last: LogId| log.term(last.index) == Some(last.term);
        if last.index < start.index {
            let installed = folder.choose(start, fits, |mut file| {
                match (file.head.cluster, file.head.genesis) == (cluster, log.genesis()) {
                    true => self.import(&mut file),
                    false => Err("it belongs to another cluster".to_owned()),
                }
            });
            let at = last.index;
            installed
                .map_err(|why| format!("the state machine's store is at entry {at}, {why}"))?;
        } else if last.index > 0 && !fits(last) {
            let why = format!("it is ahead of the log, which lacks entry {last}");
            return Err(refused(&why));
        }
        // The store needs none of them, and each is as large as it.
        let all = folder.list();
        let removed = all.and_then(|all| all.into_iter().try_for_each(|last| folder.remove(last)));
        let removed = removed.and_then(|()| folder.sweep_exports());
        removed.map_err(|error| format!("removing a snapshot: {error}"))?;
        Ok(self.head())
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

    /// Applies `entries` but the `skips` in one transaction, which ends early once `enough` returns true. The outcomes
    /// count only if it succeeds.
    pub(super) fn transact(
        &mut self,
        entries: &[EntryRef<'_>],
        skips: &BTreeSet<LogIndex>,
        enough: impl Fn() -> bool,
        mut outcome: impl FnMut(LogId, Outcome<S::Response>),
    ) -> Result<(), Aborted> {
        let (mut progress, mut sessions) = (self.progress.clone(), self.sessions.clone());
        let stopped = with_store(&mut self.machine, |store| {
            let mut stopped = None;
            let done = store.transact(&mut |apply| {
                for entry in entries {
                    let index = entry.id.index;
                    if skips.contains(&index) {
                        progress.skipped.push(index);
                    } else {
                        let applied = apply_one::<S>(&mut sessions, &progress, *entry, apply);
                        let stop = |why: &String| stopped = Some(Aborted::At(index, why.clone()));
                        outcome(entry.id, applied.inspect_err(stop)?);
                    }
                    if entry.kind == EntryKind::Configuration {
                        progress.configuration = (index, entry.payload.to_vec());
                    }
                    (progress.last, progress.time_us) = (entry.id, entry.time_us);
                    if enough() {
                        break;
                    }
                }
                Ok(progress.changes(&sessions, (&self.progress, &self.sessions)))
            });
            match stopped {
                Some(_) => Ok(stopped),
                None => done.map(|()| None),
            }
        });
        stopped.map_err(Aborted::Failed)?.map_or(Ok(()), Err)?;
        (self.progress, self.sessions) = (progress, sessions);
        Ok(())
    }

    pub(super) fn sync_store(&mut self) -> Result<(), String> {
        with_store(&mut self.machine, |store| store.sync())
    }

    /// Drops the store.
    pub(super) fn close_store(&mut self, sync: bool) -> Result<(), String> {
        with_store(&mut self.machine, |store| {
            if sync {
                store.sync()?;
            }
            store.close();
            Ok(())
        })
    }

    pub(super) fn cut(&mut self) -> Result<StoreCut, String> {
        Ok(StoreCut {
            state: with_store(&mut self.machine, |store| store.export())?,
            head: self.head(),
            sessions: self.sessions.clone(),
        })
    }

    /// Replaces the state by that of a snapshot, durably. The records come last, when the state is complete and
    /// checked: a start without them imports the file again.
    pub(super) fn import<F: Files>(&mut self, file: &mut SnapshotFile<F>) -> Result<(), String> {
        self.restore(file)??;
        self.progress = Progress {
            owner: self.progress.owner,
            last: file.head.last,
            time_us: file.head.time_us,
            configuration: file.head.configuration.clone(),
            skipped: Vec::new(),
        };
        let none = (&Progress::default(), &Sessions::default());
        with_store(&mut self.machine, |store| {
            store.transact(&mut |_| Ok(self.progress.changes(&self.sessions, none)))
        })?;
        self.sync_store()
    }
}

/// An error says that the state machine cannot apply the entry: its command cannot be decoded, fails or panics.
fn apply_one<S: StateMachine>(
    sessions: &mut Sessions,
    before: &Progress,
    entry: EntryRef<'_>,
    apply: &mut Apply<'_, S::Command, S::Response>,
) -> Result<Outcome<S::Response>, String> {
    let applied = catch_unwind(AssertUnwindSafe(|| {
        apply_entry::<S>(sessions, entry, before.time_us, |context, payload| {
            let command = S::decode(payload).map_err(|error| error.to_string())?;
            apply(context, command).map_err(|error| error.to_string())
        })
    }));
    applied.unwrap_or_else(|panic| Err(panic_text(&panic)))
}
