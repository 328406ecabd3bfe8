//! The router's types in protobuf. A message has the fields of its type, by the same names; a table names them
//! for both directions.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::limits::DEFAULT_LEASE_MS;
use super::state::ParseHealthError;
use super::*;
use crate::proto;
use crate::proto::fields::FieldWriter;
use crate::proto::stage_target::{Local, Remote, Target};

const MISSING: &str = "a field is missing";

/// A value with a protobuf form.
pub(super) trait ToProto<P> {
    fn to_proto(&self) -> P;
}

/// A value that is read from its protobuf form; the error says why it is invalid.
pub(super) trait FromProto<P>: Sized {
    fn from_proto(proto: P) -> Result<Self, String>;
}

/// Each line names a type, its protobuf form, and the conversions to it and back.
macro_rules! values {
    ($($own:ty, $proto:ty: |$value:ident| $to:expr $(, |$message:ident| $from:expr)?;)*) => {$(
        impl ToProto<$proto> for $own {
            fn to_proto(&self) -> $proto {
                let $value = self;
                $to
            }
        }

        $(impl FromProto<$proto> for $own {
            fn from_proto($message: $proto) -> Result<Self, String> {
                Ok($from)
            }
        })?
    )*};
}

values! {
    u32, u32: |number| *number, |number| number;
    u64, u64: |number| *number, |number| number;
    bool, bool: |flag| *flag, |flag| flag;
    String, String: |text| text.clone(), |text| text;
    Vec<u8>, Vec<u8>: |bytes| bytes.clone(), |bytes| bytes;
    BTreeMap<u32, u64>, BTreeMap<u32, u64>: |map| map.clone(), |map| map;
    BTreeMap<String, String>, BTreeMap<String, String>: |map| map.clone(), |map| map;
    // A lease that is not stated is the default, not none.
    u32, Option<u32>: |lease_ms| Some(*lease_ms), |lease_ms| lease_ms.unwrap_or(DEFAULT_LEASE_MS);
    u64, Option<u64>: |number| Some(*number), |number| number.ok_or(MISSING)?;
    bool, Option<bool>: |flag| Some(*flag), |flag| flag.ok_or(MISSING)?;

    Id, String: |id| id.into(), |text| text.into();
    Arc<[u8]>, Vec<u8>: |bytes| bytes.to_vec(), |bytes| bytes.into();
    Arc<BTreeMap<String, String>>, BTreeMap<String, String>: |map| (**map).clone(), |map| map.into();
    Health, String: |health| health.to_string(),
        |word| word.parse().map_err(|error: ParseHealthError| format!("health {error}"))?;
    Health, Option<String>: |health| Some(health.to_string()), |word| Health::from_proto(word.ok_or(MISSING)?)?;
    Lease, Option<proto::Lease>: |lease| Some((*lease).into()),
        |lease| lease.ok_or("a record without its lease")?.into();
    RunnerState, String: |state| state.as_str().to_owned(), |word| {
        let known = RunnerState::ALL.into_iter().find(|state| state.as_str() == word);
        known.ok_or("a runner in an unknown state")?
    };
    Box<Placement>, Option<proto::Placement>: |placement| Some((&**placement).into()),
        |placement| Box::new(Placement::from_proto(placement.unwrap_or_default())?);
    EventTime, proto::EventTime: |time| (*time).into(), |time| time.into();
    GlobalWatermark, Option<proto::PartitionWatermark>: |watermark| Some(watermark.into()),
        |watermark| GlobalWatermark::from_proto(watermark.ok_or(MISSING)?)?;
    LocalService, proto::LocalService: |service| service.clone().into(), |service| service.into();
    StageAssignment, proto::StageAssignment: |stage| stage.clone().into(), |stage| stage.into();

    BTreeMap<u32, u64>, proto::PartitionOffsets:
        |offsets| proto::PartitionOffsets { offsets: offsets.clone() }, |list| list.offsets;
    BTreeMap<String, BTreeMap<u32, u64>>, BTreeMap<String, proto::PartitionOffsets>:
        |map| map_to_proto(map), |map| map_from_proto(map)?;
    Vec<u32>, proto::Partitions:
        |partitions| proto::Partitions { partitions: partitions.clone() }, |list| list.partitions;
    BTreeMap<String, Vec<u32>>, BTreeMap<String, proto::Partitions>:
        |map| map_to_proto(map), |map| map_from_proto(map)?;
    BTreeMap<u32, SourceWatermark>, BTreeMap<u32, proto::SourceWatermark>:
        |map| map_to_proto(map), |map| map_from_proto(map)?;

    Arc<[SidecarService]>, Vec<proto::SidecarService>:
        |services| services.iter().map(ToProto::to_proto).collect(),
        |services| Vec::from_proto(services)?.into();
    OrderedMap<Id, Arc<Assignment>>, Vec<proto::PipelineAssignment>:
        |all| all.values().map(|each| each.to_proto()).collect(),
        |all| Vec::from_proto(all)?.into_iter().map(by_pipeline).collect();
}

