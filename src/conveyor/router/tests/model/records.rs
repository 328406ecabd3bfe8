//! The records of the model, and those of the router in the same plain form.

use std::collections::BTreeMap;

use super::*;
use crate::proto::watched_value::Value;
use crate::proto::{self, WatchedValue};

/// All records by key, without derived data.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Records {
    /// Without their assignments.
    pub(super) sidecars: BTreeMap<String, proto::SidecarRecord>,
    pub(super) services: BTreeMap<String, proto::ServiceRecord>,
    pub(super) pipelines: BTreeMap<String, proto::PipelineRecord>,
    /// By sidecar and pipeline.
    pub(super) assignments: BTreeMap<(String, String), proto::PipelineAssignment>,
    pub(super) groups: BTreeMap<String, proto::GroupRecord>,
    pub(super) source_offsets: BTreeMap<(String, u32), Offset>,
    pub(super) watermarks: BTreeMap<(String, u32), Watermark>,
    /// By group, source and partition.
    pub(super) group_offsets: BTreeMap<(String, String, u32), Offset>,
    pub(super) checkpoints: BTreeMap<String, proto::CheckpointRecord>,
}

/// The records that watchers get, by key.
pub(super) type Mirror = BTreeMap<String, WatchedValue>;

pub(super) fn stage(stage: &StageAssignment) -> proto::StageAssignment {
    use proto::stage_target::{Local, Remote, Target};
    let target = match stage.target.clone() {
        StageTarget::Local { endpoint } => Target::Local(Local { endpoint }),
        StageTarget::Remote { sidecar_id, endpoint } => Target::Remote(Remote { sidecar_id, endpoint }),
    };
    proto::StageAssignment {
        stage_id: stage.stage_id.clone(),
        target: Some(proto::StageTarget { target: Some(target) }),
    }
}

pub(super) fn by_source(offsets: &BTreeMap<String, BTreeMap<u32, u64>>) -> BTreeMap<String, proto::PartitionOffsets> {
    let each = offsets.iter().map(|(source, offsets)| {
        let offsets = offsets.clone();
        (source.clone(), proto::PartitionOffsets { offsets })
    });
    each.collect()
}

fn lease(lease: Lease) -> Option<proto::Lease> {
    Some(proto::Lease {
        lease_ms: lease.lease_ms,
        last_heartbeat_ms: lease.last_heartbeat_ms,
        renewed_us: lease.renewed_us,
        expires_at_ms: None,
    })
}

impl Records {
    /// The records of the router's state.
    pub(super) fn of(state: &RouterState) -> Self {
        let checkpoints = &state.checkpoints;
        let assignments = state.sidecars.iter().flat_map(|(sidecar, record)| {
            record.assignments.iter().map(|(id, record)| {
                assert_eq!(*id, record.pipeline_id);
                let record = proto::PipelineAssignment {
                    pipeline_id: id.to_string(),
                    stages: record.stages.iter().map(stage).collect(),
                    revision: record.revision,
                };
                ((sidecar.to_string(), id.to_string()), record)
            })
        });

        let source = |key: &crate::router::SourcePartition| (key.source_id.to_string(), key.partition);
        Self {
            assignments: assignments.collect(),
            sidecars: plain(&state.sidecars, sidecar),
            services: plain(&state.services, service),
            pipelines: plain(&state.pipelines, pipeline),
            groups: plain(&state.groups, group),
            checkpoints: plain(&checkpoints.service_checkpoints, checkpoint),
            source_offsets: (checkpoints.source_offsets.iter()).map(|(key, offset)| (source(key), *offset)).collect(),
            watermarks: (checkpoints.watermarks.iter()).map(|(key, watermark)| (source(key), *watermark)).collect(),
            group_offsets: (checkpoints.group_offsets.iter())
                .map(|(key, offset)| {
                    let (group, source) = (key.group_id.to_string(), key.source_id.to_string());
                    ((group, source, key.partition), *offset)
                })
                .collect(),
        }
    }

    /// Sidecars by the names of the services that they offer.
    pub(super) fn locations(&self) -> BTreeMap<&str, BTreeSet<&str>> {
        let mut locations = BTreeMap::<&str, BTreeSet<&str>>::new();
        for (id, sidecar) in &self.sidecars {
            for service in &sidecar.services {
                locations.entry(&service.service_name).or_default().insert(id);
            }
        }
        locations
    }

    /// All records as watchers get them.
    pub(super) fn watched(&self) -> Mirror {
        let mut mirror = Mirror::new();
        let mut put = |key: StateKey<'_>, value| {
            let value = Some(value);
            mirror.insert(key.to_string(), WatchedValue { value });
        };

        for (id, sidecar) in &self.sidecars {
            let record = proto::SidecarRecord { assignments_revision: 0, ..sidecar.clone() };
            put(StateKey::Sidecar(id.into()), Value::Sidecar(record));
        }
        for (id, record) in &self.services {
            put(StateKey::Service(id.into()), Value::Service(record.clone()));
        }
        for (id, record) in &self.pipelines {
            let value = Value::Pipeline(record.clone());
            put(StateKey::Pipeline(id.into()), value);
        }
        for ((sidecar, pipeline), record) in &self.assignments {
            let record = proto::AssignmentRecord { sidecar_id: sidecar.clone(), assignment: Some(record.clone()) };
            let key = StateKey::Assignment(sidecar.into(), pipeline.into());
            put(key, Value::Assignment(record));
        }
        for (name, sidecars) in self.locations() {
            for sidecar in sidecars {
                let record = proto::LocationRecord { service_name: name.into(), sidecar_id: sidecar.into() };
                let key = StateKey::Location(name.into(), sidecar.into());
                put(key, Value::Location(record));
            }
        }
        for (id, record) in &self.groups {
            put(StateKey::Group(id.into()), Value::Group(record.clone()));
        }
        for (id, record) in &self.checkpoints {
            let value = Value::Checkpoint(record.clone());
            put(StateKey::Checkpoint(id.into()), value);
        }

