//! The router's commands: the enum, its parts and its constructors.

mod codec;
mod frequent;
pub mod limits;
mod placement;
mod table;
mod validate;

#[cfg(feature = "grpc")]
pub(crate) use codec::encode_frequent;
pub(crate) use codec::{decode, encode, frequent};
pub(crate) use frequent::FrequentCommand;
pub use placement::{PlacedSource, PlacedStage, Placement, Replica, Runner, RunnerState, Wait};
pub(crate) use table::NAMES;
pub(crate) use validate::{at_most, parse_health};

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use limits::DEFAULT_LEASE_MS;

/// A command to the router. Names and fields are those of Conveyor's.
///
/// Where a field has a default, an empty `String` stands for it: a `service_name` or `name` that is
/// the id, a `service_type` "unknown", a pod and namespace taken from an id `namespace/pod`.
///
/// In JSON, you may write 64-bit numbers as strings, and times in RFC 3339. A string in `services` or `stages` stands
/// for an object with that name. The field names of Conveyor's own router are accepted too.
#[non_exhaustive]
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum RouterCommand {
    /// Does nothing.
    Noop,
    /// Inserts or replaces a service and sets its health to healthy.
    RegisterService {
        /// The service's id.
        service_id: String,
        /// Any lower-case word; well known are source, transform, sink, lookup and unknown.
        service_type: String,
        /// The address of the service.
        endpoint: String,
        /// The service's name; empty stands for its id.
        #[serde(skip_serializing_if = "String::is_empty")]
        service_name: String,
        /// Labels.
        #[serde(skip_serializing_if = "BTreeMap::is_empty")]
        labels: BTreeMap<String, String>,
        /// A tag; membership comes from [`RouterCommand::JoinGroup`].
        #[serde(skip_serializing_if = "Option::is_none")]
        group_id: Option<String>,
        /// Binds the service to this sidecar and its lease.
        #[serde(skip_serializing_if = "Option::is_none")]
        sidecar_id: Option<String>,
        /// Milliseconds without a renewal until it expires; 0 never.
        lease_ms: u32,
    },
    /// Removes a service, also from all groups; its offsets and checkpoints stay.
    DeregisterService {
        /// The service.
        service_id: String,
    },
    /// Renews a service's lease.
    RenewLease {
        /// The service.
        service_id: String,
    },
    /// Sets a service's health.
    UpdateServiceHealth {
        /// The service.
        service_id: String,
        /// healthy, degraded, unhealthy or unknown.
        health: String,
    },
    /// Inserts a pipeline, disabled, at version 1.
    CreatePipeline {
        /// The pipeline's id.
        pipeline_id: String,
        /// The pipeline's name; empty stands for its id.
        #[serde(skip_serializing_if = "String::is_empty")]
        name: String,
        /// Opaque bytes.
        #[serde(skip_serializing_if = "Vec::is_empty", serialize_with = "super::json::bytes")]
        config: Vec<u8>,
    },
    /// Replaces a pipeline's config and raises its version.
    UpdatePipeline {
        /// The pipeline.
        pipeline_id: String,
        /// Opaque bytes.
        #[serde(serialize_with = "super::json::bytes")]
        config: Vec<u8>,
        /// Rejects the command if the current version is another, unless the config is already the same.
        #[serde(skip_serializing_if = "Option::is_none")]
        expected_version: Option<u64>,
    },
    /// Removes a pipeline with its assignments on every sidecar.
    DeletePipeline {
        /// The pipeline.
        pipeline_id: String,
    },
    /// Marks a pipeline as enabled.
    EnablePipeline {
        /// The pipeline.
        pipeline_id: String,
    },
    /// Marks a pipeline as disabled.
    DisablePipeline {
        /// The pipeline.
        pipeline_id: String,
    },
    /// Raises the next offset to read of a source's partition.
    CommitSourceOffset {
        /// The source.
        source_id: String,
        /// The partition of the source.
        partition: u32,
        /// The next to read.
        offset: u64,
        /// Allows to lower the offset.
        #[serde(skip_serializing_if = "is_false")]
        rewind: bool,
    },
    /// Raises a partition's position and event time, each by itself.
    AdvanceWatermark {
        /// The source.
        source_id: String,
        /// The partition of the source.
        partition: u32,
        /// The position.
        position: u64,
        /// The event time there.
        #[serde(skip_serializing_if = "Option::is_none")]
        event_time: Option<EventTime>,
    },
    /// Replaces a service's checkpoint.
    SaveServiceCheckpoint {
        /// The service.
        service_id: String,
        /// The checkpoint's id.
        checkpoint_id: String,
        /// Opaque bytes.
        #[serde(skip_serializing_if = "Vec::is_empty", serialize_with = "super::json::bytes")]
        data: Vec<u8>,
        /// Offsets by source and partition; not merged into the source offsets.
        #[serde(skip_serializing_if = "BTreeMap::is_empty")]
        source_offsets: BTreeMap<String, BTreeMap<u32, u64>>,
    },
    /// Adds a member to a group; the first join creates the group.
    JoinGroup {
        /// The service.
        service_id: String,
        /// The group.
        group_id: String,
        /// The stage that the group runs.
        stage_id: String,
    },
    /// Removes a member and its partitions from a group.
    LeaveGroup {
        /// The service.
        service_id: String,
        /// The group.
        group_id: String,
    },
    /// Replaces the whole assignment of a group.
    AssignPartitions {
        /// The group.
        group_id: String,
        /// Partitions by service.
        assignments: BTreeMap<String, Vec<u32>>,
        /// The group's generation plus one.
        generation: u64,
    },
    /// Raises a group's offset.
    CommitGroupOffset {
        /// The group.
        group_id: String,
        /// The source.
        source_id: String,
        /// The partition of the source.
        partition: u32,
        /// The next to read.
        offset: u64,
        /// The fence: the committing member.
        #[serde(skip_serializing_if = "Option::is_none")]
        service_id: Option<String>,
        /// The fence: the generation that the member knows, not older than the last assignment.
        #[serde(skip_serializing_if = "Option::is_none")]
        generation: Option<u64>,
        /// Allows to lower the offset.
        #[serde(skip_serializing_if = "is_false")]
        rewind: bool,
    },
    /// Inserts or replaces a sidecar.
    RegisterSidecar {
        /// The sidecar's id, often `namespace/pod`.
        sidecar_id: String,
        /// The address of the sidecar.
        endpoint: String,
        /// The services that it offers.
        services: Vec<LocalService>,
        /// The sidecar's pod; empty is taken from the id.
        #[serde(skip_serializing_if = "String::is_empty")]
        pod_name: String,
        /// The sidecar's namespace; empty is taken from the id.
        #[serde(skip_serializing_if = "String::is_empty")]
        namespace: String,
        /// Milliseconds without a heartbeat until it expires; 0 never.
        lease_ms: u32,
    },
    /// Removes a sidecar with its locations, assignments and bound services.
    DeregisterSidecar {
        /// The sidecar.
        sidecar_id: String,
    },
    /// Renews the leases of a sidecar and of the services bound to it.
    UpdateSidecarHeartbeat {
        /// The sidecar.
        sidecar_id: String,
        /// The sender's clock, seconds; for display.
        timestamp: u64,
        /// Health by service name.
        #[serde(skip_serializing_if = "BTreeMap::is_empty")]
        health: BTreeMap<String, String>,
    },
    /// Sets the stages of a pipeline that a sidecar runs. The pipeline need not exist yet.
    AssignPipeline {
        /// The pipeline.
        pipeline_id: String,
        /// The sidecar.
        sidecar_id: String,
        /// The stages.
        stages: Vec<StageAssignment>,
    },
    /// Removes a pipeline from a sidecar.
    RevokePipeline {
        /// The pipeline.
        pipeline_id: String,
        /// The sidecar.
        sidecar_id: String,
    },
    /// Raises several offsets of a group with one fence.
    CommitGroupOffsets {
        /// The group.
        group_id: String,
        /// The committing member.
        service_id: String,
        /// The generation that the member knows.
        generation: u64,
        /// Offsets by source and partition.
        offsets: BTreeMap<String, BTreeMap<u32, u64>>,
    },
    /// Raises several offsets and watermarks of one source.
    ReportSource {
        /// The source.
        source_id: String,
        /// Offsets by partition.
        #[serde(skip_serializing_if = "BTreeMap::is_empty")]
        offsets: BTreeMap<u32, u64>,
        /// Watermarks by partition.
        #[serde(skip_serializing_if = "BTreeMap::is_empty")]
        watermarks: BTreeMap<u32, SourceWatermark>,
    },
    /// Removes those of the named sidecars and services that have expired by log time.
    ExpireLeases {
        /// Sidecars.
        sidecars: Vec<String>,
        /// Services that are not bound to a sidecar.
        services: Vec<String>,
    },
    /// Starts the bookkeeping of feature level 2, as each of the following commands does. A node refuses all of
    /// them until its cluster is at that level.
    UseLevel2 {},
    /// Replaces the placement of a pipeline, and with it all its assignments. An empty one is removed.
    PlacePipeline {
        /// The pipeline.
        pipeline_id: String,
        /// Where it runs.
        placement: Box<Placement>,
        /// The revision of the placement that this one replaces; 0 if there is none.
        revision: u64,
    },
    /// Adds and removes members of a pool: the replicas of a source, which all pipelines of that source share.
    UpdatePool {
        /// The pool.
        pool_id: String,
        /// Sidecars that join it or have other endpoints. Unknown ones are left out.
        joined: Vec<Replica>,
        /// Sidecars that leave it.
        left: Vec<String>,
    },
    /// Asks the leader to move the stages of a sidecar to others.
    DrainSidecar {
        /// The sidecar.
        sidecar_id: String,
        /// Lets it have stages again.
        #[serde(skip_serializing_if = "is_false")]
        undo: bool,
    },
    /// As `DeregisterService`, but without effect if the service has been registered again since.
    EndRegistration {
        /// The service.
        service_id: String,
        /// What Conveyor's registry answered to the registration.
        registration_id: String,
    },
    /// As `JoinGroup`, but a group without members takes the new stage, and at the limit of groups one without
    /// members and offsets makes room.
    EnterGroup {
        /// The service.
        service_id: String,
        /// The group.
        group_id: String,
        /// The stage that the group runs.
        stage_id: String,
    },
    /// As `AssignPartitions`, but a partition that another member owns is revoked first. It moves with a later such
    /// command, once its owner has renewed its lease.
    SpreadPartitions {
        /// The group.
        group_id: String,
        /// Partitions by service.
        assignments: BTreeMap<String, Vec<u32>>,
        /// The group's generation plus one.
        generation: u64,
    },
    /// Removes a group with its offsets, unless it has members.
    DeleteGroup {
        /// The group.
        group_id: String,
    },
    /// Removes those of the named groups that have neither members nor offsets.
    DeleteUnusedGroups {
        /// The groups.
        groups: Vec<String>,
    },
    /// Sets offsets of a group, higher or lower, unless it has members.
    ResetGroupOffsets {
        /// The group.
        group_id: String,
        /// Offsets by source and partition.
        offsets: BTreeMap<String, BTreeMap<u32, u64>>,
    },
    /// Removes a group's offsets of a source, unless the group has members.
    DeleteGroupOffsets {
        /// The group.
        group_id: String,
        /// The source.
        source_id: String,
        /// One partition, or all.
        #[serde(skip_serializing_if = "Option::is_none")]
        partition: Option<u32>,
    },
    /// Removes offsets of a source.
    DeleteSourceOffsets {
        /// The source.
        source_id: String,
        /// One partition, or all.
        #[serde(skip_serializing_if = "Option::is_none")]
        partition: Option<u32>,
    },
    /// Sets a partition's position and event time, higher or lower.
    ResetWatermark {
        /// The source.
        source_id: String,
        /// The partition of the source.
        partition: u32,
        /// The position.
        position: u64,
        /// The event time there.
        #[serde(skip_serializing_if = "Option::is_none")]
        event_time: Option<EventTime>,
    },
    /// Removes watermarks of a source.
    DeleteWatermarks {
        /// The source.
        source_id: String,
        /// One partition, or all.
        #[serde(skip_serializing_if = "Option::is_none")]
        partition: Option<u32>,
    },
    /// Removes the checkpoint of a service.
    DeleteServiceCheckpoint {
        /// The service.
        service_id: String,
    },
    /// Commits a group's offset for whichever member owns the partition, for callers that do not say who they are. It
    /// is rejected if the group has an assignment in which the partition has no owner.
    CommitPartitionOffset {
        /// The group.
        group_id: String,
        /// The source.
        source_id: String,
        /// The partition of the source.
        partition: u32,
        /// The offset, which may only rise.
        offset: u64,
    },
    /// Renews a lease as [`RenewLease`](Self::RenewLease) does, and reports whether the service's groups have changed.
    RenewService {
        /// The service.
        service_id: String,
        /// The service's new health, as for [`UpdateServiceHealth`](Self::UpdateServiceHealth).
        #[serde(skip_serializing_if = "Option::is_none")]
        health: Option<String>,
    },
    /// Starts the bookkeeping of feature level 3, as each of the following commands does. A node refuses all of them
    /// until the cluster is at that level.
    UseLevel3 {},
    /// As [`RenewService`](Self::RenewService), but rejected if the service has been registered again since. It
    /// releases the revoked partitions that the service was told of.
    RenewRegistration {
        /// The service.
        service_id: String,
        /// The registration that is renewed, or `None` for any.
        #[serde(skip_serializing_if = "Option::is_none")]
        registration_id: Option<String>,
        /// The service's new health, as for [`UpdateServiceHealth`](Self::UpdateServiceHealth).
        #[serde(skip_serializing_if = "Option::is_none")]
        health: Option<String>,
        /// The revocations that were sent to the service before it asked for this renewal: the active time of each, by
        /// group and partition.
        told: BTreeMap<String, BTreeMap<u32, u64>>,
    },
    /// As [`SpreadPartitions`](Self::SpreadPartitions), but a revoked partition stays with its owner until
    /// [`RenewRegistration`](Self::RenewRegistration) releases it. A partition that is left out is revoked too.
    MovePartitions {
        /// The group.
        group_id: String,
        /// Partitions by service.
        assignments: BTreeMap<String, Vec<u32>>,
        /// The group's generation plus one.
        generation: u64,
    },
    /// Makes a sidecar the holder of its endpoint. All other sidecars at that endpoint are
    /// displaced, and get no stages.
    ClaimEndpoint {
        /// The sidecar.
        sidecar_id: String,
        /// Changes nothing while the last holder is still registered there.
        #[serde(skip_serializing_if = "is_false")]
        if_vacant: bool,
    },
}

