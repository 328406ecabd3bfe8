//! Lists of records in a fixed order, each of which can continue after any record.

use std::collections::BTreeSet;
use std::ops::{Bound, RangeInclusive};
use std::sync::Arc;

use serde::Serialize;

use super::keys::{GroupKey, SourceKey};
use super::namespaces::namespace_of;
use super::{
    Assignment, GroupPartition, GroupState, Health, Lease, Offset, PipelineState, RouterState, ServiceCheckpoint,
    ServiceState, SidecarState, SourcePartition, Watermark,
};
use crate::router::{GrowOnlyMap, Id, OrderedMap, StageTarget};

/// Filter of a list of pipelines.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PipelineFilter {
    /// Lists only enabled pipelines.
    pub enabled_only: bool,
    /// Starts the list after this id.
    pub after: Option<String>,
}

/// Filter of a list of sidecars; all given fields must match.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SidecarFilter {
    /// The namespace.
    pub namespace: Option<String>,
    /// Starts the list after this id.
    pub after: Option<String>,
}

/// An address of a service name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Location {
    /// The type of the service.
    pub service_type: Id,
    /// The address of the service, or of the sidecar that offers it.
    pub endpoint: Id,
    /// The health of the service.
    pub health: Health,
    /// The registered service, unless a sidecar offers it.
    pub service_id: Option<Id>,
    /// The sidecar that offers it or that it is bound to.
    pub sidecar_id: Option<Id>,
}

/// The key of a [`Location`], in the order of the list.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LocationKey {
    /// The sidecar that offers the service.
    Sidecar(Id),
    /// The registered service.
    Service(Id),
}

/// Where a pipeline resumes: see [`RouterState::pipeline_checkpoints`].
#[derive(Clone, Debug)]
pub struct PipelineCheckpoints<'a> {
    state: &'a RouterState,
    /// The assigned stages of the pipeline.
    pub stages: BTreeSet<&'a str>,
    /// The services behind these stages, by id or name.
    pub services: BTreeSet<&'a str>,
    /// The newest checkpoints of these services, in their order.
    pub checkpoints: Vec<&'a Arc<ServiceCheckpoint>>,
    /// Sources named like a stage or one of its services, and those that a checkpoint names.
    pub sources: BTreeSet<&'a str>,
}

impl<'a> PipelineCheckpoints<'a> {
    /// Offsets of these sources, in the order of sources and partitions.
    pub fn offsets(&self) -> impl Iterator<Item = (&'a SourcePartition, &'a Offset)> {
        let offsets = &self.state.checkpoints.source_offsets;
        self.sources.iter().flat_map(|source| partitions(offsets, source, ALL))
    }

    /// Watermarks of these sources, in the order of sources and partitions.
    pub fn watermarks(&self) -> impl Iterator<Item = (&'a SourcePartition, &'a Watermark)> {
        let watermarks = &self.state.checkpoints.watermarks;
        self.sources.iter().flat_map(|source| partitions(watermarks, source, ALL))
    }
}

/// All partitions.
const ALL: RangeInclusive<u32> = 0..=u32::MAX;

/// The entries after key `after`, or all.
pub(crate) fn entries_after<'a, T>(
    map: &'a OrderedMap<Id, T>,
    after: Option<&str>,
) -> impl Iterator<Item = (&'a Id, &'a T)> {
    let start = after.map_or(Bound::Unbounded, Bound::Excluded);
    map.range::<_, str>((start, Bound::Unbounded))
}

fn partitions<'a, T: Clone>(
    map: &'a GrowOnlyMap<SourcePartition, T>,
    source: &str,
    range: RangeInclusive<u32>,
) -> impl Iterator<Item = (&'a SourcePartition, &'a T)> {
    let keys = SourceKey(source, *range.start())..=SourceKey(source, *range.end());
    (!range.is_empty()).then(|| map.range(keys)).into_iter().flatten()
}

