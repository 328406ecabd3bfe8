//! The router's state: its records, and queries.

mod addresses;
mod coordination;
mod index;
mod keys;
mod lists;
mod namespaces;
mod reads;
mod records;
mod tables;

pub(crate) use addresses::address;
#[cfg(feature = "conveyor")]
pub(crate) use addresses::is_same_address;
pub(crate) use coordination::{
    CONFIRMED, Coordination, Delivery, Placed, PoolMember, REGISTRATION_LABEL, RELEASED, REPEATED, bucket,
};
pub(crate) use index::{Indexes, Pairs, add_location};
pub(crate) use keys::{GroupKey, SourceKey};
pub use keys::{GroupPartition, Id, SourcePartition};
pub(crate) use lists::entries_after;
pub use lists::{Location, LocationKey, PipelineCheckpoints, PipelineFilter, SidecarFilter};
#[cfg(feature = "conveyor")]
pub(crate) use namespaces::{SIDECAR_LABEL, namespace_of};
pub use reads::{GlobalWatermark, ServiceFilter, Summary};
pub(crate) use tables::Tables;

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::command::{EventTime, StageAssignment};
use crate::router::{GrowOnlyMap, OrderedMap};
use crate::types::{LogIndex, Micros, Term};

/// Conveyor's control state at one index of the log.
///
/// A clone is O(1) and shares its records with the original. Times are log time in milliseconds. A
/// `revision` is the index of the entry that last changed the record, except for renewals of its lease.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RouterState {
    /// Services by id.
    pub services: OrderedMap<Id, Arc<ServiceState>>,
    /// Pipelines by id.
    pub pipelines: OrderedMap<Id, Arc<PipelineState>>,
    /// Offsets, watermarks and checkpoints.
    pub checkpoints: Checkpoints,
    /// Consumer groups by id. One that is made again starts above its earlier generations.
    pub groups: OrderedMap<Id, Arc<GroupState>>,
    /// Sidecars by id.
    pub sidecars: OrderedMap<Id, Arc<SidecarState>>,
    /// Sidecars by the names of the services that they offer.
    pub service_locations: OrderedMap<Id, OrderedMap<Id, ()>>,
    pub(crate) clock: Clock,
    /// The digest without the clock.
    pub(crate) records: u128,
    /// Bytes of all checkpoints.
    pub(crate) checkpoint_bytes: u64,
    pub(crate) indexes: Indexes,
    /// Behind one pointer, so that the commands that never touch it do not pay for its clones.
    pub(crate) coordination: Arc<Coordination>,
}

/// The progress of stream processing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Checkpoints {
    /// The next offset to read, by source and partition.
    pub source_offsets: GrowOnlyMap<SourcePartition, Offset>,
    /// Watermarks by source and partition.
    pub watermarks: GrowOnlyMap<SourcePartition, Watermark>,
    /// The newest checkpoint of each service.
    pub service_checkpoints: OrderedMap<Id, Arc<ServiceCheckpoint>>,
    /// The next offset to read, by group, source and partition.
    pub group_offsets: GrowOnlyMap<GroupPartition, Offset>,
}

/// The position of the state in the log, and what is counted along the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Clock {
    pub(crate) index: LogIndex,
    pub(crate) term: Term,
    pub(crate) time_us: Micros,
    /// Sum of the gaps between the last entry of a term and the first of the next.
    pub(crate) leaderless_us: Micros,
    pub(crate) rejections: u64,
    pub(crate) rejection_digest: u128,
}

impl Clock {
    pub(crate) fn time_ms(&self) -> u64 {
        self.time_us / 1000
    }

    /// Log time less the time without a leader: what leases run on.
    pub(crate) fn active_us(&self) -> Micros {
        self.time_us.saturating_sub(self.leaderless_us)
    }
}

/// A lease: its owner is removed unless it renews it in time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Lease {
    /// Milliseconds from a renewal to expiry; 0 for never.
    pub lease_ms: u32,
    /// Log time of the last renewal, milliseconds.
    pub last_heartbeat_ms: u64,
    /// Active time of the last renewal, microseconds: log time less the time without a leader.
    #[serde(skip)]
    pub renewed_us: Micros,
}

impl Lease {
    /// Log time in milliseconds at which it expires unless renewed, if there is a leader until then; `None`
    /// for never.
    pub fn expires_at_ms(&self) -> Option<u64> {
        (self.lease_ms > 0).then(|| self.last_heartbeat_ms + u64::from(self.lease_ms))
    }

    /// The last moment of active time before it expires.
    pub(crate) fn deadline_us(&self) -> Option<Micros> {
        (self.lease_ms > 0).then(|| self.renewed_us + u64::from(self.lease_ms) * 1000)
    }

    pub(crate) fn is_expired(&self, active_us: Micros) -> bool {
        self.deadline_us().is_some_and(|last| active_us > last)
    }
}

/// The health of a service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Health {
    /// The service works.
    #[default]
    Healthy,
    /// The service works with restrictions.
    Degraded,
    /// The service does not work.
    Unhealthy,
    /// The health is not known.
    Unknown,
}

impl Health {
    /// Returns the name that commands use.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Degraded => "degraded",
            Self::Unhealthy => "unhealthy",
            Self::Unknown => "unknown",
        }
    }
}

/// A word that names no [`Health`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("must be healthy, degraded, unhealthy or unknown")]
pub struct ParseHealthError;

impl FromStr for Health {
    type Err = ParseHealthError;