fn is_false(flag: &bool) -> bool {
    !flag
}

/// An event time: since the Unix epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EventTime {
    /// Whole seconds, negative before the epoch.
    pub seconds: i64,
    /// The rest, 0 to 999,999,999.
    pub nanos: i32,
}

/// A watermark of [`RouterCommand::ReportSource`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct SourceWatermark {
    /// The position.
    pub position: u64,
    /// The event time there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub event_time: Option<EventTime>,
}

/// A service that a sidecar offers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct LocalService {
    /// The name of the service.
    pub service_name: String,
    /// The service's type; empty is "unknown".
    #[serde(skip_serializing_if = "String::is_empty")]
    pub service_type: String,
    /// The address at which the sidecar reaches the service.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub local_endpoint: String,
}

impl<T: Into<String>> From<T> for LocalService {
    fn from(service_name: T) -> Self {
        Self { service_name: service_name.into(), ..Self::default() }
    }
}

/// A stage of an assignment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct StageAssignment {
    /// The stage.
    pub stage_id: String,
    /// Where its records go.
    #[serde(skip_serializing_if = "StageTarget::is_default")]
    pub target: StageTarget,
}

impl<T: Into<String>> From<T> for StageAssignment {
    fn from(stage_id: T) -> Self {
        Self { stage_id: stage_id.into(), target: StageTarget::default() }
    }
}

