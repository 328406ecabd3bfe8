//! Queries of the state.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use serde::{Deserialize, Serialize, Serializer};

use super::index::label_key;
use super::lists::{Location, entries_after};
use super::{Assignment, GroupKey, GroupState, Health, Offset, RouterState, ServiceState, SourceKey};
use crate::router::{EventTime, Id};
use crate::types::{LogIndex, Micros, Term};

/// The numbers of records, at one index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Summary {
    /// Index of the last applied entry.
    pub index: LogIndex,
    /// The term of the last applied entry.
    pub term: Term,
    /// The log time of that entry, in milliseconds.
    pub time_ms: u64,
    /// Digest of the state; 32 hexadecimal digits in JSON.
    #[serde(serialize_with = "hex")]
    pub digest: u128,
    /// Number of rejected commands so far.
    pub rejections: u64,
    /// Number of records by name: of each section, and of `assignments`, `members` and `service_locations`.
    pub counts: BTreeMap<&'static str, u64>,
}

fn hex<S: Serializer>(digest: &u128, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&format_args!("{digest:032x}"))
}

/// A watermark and its partition; for a whole source, its slowest partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GlobalWatermark {
    /// The partition.
    pub partition: u32,
    /// The position of that partition's watermark.
    pub position: u64,
    /// The event time there; `None` sorts before all times.
    pub event_time: Option<EventTime>,
}

/// Filter of a list of services; all given fields must match.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceFilter {
    /// The name.
    pub name: Option<String>,
    /// The type.
    pub service_type: Option<String>,
    /// The group tag.
    pub group_id: Option<String>,
    /// Labels that it must have.
    pub labels: BTreeMap<String, String>,
    /// Lists only healthy services.
    pub healthy_only: bool,
    /// Starts the list after this id.
    pub after: Option<String>,
}

impl ServiceFilter {
    pub(crate) fn matches(&self, service: &ServiceState) -> bool {
        let is = |wanted: &Option<String>, has: Option<&Id>| {
            let wanted = wanted.as_deref();
            wanted.is_none_or(|wanted| has.is_some_and(|has| **has == *wanted))
        };
        is(&self.name, Some(&service.service_name))
            && is(&self.service_type, Some(&service.service_type))
            && is(&self.group_id, service.group_id.as_ref())
            && (!self.healthy_only || service.health == Health::Healthy)
            && self.labels.iter().all(|(key, value)| service.labels.get(key) == Some(value))
    }
}

/// The range of one partition, or of all.
fn partitions(one: Option<u32>) -> RangeInclusive<u32> {
    one.unwrap_or(0)..=one.unwrap_or(u32::MAX)
}

impl RouterState {
    /// Index of the last applied entry.
    pub fn index(&self) -> LogIndex {
        self.clock.index
    }

    /// Term of the last applied entry.
    pub fn term(&self) -> Term {
        self.clock.term
    }

    /// Log time of the last applied entry, milliseconds since the Unix epoch.
    pub fn time_ms(&self) -> u64 {
        self.clock.time_ms()
    }

    /// Log time less the time without a leader, microseconds: what leases run on.
    pub fn active_us(&self) -> Micros {
        self.clock.active_us()
    }

    /// Number of rejected commands so far.
    pub fn rejections(&self) -> u64 {
        self.clock.rejections
    }

    /// Numbers of records, position and digest, all of one moment.
    pub fn summary(&self) -> Summary {
        let assignments = self.sidecars.values().map(|sidecar| sidecar.assignments.len());
        let members = self.groups.values().map(|group| group.members.len());
        let sections = self.sections();
        let counts = sections.iter().map(|(name, count, _)| (*name, *count));
        let derived = [
            ("assignments", assignments.sum()),
            ("members", members.sum()),
            ("service_locations", self.service_locations.len()),
        ];
        let counts = counts.chain(derived);

        Summary {
            index: self.clock.index,
            term: self.clock.term,
            time_ms: self.clock.time_ms(),
            digest: self.digest(),
            rejections: self.clock.rejections,
            counts: counts.map(|(name, count)| (name, count as u64)).collect(),
        }
    }

    /// The next offset to read of a source's partition.
    pub fn source_offset(&self, source: &str, partition: u32) -> Option<Offset> {
        self.checkpoints.source_offsets.get(&SourceKey(source, partition)).copied()
    }