    fn from_str(word: &str) -> Result<Self, ParseHealthError> {
        let all = [Self::Healthy, Self::Degraded, Self::Unhealthy, Self::Unknown];
        all.into_iter().find(|health| health.as_str() == word).ok_or(ParseHealthError)
    }
}

impl fmt::Display for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl Serialize for Health {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl<'de> Deserialize<'de> for Health {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let word = String::deserialize(deserializer)?;
        word.parse().map_err(D::Error::custom)
    }
}

/// A service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ServiceState {
    /// The ID of the service.
    pub service_id: Id,
    /// source, transform, sink, lookup, unknown, or another word.
    pub service_type: Id,
    /// The address of the service.
    pub endpoint: Id,
    /// The name of the service.
    pub service_name: Id,
    /// Labels.
    pub labels: Arc<BTreeMap<String, String>>,
    /// A tag; membership of groups is in [`GroupState`].
    pub group_id: Option<Id>,
    /// The sidecar that it is bound to.
    pub sidecar_id: Option<Id>,
    /// The health of the service.
    pub health: Health,
    /// When the id was first registered since its last removal.
    pub registered_at_ms: u64,
    /// Index of the last change.
    pub revision: LogIndex,
    /// The service's lease; not used while the service is bound to a sidecar.
    #[serde(flatten)]
    pub lease: Lease,
}

/// A pipeline.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct PipelineState {
    /// The ID of the pipeline.
    pub pipeline_id: Id,
    /// The name of the pipeline.
    pub name: Id,
    /// The bytes that the pipeline was stored with. With the feature `conveyor`, `description` decodes those of
    /// Conveyor's pipelines.
    #[serde(serialize_with = "super::json::bytes")]
    pub config: Arc<[u8]>,
    /// Whether it should run.
    pub enabled: bool,
    /// Rises by one with each change of the config.
    pub version: u64,
    /// When the pipeline was created.
    pub created_at_ms: u64,
    /// When the pipeline was last changed.
    pub updated_at_ms: u64,
    /// Index of the last change.
    pub revision: LogIndex,
}

/// The next offset to read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Offset {
    /// The offset.
    pub offset: u64,
    /// Index of the last change.
    pub revision: LogIndex,
}

/// The watermark of a source's partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Watermark {
    /// The position.
    pub position: u64,
    /// The event time there; `None` sorts before all times.
    pub event_time: Option<EventTime>,
    /// Index of the last change.
    pub revision: LogIndex,
}

/// A checkpoint of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ServiceCheckpoint {
    /// The service.
    pub service_id: Id,
    /// The ID of the checkpoint.
    pub checkpoint_id: Id,
    /// Opaque bytes.
    #[serde(serialize_with = "super::json::bytes")]
    pub data: Vec<u8>,
    /// Offsets by source and partition at the checkpoint.
    pub source_offsets: BTreeMap<String, BTreeMap<u32, u64>>,
    /// When the checkpoint was saved.
    pub created_at_ms: u64,
    /// Index of the last change.
    pub revision: LogIndex,
}

impl ServiceCheckpoint {
    /// Bytes that count against the limit of all checkpoints.
    pub(crate) fn size(&self) -> u64 {
        let offsets = self.source_offsets.iter().map(|(source, offsets)| source.len() + 12 * offsets.len());
        let ids = self.service_id.len() + self.checkpoint_id.len();
        (ids + self.data.len() + offsets.sum::<usize>()) as u64
    }
}

/// A consumer group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct GroupState {
    /// The ID of the group.
    pub group_id: Id,
    /// The stage that its members run.
    pub stage_id: Id,
    /// Rises by one with every join, leave and assignment.
    pub generation: u64,
    /// The generation of the last assignment; 0 if there was none.
    pub assigned_generation: u64,
    /// The members and their partitions.
    pub members: OrderedMap<Id, Arc<[u32]>>,
    /// The owner of each partition: the inverse of `members`.
    #[serde(skip)]
    pub owners: OrderedMap<u32, Id>,
    /// Index of the last change.
    pub revision: LogIndex,
}

/// A sidecar.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct SidecarState {
    /// The ID of the sidecar.
    pub sidecar_id: Id,
    /// The address of the sidecar.
    pub endpoint: Id,
    /// The name of the sidecar's pod, or empty if it is not known.
    pub pod_name: Id,
    /// The namespace of that pod, or empty if it is not known.
    pub namespace: Id,
    /// The services that it offers.
    pub services: Arc<[SidecarService]>,
    /// The sidecar's assignments, by pipeline.
    pub assignments: OrderedMap<Id, Arc<Assignment>>,
    /// Index of the last change of `assignments`.
    pub assignments_revision: LogIndex,
    /// When the id was first registered since its last removal.
    pub registered_at_ms: u64,
    /// Index of the last change other than to `assignments`.
    pub revision: LogIndex,
    /// The sidecar's clock at its last heartbeat, seconds; for display.
    pub timestamp: u64,
    /// The lease of the sidecar.
    #[serde(flatten)]
    pub lease: Lease,
}

/// A service that a sidecar offers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct SidecarService {
    /// The name of the service.
    pub service_name: Id,
    /// The type of the service.
    pub service_type: Id,
    /// The address at which the sidecar reaches the service, or empty if none was stated.
    pub local_endpoint: Id,
    /// The health that the sidecar's heartbeats report for the service.
    pub health: Health,
}

/// The stages of a pipeline that a sidecar runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Assignment {
    /// The pipeline.
    pub pipeline_id: Id,
    /// The stages.
    pub stages: Vec<StageAssignment>,
    /// Index of the last change.
    pub revision: LogIndex,
}