        self.watched_progress(&mut put);
        mirror
    }

    fn watched_progress(&self, put: &mut impl FnMut(StateKey<'_>, Value)) {
        for ((source, partition), at) in &self.source_offsets {
            let record = proto::OffsetRecord {
                source_id: source.clone(),
                partition: *partition,
                offset: at.offset,
                revision: at.revision,
            };
            let key = StateKey::SourceOffset(source.into(), *partition);
            put(key, Value::SourceOffset(record));
        }

        for ((group, source, partition), at) in &self.group_offsets {
            let record = proto::GroupOffsetRecord {
                group_id: group.clone(),
                source_id: source.clone(),
                partition: *partition,
                offset: at.offset,
                revision: at.revision,
            };
            let key = StateKey::GroupOffset(group.into(), source.into(), *partition);
            put(key, Value::GroupOffset(record));
        }

        for ((source, partition), at) in &self.watermarks {
            let event_time = at.event_time.map(|time| proto::EventTime { seconds: time.seconds, nanos: time.nanos });
            let record = proto::WatermarkRecord {
                source_id: source.clone(),
                partition: *partition,
                position: at.position,
                event_time,
                revision: at.revision,
            };
            let key = StateKey::Watermark(source.into(), *partition);
            put(key, Value::Watermark(record));
        }
    }
}

fn plain<T, P>(map: &crate::router::OrderedMap<Id, Arc<T>>, record: fn(&str, &T) -> P) -> BTreeMap<String, P> {
    map.iter().map(|(id, value)| (id.to_string(), record(id, value))).collect()
}

fn sidecar(id: &str, record: &SidecarState) -> proto::SidecarRecord {
    let service = |service: &crate::router::SidecarService| proto::SidecarService {
        service_name: service.service_name.to_string(),
        service_type: service.service_type.to_string(),
        local_endpoint: service.local_endpoint.to_string(),
        health: service.health.to_string(),
    };
    assert_eq!(record.sidecar_id, id);
    proto::SidecarRecord {
        sidecar_id: id.into(),
        endpoint: record.endpoint.to_string(),
        pod_name: record.pod_name.to_string(),
        namespace: record.namespace.to_string(),
        services: record.services.iter().map(service).collect(),
        registered_at_ms: record.registered_at_ms,
        revision: record.revision,
        assignments_revision: record.assignments_revision,
        assignments: Vec::new(),
        timestamp: record.timestamp,
        lease: lease(record.lease),
    }
}

fn service(id: &str, record: &ServiceState) -> proto::ServiceRecord {
    assert_eq!(record.service_id, id);
    proto::ServiceRecord {
        service_id: id.into(),
        service_type: record.service_type.to_string(),
        endpoint: record.endpoint.to_string(),
        service_name: record.service_name.to_string(),
        labels: (*record.labels).clone(),
        group_id: record.group_id.as_ref().map(Id::to_string),
        sidecar_id: record.sidecar_id.as_ref().map(Id::to_string),
        health: record.health.to_string(),
        registered_at_ms: record.registered_at_ms,
        revision: record.revision,
        lease: lease(record.lease),
    }
}

fn pipeline(id: &str, record: &PipelineState) -> proto::PipelineRecord {
    assert_eq!(record.pipeline_id, id);
    proto::PipelineRecord {
        pipeline_id: id.into(),
        name: record.name.to_string(),
        config: record.config.to_vec(),
        enabled: record.enabled,
        version: record.version,
        created_at_ms: record.created_at_ms,
        updated_at_ms: record.updated_at_ms,
        revision: record.revision,
    }
}

/// Also checks that the owners are the inverse of the members.
fn group(id: &str, record: &GroupState) -> proto::GroupRecord {
    assert_eq!(record.group_id, id);
    let pairs = record.members.iter().flat_map(|(id, parts)| parts.iter().map(move |part| (*part, id)));
    let owners: BTreeMap<u32, &Id> = pairs.collect();
    assert!(record.owners.iter().map(|(part, id)| (*part, id)).eq(owners), "owners: {record:?}");

    let member = |(id, partitions): (&Id, &Arc<[u32]>)| proto::GroupMember {
        service_id: id.to_string(),
        partitions: partitions.to_vec(),
    };
    proto::GroupRecord {
        group_id: id.into(),
        stage_id: record.stage_id.to_string(),
        generation: record.generation,
        assigned_generation: record.assigned_generation,
        members: record.members.iter().map(member).collect(),
        revision: record.revision,
    }
}

fn checkpoint(id: &str, record: &ServiceCheckpoint) -> proto::CheckpointRecord {
    assert_eq!(record.service_id, id);
    proto::CheckpointRecord {
        service_id: id.into(),
        checkpoint_id: record.checkpoint_id.to_string(),
        data: record.data.clone(),
        source_offsets: by_source(&record.source_offsets),
        created_at_ms: record.created_at_ms,
        revision: record.revision,
    }
}
