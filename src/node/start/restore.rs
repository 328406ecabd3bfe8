//! Restoring a replica at its start, from its log and the snapshot before it.

use std::io;
use std::sync::Arc;

use super::restore_error::ReplicaRestoreError;
use crate::core::{BootstrapMembers, Configuration, Input, RaftCore, Recovered, Settings, SnapshotInput, SnapshotMark};
use crate::network::LocalFacts;
use crate::node::apply::replica_error::LoadError;
use crate::node::apply::replica_state::ReplicaState;
use crate::node::untyped::info::MachineInfo;
use crate::node::untyped::machine::DynMachine;
use crate::snapshot::{ChooseError, Intact, Refusal, SnapshotFile, SnapshotFolder, SnapshotHead, StoredSnapshot};
use crate::state_machine::wraps_used_store;
use crate::types::{ClusterId, Incarnation, LogId, LogIndex, Micros, ReplicaId};
use crate::wal::{Files, LogIdentity, LogStorage, Medium};

/// What a node starts from.
#[derive(Debug, Default)]
pub(crate) struct Restored {
    /// What the core starts from.
    pub(crate) recovered: Recovered,
    /// The snapshot that the state was restored from.
    pub(crate) stored: Option<StoredSnapshot>,
    /// The other snapshots on the disk, newest first.
    pub(crate) unused: Vec<LogId>,
    /// The highest index that the log proves committed.
    commit: LogIndex,
    /// The entry that the state reflects, and log time there.
    pub(crate) applied: (LogId, Micros),
    /// What this node supports, as in its hello.
    pub(super) knows_level: u32,
    /// Why this blank node takes part in no founding.
    pub(super) abstention: Option<String>,
}

/// Restores `state`, which is new, from the newest snapshot that the log continues, or from its store. `knows_level`:
/// what this node supports, as in its hello.
///
/// # Errors
/// If no usable snapshot covers the entries before the log's start, or this release cannot read a configuration.
pub(crate) fn restore_replica<M: Medium>(
    log: &LogStorage<M>,
    state: &mut ReplicaState<dyn DynMachine>,
    LogIdentity { cluster, node }: LogIdentity,
    knows_level: u32,
) -> Result<Restored, ReplicaRestoreError> {
    let folder = SnapshotFolder::new(log.files());
    let fits = |last: LogId| log.term(last.index) == Some(last.term);
    let owner = (cluster, log.genesis());
    let machine = state.machine.info();
    let (stored, head) = if machine.on_disk {
        let me = ReplicaId::new(node, log.incarnation());
        (None, state.open_store(log, (cluster, me))?)
    } else {
        restore_snapshot(state, owner, &log.files().place(), |take| folder.choose(log.snapshot(), fits, take))?
    };

    let mut unused = folder.list().map_err(ChooseError::Io)?;
    unused.retain(|last| stored.is_none_or(|stored| stored.last != *last));

    Ok(Restored {
        recovered: recovered(machine, log, stored, &head, knows_level)?,
        stored,
        unused,
        commit: log.commit(),
        applied: (head.last, head.time_us),
        knows_level,
        abstention: None,
    })
}

/// The file by which a node marks that its state is in memory.
/// It is public for the `conveyor-raft` program, and is no part of the API.
pub(crate) const IN_MEMORY_FILE: &str = "IN-MEMORY";

/// Records whether the state depends on the directory's snapshot. Nothing else tells `wal verify` whether a missing
/// snapshot is lost, or is replaced by a store on disk.
///
/// The mark is not synced here, since a snapshot syncs the directory before the log is first compacted.
pub(super) fn mark_state_in_memory(files: &impl Files, is_in_memory: bool) {
    let changed = match (files.size(IN_MEMORY_FILE).is_ok(), is_in_memory) {
        (false, true) => files.write(IN_MEMORY_FILE, 0, b"The state is rebuilt from the snapshot and the log.\n"),
        (true, false) => files.remove(IN_MEMORY_FILE),
        _ => Ok(()),
    };
    // The node does not need the mark, so a full disk must not prevent its start.
    if let Err(error) = changed {
        tracing::warn!(
            %error,
            "cannot update the file {IN_MEMORY_FILE}, so `wal verify` may misjudge a missing snapshot"
        );
    }
}

/// Restores the state from a snapshot.
type Take<'a, F> = &'a mut dyn FnMut(SnapshotFile<F>) -> Result<(), Refusal>;

