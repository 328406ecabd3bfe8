//! Recovery from a lost quorum or a harmful command: a new single-node cluster from one data directory.
//!
//! No protocol can do this safely: the directory may lack acknowledged entries and may hold entries that were never
//! committed. So recovery is offline and explicit, and makes *another* cluster, with a new ID and an empty log. Members
//! of the old cluster cannot join it.
//!
//! [`Survivor::read`] locks the old directory and rebuilds its state, without changing anything.
//! [`Survivor::read_until`] stops at an entry, and so undoes the later ones.
//! [`Survivor::plan`] describes what recovery would do. [`Survivor::found`] creates the new directory.
//! [`check_upgrade`] rebuilds the state in the same way beside a running node, to try a new program on its data.
//!
//! ```no_run
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use conveyor_raft::RouterStateMachine;
//! use conveyor_raft::node::recover::{NewCluster, Survivor};
//!
//! let survivor = Survivor::read("/var/lib/conveyor-raft/data", RouterStateMachine::new())?;
//! println!("{:?}", survivor.plan());
//! let certs = conveyor_raft::quic::certs::generate("rescued", &[1], &[])?;
//! let cluster = NewCluster::new(certs.ca.cluster(), 1);
//! survivor.found("/var/lib/conveyor-raft/data-2", &cluster)?;
//! # Ok(())
//! # }
//! ```

mod earlier;
mod error;
mod new_cluster;
#[cfg(test)]
mod tests;
mod upgrade_check;

use std::fmt;
use std::fs::File;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::apply::replica_error::{ApplyError, EntryError};
use super::apply::replica_state::ReplicaState;
use super::panics::panic_text;
use super::start::restore::restore_snapshot;
use super::start::restore_error::ReplicaRestoreError;
use super::untyped::machine::DynMachine;
use super::untyped::replica::DynReplica;
use crate::core::{Configuration, MemberInfo, READ_LEVEL, Unsupported, Versions};
use crate::snapshot::{ChooseError, SnapshotFolder, SnapshotHead};
use crate::state_machine::StateMachine;
use crate::types::{ClusterId, Entry, EntryKind, LogId, LogIndex, Micros, ReplicaId, Term};
use crate::wal::{DirReader, Files, OfflineLog, Verified, VisitError};
use earlier::{Earlier, last_index_by, unusable_history};

pub(crate) use earlier::LogPoint;
pub use error::RecoverError;
pub use new_cluster::{NewCluster, SavedState, seed};
#[cfg(feature = "backup")]
pub(crate) use new_cluster::{aside, parent};
#[cfg(feature = "server")]
pub(crate) use upgrade_check::check_upgrade_with;
pub use upgrade_check::{UpgradeCheck, check_upgrade};

/// The contents of a surviving directory, and the state that a recovery would start with.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RecoveryPlan {
    /// The old directory.
    pub directory: PathBuf,
    /// The replica that it belongs to.
    pub replica: ReplicaId,
    /// The old cluster.
    pub cluster: ClusterId,
    /// The last term that the replica knew.
    pub term: Term,
    /// The log starts after this entry.
    pub log_start: LogId,
    /// The last entry of its log, or the log start.
    pub log_last: LogId,
    /// The snapshot that the state was restored from.
    pub snapshot: Option<LogId>,
    /// The highest index known to be committed; later entries may have been.
    pub committed: LogIndex,
    /// The first and the last entry whose state the directory can give. The first is that of its store, or of the
    /// oldest snapshot in its history.
    pub range: (LogIndex, LogIndex),
    /// The last entry of the old cluster that the new cluster's state reflects.
    pub last: LogId,
    /// The log time of that entry, microseconds since the Unix epoch.
    pub last_time_us: Micros,
    /// Digest of that state.
    pub digest: u128,
    /// The index of the newest configuration, and its members.
    pub members: (LogIndex, Vec<MemberInfo>),
    /// Entries up to `last` that the old cluster skipped.
    pub skipped: Vec<LogIndex>,
    /// How many of the [undone](Self::undone) entries are commands.
    pub undone_commands: u64,
    /// The log was repaired: it lacks entries that the replica acknowledged.
    pub repaired: bool,
}

