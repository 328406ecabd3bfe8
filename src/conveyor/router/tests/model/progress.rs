//! The rules of offsets, watermarks, checkpoints and groups.

use super::records::by_source;
use super::rules::{Applied, Model, ids, missing, outcome};
use super::*;
use crate::proto;

/// Raises an offset; `Err` holds the higher current one.
fn raise(there: &mut Offset, is_new: bool, offset: u64, index: u64, rewind: bool) -> Result<bool, u64> {
    if !is_new && offset < there.offset && !rewind {
        return Err(there.offset);
    }
    let changed = is_new || offset != there.offset;
    if changed {
        *there = Offset { offset, revision: index };
    }
    Ok(changed)
}

/// Offsets, watermarks and checkpoints.
impl Model {
    pub(super) fn source(&mut self, command: &RouterCommand) -> Applied {
        use RouterCommand as C;
        match command {
            C::CommitSourceOffset { source_id, partition, offset, rewind } => {
                let changed = self.source_offset(source_id, *partition, *offset, *rewind);
                let changed = changed.map_err(|current| Rejection::Behind { current })?;
                outcome(changed, CommandOutput::Offset { current: *offset })
            }
            C::AdvanceWatermark { source_id, partition, position, event_time } => {
                let mark = SourceWatermark { position: *position, event_time: *event_time };
                let changed = self.watermark(source_id, *partition, mark);
                let changed = changed.map_err(|current| Rejection::Behind { current })?;
                let own = self.own_watermark(source_id, *partition).expect("just set");
                let global = self.global_watermark(source_id).expect("there is one");
                outcome(changed, CommandOutput::Watermark { own, global })
            }
            C::SaveServiceCheckpoint { .. } => self.save_checkpoint(command),
            C::ReportSource { source_id, offsets, watermarks } => self.report(source_id, offsets, watermarks),
            _ => unreachable!(),
        }
    }

    pub(super) fn source_offset(
        &mut self,
        source: &str,
        partition: u32,
        offset: u64,
        rewind: bool,
    ) -> Result<bool, u64> {
        let offsets = &mut self.records.source_offsets;
        let key = (source.to_owned(), partition);
        let is_new = !offsets.contains_key(&key);
        raise(offsets.entry(key).or_default(), is_new, offset, self.index, rewind)
    }

    pub(super) fn watermark(&mut self, source: &str, partition: u32, new: SourceWatermark) -> Result<bool, u64> {
        let key = (source.to_owned(), partition);
        let before = self.records.watermarks.get(&key).copied();
        if let Some(before) = before.filter(|before| new.position < before.position) {
            return Err(before.position);
        }
        let event_time = new.event_time.max(before.and_then(|before| before.event_time));
        let same = |mark: Watermark| mark.position == new.position && mark.event_time == event_time;
        if before.is_some_and(same) {
            return Ok(false);
        }
        let now = Watermark { position: new.position, event_time, revision: self.index };
        self.records.watermarks.insert(key, now);
        Ok(true)
    }

    pub(super) fn watermarks<'a>(&'a self, source: &'a str) -> impl Iterator<Item = GlobalWatermark> + 'a {
        let marks = self.records.watermarks.iter().filter(move |((id, _), _)| id == source);
        marks.map(|((_, partition), mark)| GlobalWatermark {
            partition: *partition,
            position: mark.position,
            event_time: mark.event_time,
        })
    }

    pub(super) fn own_watermark(&self, source: &str, partition: u32) -> Option<GlobalWatermark> {
        self.watermarks(source).find(|mark| mark.partition == partition)
    }

    pub(super) fn global_watermark(&self, source: &str) -> Option<GlobalWatermark> {
        self.watermarks(source).min_by_key(|mark| (mark.event_time, mark.partition))
    }

    pub(super) fn report(
        &mut self,
        source: &str,
        offsets: &BTreeMap<u32, u64>,
        watermarks: &BTreeMap<u32, SourceWatermark>,
    ) -> Applied {
        let (mut changed, mut behind) = (false, Vec::new());
        let late = |partition, watermark, current| Behind { source_id: source.into(), partition, watermark, current };

        for (&partition, &offset) in offsets {
            match self.source_offset(source, partition, offset, false) {
                Ok(more) => changed |= more,
                Err(current) => behind.push(late(partition, false, current)),
            }
        }
        for (&partition, &mark) in watermarks {
            match self.watermark(source, partition, mark) {
                Ok(more) => changed |= more,
                Err(current) => behind.push(late(partition, true, current)),
            }
        }

        let global = self.global_watermark(source);
        outcome(changed, CommandOutput::SourceReported { behind, global })
    }