/// Where a stage's records go.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum StageTarget {
    /// Records go to a service beside the sidecar.
    Local {
        /// The address of the service, which may be empty.
        endpoint: String,
    },
    /// Records go to another sidecar.
    Remote {
        /// The sidecar; it need not be registered yet.
        sidecar_id: String,
        /// The address of the sidecar.
        endpoint: String,
    },
}

impl StageTarget {
    fn is_default(&self) -> bool {
        matches!(self, Self::Local { endpoint } if endpoint.is_empty())
    }
}

impl Default for StageTarget {
    fn default() -> Self {
        Self::Local { endpoint: String::new() }
    }
}

impl RouterCommand {
    /// A service with the default lease and nothing optional.
    pub fn register_service(
        service_id: impl Into<String>,
        service_type: impl Into<String>,
        endpoint: impl Into<String>,
    ) -> Self {
        Self::RegisterService {
            service_id: service_id.into(),
            service_type: service_type.into(),
            endpoint: endpoint.into(),
            service_name: String::new(),
            labels: BTreeMap::new(),
            group_id: None,
            sidecar_id: None,
            lease_ms: DEFAULT_LEASE_MS,
        }
    }

    /// Removes a service.
    pub fn deregister_service(service_id: impl Into<String>) -> Self {
        Self::DeregisterService { service_id: service_id.into() }
    }

