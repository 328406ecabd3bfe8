//! Consumer groups: membership, generations, the fence, and the groups' offsets.

use std::collections::BTreeMap;
use std::iter;
use std::sync::Arc;

use super::hash_indexes::Entry;
use super::store::Store;
use super::{Applied, CommandOutput, Rejection, applied, at_most, limits, not_found, outcome, unchanged};
use crate::router::state::{GroupKey, bucket};
use crate::router::{Behind, GroupState, Id, Offset, OrderedMap};

/// On whose behalf a group's offset is committed.
#[derive(Clone, Copy)]
pub(super) enum Committer<'a> {
    /// This service, which knows the group at this generation.
    Member(&'a str, u64),
    /// Whichever member owns the partition.
    Owner,
    Unknown,
}

impl Store<'_> {
    /// Joins a group, with what earlier members have left behind out of the way.
    pub(super) fn enter(&mut self, service: &str, group_id: &str, stage: &str) -> Applied {
        if !self.state.services.contains_key(service) {
            return Err(not_found("service", service));
        }

        let groups = &self.state.groups;
        match groups.get(group_id) {
            Some(old) if old.members.is_empty() && *old.stage_id != *stage => {
                self.put_group(GroupState { stage_id: stage.into(), ..GroupState::clone(old) });
            }
            None if groups.len() >= limits::MAX_GROUPS => {
                let unused = groups.values().find(|group| self.state.is_unused(group));
                if let Some(unused) = unused.cloned() {
                    self.delete_group(&unused);
                    self.hash_indexes.compact(self.state);
                }
            }
            _ => {}
        }

        self.join(service, group_id, stage)
    }

    pub(super) fn join(&mut self, service: &str, group_id: &str, stage: &str) -> Applied {
        let (service, _) = self.state.services.get_key_value(service).ok_or_else(|| not_found("service", service))?;
        let service = service.clone();

        let old = self.state.groups.get(group_id);
        if let Some(old) = old {
            if *old.stage_id != *stage {
                let current = old.stage_id.clone();
                return Err(Rejection::StageMismatch { current });
            }
            if old.members.contains_key(&*service) {
                return unchanged(joined(old, &service));
            }
        } else {
            at_most("groups", self.state.groups.len() + 1, limits::MAX_GROUPS)?;
        }

        let retired = self.state.coordination.retired.get(&bucket(group_id));
        let empty = || GroupState {
            group_id: group_id.into(),
            stage_id: stage.into(),
            generation: retired.copied().unwrap_or(0),
            assigned_generation: 0,
            members: OrderedMap::new(),
            owners: OrderedMap::new(),
            revision: 0,
        };
        let mut group = old.map_or_else(empty, |old| GroupState::clone(old));

        at_most("members", group.members.len() + 1, limits::MAX_MEMBERS)?;
        group.members.insert(service.clone(), Arc::from([]));
        group.generation += 1;
        group.revision = self.state.clock.index;

        let output = joined(&group, &service);
        self.put_group(group);
        applied(output)
    }

    pub(super) fn leave_group(&mut self, group: &str, service: &str) -> Applied {
        let left = self.leave(group, service);
        let generation = self.state.groups.get(group).map_or(0, |group| group.generation);
        outcome(left, CommandOutput::Generation { generation })
    }

    /// Removes a member and its partitions from a group; returns whether it was a member.
    pub(super) fn leave(&mut self, group: &str, service: &str) -> bool {
        let Some(old) = self.state.groups.get(group) else {
            return false;
        };
        let mut group = GroupState::clone(old);
        let Some(partitions) = group.members.remove(service) else {
            return false;
        };
        for partition in partitions.iter() {
            group.owners.remove(partition);
        }
        group.generation += 1;
        group.revision = self.state.clock.index;
        self.put_group(group);
        true
    }

    pub(super) fn assign_partitions(
        &mut self,
        group_id: &str,
        mut assignments: BTreeMap<String, Vec<u32>>,
        generation: u64,
    ) -> Applied {
        let old = self.state.groups.get(group_id).cloned().ok_or_else(|| not_found("group", group_id))?;

        assignments.values_mut().for_each(|list| list.sort_unstable());
        let current = old.generation;
        if generation == current && generation == old.assigned_generation {
            let assigned = |(id, own): (&Id, &Arc<[u32]>)| {
                let given = assignments.get(&**id).map_or(&[][..], Vec::as_slice);
                *given == **own
            };
            let members = assignments.keys().all(|id| old.members.contains_key(id.as_str()));
            if members && old.members.iter().all(assigned) {
                return unchanged(CommandOutput::Generation { generation });
            }
        }
        if current.checked_add(1) != Some(generation) {
            return Err(Rejection::StaleGeneration { current });
        }

        let mut group = GroupState {
            generation,
            assigned_generation: generation,
            owners: OrderedMap::new(),
            revision: self.state.clock.index,
            ..GroupState::clone(&old)
        };
        for id in assignments.keys() {
            if !group.members.contains_key(id.as_str()) {
                return Err(Rejection::NotMember { id: id.clone() });
            }
        }

        for (member, own) in &old.members {
            let partitions = assignments.remove(&**member).unwrap_or_default();
            for &partition in &partitions {
                if group.owners.insert(partition, member.clone()).is_some() {
                    return Err(Rejection::Duplicate { kind: "partition", id: partition.to_string() });
                }
            }
            if *partitions != **own {
                group.members.insert(member.clone(), partitions.into());
            }
        }

        self.put_group(group);
        applied(CommandOutput::Generation { generation })
    }

    /// Commits an offset of a group. `fence` names the committing service and its generation.
    pub(super) fn commit_group_offset(
        &mut self,
        key: GroupKey<'_>,
        offset: u64,
        committer: Committer<'_>,
        rewind: bool,
    ) -> Applied {
        let GroupKey(group_id, _, partition) = key;
        let indexes = &mut *self.hash_indexes;
        let known = indexes.group_offsets.find(&key).map(|number| &mut indexes.group_offsets[number]);
        let entry = known.as_ref().map(|known| known.entry);
        // An offset's entry has the number of its group, which saves a look-up.
        let number = match entry {
            Some(entry) => Some(entry.owner),
            None => indexes.groups.find(group_id),
        };
        let number = number.ok_or_else(|| not_found("group", group_id))?;

        let group = &indexes.groups[number];
        let owner = || match known {
            Some(known) => known.owner(group, partition),
            None => group.owners.get(&partition),
        };
        let is_allowed = match committer {
            Committer::Member(service, generation) => {
                fence_generation(group, generation)?;
                fence_owner(owner(), service, partition)?;
                true
            }
            Committer::Owner => group.assigned_generation == 0 || owner().is_some(),
            Committer::Unknown => group.assigned_generation == 0,
        };
        if !is_allowed {
            let current = group.generation;
            return Err(Rejection::FenceRequired { current });
        }

        self.room_for_group_offsets(iter::once(key))?;
        let raised = self.raise_group_offset(&key, entry, number, offset, rewind);
        let changed = raised.map_err(|current| Rejection::Behind { current })?;
        outcome(changed, CommandOutput::Offset { current: offset })
    }

    pub(super) fn commit_group_offsets(
        &mut self,
        group_id: &str,
        service: &str,
        generation: u64,
        offsets: &BTreeMap<String, BTreeMap<u32, u64>>,
    ) -> Applied {
        let number = self.hash_indexes.groups.find(group_id).ok_or_else(|| not_found("group", group_id))?;
        let group = &self.hash_indexes.groups[number];
        fence_generation(group, generation)?;

        let all = || offsets.iter().flat_map(|(source, list)| list.iter().map(move |each| (source, each)));
        for (_, (partition, _)) in all() {
            fence_owner(group.owners.get(partition), service, *partition)?;
        }
        let keys = all().map(|(source, (partition, _))| GroupKey(group_id, source, *partition));
        self.room_for_group_offsets(keys)?;

        let mut behind = Vec::new();
        let mut changed = false;
        for (source, (&partition, &offset)) in all() {
            let key = GroupKey(group_id, source, partition);
            let entry = self.hash_indexes.group_offsets.get(&key).map(|indexed| indexed.entry);
            match self.raise_group_offset(&key, entry, number, offset, false) {
                Ok(raised) => changed |= raised,
                Err(current) => {
                    behind.push(Behind { source_id: source.as_str().into(), partition, watermark: false, current })
                }
            }
        }

        let output = CommandOutput::GroupOffsets { behind };
        outcome(changed, output)
    }

    pub(super) fn room_for_group_offsets<'a>(
        &self,
        keys: impl Iterator<Item = GroupKey<'a>> + Clone,
    ) -> Result<(), Rejection> {
        let known = &self.state.checkpoints.group_offsets;
        if known.len() + keys.clone().count() <= limits::MAX_OFFSETS {
            return Ok(());
        }
        let new = keys.filter(|key| !known.contains_key(key));
        at_most("group_offsets", known.len() + new.count(), limits::MAX_OFFSETS)
    }

    /// As [`raise`](Self::raise), or adds a new offset. `entry`: the offset's, if it is not new. `group`: the
    /// number of its group.
    pub(super) fn raise_group_offset(
        &mut self,
        key: &GroupKey<'_>,
        entry: Option<Entry>,
        group: u32,
        offset: u64,
        rewind: bool,
    ) -> Result<bool, u64> {
        let revision = self.state.clock.index;
        let new = Offset { offset, revision };
        let Some(entry) = entry else {
            self.new_group_offset(key, group, new);
            return Ok(true);
        };
        self.raise(entry, new, rewind, |all| &mut all.group_offsets)
    }
}

/// Refuses members that have not seen the last assignment. Joins and leaves since then do not matter.
fn fence_generation(group: &GroupState, generation: u64) -> Result<(), Rejection> {
    if generation >= group.assigned_generation {
        return Ok(());
    }
    Err(Rejection::StaleGeneration { current: group.generation })
}

fn fence_owner(owner: Option<&Id>, service: &str, partition: u32) -> Result<(), Rejection> {
    if owner.is_some_and(|owner| **owner == *service) {
        return Ok(());
    }
    Err(Rejection::NotOwner { partition, owner: owner.cloned() })
}

fn joined(group: &GroupState, service: &str) -> CommandOutput {
    let own = group.members.get(service);
    CommandOutput::GroupJoined {
        generation: group.generation,
        members: group.members.keys().cloned().collect(),
        partitions: own.map(|own| own.to_vec()).unwrap_or_default(),
    }
}
