//! Changes of records: each keeps digest and indexes in step, and is reported to the change feed.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};

use super::change_feed::ChangeReporter;
use super::expiry_search::ExpirySearch;
use super::hash_indexes::{Entry, HashIndexes, PartitionRecord};
use crate::router::digest::RecordHasher;
use crate::router::state::{Coordination, GroupKey, Pairs, add_location};
use crate::router::{
    Assignment, GlobalWatermark, GroupPartition, GroupState, Id, Lease, Offset, OrderedMap, PipelineState, RouterState,
    ServiceCheckpoint, ServiceState, SidecarState, SourcePartition, StateKey, Watermark,
};
use crate::state_machine::Cause;
use crate::types::Micros;

/// The state while one command is applied.
pub(crate) struct Store<'a> {
    pub(crate) state: &'a mut RouterState,
    pub(crate) expiry_search: &'a mut Mutex<ExpirySearch>,
    pub(crate) hash_indexes: &'a mut HashIndexes,
    pub(crate) hasher: &'a mut RecordHasher,
    pub(crate) changes: ChangeReporter<'a>,
}

impl Store<'_> {
    pub(super) fn coordination(&mut self) -> &mut Coordination {
        Arc::make_mut(&mut self.state.coordination)
    }

    pub(super) fn put_service(&mut self, service: ServiceState) {
        let id = service.service_id.clone();
        let new = Arc::new(service);
        self.note_lease(new.deadline_us(), true, &id);
        let old = self.state.services.insert(id, Arc::clone(&new));
        let old = old.as_deref();
        if old.is_none_or(|old| old.revision != new.revision) {
            self.changes.put_record(&*new)
        } else {
            self.changes.renew(&*new)
        }
        self.state.exchange(old.map_or(0, |old| self.hasher.service(old)), self.hasher.service(&new));
        self.state.indexes.replace_service(old, &new);
    }

    pub(super) fn take_service(&mut self, id: &str) -> Option<Arc<ServiceState>> {
        let service = self.state.services.remove(id)?;
        self.state.exchange(self.hasher.service(&service), 0);
        self.state.indexes.service(&service, Pairs::take);
        self.changes.delete(StateKey::Service(id.into()));
        if self.state.coordination.uses_level2 && self.state.checkpoints.service_checkpoints.contains_key(id) {
            self.set_checkpoint_name(&service.service_id, Some(&service.service_name));
            if self.state.coordination.uses_level3 {
                let namespace = self.state.registered_namespace(&service).map(Id::from);
                self.set_checkpoint_namespace(&service.service_id, namespace);
            }
        }
        Some(service)
    }

    /// A lease that begins now.
    pub(super) fn lease(&self, lease_ms: u32) -> Lease {
        Lease { lease_ms, last_heartbeat_ms: self.state.clock.time_ms(), renewed_us: self.state.clock.active_us() }
    }

    /// Renews a service's lease. Returns it and the sidecar that the service is bound to, or `None` if there
    /// is no such service.
    pub(super) fn renew_service(&mut self, id: &str) -> Option<(Lease, Option<Id>)> {
        let clock = self.state.clock;
        let service = Arc::make_mut(self.state.services.get_mut(id)?);
        let before = service.lease;
        service.lease.last_heartbeat_ms = clock.time_ms();
        service.lease.renewed_us = clock.active_us();
        let lease = service.lease;
        let sidecar = service.sidecar_id.clone();
        self.changes.renew(service);
        let record = self.hasher.service_lease(id);
        self.state.exchange(record.lease(&before), record.lease(&lease));
        Some((lease, sidecar))
    }

    /// Renews a sidecar's lease, and sets the timestamp of its heartbeat if one is given. Returns the lease
    /// and the revision of the assignments.
    pub(super) fn renew_sidecar(&mut self, id: &str, timestamp: Option<u64>) -> Option<(Lease, u64)> {
        let clock = self.state.clock;
        let sidecar = Arc::make_mut(self.state.sidecars.get_mut(id)?);
        let before = (sidecar.lease, sidecar.timestamp);
        sidecar.lease.last_heartbeat_ms = clock.time_ms();
        sidecar.lease.renewed_us = clock.active_us();
        sidecar.timestamp = timestamp.unwrap_or(before.1);
        let lease = sidecar.lease;
        let timestamp = sidecar.timestamp;
        self.changes.renew(sidecar);
        let revision = sidecar.assignments_revision;
        let record = self.hasher.sidecar_lease(id);
        let gone = record.sidecar_lease(&before.0, before.1);
        let new = record.sidecar_lease(&lease, timestamp);
        self.state.exchange(gone, new);
        Some((lease, revision))
    }

    pub(super) fn put_sidecar(&mut self, sidecar: SidecarState) {
        let id = sidecar.sidecar_id.clone();
        let new = Arc::new(sidecar);
        let old = self.state.sidecars.insert(id.clone(), new.clone());
        self.exchange_sidecar(&id, old.as_deref(), Some(&new));
    }

    pub(super) fn take_sidecar(&mut self, id: &str) -> Option<Arc<SidecarState>> {
        let old = self.state.sidecars.remove(id)?;
        self.exchange_sidecar(&old.sidecar_id, Some(&old), None);
        self.end_deliveries(&old.sidecar_id);
        self.set_draining(&old.sidecar_id, false);
        Some(old)
    }

    fn exchange_sidecar(&mut self, id: &Id, old: Option<&SidecarState>, new: Option<&SidecarState>) {
        let gone = old.map_or(0, |sidecar| self.hasher.sidecar(sidecar));
        let added = new.map_or(0, |sidecar| self.hasher.sidecar(sidecar));
        self.state.exchange(gone, added);
        let deadline_us = new.and_then(|sidecar| sidecar.lease.deadline_us());
        self.note_lease(deadline_us, false, id);
        self.exchange_endpoint(id, old.map(|sidecar| &sidecar.endpoint), new.map(|sidecar| &sidecar.endpoint));
        let changed = self.report_sidecar(id, old, new);
        let cause = self.changes.set_cause(Cause::Cascade);
        self.exchange_locations(id, old, new);
        if !changed {
            self.changes.set_cause(cause);
        }
        self.exchange_assignments(id, old, new);
        self.changes.set_cause(cause);
    }

    /// Returns whether more than its assignments changed.
    fn report_sidecar(&mut self, id: &Id, old: Option<&SidecarState>, new: Option<&SidecarState>) -> bool {
        let revision = |sidecar: Option<&SidecarState>| sidecar.map(|sidecar| sidecar.revision);
        let changed = revision(old) != revision(new);
        match new {
            Some(new) if changed => self.changes.put_record(new),
            Some(_) => {}
            None => self.changes.delete(StateKey::Sidecar((&**id).into())),
        }
        changed
    }

    fn exchange_assignments(&mut self, id: &Id, old: Option<&SidecarState>, new: Option<&SidecarState>) {
        let none = OrderedMap::new();
        let before = old.map_or(&none, |sidecar| &sidecar.assignments);
        let after = new.map_or(&none, |sidecar| &sidecar.assignments);
        for (pipeline, gone) in changed(before, after) {
            if !after.contains_key(pipeline) {
                self.exchange_assignment(id, pipeline, Some(gone), None);
            }
        }
        for (pipeline, new) in changed(after, before) {
            let old = before.get(pipeline).map(Arc::as_ref);
            self.exchange_assignment(id, pipeline, old, Some(new));
        }
    }

    /// Sets or removes one assignment, in a time that does not depend on the sidecar's others.
    pub(super) fn set_assignment(&mut self, id: &Id, pipeline: &Id, new: Option<Arc<Assignment>>) {
        let known = self.state.sidecars.get(id);
        if known.is_none_or(|sidecar| sidecar.assignments.get(pipeline) == new.as_ref()) {
            return;
        }
        let Some(sidecar) = self.state.sidecars.get_mut(id).map(Arc::make_mut) else {
            return;
        };

        let gone = self.hasher.sidecar(sidecar);
        sidecar.assignments_revision = self.state.clock.index;
        let old = sidecar.assignments.set(pipeline, new.clone());
        let added = self.hasher.sidecar(sidecar);

        self.state.exchange(gone, added);
        self.exchange_assignment(id, pipeline, old.as_deref(), new.as_deref());
    }

    fn exchange_assignment(&mut self, id: &Id, pipeline: &Id, old: Option<&Assignment>, new: Option<&Assignment>) {
        if let Some(old) = old {
            self.state.exchange(self.hasher.assignment(id, old), 0);
        }
        if let Some(new) = new {
            self.state.exchange(0, self.hasher.assignment(id, new));
            self.changes.put_record(&(id, new));
        } else {
            let key = StateKey::Assignment((&**id).into(), (&**pipeline).into());
            self.changes.delete(key);
        }

        // A new placement changes only the revision of most tables.
        if old.map(|assignment| &assignment.stages) == new.map(|assignment| &assignment.stages) {
            return;
        }
        if let Some(old) = old {
            self.state.indexes.assignment(id, old, Pairs::take);
        }
        if let Some(new) = new {
            self.state.indexes.assignment(id, new, Pairs::add);
        }
        if self.state.coordination.uses_level2 {
            self.set_delivery(id, pipeline, Some(0));
        }
    }

    fn exchange_locations(&mut self, id: &Id, old: Option<&SidecarState>, new: Option<&SidecarState>) {
        let names = |sidecar: Option<&SidecarState>| -> BTreeSet<Id> {
            let services = sidecar.map_or(&[][..], |sidecar| &sidecar.services);
            services.iter().map(|service| service.service_name.clone()).collect()
        };
        let before = names(old);
        let after = names(new);

        for name in before.difference(&after) {
            self.state.exchange(self.hasher.location(name, id), 0);
            self.changes.delete(StateKey::Location((&**name).into(), (&**id).into()));
            let locations = &mut self.state.service_locations;
            let Some(sidecars) = locations.get_mut(&**name) else {
                continue;
            };
            sidecars.remove(&**id);
            if sidecars.is_empty() {
                locations.remove(&**name);
            }
        }

        for name in after.difference(&before) {
            self.state.exchange(0, self.hasher.location(name, id));
            self.changes.put_record(&(name, id));
            add_location(&mut self.state.service_locations, name, id);
        }
    }

    pub(super) fn put_pipeline(&mut self, pipeline: PipelineState) {
        let new = self.hasher.pipeline(&pipeline);
        self.changes.put_record(&pipeline);
        let id = pipeline.pipeline_id.clone();
        let old = self.state.pipelines.insert(id, Arc::new(pipeline));
        let gone = old.map_or(0, |old| self.hasher.pipeline(&old));
        self.state.exchange(gone, new);
    }

    pub(super) fn take_pipeline(&mut self, id: &str) -> Option<Arc<PipelineState>> {
        let old = self.state.pipelines.remove(id)?;
        self.state.exchange(self.hasher.pipeline(&old), 0);
        self.changes.delete(StateKey::Pipeline(id.into()));
        Some(old)
    }

    pub(super) fn put_group(&mut self, group: GroupState) {
        let id = group.group_id.clone();
        let new = Arc::new(group);
        self.changes.put_record(&*new);
        self.hash_indexes.put_group(&new);
        let old = self.state.groups.insert(id.clone(), new.clone());

        self.state.exchange(old.as_ref().map_or(0, |old| self.hasher.group(old)), self.hasher.group(&new));

        let none = OrderedMap::new();
        let before = old.as_ref().map_or(&none, |old| &old.members);
        for (member, partitions) in changed(before, &new.members) {
            self.state.exchange(self.hasher.member(&id, member, partitions), 0);
            self.state.indexes.memberships.take(member, &id);
        }
        for (member, partitions) in changed(&new.members, before) {
            self.state.exchange(0, self.hasher.member(&id, member, partitions));
            self.state.indexes.memberships.add(member, &id);
        }

        if let Some(old) = &old {
            self.end_revocations(old, &new);
        }
    }

    pub(super) fn put_checkpoint(&mut self, checkpoint: ServiceCheckpoint) {
        let new = self.hasher.checkpoint(&checkpoint);
        self.changes.put_record(&checkpoint);
        self.state.checkpoint_bytes += checkpoint.size();
        let newest = &mut self.state.checkpoints.service_checkpoints;
        let id = checkpoint.service_id.clone();
        let old = newest.insert(id, Arc::new(checkpoint));
        let gone = old.as_ref().map_or(0, |old| self.hasher.checkpoint(old));
        self.state.checkpoint_bytes -= old.map_or(0, |old| old.size());
        self.state.exchange(gone, new);
    }

    pub(super) fn new_source_offset(&mut self, source: &str, partition: u32, value: Offset) {
        let key = SourcePartition { source_id: self.hash_indexes.source_id(source), partition };
        let slot = self.state.checkpoints.source_offsets.insert(key.clone(), value);
        let entry = self.hash_indexes.add_partition(PartitionRecord::Offset, key, slot, self.hasher);
        self.exchange_offset(entry, None, value);
    }

    /// Stores a new offset of the group with the number `group`.
    pub(super) fn new_group_offset(&mut self, key: &GroupKey<'_>, group: u32, value: Offset) {
        let &GroupKey(_, source, partition) = key;
        let key = GroupPartition {
            group_id: self.hash_indexes.groups.key(group).clone(),
            source_id: self.hash_indexes.source_id(source),
            partition,
        };
        let slot = self.state.checkpoints.group_offsets.insert(key.clone(), value);
        let entry = self.hash_indexes.add_group_offset(key, slot, group, self.hasher);
        self.exchange_offset(entry, None, value);
    }

    /// Takes over an offset's change from `old`, if it is not new, to `new`.
    pub(super) fn exchange_offset(&mut self, entry: Entry, old: Option<Offset>, new: Offset) {
        let gone = old.map_or(0, |old| entry.key_digest.offset(old));
        self.state.exchange(gone, entry.key_digest.offset(new));
        let keys = &self.hash_indexes.progress_keys;
        self.changes.put_offset(keys, entry.feed_number, new);
    }

    /// Returns the watermark of the source.
    pub(super) fn new_watermark(&mut self, source: &str, partition: u32, value: Watermark) -> GlobalWatermark {
        let key = SourcePartition { source_id: self.hash_indexes.source_id(source), partition };
        let slot = self.state.checkpoints.watermarks.insert(key.clone(), value);
        let entry = self.hash_indexes.add_partition(PartitionRecord::Watermark, key, slot, self.hasher);
        self.exchange_watermark(entry, partition, None, &value)
    }

    /// Takes over a watermark's change from `old`, if it is not new, to `new`. Returns the watermark of the
    /// source.
    #[inline]
    pub(super) fn exchange_watermark(
        &mut self,
        entry: Entry,
        partition: u32,
        old: Option<&Watermark>,
        new: &Watermark,
    ) -> GlobalWatermark {
        let gone = old.map_or(0, |old| entry.key_digest.watermark(old));
        self.state.exchange(gone, entry.key_digest.watermark(new));
        let keys = &self.hash_indexes.progress_keys;
        self.changes.put_watermark(keys, entry.feed_number, new);
        let slowest = &mut self.state.indexes.slowest;
        self.hash_indexes.change_watermark(entry.owner, partition, old, new, slowest)
    }

    /// Takes a lease into account that is new or has another length.
    pub(super) fn note_lease(&mut self, deadline_us: Option<Micros>, is_service: bool, id: &Id) {
        let search = self.expiry_search.get_mut().unwrap_or_else(PoisonError::into_inner);
        search.note(deadline_us, is_service, id);
    }
}

/// The entries of `map` that `other` has not, or has with another value.
fn changed<'a, T: ?Sized>(
    map: &'a OrderedMap<Id, Arc<T>>,
    other: &'a OrderedMap<Id, Arc<T>>,
) -> impl Iterator<Item = (&'a Id, &'a Arc<T>)> {
    map.iter().filter(|(id, value)| {
        let other = other.get(*id);
        !other.is_some_and(|other| Arc::ptr_eq(value, other))
    })
}