impl RecoveryPlan {
    /// The first and the last entry that become part of the new state although they are not known to be committed.
    pub fn uncertain(&self) -> Option<(LogIndex, LogIndex)> {
        let first = self.committed + 1;
        (first <= self.last.index).then_some((first, self.last.index))
    }

    /// The first and the last entry that [`Survivor::read_until`] has left out.
    pub fn undone(&self) -> Option<(LogIndex, LogIndex)> {
        let first = self.last.index + 1;
        (first <= self.range.1).then_some((first, self.range.1))
    }

    /// The first and the last entry of the log that do not become part of the new state: a newer snapshot shows that
    /// others were committed instead.
    pub fn superseded(&self) -> Option<(LogIndex, LogIndex)> {
        let first = self.range.1 + 1;
        (first <= self.log_last.index).then_some((first, self.log_last.index))
    }
}

/// A surviving data directory, locked and read into a state machine.
pub struct Survivor<S> {
    state: Box<ReplicaState<S>>,
    directory: SurvivingDirectory,
}

/// The part of a [`Survivor`] that is the same for every state machine.
pub(crate) struct SurvivingDirectory {
    /// The versions that were in force there, at which the new cluster begins.
    pub(crate) versions: Versions,
    pub(crate) plan: RecoveryPlan,
    /// Keeps other processes out of the directory.
    _lock: File,
}

impl<S> fmt::Debug for Survivor<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Survivor").field("plan", &self.directory.plan).finish_non_exhaustive()
    }
}

impl<S: StateMachine> Survivor<S> {
    /// Reads a directory that no process uses, and applies everything in it to `machine`, which is new. Changes nothing
    /// in the directory, and keeps it locked until the survivor is dropped.
    ///
    /// # Errors
    /// If it is in use, damaged, blank, or holds a state that cannot be rebuilt by this release.
    pub fn read(dir: impl AsRef<Path>, machine: S) -> Result<Self, RecoverError> {
        Self::read_to(dir.as_ref(), machine, None)
    }

    /// As [`read`](Self::read), but stops after the entry `index`, so that **all later commands are lost**. The state,
    /// its sessions and its versions are those that the old cluster had there. An entry that the cluster has skipped
    /// stays skipped, even if it decided so later.
    ///
    /// # Errors
    /// As `read`, and if `index` is outside the [range](RecoveryPlan::range) of the directory.
    pub fn read_until(dir: impl AsRef<Path>, machine: S, index: LogIndex) -> Result<Self, RecoverError> {
        Self::read_to(dir.as_ref(), machine, Some(index))
    }

    fn read_to(dir: &Path, machine: S, until: Option<LogIndex>) -> Result<Self, RecoverError> {
        if S::INTERNALS.on_disk {
            let why = "a state machine on disk is recovered from its store, with `SavedState`";
            return Err(RecoverError::State(why.to_owned()));
        }
        let make = || Ok(Box::new(ReplicaState::new(machine)));
        let (directory, state) = SurvivingDirectory::read(dir, until.map(LogPoint::Index), "", make)?;
        Ok(Self { state, directory })
    }

    /// What recovery would do.
    pub fn plan(&self) -> &RecoveryPlan {
        &self.directory.plan
    }

    /// The state machine of the new cluster.
    pub fn machine(&self) -> &S {
        &self.state.machine
    }
}