    /// A sidecar with the default lease that offers `services`.
    pub fn register_sidecar<T: Into<LocalService>>(
        sidecar_id: impl Into<String>,
        endpoint: impl Into<String>,
        services: impl IntoIterator<Item = T>,
    ) -> Self {
        Self::RegisterSidecar {
            sidecar_id: sidecar_id.into(),
            endpoint: endpoint.into(),
            services: services.into_iter().map(Into::into).collect(),
            pod_name: String::new(),
            namespace: String::new(),
            lease_ms: DEFAULT_LEASE_MS,
        }
    }

    /// Removes a sidecar.
    pub fn deregister_sidecar(sidecar_id: impl Into<String>) -> Self {
        Self::DeregisterSidecar { sidecar_id: sidecar_id.into() }
    }

    /// Assigns stages of a pipeline to a sidecar.
    pub fn assign_pipeline<T: Into<StageAssignment>>(
        pipeline_id: impl Into<String>,
        sidecar_id: impl Into<String>,
        stages: impl IntoIterator<Item = T>,
    ) -> Self {
        Self::AssignPipeline {
            pipeline_id: pipeline_id.into(),
            sidecar_id: sidecar_id.into(),
            stages: stages.into_iter().map(Into::into).collect(),
        }
    }

    /// Removes a pipeline from a sidecar.
    pub fn revoke_pipeline(pipeline_id: impl Into<String>, sidecar_id: impl Into<String>) -> Self {
        Self::RevokePipeline { pipeline_id: pipeline_id.into(), sidecar_id: sidecar_id.into() }
    }