    pub(super) fn save_checkpoint(&mut self, command: &RouterCommand) -> Applied {
        let RouterCommand::SaveServiceCheckpoint { service_id, checkpoint_id, data, source_offsets } = command else {
            unreachable!()
        };

        let mut now = proto::CheckpointRecord {
            service_id: service_id.clone(),
            checkpoint_id: checkpoint_id.clone(),
            data: data.clone(),
            source_offsets: by_source(source_offsets),
            created_at_ms: self.time_ms(),
            revision: self.index,
        };

        let mut changed = true;
        if let Some(before) = self.records.checkpoints.get(service_id) {
            let (created_at_ms, revision) = (before.created_at_ms, before.revision);
            let same = proto::CheckpointRecord { created_at_ms, revision, ..now.clone() };
            if same == *before {
                (now, changed) = (same, false);
            }
        }

        let answer = CommandOutput::CheckpointSaved { created_at_ms: now.created_at_ms, revision: now.revision };
        self.records.checkpoints.insert(service_id.clone(), now);
        outcome(changed, answer)
    }
}

/// Groups.
impl Model {
    pub(super) fn group(&mut self, command: &RouterCommand) -> Applied {
        use RouterCommand as C;
        match command {
            C::JoinGroup { service_id, group_id, stage_id } => self.join(service_id, group_id, stage_id),
            C::LeaveGroup { service_id, group_id } => {
                let changed = self.leave(group_id, service_id);
                let group = self.records.groups.get(group_id);
                let generation = group.map_or(0, |group| group.generation);
                outcome(changed, CommandOutput::Generation { generation })
            }
            C::AssignPartitions { group_id, assignments, generation } => {
                self.assign_partitions(group_id, assignments, *generation)
            }
            C::CommitGroupOffset { .. } => self.commit_group_offset(command),
            C::CommitGroupOffsets { group_id, service_id, generation, offsets } => {
                self.commit_group_offsets(group_id, (service_id, *generation), offsets)
            }
            _ => unreachable!(),
        }
    }

    pub(super) fn join(&mut self, service: &str, group: &str, stage: &str) -> Applied {
        if !self.records.services.contains_key(service) {
            return Err(missing("service", service));
        }

        let new =
            proto::GroupRecord { group_id: group.into(), stage_id: stage.into(), ..proto::GroupRecord::default() };
        let group = self.records.groups.entry(group.into()).or_insert(new);
        if group.stage_id != stage {
            let current = (&*group.stage_id).into();
            return Err(Rejection::StageMismatch { current });
        }

        let joined = !group.members.iter().any(|member| member.service_id == service);
        if joined {
            let (service_id, partitions) = (service.to_owned(), Vec::new());
            group.members.push(proto::GroupMember { service_id, partitions });
            group.members.sort_by(|one, other| one.service_id.cmp(&other.service_id));
            group.generation += 1;
            group.revision = self.index;
        }

        let own = group.members.iter().find(|member| member.service_id == service);
        let answer = CommandOutput::GroupJoined {
            generation: group.generation,
            members: ids(group.members.iter().map(|member| &member.service_id)),
            partitions: own.expect("joined").partitions.clone(),
        };
        outcome(joined, answer)
    }

    pub(super) fn leave(&mut self, group: &str, service: &str) -> bool {
        let Some(group) = self.records.groups.get_mut(group) else {
            return false;
        };
        let before = group.members.len();
        group.members.retain(|member| member.service_id != service);
        let left = group.members.len() < before;
        if left {
            group.generation += 1;
            group.revision = self.index;
        }
        left
    }