impl SurvivingDirectory {
    /// As [`Survivor::read`], also for a state machine on disk. `make` is called under the directory's lock, and then
    /// returns a copy of the replica's store, since the rest of the log is applied to it. `hint` is added to the errors
    /// that the directory of another state machine would cause.
    pub(crate) fn read<R: DynReplica + ?Sized>(
        dir: &Path,
        until: Option<LogPoint>,
        hint: &str,
        make: impl FnOnce() -> io::Result<Box<R>>,
    ) -> Result<(Self, Box<R>), RecoverError> {
        let files = Arc::new(DirReader::open(dir).map_err(RecoverError::of)?);
        let lock = files.lock().map_err(RecoverError::of)?;
        let live = OfflineLog::read(&*files, false).map_err(RecoverError::of)?;
        let mut replica = make().map_err(RecoverError::io("making the state machine"))?;
        let state = replica.state();

        // Only a recovery that needs the history reads more than its headers, so damage there stops no other.
        let earlier = Earlier::find(dir, &live, until).filter(|_| !state.machine.info().on_disk);
        let chosen = earlier.as_ref().and_then(|earlier| earlier.chosen.as_ref());
        let longer = earlier.as_ref().map_or(Ok(None), Earlier::longer_log)?;
        let log = longer.as_ref().unwrap_or(&live);

        let place = files.place();
        let owner = (log.verified.cluster, log.genesis());
        let start = log.verified.start;
        let folder = SnapshotFolder::new(chosen.map_or(&files, |(_, files)| files));
        // Entries that a snapshot covers were committed: the newest one is used even if the log is shorter, or has
        // other entries there.
        let fits = |last| chosen.is_none() || last == start;
        let restored = match resume_store(state, log)? {
            Some(head) => Ok((None, head)),
            None => restore_snapshot(state, owner, &place, |take| folder.pick(start, fits, take)),
        };
        let (stored, head) = restored.map_err(|why| match why {
            ReplicaRestoreError::Snapshots(ChooseError::NoneUsable { troubles, .. }) if chosen.is_some() => {
                unusable_history(troubles.last().map_or("", String::as_str))
            }
            ReplicaRestoreError::Snapshots(ChooseError::NotUnderstood { .. })
            | ReplicaRestoreError::PartlyRestored { .. }
            | ReplicaRestoreError::Ignored { .. } => RecoverError::State(format!("{why}{hint}")),
            ReplicaRestoreError::Level(why) => unsupported(&why, hint),
            why => RecoverError::State(why.to_string()),
        })?;

        let goes_on = stored.is_none() || log.term(head.last.index) == Some(head.last.term);
        let end = if goes_on { log.verified.last.index } else { head.last.index };
        // Only the newest configuration has all skips. Its versions may be those of an upgrade that is being undone.
        let newest = configuration_at(log, &head, end)?;
        let (index, newest) = newest.ok_or(RecoverError::Blank { directory: place })?;

        let oldest = earlier.as_ref().map_or(head.last.index, |earlier| earlier.oldest);
        let covered = earlier.as_ref().map_or(0, |earlier| earlier.newest.index);
        let range = (oldest.min(head.last.index).max(1), end);
        let until = match until {
            None => end,
            Some(LogPoint::Index(index)) => index,
            Some(LogPoint::Time(time_us)) => last_index_by(log, &head, time_us, range)?,
        };
        let in_force = configuration_at(log, &head, until)?.filter(|_| (range.0..=end).contains(&until));
        let versions = in_force.ok_or(RecoverError::OutOfRange { index: until, range })?.1.versions();
        let supported = state.machine.info().check_versions(versions, READ_LEVEL);
        supported.map_err(|why| unsupported(&why, hint))?;

        let mut plan = plan(dir, &live.verified, (index, newest.members().cloned().collect()));
        let mut at = (head.last, head.time_us);
        if goes_on {
            let replayed = replay(log, &mut *replica, &newest.skipped, &mut at, until);
            plan.undone_commands = replayed.map_err(|why| replay_failure(&why, at.0.index, range.0, hint))?;
        }

        plan.snapshot = stored.map(|stored| stored.last);
        plan.committed = plan.committed.max(head.last.index).max(covered).min(end);
        plan.range = range;
        plan.last = at.0;
        plan.last_time_us = at.1;
        plan.digest = replica.state().digest();
        plan.skipped = newest.skipped.into_iter().filter(|skipped| *skipped <= until).collect();
        Ok((Self { versions, plan, _lock: lock }, replica))
    }

    /// This replica in its newest configuration.
    fn member(&self) -> Option<&MemberInfo> {
        let me = self.plan.replica;
        let (_, members) = &self.plan.members;
        let same = members.iter().find(|member| member.replica == me);
        same.or_else(|| members.iter().find(|member| member.replica.node == me.node))
    }
}