impl RouterState {
    /// The lease of a service: its own, or that of the sidecar that it is bound to.
    pub fn lease_of<'a>(&'a self, service: &'a ServiceState) -> &'a Lease {
        let sidecar = service.sidecar_id.as_ref().and_then(|id| self.sidecars.get(&**id));
        sidecar.map_or(&service.lease, |sidecar| &sidecar.lease)
    }

    /// The pipelines that match `filter`, in the order of their ids.
    pub fn list_pipelines<'a>(&'a self, filter: &'a PipelineFilter) -> impl Iterator<Item = &'a Arc<PipelineState>> {
        let pipelines = entries_after(&self.pipelines, filter.after.as_deref()).map(|(_, pipeline)| pipeline);
        pipelines.filter(|pipeline| pipeline.enabled || !filter.enabled_only)
    }

    /// The sidecars that match `filter`, in the order of their ids.
    pub fn list_sidecars<'a>(&'a self, filter: &'a SidecarFilter) -> impl Iterator<Item = &'a Arc<SidecarState>> {
        let found = entries_after(&self.sidecars, filter.after.as_deref());
        let namespace = filter.namespace.as_deref();
        found
            .map(|(_, sidecar)| sidecar)
            .filter(move |sidecar| namespace.is_none_or(|namespace| *sidecar.namespace == *namespace))
    }

    /// The groups after id `after`, or all, in the order of their ids.
    pub fn list_groups(&self, after: Option<&str>) -> impl Iterator<Item = &Arc<GroupState>> {
        entries_after(&self.groups, after).map(|(_, group)| group)
    }

    /// The assignments of a sidecar for the pipelines after `after`, or all, in their order.
    pub fn assignments_after(&self, sidecar: &str, after: Option<&str>) -> impl Iterator<Item = &Arc<Assignment>> {
        let sidecar = self.sidecars.get(sidecar).into_iter();
        sidecar.flat_map(move |sidecar| entries_after(&sidecar.assignments, after)).map(|(_, assignment)| assignment)
    }

