//! Secondary indexes, for cascades and queries without a scan. Derived from the records, and so in neither
//! the snapshot nor the digest.

use std::collections::BTreeMap;
use std::ops::Bound;

use super::addresses::address;
use super::keys::PairKey;
use super::{RouterState, ServiceState};
use crate::router::{GrowOnlyMap, Id, OrderedMap, StageTarget};

/// Pairs of ids, ordered by the first. Counted, since several records may give the same pair.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Pairs(OrderedMap<(Id, Id), u32>);

impl Pairs {
    pub(crate) fn add(&mut self, first: &Id, second: &Id) {
        match self.0.get_mut(&PairKey(first, second)) {
            Some(count) => *count += 1,
            None => {
                self.0.insert((first.clone(), second.clone()), 1);
            }
        }
    }

    pub(crate) fn take(&mut self, first: &Id, second: &Id) {
        let key = PairKey(first, second);
        match self.0.get_mut(&key) {
            Some(count) if *count > 1 => *count -= 1,
            _ => {
                self.0.remove(&key);
            }
        }
    }

    /// The second ids paired with `first`, in order.
    pub(crate) fn of<'a, 'k>(&'a self, first: &'k str) -> impl Iterator<Item = &'a Id> + use<'a, 'k> {
        self.after(first, None)
    }

    /// The second ids paired with `first` that come after `after`, in order.
    pub(crate) fn after<'a, 'k>(
        &'a self,
        first: &'k str,
        after: Option<&'k str>,
    ) -> impl Iterator<Item = &'a Id> + use<'a, 'k> {
        let start = match after {
            Some(after) => Bound::Excluded(PairKey(first, after)),
            None => Bound::Included(PairKey(first, "")),
        };
        self.0
            .range((start, Bound::Unbounded))
            .map(|((one, other), _)| (one, other))
            .take_while(move |(one, _)| ***one == *first)
            .map(|(_, other)| other)
    }

    /// The same for a key that the iterator has to own.
    pub(crate) fn after_owned<'a>(&'a self, first: Id, after: Option<&str>) -> impl Iterator<Item = &'a Id> + use<'a> {
        let start = match after {
            Some(after) => Bound::Excluded((first.clone(), Id::from(after))),
            None => Bound::Included((first.clone(), Id::from(""))),
        };
        self.0
            .range((start, Bound::Unbounded))
            .map(|((one, other), _)| (one, other))
            .take_while(move |(one, _)| **one == first)
            .map(|(_, other)| other)
    }
}

/// All secondary indexes.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Indexes {
    pub(crate) services_by_name: Pairs,
    pub(crate) services_by_type: Pairs,
    pub(crate) services_by_group: Pairs,
    pub(crate) services_by_label: Pairs,
    pub(crate) services_by_sidecar: Pairs,
    /// Groups by member.
    pub(crate) memberships: Pairs,
    /// Sidecars by assigned pipeline.
    pub(crate) sidecars_by_pipeline: Pairs,
    /// Sidecars by the [`address`] of their endpoint.
    pub(crate) sidecars_by_address: Pairs,
    /// Sidecars with a remote stage, by its target.
    pub(crate) remote_users: Pairs,
    /// The partition with the lowest event time, by source.
    pub(crate) slowest: GrowOnlyMap<Id, u32>,
}

/// The key of a label. Labels have no control characters, so the separator is unambiguous.
pub(crate) fn label_key(key: &str, value: &str) -> Id {
    format!("{key}\0{value}").into()
}

impl Indexes {
    pub(crate) fn service(&mut self, service: &ServiceState, change: fn(&mut Pairs, &Id, &Id)) {
        let id = &service.service_id;
        change(&mut self.services_by_name, &service.service_name, id);
        change(&mut self.services_by_type, &service.service_type, id);
        for (key, value) in service.labels.iter() {
            change(&mut self.services_by_label, &label_key(key, value), id);
        }
        if let Some(group) = &service.group_id {
            change(&mut self.services_by_group, group, id);
        }
        if let Some(sidecar) = &service.sidecar_id {
            change(&mut self.services_by_sidecar, sidecar, id);
        }
    }

    /// Most changes of a service, such as its endpoint or health, touch no index.
    pub(crate) fn replace_service(&mut self, old: Option<&ServiceState>, new: &ServiceState) {
        fn indexed(service: &ServiceState) -> impl PartialEq {
            let ids = (&service.service_name, &service.service_type, &service.group_id, &service.sidecar_id);
            (ids, &service.labels)
        }
        match old {
            Some(old) if indexed(old) == indexed(new) => return,
            Some(old) => self.service(old, Pairs::take),
            None => {}
        }
        self.service(new, Pairs::add);
    }

    pub(crate) fn assignment(
        &mut self,
        sidecar: &Id,
        assignment: &super::Assignment,
        change: fn(&mut Pairs, &Id, &Id),
    ) {
        let pipeline = &assignment.pipeline_id;
        change(&mut self.sidecars_by_pipeline, pipeline, sidecar);
        for stage in &assignment.stages {
            if let StageTarget::Remote { sidecar_id, .. } = &stage.target {
                let target = Id::from(sidecar_id.as_str());
                change(&mut self.remote_users, &target, sidecar);
            }
        }
    }

    /// Computes all indexes from the records.
    fn rebuild(state: &RouterState) -> Self {
        let mut indexes = Self::default();
        for service in state.services.values() {
            indexes.service(service, Pairs::add);
        }
        for group in state.groups.values() {
            for member in group.members.keys() {
                indexes.memberships.add(member, &group.group_id);
            }
        }
        for sidecar in state.sidecars.values() {
            indexes.sidecars_by_address.add(&address(&sidecar.endpoint), &sidecar.sidecar_id);
            for assignment in sidecar.assignments.values() {
                indexes.assignment(&sidecar.sidecar_id, assignment, Pairs::add);
            }
        }

        let mut slowest = BTreeMap::new();
        for (key, watermark) in state.checkpoints.watermarks.iter() {
            let own = (watermark.event_time, key.partition);
            let least = slowest.entry(&key.source_id).or_insert(own);
            *least = own.min(*least);
        }
        for (source, (_, partition)) in slowest {
            indexes.slowest.insert(source.clone(), partition);
        }
        indexes
    }
}

impl RouterState {
    /// Computes everything that is derived from the records of a snapshot.
    pub(crate) fn derive(&mut self) {
        self.derive_coordination();
        self.service_locations = OrderedMap::new();
        for sidecar in self.sidecars.values() {
            for service in sidecar.services.iter() {
                let name = &service.service_name;
                add_location(&mut self.service_locations, name, &sidecar.sidecar_id);
            }
        }
        self.indexes = Indexes::rebuild(self);
        self.checkpoint_bytes = self.checkpoints.service_checkpoints.values().map(|checkpoint| checkpoint.size()).sum();
        self.records = self.hash_records();
    }
}

pub(crate) fn add_location(locations: &mut OrderedMap<Id, OrderedMap<Id, ()>>, name: &Id, sidecar: &Id) {
    if let Some(sidecars) = locations.get_mut(name) {
        sidecars.insert(sidecar.clone(), ());
    } else {
        locations.insert(name.clone(), OrderedMap::from_iter([(sidecar.clone(), ())]));
    }
}