/// Where the state of a store on disk is, if the log continues from there. Otherwise a snapshot has to replace it.
fn resume_store<F: Files>(
    state: &mut ReplicaState<dyn DynMachine>,
    log: &OfflineLog<'_, F>,
) -> Result<Option<SnapshotHead>, RecoverError> {
    let head = state.resume_store();
    let Some(head) = head.map_err(|why| RecoverError::State(why.to_string()))? else {
        return Ok(None);
    };

    let last = head.last;
    let found = &log.verified;
    let why = if state.progress.owner != (found.cluster, ReplicaId::new(found.node, found.incarnation)) {
        "the store belongs to another replica than the log".to_owned()
    } else if last.index < found.start.index {
        return Ok(None);
    } else if last != found.start && log.term(last.index) != Some(last.term) {
        format!("the store is ahead of the log, which lacks entry {last}")
    } else {
        return Ok(Some(head));
    };
    Err(RecoverError::State(why))
}

/// The configuration that is in force at the entry `at`, and its index. `head` is that of the restored state.
fn configuration_at<F: Files>(
    log: &OfflineLog<'_, F>,
    head: &SnapshotHead,
    at: LogIndex,
) -> Result<Option<(LogIndex, Configuration)>, RecoverError> {
    let in_log = log.configurations().filter(|entry| (head.last.index + 1..=at).contains(&entry.id.index));
    let (index, payload) = match in_log.last() {
        Some(entry) => (entry.id.index, &entry.payload[..]),
        None if head.last.index > 0 => (head.configuration.0, &head.configuration.1[..]),
        None => return Ok(None),
    };

    let read = Configuration::decode(payload).map_err(|why| RecoverError::State(format!("entry {index}: {why}")))?;
    Ok(Some((index, read)))
}

/// Applies the entries after `at` up to `until`, and keeps `at` on the last one that was applied, with its log time.
/// Returns the number of later commands.
fn replay<F: Files>(
    log: &OfflineLog<'_, F>,
    replica: &mut (impl DynReplica + ?Sized),
    skipped: &[LogIndex],
    at: &mut (LogId, Micros),
    until: LogIndex,
) -> Result<u64, VisitError<ApplyError>> {
    let mut later_commands = 0;
    log.entries_after(at.0.index, |entry| {
        if entry.id.index <= until {
            return apply(replica, skipped, at, &entry);
        }
        later_commands += u64::from(entry.kind == EntryKind::Command);
        Ok(())
    })?;
    Ok(later_commands)
}

/// `applied` is the last entry that was applied, and `first` the first whose state the directory can give.
fn replay_failure(why: &VisitError<ApplyError>, applied: LogIndex, first: LogIndex, hint: &str) -> RecoverError {
    RecoverError::State(match why {
        VisitError::Visitor(_) if applied >= first => format!(
            "{why}. Use a program that can apply it, or undo it and all later entries with `--until` or \
             `Survivor::read_until`, for which this directory has entries {first}..={applied}{hint}"
        ),
        VisitError::Visitor(_) => format!("{why}{hint}"),
        _ => why.to_string(),
    })
}

fn unsupported(why: &Unsupported, hint: &str) -> RecoverError {
    let hint = if matches!(why, Unsupported::Newer(..) | Unsupported::Older(..)) { hint } else { "" };
    RecoverError::State(format!("{why}{hint}"))
}

fn apply(
    replica: &mut (impl DynReplica + ?Sized),
    skipped: &[LogIndex],
    at: &mut (LogId, Micros),
    entry: &Entry,
) -> Result<(), ApplyError> {
    let index = entry.id.index;
    if skipped.binary_search(&index).is_ok() {
        replica.state().skip(&entry.into());
    } else {
        let before_us = at.1;
        let applied = catch_unwind(AssertUnwindSafe(|| replica.replay(entry.into(), before_us)));
        let applied = applied.unwrap_or_else(|panic| Err(EntryError::Machine(panic_text(&panic))));
        applied.map_err(|why| ApplyError::Entry { index, why })?;
    }
    *at = (entry.id, entry.time_us);
    Ok(())
}

fn plan(dir: &Path, log: &Verified, members: (LogIndex, Vec<MemberInfo>)) -> RecoveryPlan {
    RecoveryPlan {
        directory: dir.to_owned(),
        replica: ReplicaId::new(log.node, log.incarnation),
        cluster: log.cluster,
        term: log.hard_state.term,
        log_start: log.start,
        log_last: log.last,
        snapshot: None,
        committed: log.commit,
        range: (0, 0),
        last: log.last,
        last_time_us: 0,
        digest: 0,
        members,
        skipped: Vec::new(),
        undone_commands: 0,
        repaired: log.repairing.is_some(),
    }
}