fn by_pipeline(assignment: Assignment) -> (Id, Arc<Assignment>) {
    (assignment.pipeline_id.clone(), Arc::new(assignment))
}

fn map_to_proto<K: Ord + Clone, T: ToProto<P>, P>(map: &BTreeMap<K, T>) -> BTreeMap<K, P> {
    map.iter().map(|(key, value)| (key.clone(), value.to_proto())).collect()
}

fn map_from_proto<K: Ord, T: FromProto<P>, P>(map: BTreeMap<K, P>) -> Result<BTreeMap<K, T>, String> {
    map.into_iter().map(|(key, value)| Ok((key, T::from_proto(value)?))).collect()
}

impl<P, T: ToProto<P>> ToProto<Option<P>> for Option<T> {
    fn to_proto(&self) -> Option<P> {
        self.as_ref().map(T::to_proto)
    }
}

impl<P, T: FromProto<P>> FromProto<Option<P>> for Option<T> {
    fn from_proto(proto: Option<P>) -> Result<Self, String> {
        proto.map(T::from_proto).transpose()
    }
}

impl<P, T: ToProto<P>> ToProto<Vec<P>> for Vec<T> {
    fn to_proto(&self) -> Vec<P> {
        self.iter().map(T::to_proto).collect()
    }
}

impl<P, T: FromProto<P>> FromProto<Vec<P>> for Vec<T> {
    fn from_proto(proto: Vec<P>) -> Result<Self, String> {
        proto.into_iter().map(T::from_proto).collect()
    }
}

/// Each line names a type, its message and their fields. The digest has the second group of fields as records
/// of their own, so these are read from the message and not written to it.
macro_rules! messages {
    ($($own:ident, $proto:ident { $($field:ident)* } { $($apart:ident)* })*) => {$(
        impl From<&$own> for proto::$proto {
            fn from(own: &$own) -> Self {
                Self {
                    $($field: own.$field.to_proto(),)*
                    $($apart: Default::default(),)*
                }
            }
        }

        impl ToProto<proto::$proto> for $own {
            fn to_proto(&self) -> proto::$proto {
                self.into()
            }
        }

        impl FromProto<proto::$proto> for $own {
            fn from_proto(message: proto::$proto) -> Result<Self, String> {
                Ok(Self {
                    $($field: FromProto::from_proto(message.$field)?,)*
                    $($apart: FromProto::from_proto(message.$apart)?,)*
                })
            }
        }
    )*};
}

messages! {
    SourceWatermark, SourceWatermark { position event_time } {}
    GlobalWatermark, PartitionWatermark { partition position event_time } {}
    ServiceState, ServiceRecord {
        service_id service_type endpoint service_name labels group_id sidecar_id health registered_at_ms revision
    } { lease }
    PipelineState, PipelineRecord {
        pipeline_id name config enabled version created_at_ms updated_at_ms revision
    } {}
    ServiceCheckpoint, CheckpointRecord {
        service_id checkpoint_id data source_offsets created_at_ms revision
    } {}
    Assignment, PipelineAssignment { pipeline_id stages revision } {}
    SidecarService, SidecarService { service_name service_type local_endpoint health } {}
    SidecarState, SidecarRecord {
        sidecar_id endpoint pod_name namespace services registered_at_ms revision assignments_revision
    } { assignments timestamp lease }
    Placement, Placement { version stages sources runners waits } {}
    PlacedStage, PlacedStage { stage_id service service_type replicas fed_by } {}
    PlacedSource, PlacedSource { pool_id stages } {}
    Runner, Runner { sidecar_id endpoint entry state stages local_endpoints } {}
    Replica, Replica { sidecar_id local_endpoints } {}
    Wait, Wait { stage_id service reason } {}
    Behind, Behind { source_id partition watermark current } {}
    SidecarPipeline, SidecarPipeline { sidecar_id pipeline_id } {}
}

/// Each line names the types of a key and a value, their common message, and the fields of each.
macro_rules! pairs {
    ($($key:ident, $value:ident, $proto:ident { $($in_key:ident)* } { $($field:ident)* })*) => {$(
        impl From<(&$key, &$value)> for proto::$proto {
            fn from((key, value): (&$key, &$value)) -> Self {
                Self {
                    $($in_key: key.$in_key.to_proto(),)*
                    $($field: value.$field.to_proto(),)*
                }
            }
        }

        impl FromProto<proto::$proto> for ($key, $value) {
            fn from_proto(message: proto::$proto) -> Result<Self, String> {
                let key = $key { $($in_key: FromProto::from_proto(message.$in_key)?),* };
                Ok((key, $value { $($field: FromProto::from_proto(message.$field)?),* }))
            }
        }
    )*};
}

