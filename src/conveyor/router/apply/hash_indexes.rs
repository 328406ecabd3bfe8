//! Hash indexes beside the state: the records that most commands change are found without a search.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::change_feed::{ProgressKey, ProgressKeys};
use crate::router::collections::HashIndex;
use crate::router::digest::{KeyDigest, RecordHasher};
use crate::router::state::GroupKey;
use crate::router::{
    EventTime, GlobalWatermark, GroupPartition, GroupState, GrowOnlyMap, Id, RouterState, SourcePartition, Watermark,
};

/// An offset or a watermark.
#[derive(Clone, Copy, Debug)]
pub(super) struct Entry {
    /// The record's slot in the state's map.
    pub(super) slot: u32,
    pub(super) key_digest: KeyDigest,
    /// The number of its group if it is a group's offset, else of its source.
    pub(super) owner: u32,
    /// The number of its key in the change feed.
    pub(super) feed_number: u32,
}

/// The kinds of records that a source's partition has.
#[derive(Clone, Copy)]
pub(super) enum PartitionRecord {
    Offset,
    Watermark,
}

/// A group's offset.
#[derive(Debug)]
pub(super) struct GroupEntry {
    pub(super) entry: Entry,
    /// The owner of its partition at a generation of the group, which saves a search for each commit.
    owner: Option<(u64, Id)>,
}

impl GroupEntry {
    /// The owner of its `partition` in its `group`.
    pub(super) fn owner(&mut self, group: &GroupState, partition: u32) -> Option<&Id> {
        if self.owner.as_ref().is_none_or(|(generation, _)| *generation != group.generation) {
            let owner = group.owners.get(&partition);
            self.owner = owner.map(|owner| (group.generation, owner.clone()));
        }
        self.owner.as_ref().map(|(_, owner)| owner)
    }
}

/// The watermarks of a source's partitions, slowest first. Readers need no more than the number of the
/// slowest partition, which the state holds.
#[derive(Debug, Default, PartialEq)]
struct SourceWatermarks {
    /// Positions by event time and partition.
    partitions: BTreeMap<(Option<EventTime>, u32), u64>,
    /// Slot of the slowest partition's number in the state.
    slot: Option<u32>,
}

impl SourceWatermarks {
    fn insert(&mut self, partition: u32, watermark: &Watermark) {
        let key = (watermark.event_time, partition);
        self.partitions.insert(key, watermark.position);
    }

    fn slowest(&self) -> Option<GlobalWatermark> {
        let (&(event_time, partition), &position) = self.partitions.first_key_value()?;
        Some(GlobalWatermark { partition, position, event_time })
    }
}

/// All indexes.
#[derive(Debug, Default)]
pub(crate) struct HashIndexes {
    pub(super) source_offsets: HashIndex<SourcePartition, Entry>,
    pub(super) watermarks: HashIndex<SourcePartition, Entry>,
    pub(super) group_offsets: HashIndex<GroupPartition, GroupEntry>,
    pub(super) groups: HashIndex<Id, Arc<GroupState>>,
    sources: HashIndex<Id, SourceWatermarks>,
    pub(super) progress_keys: Arc<ProgressKeys>,
}

impl HashIndexes {
    /// The indexes of `state`.
    ///
    /// # Errors
    /// If the state has an offset of a group that does not exist.
    pub(crate) fn rebuild(state: &RouterState) -> Result<Self, String> {
        let mut indexes = Self::default();
        let hasher = &mut RecordHasher::default();
        let checkpoints = &state.checkpoints;

        for group in state.groups.values() {
            indexes.put_group(group);
        }
        for (key, slot) in checkpoints.source_offsets.slots() {
            indexes.add_partition(PartitionRecord::Offset, key.clone(), slot, hasher);
        }

        for (key, slot) in checkpoints.watermarks.slots() {
            let entry = indexes.add_partition(PartitionRecord::Watermark, key.clone(), slot, hasher);
            indexes.sources[entry.owner].insert(key.partition, checkpoints.watermarks.at(slot));
        }
        for (source, slot) in state.indexes.slowest.slots() {
            let number = indexes.source_number(source);
            indexes.sources[number].slot = Some(slot);
        }

        for (key, slot) in checkpoints.group_offsets.slots() {
            let Some(group) = indexes.groups.find(&*key.group_id) else {
                return Err(format!("offset of unknown group {:?}", key.group_id));
            };
            indexes.add_group_offset(key.clone(), slot, group, hasher);
        }
        Ok(indexes)
    }

    /// Frees what removed records have left behind, once that is more than the rest. Watchers may still hold the
    /// numbers of their keys, so these are not given to other records.
    pub(super) fn compact(&mut self, state: &RouterState) {
        let counts = [
            self.source_offsets.known_and_forgotten(),
            self.watermarks.known_and_forgotten(),
            self.group_offsets.known_and_forgotten(),
            self.groups.known_and_forgotten(),
        ];
        let known: usize = counts.iter().map(|(known, _)| *known).sum();
        let forgotten: usize = counts.iter().map(|(_, forgotten)| *forgotten).sum();
        if forgotten > known
            && let Ok(anew) = Self::rebuild(state)
        {
            *self = anew;
        }
    }

    /// Takes over the removal of a watermark of source `number`, and keeps `slowest` in step.
    pub(super) fn remove_watermark(
        &mut self,
        number: u32,
        partition: u32,
        old: &Watermark,
        slowest: &mut GrowOnlyMap<Id, u32>,
    ) {
        let source = &mut self.sources[number];
        source.partitions.remove(&(old.event_time, partition));
        match source.slot.zip(source.slowest()) {
            Some((slot, now)) => *slowest.at_mut(slot) = now.partition,
            None => {
                source.slot = None;
                slowest.remove(self.sources.key(number));
            }
        }
    }