    /// Enables or disables a pipeline.
    #[cfg(feature = "conveyor")]
    pub(crate) fn switch_pipeline(pipeline_id: String, enabled: bool) -> Self {
        if enabled { Self::EnablePipeline { pipeline_id } } else { Self::DisablePipeline { pipeline_id } }
    }

    /// A `CommitSourceOffset` of about `bytes` encoded bytes (exact from 64 to about 500), for benchmarks and
    /// load generators.
    ///
    /// `number` selects one of `sources` and is the offset, so commands with rising numbers are all applied.
    pub fn sized(number: u64, sources: u64, bytes: usize) -> Self {
        let mut source_id = format!("load/{:08x}", number % sources.max(1));

        // The envelope, then a tag and a length around two fields: tag, length and text of the source, and
        // tag and value of the offset unless it is 0.
        let varint = |value: u64| prost::length_delimiter_len(value as usize);
        let offset = if number == 0 { 0 } else { 1 + varint(number) };
        let encoded = |id: usize| {
            let inner = 1 + varint(id as u64) + id + offset;
            codec::ENVELOPE + 1 + varint(inner as u64) + inner
        };

        let shortest = source_id.len();
        let missing = bytes.saturating_sub(encoded(shortest));
        let mut len = (shortest + missing).min(limits::MAX_ID);
        while len > shortest && encoded(len) > bytes {
            len -= 1;
        }

        source_id.extend(std::iter::repeat_n('.', len - shortest));
        Self::CommitSourceOffset { source_id, partition: 0, offset: number, rewind: false }
    }

    /// Whether the command may lower an offset or a watermark, which needs the role operator.
    pub fn is_rewind(&self) -> bool {
        matches!(
            self,
            Self::CommitSourceOffset { rewind: true, .. }
                | Self::CommitGroupOffset { rewind: true, .. }
                | Self::ResetGroupOffsets { .. }
                | Self::ResetWatermark { .. }
        )
    }

    /// Whether the client edge takes the command from operators only.
    pub fn needs_operator(&self) -> bool {
        self.is_rewind()
            || matches!(
                self,
                Self::DeleteGroup { .. }
                    | Self::DeleteGroupOffsets { .. }
                    | Self::DeleteSourceOffsets { .. }
                    | Self::DeleteWatermarks { .. }
                    | Self::DeleteServiceCheckpoint { .. }
            )
    }
}