pairs! {
    SourcePartition, Offset, OffsetRecord { source_id partition } { offset revision }
    SourcePartition, Watermark, WatermarkRecord { source_id partition } { position event_time revision }
    GroupPartition, Offset, GroupOffsetRecord { group_id source_id partition } { offset revision }
}

impl From<&GroupState> for proto::GroupRecord {
    fn from(group: &GroupState) -> Self {
        let member = |(service, partitions): (&Id, &Arc<[u32]>)| proto::GroupMember {
            service_id: service.into(),
            partitions: partitions.to_vec(),
        };
        Self {
            group_id: group.group_id.to_proto(),
            stage_id: group.stage_id.to_proto(),
            generation: group.generation,
            assigned_generation: group.assigned_generation,
            members: group.members.iter().map(member).collect(),
            revision: group.revision,
        }
    }
}

impl FromProto<proto::GroupRecord> for GroupState {
    fn from_proto(record: proto::GroupRecord) -> Result<Self, String> {
        let mut group = Self {
            group_id: record.group_id.into(),
            stage_id: record.stage_id.into(),
            generation: record.generation,
            assigned_generation: record.assigned_generation,
            members: OrderedMap::new(),
            owners: OrderedMap::new(),
            revision: record.revision,
        };

        for member in record.members {
            let id = Id::from(member.service_id);
            for &partition in &member.partitions {
                if group.owners.insert(partition, id.clone()).is_some() {
                    return Err(format!("partition {partition} of a group has two owners"));
                }
            }
            group.members.insert(id, member.partitions.into());
        }
        Ok(group)
    }
}

impl ServiceState {
    /// Writes the fields of its `ServiceRecord` but the lease, without the copies that prost needs: each
    /// registration encodes two records for the digest and one for watchers.
    pub(super) fn write_fields(&self, record: &mut FieldWriter<'_>) {
        record.text(1, &self.service_id).text(2, &self.service_type);
        record.text(3, &self.endpoint).text(4, &self.service_name);
        for (key, value) in self.labels.iter() {
            record.message(5, |label| _ = label.text(1, key).text(2, value));
        }
        record.given_text(6, self.group_id.as_deref());
        record.given_text(7, self.sidecar_id.as_deref());
        record.text(8, self.health.as_str());
        record.number(9, self.registered_at_ms);
        record.number(10, self.revision);
    }
}

impl From<Lease> for proto::Lease {
    fn from(lease: Lease) -> Self {
        Self {
            lease_ms: lease.lease_ms,
            last_heartbeat_ms: lease.last_heartbeat_ms,
            renewed_us: lease.renewed_us,
            expires_at_ms: None,
        }
    }
}

impl From<proto::Lease> for Lease {
    fn from(lease: proto::Lease) -> Self {
        Self { lease_ms: lease.lease_ms, last_heartbeat_ms: lease.last_heartbeat_ms, renewed_us: lease.renewed_us }
    }
}

/// Types whose messages have the same fields of the same types.
macro_rules! alike {
    ($($name:ident { $($field:ident)* })*) => {$(
        impl From<$name> for proto::$name {
            fn from($name { $($field),* }: $name) -> Self {
                Self { $($field),* }
            }
        }

        impl From<proto::$name> for $name {
            fn from(proto::$name { $($field),* }: proto::$name) -> Self {
                Self { $($field),* }
            }
        }
    )*};
}

alike! {
    EventTime { seconds nanos }
    LocalService { service_name service_type local_endpoint }
}

impl From<StageAssignment> for proto::StageAssignment {
    fn from(StageAssignment { stage_id, target }: StageAssignment) -> Self {
        let target = Some(match target {
            StageTarget::Local { endpoint } => Target::Local(Local { endpoint }),
            StageTarget::Remote { sidecar_id, endpoint } => Target::Remote(Remote { sidecar_id, endpoint }),
        });
        let target = Some(proto::StageTarget { target });
        Self { stage_id, target }
    }
}

impl From<proto::StageAssignment> for StageAssignment {
    fn from(proto::StageAssignment { stage_id, target }: proto::StageAssignment) -> Self {
        let target = match target.and_then(|target| target.target) {
            None => StageTarget::default(),
            Some(Target::Local(Local { endpoint })) => StageTarget::Local { endpoint },
            Some(Target::Remote(Remote { sidecar_id, endpoint })) => StageTarget::Remote { sidecar_id, endpoint },
        };
        Self { stage_id, target }
    }
}