    /// The number of a source, which is added if it is new.
    fn source_number(&mut self, source: &Id) -> u32 {
        self.sources.find(&**source).unwrap_or_else(|| self.sources.add(source.clone(), SourceWatermarks::default()))
    }

    /// The id of a source; all keys of a source share its text.
    pub(super) fn source_id(&self, source: &str) -> Id {
        self.sources.find(source).map_or_else(|| source.into(), |number| self.sources.key(number).clone())
    }

    pub(super) fn put_group(&mut self, group: &Arc<GroupState>) {
        match self.groups.find(&*group.group_id) {
            Some(number) => self.groups[number] = group.clone(),
            None => {
                self.groups.add(group.group_id.clone(), group.clone());
            }
        }
    }

    /// Indexes a new offset or watermark of a source's partition.
    pub(super) fn add_partition(
        &mut self,
        record: PartitionRecord,
        key: SourcePartition,
        slot: u32,
        hasher: &mut RecordHasher,
    ) -> Entry {
        let owner = self.source_number(&key.source_id);
        let (index, key_digest, feed_key) = match record {
            PartitionRecord::Offset => (
                &mut self.source_offsets,
                hasher.source_offset(&key.source_id, key.partition),
                ProgressKey::SourceOffset(key.clone()),
            ),
            PartitionRecord::Watermark => (
                &mut self.watermarks,
                hasher.watermark(&key.source_id, key.partition),
                ProgressKey::Watermark(key.clone()),
            ),
        };

        let feed_number = self.progress_keys.add(feed_key);
        let entry = Entry { slot, key_digest, owner, feed_number };
        index.add(key, entry);
        entry
    }

    /// Indexes a new offset of the group with the number `group`.
    pub(super) fn add_group_offset(
        &mut self,
        key: GroupPartition,
        slot: u32,
        group: u32,
        hasher: &mut RecordHasher,
    ) -> Entry {
        // Later keys share the text of the source's id, also if the source has no offsets of its own.
        self.source_number(&key.source_id);
        let borrowed = GroupKey(&key.group_id, &key.source_id, key.partition);
        let entry = Entry {
            slot,
            key_digest: hasher.group_offset(&borrowed),
            owner: group,
            feed_number: self.progress_keys.add(ProgressKey::GroupOffset(key.clone())),
        };
        self.group_offsets.add(key, GroupEntry { entry, owner: None });
        entry
    }

    /// Takes over the change of a watermark of source `number` from `old`, if it is not new, to `new`; keeps
    /// `slowest`, the state's slowest partition by source, in step. Returns the watermark of the source.
    pub(super) fn change_watermark(
        &mut self,
        number: u32,
        partition: u32,
        old: Option<&Watermark>,
        new: &Watermark,
        slowest: &mut GrowOnlyMap<Id, u32>,
    ) -> GlobalWatermark {
        let source = &mut self.sources[number];
        let before = source.slowest();
        if let Some(old) = old {
            source.partitions.remove(&(old.event_time, partition));
        }
        source.insert(partition, new);
        let now = source.slowest().unwrap_or(new.of(partition));

        match source.slot {
            None => {
                let slot = slowest.insert(self.sources.key(number).clone(), now.partition);
                self.sources[number].slot = Some(slot);
            }
            Some(slot) if before.map(|before| before.partition) != Some(now.partition) => {
                *slowest.at_mut(slot) = now.partition;
            }
            Some(_) => {}
        }
        now
    }
}

#[cfg(test)]
impl HashIndexes {
    /// Whether they are what [`rebuild`](Self::rebuild) gives for `state`, but for the numbers.
    pub(crate) fn is_of(&self, state: &RouterState) -> bool {
        let Ok(anew) = Self::rebuild(state) else {
            return false;
        };

        fn same<K: std::hash::Hash + Eq, T, O: PartialEq>(
            (one, one_owners): (&HashIndex<K, T>, &HashIndex<Id, O>),
            (other, other_owners): (&HashIndex<K, T>, &HashIndex<Id, O>),
            entry: fn(&T) -> Entry,
        ) -> bool {
            one.all().len() == other.all().len()
                && other.all().iter().all(|(key, new)| {
                    one.find(key).is_some_and(|number| {
                        let (own, new) = (entry(&one[number]), entry(new));
                        (own.slot, own.key_digest) == (new.slot, new.key_digest)
                            && one_owners.key(own.owner) == other_owners.key(new.owner)
                    })
                })
        }

        let (sources, groups) = (&self.sources, &self.groups);
        same((&self.source_offsets, sources), (&anew.source_offsets, &anew.sources), |entry| *entry)
            && same((&self.watermarks, sources), (&anew.watermarks, &anew.sources), |entry| *entry)
            && same((&self.group_offsets, groups), (&anew.group_offsets, &anew.groups), |offset| offset.entry)
            && self.group_offsets.all().iter().all(|(key, offset)| {
                let group = &groups[offset.entry.owner];
                offset.owner.as_ref().is_none_or(|(generation, owner)| {
                    *generation < group.generation || group.owners.get(&key.partition) == Some(owner)
                })
            })
            && groups.all().len() == anew.groups.all().len()
            && anew.groups.all().iter().all(|(id, group)| {
                let own = groups.find(id);
                own.is_some_and(|number| Arc::ptr_eq(&groups[number], group))
            })
            && anew.sources.all().iter().all(|(id, source)| {
                let own = sources.find(id);
                own.is_some_and(|number| sources[number] == *source)
            })
    }
}
