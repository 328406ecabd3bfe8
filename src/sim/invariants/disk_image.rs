//! The durable content of a disk, read back as a node would read it after a power cut.

use std::ops::RangeInclusive;
use std::sync::Arc;

use super::Invariants;
use super::sessions::{SessionEffect, session_effect};
use crate::entry::entries;
use crate::node::apply::replica_state::ReplicaState;
use crate::node::proposal::envelope::is_large;
use crate::node::start::one_thread::identity;
use crate::node::start::restore::restore_replica;
use crate::sim::limits::Limits;
use crate::snapshot::SnapshotFolder;
use crate::state_machine::StateMachine;
use crate::types::{HardState, LogId, LogIndex, Micros, NodeId, Term};
use crate::wal::{LogStorage, Medium, Memory, MemoryDisk};

/// One entry of a log. The hash covers it and all entries before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ChainEntry {
    pub(crate) term: Term,
    pub(crate) hash: u64,
    pub(crate) time_us: Micros,
    /// Hash of the payload, if it is a command; in a session, of the command alone.
    pub(crate) command: Option<u64>,
    /// Whether it is a command above 2 MiB.
    pub(crate) is_large: bool,
    pub(crate) session: SessionEffect,
}

/// A whole log, from index 1 on.
#[derive(Clone, Debug, Default)]
pub(crate) struct HashChain(pub(crate) Vec<ChainEntry>);

impl HashChain {
    pub(crate) fn last(&self) -> LogIndex {
        self.0.len() as LogIndex
    }

    pub(crate) fn at(&self, index: LogIndex) -> Option<&ChainEntry> {
        self.0.get((index as usize).checked_sub(1)?)
    }

    pub(crate) fn hash_at(&self, index: LogIndex) -> Option<u64> {
        self.at(index).map(|item| item.hash)
    }

    /// The entries of a range, with their indexes.
    pub(crate) fn range(&self, range: RangeInclusive<LogIndex>) -> Vec<(LogIndex, ChainEntry)> {
        range.filter_map(|index| Some((index, *self.at(index)?))).collect()
    }

    /// Whether entries before the log's start are unknown here.
    pub(crate) fn lacks(&self, start: LogId) -> bool {
        start.index > 0 && self.at(start.index).map(|item| item.term) != Some(start.term)
    }

    /// Follows the changes of `log` since the last call. Returns the first new index.
    pub(crate) fn follow<M: Medium>(&mut self, log: &LogStorage<M>) -> Result<LogIndex, String> {
        let last = log.last().index;
        // Terms never fall along a log, so where the runs of terms agree nothing was dropped.
        let runs = log.term_runs();
        let mut nth = runs.len();
        let mut keep = self.last().min(last);
        while keep > log.snapshot().index {
            while nth > 0 && runs.get(nth - 1).is_some_and(|run| run.index > keep) {
                nth -= 1;
            }
            let term = nth.checked_sub(1).and_then(|nth| runs.get(nth));
            if term.map(|run| run.term) == self.at(keep).map(|item| item.term) {
                break;
            }
            keep -= 1;
        }

        self.0.truncate(keep as usize);
        self.extend(log, last)?;
        Ok(keep + 1)
    }

    fn extend<M: Medium>(&mut self, log: &LogStorage<M>, last: LogIndex) -> Result<(), String> {
        while self.last() < last {
            let read = log.read(self.last() + 1, last, 1 << 20);
            let read = read.map_err(|error| format!("a log cannot be read: {error}"))?;
            for entry in read.runs.into_iter().flat_map(entries) {
                let entry = entry.map_err(|error| format!("a log holds a bad entry: {error}"))?;
                if entry.id.index != self.last() + 1 {
                    return Err(format!("entry {} follows {}", entry.id.index, self.last()));
                }

                let before = self.hash_at(self.last()).unwrap_or_default();
                let payload = xxhash_rust::xxh3::xxh3_64(&entry.payload);
                let (session, command) = session_effect(&entry);
                let words = [before, entry.id.term, entry.time_us, entry.kind as u64, payload];
                let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
                self.0.push(ChainEntry {
                    term: entry.id.term,
                    hash: xxhash_rust::xxh3::xxh3_64(&bytes),
                    time_us: entry.time_us,
                    command,
                    is_large: is_large(&entry.payload),
                    session,
                });
            }
        }
        Ok(())
    }
}