    /// The locations of services with this name after `after`, or all: first those that sidecars offer, then
    /// registered services, each in the order of their ids.
    pub fn locations_after<'a>(
        &'a self,
        name: &'a str,
        after: Option<&'a LocationKey>,
    ) -> impl Iterator<Item = (LocationKey, Location)> {
        let (offered, registered) = match after {
            None => (Some(None), None),
            Some(LocationKey::Sidecar(id)) => (Some(Some(id.as_str())), None),
            Some(LocationKey::Service(id)) => (None, Some(id.as_str())),
        };

        let ids = offered.zip(self.service_locations.get(name));
        let ids = ids.into_iter().flat_map(|(after, ids)| entries_after(ids, after));
        let sidecars = ids.filter_map(|(id, ())| self.sidecars.get(&**id));
        let offered = sidecars.flat_map(move |sidecar| offers(sidecar, name));

        let ids = self.indexes.services_by_name.after(name, registered);
        let services = ids.filter_map(|id| self.services.get(&**id));
        offered.chain(services.map(|service| registration(service)))
    }

    /// The offsets of a source's partitions in `range`, in order.
    pub fn source_offsets_in(
        &self,
        source: &str,
        range: RangeInclusive<u32>,
    ) -> impl Iterator<Item = (&SourcePartition, &Offset)> {
        partitions(&self.checkpoints.source_offsets, source, range)
    }

    /// The watermarks of a source's partitions in `range`, in order.
    pub fn watermarks_in(
        &self,
        source: &str,
        range: RangeInclusive<u32>,
    ) -> impl Iterator<Item = (&SourcePartition, &Watermark)> {
        partitions(&self.checkpoints.watermarks, source, range)
    }

    /// The offsets of a group, in the order of source and partition; only those of `source` and those after a
    /// source's partition, if given.
    pub fn group_offsets_after<'a>(
        &'a self,
        group: &'a str,
        source: Option<&'a str>,
        after: Option<(&'a str, u32)>,
    ) -> impl Iterator<Item = (&'a GroupPartition, &'a Offset)> {
        let start = match after {
            // An `after` before the requested source excludes none of its offsets.
            Some((last, nth)) if source.is_none_or(|source| source <= last) => {
                Bound::Excluded(GroupKey(group, last, nth))
            }
            _ => Bound::Included(GroupKey(group, source.unwrap_or(""), 0)),
        };
        let found = self.checkpoints.group_offsets.range((start, Bound::Unbounded));
        found.take_while(move |(key, _)| {
            *key.group_id == *group && source.is_none_or(|source| *key.source_id == *source)
        })
    }

    /// Where a pipeline resumes: the checkpoints of the services behind its stages, with the offsets and
    /// watermarks of their sources. Its stages are those that are assigned to sidecars, since its config is
    /// opaque; a stage belongs to the services that have its id or name, unless their namespace is neither the
    /// pipeline's nor that of a sidecar which runs the stage.
    pub fn pipeline_checkpoints<'a>(&'a self, pipeline: &'a str) -> PipelineCheckpoints<'a> {
        self.checkpoints_of(pipeline, [])
    }

    /// Returns where a pipeline resumes, for a caller that knows `more` names of the pipeline's stages. Each comes
    /// with the namespace to look in, or with an empty one for all.
    pub(crate) fn checkpoints_of<'a>(
        &'a self,
        pipeline: &'a str,
        more: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> PipelineCheckpoints<'a> {
        let mut names = BTreeSet::from_iter(more);
        let sidecars = self.sidecars_of(pipeline);
        for sidecar in sidecars.filter_map(|id| self.sidecars.get(&**id)) {
            let table = sidecar.assignments.get(pipeline);
            for stage in table.into_iter().flat_map(|table| &table.stages) {
                names.insert((&stage.stage_id, namespace_of(pipeline)));
                if matches!(stage.target, StageTarget::Local { .. }) && !sidecar.namespace.is_empty() {
                    names.insert((&stage.stage_id, &sidecar.namespace));
                }
            }
        }

        let newest = &self.checkpoints.service_checkpoints;
        // A checkpoint outlives its service.
        let is_service = |id: &&str| self.services.contains_key(*id) || newest.contains_key(*id);
        let mut services = BTreeSet::new();
        for &(name, namespace) in &names {
            let named = self.indexes.services_by_name.of(name);
            let removed = self.coordination.indexes.checkpoints_by_name.of(name);
            let removed = removed.filter(|id| !self.services.contains_key(*id));
            let found = named.chain(removed).map(Id::as_str).chain(Some(name).filter(is_service));
            let inside = ["", namespace, namespace_of(name)];
            services.extend(found.filter(|id| namespace.is_empty() || inside.contains(&self.service_namespace(id))));
        }

        let stages: BTreeSet<&str> = names.into_iter().map(|(name, _)| name).collect();
        let checkpoints: Vec<_> = services.iter().filter_map(|service| newest.get(*service)).collect();
        let named = checkpoints.iter().flat_map(|checkpoint| checkpoint.source_offsets.keys());
        let sources = stages.iter().filter(|stage| !is_service(stage)).chain(&services).copied();
        PipelineCheckpoints {
            state: self,
            sources: sources.chain(named.map(String::as_str)).collect(),
            stages,
            services,
            checkpoints,
        }
    }
}

fn offers<'a>(sidecar: &'a SidecarState, name: &'a str) -> impl Iterator<Item = (LocationKey, Location)> + 'a {
    sidecar.services.iter().filter(move |service| *service.service_name == *name).map(|service| {
        let location = Location {
            service_type: service.service_type.clone(),
            endpoint: sidecar.endpoint.clone(),
            health: service.health,
            service_id: None,
            sidecar_id: Some(sidecar.sidecar_id.clone()),
        };
        (LocationKey::Sidecar(sidecar.sidecar_id.clone()), location)
    })
}

fn registration(service: &ServiceState) -> (LocationKey, Location) {
    let location = Location {
        service_type: service.service_type.clone(),
        endpoint: service.endpoint.clone(),
        health: service.health,
        service_id: Some(service.service_id.clone()),
        sidecar_id: service.sidecar_id.clone(),
    };
    (LocationKey::Service(service.service_id.clone()), location)
}