    pub(super) fn assign_partitions(
        &mut self,
        group: &str,
        assignments: &BTreeMap<String, Vec<u32>>,
        generation: u64,
    ) -> Applied {
        let index = self.index;
        let group = self.records.groups.get_mut(group).ok_or_else(|| missing("group", group))?;
        let mut members = group.members.clone();
        for member in &mut members {
            member.partitions = assignments.get(&member.service_id).cloned().unwrap_or_default();
            member.partitions.sort_unstable();
        }

        let current = group.generation;
        if generation == current && group.assigned_generation == current && members == group.members {
            return outcome(false, CommandOutput::Generation { generation });
        }
        if generation != current + 1 {
            return Err(Rejection::StaleGeneration { current });
        }

        let mut taken = BTreeSet::new();
        for (service, partitions) in assignments {
            if !members.iter().any(|member| member.service_id == *service) {
                let id = service.clone();
                return Err(Rejection::NotMember { id });
            }
            let mut partitions = partitions.clone();
            partitions.sort_unstable();
            if let Some(twice) = partitions.into_iter().find(|partition| !taken.insert(*partition)) {
                let (kind, id) = ("partition", twice.to_string());
                return Err(Rejection::Duplicate { kind, id });
            }
        }

        group.members = members;
        (group.generation, group.assigned_generation) = (generation, generation);
        group.revision = index;
        outcome(true, CommandOutput::Generation { generation })
    }

    pub(super) fn owner(&self, group: &str, partition: u32) -> Option<Id> {
        let mut owners =
            self.records.groups.get(group)?.members.iter().filter(|member| member.partitions.contains(&partition));
        owners.next().map(|member| (&*member.service_id).into())
    }

    /// Whether a member may commit for a partition.
    pub(super) fn fence(
        &self,
        group: &str,
        (service, generation): (&str, u64),
        partition: Option<u32>,
    ) -> Result<(), Rejection> {
        let record = &self.records.groups[group];
        if generation < record.assigned_generation {
            let current = record.generation;
            return Err(Rejection::StaleGeneration { current });
        }
        let Some(partition) = partition else {
            return Ok(());
        };
        match self.owner(group, partition) {
            Some(owner) if owner == *service => Ok(()),
            owner => Err(Rejection::NotOwner { partition, owner }),
        }
    }

    pub(super) fn group_offset(&mut self, key: (&str, &str, u32), offset: u64, rewind: bool) -> Result<bool, u64> {
        let offsets = &mut self.records.group_offsets;
        let key = (key.0.to_owned(), key.1.to_owned(), key.2);
        let is_new = !offsets.contains_key(&key);
        raise(offsets.entry(key).or_default(), is_new, offset, self.index, rewind)
    }

    pub(super) fn commit_group_offset(&mut self, command: &RouterCommand) -> Applied {
        use RouterCommand::CommitGroupOffset;
        let CommitGroupOffset { group_id, source_id, partition, offset, service_id, generation, rewind } = command
        else {
            unreachable!()
        };

        let group = self.records.groups.get(group_id).ok_or_else(|| missing("group", group_id))?;
        match (service_id, generation) {
            (Some(service), Some(generation)) => {
                self.fence(group_id, (service, *generation), Some(*partition))?;
            }
            _ if group.assigned_generation > 0 => {
                let current = group.generation;
                return Err(Rejection::FenceRequired { current });
            }
            _ => {}
        }

        let changed = self.group_offset((group_id, source_id, *partition), *offset, *rewind);
        let changed = changed.map_err(|current| Rejection::Behind { current })?;
        outcome(changed, CommandOutput::Offset { current: *offset })
    }

    pub(super) fn commit_group_offsets(
        &mut self,
        group: &str,
        by: (&str, u64),
        offsets: &BTreeMap<String, BTreeMap<u32, u64>>,
    ) -> Applied {
        if !self.records.groups.contains_key(group) {
            return Err(missing("group", group));
        }
        self.fence(group, by, None)?;
        for partition in offsets.values().flat_map(BTreeMap::keys) {
            self.fence(group, by, Some(*partition))?;
        }

        let (mut changed, mut behind) = (false, Vec::new());
        for (source, offsets) in offsets {
            for (&partition, &offset) in offsets {
                match self.group_offset((group, source, partition), offset, false) {
                    Ok(more) => changed |= more,
                    Err(current) => {
                        behind.push(Behind { source_id: (&**source).into(), partition, watermark: false, current })
                    }
                }
            }
        }
        outcome(changed, CommandOutput::GroupOffsets { behind })
    }
}
