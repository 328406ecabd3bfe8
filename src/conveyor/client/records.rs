//! Reads of single records and lists, from any node.

use super::pages::Pages;
use crate::client::Client;
use crate::client::error::ClientError;
use crate::node::ReadConsistency;
use crate::proto;
use crate::router::{PipelineFilter, ServiceFilter, SidecarFilter};

/// Methods that read one record.
macro_rules! gets {
    ($($(#[$doc:meta])* $call:ident($id:ident $(, $more:ident: $type:ty)*): $request:ident => $response:ident;)*) => {$(
        $(#[$doc])*
        ///
        /// # Errors
        /// If no node answered in time, or one refuses the call.
        pub async fn $call(
            &self,
            $id: impl Into<String>,
            $($more: $type,)*
            consistency: ReadConsistency,
        ) -> Result<proto::$response, ClientError> {
            let request = proto::$request {
                $id: $id.into(),
                $($more,)*
                ..Default::default()
            };
            self.read_one(request, consistency).await
        }
    )*};
}

/// Methods that list the records of an id.
macro_rules! lists {
    ($($(#[$doc:meta])* $call:ident($id:ident $(, $more:ident: $type:ty)*): $request:ident;)*) => {$(
        $(#[$doc])*
        pub fn $call(
            &self,
            $id: impl Into<String>,
            $($more: $type,)*
            consistency: ReadConsistency,
        ) -> Pages<proto::$request> {
            let request = proto::$request {
                $id: $id.into(),
                $($more,)*
                ..Default::default()
            };
            Pages::new(self, request, consistency)
        }
    )*};
}

/// Single records. Each response has the index that it reflects; a record that does not exist is absent.
impl Client {
    gets! {
        /// A service, with its lease.
        get_service(service_id): GetServiceRequest => GetServiceResponse;
        /// A pipeline, with its version.
        get_pipeline(pipeline_id): GetPipelineRequest => GetPipelineResponse;
        /// A sidecar, with its lease and without its [assignments](Self::get_assignments).
        get_sidecar(sidecar_id): GetSidecarRequest => GetSidecarResponse;
        /// A group, with its generations, members and their partitions.
        get_group(group_id): GetGroupRequest => GetGroupResponse;
        /// The owner of a partition in a group.
        partition_owner(group_id, partition: u32): PartitionOwnerRequest => PartitionOwnerResponse;
        /// The newest checkpoint of a service, which also outlives its service.
        get_service_checkpoint(service_id): GetServiceCheckpointRequest => GetServiceCheckpointResponse;
    }
}

/// Lists, in [`Pages`].
impl Client {
    /// The services that match `filter`, sorted by id.
    pub fn list_services(
        &self,
        filter: ServiceFilter,
        consistency: ReadConsistency,
    ) -> Pages<proto::ListServicesRequest> {
        let request = proto::ListServicesRequest {
            service_name: filter.name,
            service_type: filter.service_type,
            group_id: filter.group_id,
            labels: filter.labels,
            healthy_only: filter.healthy_only,
            after: filter.after,
            ..proto::ListServicesRequest::default()
        };
        Pages::new(self, request, consistency)
    }

    /// The pipelines that match `filter`, sorted by id.
    pub fn list_pipelines(
        &self,
        filter: PipelineFilter,
        consistency: ReadConsistency,
    ) -> Pages<proto::ListPipelinesRequest> {
        let request = proto::ListPipelinesRequest {
            enabled_only: filter.enabled_only,
            after: filter.after,
            ..proto::ListPipelinesRequest::default()
        };
        Pages::new(self, request, consistency)
    }

    /// The sidecars that match `filter`, sorted by id, without their assignments.
    pub fn list_sidecars(
        &self,
        filter: SidecarFilter,
        consistency: ReadConsistency,
    ) -> Pages<proto::ListSidecarsRequest> {
        let request = proto::ListSidecarsRequest {
            namespace: filter.namespace,
            after: filter.after,
            ..proto::ListSidecarsRequest::default()
        };
        Pages::new(self, request, consistency)
    }

    /// The groups, sorted by id.
    pub fn list_groups(&self, consistency: ReadConsistency) -> Pages<proto::ListGroupsRequest> {
        Pages::new(self, proto::ListGroupsRequest::default(), consistency)
    }

    lists! {
        /// The assignments of a sidecar, sorted by pipeline.
        get_assignments(sidecar_id): GetAssignmentsRequest;
        /// The locations of a service: first the sidecars that offer it, then registered services.
        locate_service(service_name): LocateServiceRequest;
        /// The offsets of a source, sorted by partition, or of one partition.
        get_source_offsets(source_id, partition: Option<u32>): GetSourceOffsetsRequest;
        /// The offsets of a group, sorted by source and partition, or of one source.
        get_group_offsets(group_id, source_id: Option<String>): GetGroupOffsetsRequest;
        /// The watermarks of a source, sorted by partition, or of one partition; each page also has the
        /// global watermark.
        get_watermarks(source_id, partition: Option<u32>): GetWatermarksRequest;
        /// The state that a pipeline resumes from: checkpoints of its services, and offsets and watermarks
        /// of their sources.
        get_pipeline_checkpoints(pipeline_id): GetPipelineCheckpointsRequest;
    }
}
