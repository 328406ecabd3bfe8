//! A simulated log: its content, what would survive a power cut, and the messages that carry it or wait for it.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::core::{Configuration, EntrySummary, Message, Recovered, SnapshotMark};
use crate::types::{HardState, Incarnation, LogId, LogIndex, NodeId, ReplicaId, Term, WriteId};

pub(crate) const NOOP: u64 = 0;

/// The payload of a configuration's entry.
pub(crate) fn payload_of(configuration: &Configuration) -> u64 {
    configuration.encode().into_iter().map(u64::from).fold(0, mix)
}

/// One entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Item {
    pub(crate) term: Term,
    /// Tells entries of the same term apart.
    pub(crate) payload: u64,
    /// Over this entry and all before it, so that equal hashes mean equal logs.
    pub(crate) hash: u64,
}

/// Folds `value` into a running hash.
pub(crate) fn mix(hash: u64, value: u64) -> u64 {
    let mut z = (hash ^ value).wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

impl Item {
    pub(crate) fn after(previous: u64, term: Term, payload: u64) -> Self {
        let hash = mix(mix(previous, term), payload);
        Self { term, payload, hash }
    }
}

/// The contents of a log.
#[derive(Clone, Debug, Default)]
pub(crate) struct Image {
    pub(crate) hard: HardState,
    pub(crate) genesis: Incarnation,
    pub(crate) items: Vec<Item>,
    pub(crate) configurations: Vec<(LogIndex, Arc<Configuration>)>,
    /// For the core, the log begins after this entry. The observer still sees all.
    pub(crate) start: LogId,
    pub(crate) stored: Option<SnapshotMark>,
}

impl Image {
    pub(crate) fn last(&self) -> LogIndex {
        self.items.len() as LogIndex
    }

    pub(crate) fn item(&self, index: LogIndex) -> Option<&Item> {
        self.items.get(index.checked_sub(1)? as usize)
    }

    /// The running hash at `index`; `None` beyond the end.
    pub(crate) fn hash_at(&self, index: LogIndex) -> Option<u64> {
        if index == 0 {
            return Some(0);
        }
        self.item(index).map(|item| item.hash)
    }

    /// Appends an entry and returns its item.
    pub(crate) fn push(&mut self, term: Term, payload: u64) -> Item {
        let previous = self.items.last().map_or(0, |item| item.hash);
        let item = Item::after(previous, term, payload);
        self.items.push(item);
        item
    }

    fn apply(&mut self, write: Write) {
        if let Some(hard) = write.hard {
            self.hard = hard;
        }
        if let Some(genesis) = write.genesis {
            self.genesis = genesis;
        }
        if let Some(from) = write.truncate_from {
            self.items.truncate(from as usize - 1);
            self.configurations.retain(|(index, _)| *index < from);
        }
        if let Some(mark) = write.snapshot {
            (self.start, self.stored) = (mark.last, Some(mark));
        }
        self.items.extend(write.items);
        self.configurations.extend(write.configurations);
    }

    /// What a node that opens this log tells its core.
    pub(crate) fn recovered(&self) -> Recovered {
        let mut terms: Vec<LogId> = Vec::new();
        for (item, index) in self.items.iter().zip(1..).skip(self.start.index as usize) {
            if terms.last().is_none_or(|run| run.term != item.term) {
                terms.push(LogId::new(item.term, index));
            }
        }

        let last =
            self.items.last().map_or(LogId::default(), |item| LogId::new(item.term, self.items.len() as LogIndex));
        let in_force = self.configurations.iter().rposition(|(index, _)| *index <= self.start.index);
        Recovered {
            hard_state: self.hard,
            told_election_timeout: 0,
            genesis: self.genesis,
            snapshot: self.start,
            last,
            terms,
            configurations: self.configurations[in_force.unwrap_or(0)..].to_vec(),
            repairing: None,
            stored: self.stored,
        }
    }
}

/// One write on its way to the disk.
#[derive(Clone, Debug, Default)]
pub(crate) struct Write {
    pub(crate) hard: Option<HardState>,
    pub(crate) genesis: Option<Incarnation>,
    pub(crate) truncate_from: Option<LogIndex>,
    pub(crate) items: Vec<Item>,
    pub(crate) configurations: Vec<(LogIndex, Arc<Configuration>)>,
    pub(crate) snapshot: Option<SnapshotMark>,
}

/// A message on its way, with the entries beside it.
#[derive(Clone, Debug)]
pub(crate) struct Envelope {
    pub(crate) from: ReplicaId,
    pub(crate) to: NodeId,
    pub(crate) message: Message,
    pub(crate) first: LogIndex,
    pub(crate) items: Vec<Item>,
    pub(crate) configurations: Vec<(LogIndex, Arc<Configuration>)>,
}

impl Envelope {
    pub(crate) fn bare(from: ReplicaId, to: NodeId, message: Message) -> Self {
        Self { from, to, message, first: 0, items: Vec::new(), configurations: Vec::new() }
    }

    pub(crate) fn summary(&self) -> EntrySummary {
        let mut terms: Vec<LogId> = Vec::new();
        for (item, index) in self.items.iter().zip(self.first..) {
            if terms.last().is_none_or(|run| run.term != item.term) {
                terms.push(LogId::new(item.term, index));
            }
        }
        EntrySummary {
            first: self.first,
            count: self.items.len() as u32,
            terms,
            configurations: self.configurations.clone(),
            fits: true,
        }
    }
}

/// A message that waits for a write.
#[derive(Clone, Debug)]
pub(crate) struct Deferred {
    pub(crate) after: WriteId,
    pub(crate) envelope: Envelope,
    /// Hash of what the message vouches for.
    pub(crate) vouches: Option<u64>,
}

/// A log over a disk that loses what was not synced.
#[derive(Clone, Debug, Default)]
pub(crate) struct Disk {
    /// With every write handed over.
    pub(crate) live: Image,
    /// With every write proven durable.
    pub(crate) durable: Image,
    pub(crate) pending: VecDeque<(WriteId, Write)>,
    pub(crate) deferred: Vec<Deferred>,
}

impl Disk {
    pub(crate) fn holding(image: Image) -> Self {
        Self { live: image.clone(), durable: image, ..Self::default() }
    }

    pub(crate) fn write(&mut self, id: WriteId, write: Write) {
        if let Some(hard) = write.hard.filter(|hard| hard.term > self.live.hard.term) {
            // Promises of an older term are void.
            self.deferred.retain(|deferred| deferred.envelope.message.term() >= hard.term);
        }
        self.live.apply(write.clone());
        self.pending.push_back((id, write));
    }

    /// This write and all before it are durable.
    pub(crate) fn complete(&mut self, id: WriteId) {
        while self.pending.front().is_some_and(|(write, _)| *write <= id) {
            if let Some((_, write)) = self.pending.pop_front() {
                self.durable.apply(write);
            }
        }
    }

    pub(crate) fn pending(&self) -> usize {
        self.pending.len()
    }

    /// The power goes: of the writes not proven durable the first `kept` had made it all the same.
    pub(crate) fn crash(&mut self, kept: usize) {
        let kept = self.pending.drain(..).take(kept);
        for (_, write) in kept {
            self.durable.apply(write);
        }
        self.deferred.clear();
        self.live = self.durable.clone();
    }
}