/// Restores `state`, which is new, from the snapshot that `choose` finds, and returns the snapshot and its head.
/// `owner`: the cluster and its founder.
pub(crate) fn restore_snapshot<F: Files>(
    state: &mut ReplicaState<dyn DynMachine>,
    owner: (ClusterId, Incarnation),
    place: &str,
    choose: impl FnOnce(Take<'_, F>) -> Result<Option<StoredSnapshot>, ChooseError>,
) -> Result<(Option<StoredSnapshot>, SnapshotHead), ReplicaRestoreError> {
    let mut head = SnapshotHead::default();
    let mut incomplete = None;
    let stored = choose(&mut |mut file| {
        if (file.head.cluster, file.head.genesis) != owner {
            return Err(LoadError::OtherCluster.into());
        }

        incomplete = None;
        match state.restore(&mut file) {
            Ok(Ok(())) => head = file.head,
            // The file is intact, so no other is tried.
            Ok(Err(why @ (LoadError::Unsupported(_) | LoadError::Ignored(_)))) => incomplete = Some(why),
            Ok(Err(why)) => return Err(refusal(why, file)),
            Err(why) => {
                incomplete = Some(why.clone());
                return Err(refusal(why, file));
            }
        }
        Ok(())
    })?;

    match incomplete {
        // A snapshot would have replaced what the store holds.
        None if stored.is_none() && !state.machine.info().on_disk && wraps_used_store(|| state.machine.freeze()) => {
            Err(ReplicaRestoreError::WrappedStore)
        }
        None => Ok((stored, head)),
        Some(LoadError::Ignored(why)) => Err(ReplicaRestoreError::Ignored { place: place.to_owned(), why }),
        Some(LoadError::Unsupported(why)) => Err(why.into()),
        Some(why) => Err(ReplicaRestoreError::PartlyRestored { place: place.to_owned(), why }),
    }
}

/// Reads the rest of a file that the state machine has refused, to tell a mistake in the program from damage.
fn refusal<F: Files>(why: LoadError, mut file: SnapshotFile<F>) -> Refusal {
    let by_machine = matches!(why, LoadError::Machine(_) | LoadError::Digest | LoadError::LeftOver);
    if by_machine && io::copy(&mut file, &mut io::sink()).is_ok() && file.is_read() {
        Intact(why.into()).into()
    } else {
        why.into()
    }
}

fn recovered<M: Medium>(
    machine: &MachineInfo,
    log: &LogStorage<M>,
    stored: Option<StoredSnapshot>,
    head: &SnapshotHead,
    knows_level: u32,
) -> Result<Recovered, ReplicaRestoreError> {
    let read = |index: LogIndex, payload: &[u8]| {
        let read = Configuration::decode(payload).map_err(|why| ReplicaRestoreError::Configuration { index, why })?;
        Ok::<_, ReplicaRestoreError>((index, Arc::new(read)))
    };

    let mut configurations = Vec::new();
    let (known, payload) = &head.configuration;
    // A store is as a snapshot that cannot be sent.
    let in_store = (head.last.index > 0).then_some(SnapshotMark { last: head.last, id: 0 });
    let stored = stored.map(|stored| stored.mark()).or(in_store);
    if stored.is_some() {
        configurations.push(read(*known, payload)?);
    }
    for entry in log.configurations().iter().filter(|entry| entry.id.index > *known) {
        configurations.push(read(entry.id.index, &entry.payload)?);
    }

    // The versions of the first configuration are no rise.
    for (nth, (index, read)) in configurations.iter().enumerate() {
        match machine.check_versions(read.versions(), knows_level) {
            Ok(()) => {}
            Err(why) if nth == 0 || *index <= log.commit() => return Err(why.into()),
            Err(why) => return Err(ReplicaRestoreError::UnprovenLevel(why)),
        }
    }

    // A crash may leave the founder's ID without the first entry. Then the node belongs to no cluster.
    let blank = configurations.is_empty();
    Ok(Recovered {
        hard_state: log.hard_state(),
        told_election_timeout: Micros::from(log.told_election_timeout_ms()) * 1000,
        genesis: if blank && log.repairing().is_none() { Incarnation::NONE } else { log.genesis() },
        snapshot: log.snapshot(),
        last: log.last(),
        terms: log.term_runs(),
        configurations,
        repairing: log.repairing(),
        stored,
    })
}

impl Restored {
    /// The core of the replica, which has committed all that the log proves.
    pub(crate) fn core(&self, me: ReplicaId, settings: Settings, founding: BootstrapMembers, now: Micros) -> RaftCore {
        let mut core = RaftCore::new(me, settings, self.recovered.clone(), founding, now);
        core.recover_commit(self.commit);
        core.step(now, Input::Abstain(self.abstention.clone()), &mut Vec::new());
        if self.stored.is_none() {
            core.step(now, Input::Snapshot(SnapshotInput::Stored(None)), &mut Vec::new());
        }
        core
    }

    /// Whether the replica has never belonged to a cluster.
    pub(super) fn is_blank(&self) -> bool {
        self.recovered.configurations.is_empty() && self.recovered.repairing.is_none()
    }

    /// The facts for the first hello to the peers.
    pub(crate) fn facts(&self, meta_seq: u64, at: String, client_endpoint: String) -> LocalFacts {
        LocalFacts {
            blank: self.is_blank(),
            abstains: self.abstention.is_some(),
            repairing: self.recovered.repairing.is_some(),
            genesis: self.recovered.genesis,
            knows_level: self.knows_level,
            needs_level: self.recovered.configurations.last().map_or(0, |(_, newest)| newest.feature_level),
            meta_seq,
            peer_address: at,
            client_endpoint,
        }
    }
}

impl StoredSnapshot {
    /// Identifies the snapshot for the core.
    pub(crate) fn mark(&self) -> SnapshotMark {
        SnapshotMark { last: self.last, id: self.sum.id() }
    }
}