    /// The offsets of a source in the order of its partitions; only that of `partition` if given.
    pub fn source_offsets(&self, source: &str, partition: Option<u32>) -> impl Iterator<Item = (u32, Offset)> {
        self.source_offsets_in(source, partitions(partition)).map(|(key, offset)| (key.partition, *offset))
    }

    /// The watermark of a source's partition.
    pub fn watermark(&self, source: &str, partition: u32) -> Option<GlobalWatermark> {
        let found = self.checkpoints.watermarks.get(&SourceKey(source, partition))?;
        Some(found.of(partition))
    }

    /// The watermarks of a source in the order of its partitions; only that of `partition` if given.
    pub fn watermarks(&self, source: &str, partition: Option<u32>) -> impl Iterator<Item = GlobalWatermark> {
        self.watermarks_in(source, partitions(partition)).map(|(key, watermark)| watermark.of(key.partition))
    }

    /// The watermark of a source: that of the partition with the lowest event time, then the lowest number.
    /// A partition without an event time comes first.
    pub fn global_watermark(&self, source: &str) -> Option<GlobalWatermark> {
        self.watermark(source, *self.indexes.slowest.get(source)?)
    }

    /// The next offset to read of a source's partition, for a group.
    pub fn group_offset(&self, group: &str, source: &str, partition: u32) -> Option<Offset> {
        self.checkpoints.group_offsets.get(&GroupKey(group, source, partition)).copied()
    }

    /// The offsets of a group in the order of source and partition; only those of `source` if given.
    pub fn group_offsets<'a>(
        &'a self,
        group: &'a str,
        source: Option<&'a str>,
    ) -> impl Iterator<Item = (&'a Id, u32, Offset)> {
        self.group_offsets_after(group, source, None).map(|(key, offset)| (&key.source_id, key.partition, *offset))
    }

    /// The locations of services with this name: first those that sidecars offer, then registered services,
    /// each in the order of their ids.
    pub fn locate(&self, name: &str) -> Vec<Location> {
        self.locations_after(name, None).map(|(_, location)| location).collect()
    }

    /// The services that match `filter`, in the order of their ids.
    pub fn list_services<'a>(
        &'a self,
        filter: &'a ServiceFilter,
    ) -> Box<dyn Iterator<Item = &'a Arc<ServiceState>> + 'a> {
        let candidates = self.service_candidates(filter);
        Box::new(candidates.filter(|service| filter.matches(service)))
    }

    /// The services that the best index finds for `filter`. They may fail its other conditions.
    pub(crate) fn service_candidates<'a>(
        &'a self,
        filter: &'a ServiceFilter,
    ) -> impl Iterator<Item = &'a Arc<ServiceState>> {
        let indexes = &self.indexes;
        let after = filter.after.as_deref();
        let label = filter.labels.iter().next();
        let ids: Box<dyn Iterator<Item = &Id>> = if let Some(name) = &filter.name {
            Box::new(indexes.services_by_name.after(name, after))
        } else if let Some(group) = &filter.group_id {
            Box::new(indexes.services_by_group.after(group, after))
        } else if let Some((key, value)) = label {
            let key = label_key(key, value);
            Box::new(indexes.services_by_label.after_owned(key, after))
        } else if let Some(kind) = &filter.service_type {
            Box::new(indexes.services_by_type.after(kind, after))
        } else {
            Box::new(entries_after(&self.services, after).map(|(id, _)| id))
        };
        ids.filter_map(|id| self.services.get(&**id))
    }

    /// The assignments of a sidecar in the order of the pipelines.
    pub fn assignments(&self, sidecar: &str) -> impl Iterator<Item = &Arc<Assignment>> {
        self.assignments_after(sidecar, None)
    }

    /// The sidecars that a pipeline is assigned to, in order.
    pub fn sidecars_of<'a>(&'a self, pipeline: &'a str) -> impl Iterator<Item = &'a Id> {
        self.indexes.sidecars_by_pipeline.of(pipeline)
    }

    /// The groups that a service is a member of, in order.
    pub fn groups_of<'a>(&'a self, service: &str) -> impl Iterator<Item = &'a Arc<GroupState>> {
        self.indexes.memberships.of(service).filter_map(|group| self.groups.get(&**group))
    }

    /// The member of a group that owns a partition.
    pub fn partition_owner(&self, group: &str, partition: u32) -> Option<&Id> {
        let group: &GroupState = self.groups.get(group)?;
        group.owners.get(&partition)
    }
}