/// What a power cut would leave of a replica.
#[derive(Clone, Debug, Default)]
pub(crate) struct Image {
    pub(crate) hard: HardState,
    pub(crate) chain: HashChain,
    /// The log is under repair.
    pub(crate) repairing: bool,
}

impl Image {
    /// Whether entries, or term and vote, of `before` are gone.
    pub(crate) fn lacks_of(&self, before: &Self) -> bool {
        let last = before.chain.last();
        let now = self.hard;
        let then = before.hard;
        let forgot = now.term < then.term || now.term == then.term && now != then;
        self.chain.hash_at(last) != before.chain.hash_at(last) || forgot
    }

    /// Whether it has anything that `before` lacks.
    pub(crate) fn exceeds(&self, before: &Self) -> bool {
        let last = self.chain.last();
        self.chain.hash_at(last) != before.chain.hash_at(last) || self.hard.term > before.hard.term
    }
}

/// The log that a power cut would leave.
fn after_power_cut(disk: &MemoryDisk, node: NodeId, limits: Limits) -> Result<LogStorage<Memory>, String> {
    // The log is only read, so its background tasks need not run.
    let medium = Memory::stepped(&disk.after_power_cut(), Arc::new(|_| {}));
    let log = LogStorage::open_checked(medium, identity(node), limits.log_options());
    log.map_err(|error| format!("log_recovery: what is durable does not open: {error}"))
}

/// Reads what is durable on `disk`, which may be in use.
pub(crate) fn read_disk<S: StateMachine>(
    disk: &MemoryDisk,
    node: NodeId,
    limits: Limits,
    invariants: &Invariants,
) -> Result<Image, String> {
    let log = after_power_cut(disk, node, limits)?;
    let mut image = Image { hard: log.hard_state(), repairing: log.repairing().is_some(), ..Image::default() };
    let start = log.snapshot();
    if image.chain.lacks(start) {
        image.chain.0 = invariants.prefix(start)?;
    }
    image.chain.follow(&log)?;

    if !S::INTERNALS.on_disk {
        check_snapshot(&log, invariants)?;
    }
    Ok(image)
}

/// Returns what [`after_power_cut`] would, once these snapshots are removed.
fn without(disk: &MemoryDisk, node: NodeId, limits: Limits, removed: &[LogId]) -> Result<LogStorage<Memory>, String> {
    let log = after_power_cut(disk, node, limits)?;
    for last in removed {
        // The snapshot may be gone already.
        let _ = SnapshotFolder::new(log.files()).remove(*last);
    }
    Ok(log)
}

/// The index and digest of the state that a node starts with from `store` and what is durable on `disk`.
pub(crate) fn start_with_store<S: StateMachine>(
    store: S,
    disk: &MemoryDisk,
    node: NodeId,
    limits: Limits,
    removed: &[LogId],
) -> Result<(LogIndex, u128), String> {
    let log = without(disk, node, limits, removed)?;
    let mut state = ReplicaState::new(store);
    let restored = restore_replica(&log, &mut state, identity(node), u32::MAX).map_err(|why| why.to_string())?;
    Ok((restored.applied.0.index, state.digest()))
}

/// `snapshot_integrity`: a node can start from what is durable on `disk` without these snapshots.
pub(crate) fn starts_without(disk: &MemoryDisk, node: NodeId, limits: Limits, removed: &[LogId]) -> Result<(), String> {
    let log = without(disk, node, limits, removed)?;
    let folder = SnapshotFolder::new(log.files());
    let fits = |last: LogId| log.term(last.index) == Some(last.term);
    let chosen = folder.choose(log.snapshot(), fits, |_| Ok(()));
    chosen.map(|_| ()).map_err(|why| format!("snapshot_integrity: {why}"))
}

/// `snapshot_integrity`: the snapshot that a node would start from is the cluster's state, and covers the log's start.
fn check_snapshot(log: &LogStorage<Memory>, invariants: &Invariants) -> Result<(), String> {
    let fits = |last: LogId| log.term(last.index) == Some(last.term);
    let mut head = None;
    let chosen = SnapshotFolder::new(log.files()).choose(log.snapshot(), fits, |mut file| {
        std::io::copy(&mut file, &mut std::io::sink())?;
        if !file.is_read() {
            return Err("it does not end where its state does".into());
        }
        head = Some(file.head);
        Ok(())
    });
    chosen.map_err(|why| format!("snapshot_integrity: {why}"))?;
    head.map_or(Ok(()), |head| invariants.check_snapshot(&head))
}
