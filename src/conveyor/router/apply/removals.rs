//! Sets progress back, and deletes groups, offsets, watermarks and checkpoints.

use std::collections::BTreeMap;
use std::iter;
use std::sync::Arc;

use super::offsets::room;
use super::store::Store;
use super::{Applied, CommandOutput, Rejection, not_found, outcome};
use crate::router::state::{GroupKey, SourceKey, bucket};
use crate::router::{GroupState, Id, RouterCommand, RouterState, StateKey, Watermark};

/// Whether anything changed.
type Changed = Result<bool, Rejection>;

impl RouterState {
    /// Whether nothing would be lost with a group.
    pub(crate) fn is_unused(&self, group: &GroupState) -> bool {
        group.members.is_empty() && self.group_offsets(&group.group_id, None).next().is_none()
    }
}

impl Store<'_> {
    pub(super) fn apply_removal(&mut self, command: RouterCommand) -> Applied {
        use RouterCommand as C;
        let changed = match command {
            C::DeleteGroup { group_id } => match self.idle_group(&group_id) {
                Err(Rejection::NotFound { .. }) => false,
                group => self.delete_group(&*group?),
            },
            C::DeleteUnusedGroups { groups } => {
                let mut changed = false;
                for id in groups {
                    let group = self.state.groups.get(id.as_str());
                    let unused = group.filter(|group| self.state.is_unused(group)).cloned();
                    changed |= unused.is_some_and(|group| self.delete_group(&group));
                }
                changed
            }
            C::ResetGroupOffsets { group_id, offsets } => self.reset_group(&group_id, &offsets)?,
            C::DeleteGroupOffsets { group_id, source_id, partition } => {
                let group = self.idle_group(&group_id)?;
                let changed = self.delete_group_offsets(&group_id, Some(&source_id), partition);
                if changed {
                    // The group may be unused now, which the leader learns from its record.
                    self.put_group(GroupState { revision: self.state.clock.index, ..GroupState::clone(&group) });
                }
                changed
            }
            C::DeleteSourceOffsets { source_id, partition } => self.delete_source_offsets(&source_id, partition),
            C::ResetWatermark { source_id, partition, position, event_time } => {
                let new = Watermark { position, event_time, revision: self.state.clock.index };
                self.reset_watermark(&source_id, partition, new)?
            }
            C::DeleteWatermarks { source_id, partition } => self.delete_watermarks(&source_id, partition),
            C::DeleteServiceCheckpoint { service_id } => self.delete_checkpoint(&service_id),
            _ => false,
        };

        self.hash_indexes.compact(self.state);
        outcome(changed, CommandOutput::None)
    }

    /// A group without members.
    fn idle_group(&self, id: &str) -> Result<Arc<GroupState>, Rejection> {
        let group = self.state.groups.get(id).ok_or_else(|| not_found("group", id))?;
        match group.members.len() as u64 {
            0 => Ok(Arc::clone(group)),
            members => Err(Rejection::GroupInUse { members }),
        }
    }

    /// Removes a group without members, and keeps its generation. Returns true.
    pub(super) fn delete_group(&mut self, group: &GroupState) -> bool {
        let id = &group.group_id;
        self.delete_group_offsets(id, None, None);
        self.state.groups.remove(id);
        self.hash_indexes.groups.forget(id);
        self.state.exchange(self.hasher.group(group), 0);
        self.changes.delete(StateKey::Group((&**id).into()));

        let bucket = bucket(id);
        let old = self.state.coordination.retired.get(&bucket).copied();
        let generation = group.generation.max(old.unwrap_or(0));
        self.coordination().retired.insert(bucket, generation);
        let gone = old.map_or(0, |old| self.hasher.retired(bucket, old));
        let new = self.hasher.retired(bucket, generation);
        self.state.exchange(gone, new);
        true
    }

    fn reset_group(&mut self, id: &str, offsets: &BTreeMap<String, BTreeMap<u32, u64>>) -> Changed {
        self.idle_group(id)?;
        let number = self.hash_indexes.groups.find(id).ok_or_else(|| not_found("group", id))?;
        let all = offsets.iter().flat_map(|(source, list)| {
            list.iter().map(move |(partition, offset)| (GroupKey(id, source, *partition), *offset))
        });
        self.room_for_group_offsets(all.clone().map(|(key, _)| key))?;
        let mut changed = false;
        for (key, offset) in all {
            let entry = self.hash_indexes.group_offsets.get(&key).map(|indexed| indexed.entry);
            changed |= self.raise_group_offset(&key, entry, number, offset, true) == Ok(true);
        }
        Ok(changed)
    }

    fn delete_group_offsets(&mut self, group: &str, source: Option<&str>, only: Option<u32>) -> bool {
        let found = self.state.group_offsets(group, source);
        let found = found.filter(|(_, partition, _)| only.is_none_or(|only| only == *partition));
        let found: Vec<_> = found.map(|(id, nth, offset)| (id.clone(), nth, offset)).collect();
        for (source, partition, offset) in &found {
            let key = GroupKey(group, source, *partition);
            self.state.checkpoints.group_offsets.remove(&key);
            self.hash_indexes.group_offsets.forget(&key);
            self.state.exchange(self.hasher.group_offset(&key).offset(*offset), 0);
            let key = StateKey::GroupOffset(group.into(), (&**source).into(), *partition);
            self.changes.delete(key);
        }
        !found.is_empty()
    }

    fn delete_source_offsets(&mut self, source: &str, only: Option<u32>) -> bool {
        let found: Vec<_> = self.state.source_offsets(source, only).collect();
        for &(partition, offset) in &found {
            let key = SourceKey(source, partition);
            self.state.checkpoints.source_offsets.remove(&key);
            self.hash_indexes.source_offsets.forget(&key);
            self.state.exchange(self.hasher.source_offset(source, partition).offset(offset), 0);
            self.changes.delete(StateKey::SourceOffset(source.into(), partition));
        }
        !found.is_empty()
    }

    fn reset_watermark(&mut self, source: &str, partition: u32, new: Watermark) -> Changed {
        let watermarks = &mut self.state.checkpoints.watermarks;
        room("watermarks", watermarks, source, iter::once(&partition))?;
        let key = SourceKey(source, partition);
        let Some(&entry) = self.hash_indexes.watermarks.get(&key) else {
            self.new_watermark(source, partition, new);
            return Ok(true);
        };
        let old = *watermarks.at(entry.slot);
        if old.of(partition) == new.of(partition) {
            return Ok(false);
        }
        *watermarks.at_mut(entry.slot) = new;
        self.exchange_watermark(entry, partition, Some(&old), &new);
        Ok(true)
    }

    fn delete_watermarks(&mut self, source: &str, only: Option<u32>) -> bool {
        let found: Vec<u32> = self.state.watermarks(source, only).map(|watermark| watermark.partition).collect();
        for &partition in &found {
            let key = SourceKey(source, partition);
            let old = self.state.checkpoints.watermarks.remove(&key);
            let entry = self.hash_indexes.watermarks.forget(&key).copied();
            let Some((old, entry)) = old.zip(entry) else {
                continue;
            };
            let slowest = &mut self.state.indexes.slowest;
            self.hash_indexes.remove_watermark(entry.owner, partition, &old, slowest);
            self.state.exchange(entry.key_digest.watermark(&old), 0);
            self.changes.delete(StateKey::Watermark(source.into(), partition));
        }
        !found.is_empty()
    }

    fn delete_checkpoint(&mut self, service: &str) -> bool {
        let Some(old) = self.state.checkpoints.service_checkpoints.remove(service) else {
            return false;
        };
        self.state.checkpoint_bytes -= old.size();
        self.state.exchange(self.hasher.checkpoint(&old), 0);
        self.changes.delete(StateKey::Checkpoint(service.into()));
        self.set_checkpoint_name(&old.service_id, None);
        self.set_checkpoint_namespace(&old.service_id, None);
        true
    }

    /// Remembers or forgets the namespace of a removed service, which keeps its checkpoint from other namespaces.
    pub(super) fn set_checkpoint_namespace(&mut self, service: &Id, namespace: Option<Id>) {
        let old = self.coordination().checkpoint_namespaces.set(service, namespace.clone());
        let mut hash = |namespace: Id| self.hasher.checkpoint_namespace(service, &namespace);
        self.state.exchange(old.map_or(0, &mut hash), namespace.map_or(0, &mut hash));
    }

    /// Remembers or forgets the name of a removed service, by which its pipeline finds its checkpoint.
    pub(super) fn set_checkpoint_name(&mut self, service: &Id, name: Option<&Id>) {
        if let Some(old) = self.coordination().checkpoint_names.remove(service) {
            self.coordination().indexes.checkpoints_by_name.take(&old, service);
            self.state.exchange(self.hasher.checkpoint_name(service, &old), 0);
        }
        if let Some(name) = name {
            let records = self.coordination();
            records.checkpoint_names.insert(service.clone(), name.clone());
            records.indexes.checkpoints_by_name.add(name, service);
            self.state.exchange(0, self.hasher.checkpoint_name(service, name));
        }
    }
}
