//! Responses to reads of the router's state.

use std::sync::Arc;

use prost::Message;

use crate::node::Applied;
use crate::proto::{self, ListRequest, ReadRequest, StatePart, SummaryResponse};
use crate::router::{
    GroupState, Lease, Location, LocationKey, PipelineFilter, RouterState, ServiceFilter, ServiceState, SidecarFilter,
    SidecarState, SourcePartition,
};

use super::pagination::{Page, Position};

/// A request with one response.
pub(super) trait Single: ReadRequest {
    /// The response without its position in the log.
    fn answer(self, state: &RouterState) -> Self::Answer;
}

/// A request for a list, page by page.
pub(super) trait List: ListRequest {
    /// The page without its position in the log and the next token.
    fn answer(self, state: &RouterState, page: &mut Page<'_>) -> Self::Answer;
}

/// Bytes of records in one part of a state.
const PART_BYTES: usize = 256 << 10;

/// Record counts and digest of the state.
pub(super) fn summary(state: &Applied<RouterState>) -> SummaryResponse {
    let summary = state.view.summary();
    SummaryResponse {
        index: state.id.index,
        term: state.id.term,
        time_ms: state.time_us / 1000,
        digest: format!("{:032x}", state.digest),
        rejections: summary.rejections,
        counts: summary.counts.into_iter().map(|(name, count)| (name.to_owned(), count)).collect(),
    }
}

/// Passes the whole state in parts to `send`, until it returns false.
pub(super) fn state_parts(state: &Arc<Applied<RouterState>>, mut send: impl FnMut(StatePart) -> bool) {
    let empty =
        || StatePart { index: state.id.index, term: state.id.term, time_ms: state.time_us / 1000, records: Vec::new() };
    let mut part = empty();
    let mut bytes = 0;

    for (_, _, records) in state.view.sections() {
        for record in records {
            bytes += record.encoded_len();
            part.records.push(record);
            if bytes >= PART_BYTES {
                if !send(std::mem::replace(&mut part, empty())) {
                    return;
                }
                bytes = 0;
            }
        }
    }

    // An empty state is one empty part, which has its index.
    let _ = send(part);
}

/// A record's lease, with the expiry of the lease that it depends on.
fn lease(own: Lease, lives_by: &Lease) -> Option<proto::Lease> {
    Some(proto::Lease { expires_at_ms: lives_by.expires_at_ms(), ..own.into() })
}

fn service(state: &RouterState, service: &ServiceState) -> proto::ServiceRecord {
    proto::ServiceRecord { lease: lease(service.lease, state.lease_of(service)), ..service.into() }
}

/// Omits the assignments, which may exceed the size of a message.
fn sidecar(sidecar: &SidecarState) -> proto::SidecarRecord {
    proto::SidecarRecord { timestamp: sidecar.timestamp, lease: lease(sidecar.lease, &sidecar.lease), ..sidecar.into() }
}

fn location(state: &RouterState, location: Location) -> proto::ServiceLocation {
    let service = location.service_id.as_ref().and_then(|id| state.services.get(&**id));
    let sidecar = location.sidecar_id.as_ref().and_then(|id| state.sidecars.get(&**id));
    let own = service.map(|service| state.lease_of(service));
    let lives_by = own.or_else(|| sidecar.map(|sidecar| &sidecar.lease));
    proto::ServiceLocation {
        service_type: location.service_type.to_string(),
        endpoint: location.endpoint.to_string(),
        health: location.health.to_string(),
        service_id: location.service_id.map(|id| id.to_string()),
        sidecar_id: location.sidecar_id.map(|id| id.to_string()),
        lease: lives_by.and_then(|lives_by| lease(*lives_by, lives_by)),
    }
}

impl Single for proto::GetServiceRequest {
    fn answer(self, state: &RouterState) -> Self::Answer {
        let found = state.services.get(self.service_id.as_str());
        proto::GetServiceResponse { at: None, service: found.map(|found| service(state, found)) }
    }
}

impl Single for proto::GetPipelineRequest {
    fn answer(self, state: &RouterState) -> Self::Answer {
        let found = state.pipelines.get(self.pipeline_id.as_str());
        proto::GetPipelineResponse { at: None, pipeline: found.map(|found| found.as_ref().into()) }
    }
}

impl Single for proto::GetSidecarRequest {
    fn answer(self, state: &RouterState) -> Self::Answer {
        let found = state.sidecars.get(self.sidecar_id.as_str());
        proto::GetSidecarResponse { at: None, sidecar: found.map(|found| sidecar(found)) }
    }
}

impl Single for proto::GetGroupRequest {
    fn answer(self, state: &RouterState) -> Self::Answer {
        let found = state.groups.get(self.group_id.as_str());
        proto::GetGroupResponse { at: None, group: found.map(|found| found.as_ref().into()) }
    }
}

impl Single for proto::PartitionOwnerRequest {
    fn answer(self, state: &RouterState) -> Self::Answer {
        let group: Option<&GroupState> = state.groups.get(self.group_id.as_str()).map(AsRef::as_ref);
        let owner = state.partition_owner(&self.group_id, self.partition);
        proto::PartitionOwnerResponse {
            at: None,
            service_id: owner.map(String::from),
            generation: group.map_or(0, |group| group.generation),
            assigned_generation: group.map_or(0, |group| group.assigned_generation),
        }
    }
}

impl Single for proto::GetServiceCheckpointRequest {
    fn answer(self, state: &RouterState) -> Self::Answer {
        let newest = &state.checkpoints.service_checkpoints;
        let found = newest.get(self.service_id.as_str());
        proto::GetServiceCheckpointResponse { at: None, checkpoint: found.map(|found| found.as_ref().into()) }
    }
}

impl List for proto::ListServicesRequest {
    fn answer(self, state: &RouterState, page: &mut Page<'_>) -> Self::Answer {
        let filter = ServiceFilter {
            after: page.after_id(self.after.as_deref()).map(str::to_owned),
            name: self.service_name,
            service_type: self.service_type,
            group_id: self.group_id,
            labels: self.labels,
            healthy_only: self.healthy_only,
        };
        let candidates = page.effort.visit(state.service_candidates(&filter));
        let found = candidates.filter(|service| filter.matches(service));
        let found = found.map(|record| (Position::id(&record.service_id), service(state, record)));
        proto::ListServicesResponse { services: page.fill(found), ..Self::Answer::default() }
    }
}

impl List for proto::ListPipelinesRequest {
    fn answer(self, state: &RouterState, page: &mut Page<'_>) -> Self::Answer {
        let filter =
            PipelineFilter { after: page.after_id(self.after.as_deref()).map(str::to_owned), enabled_only: false };
        let all = page.effort.visit(state.list_pipelines(&filter));
        let found = all.filter(|pipeline| pipeline.enabled || !self.enabled_only);
        let found = found.map(|pipeline| (Position::id(&pipeline.pipeline_id), pipeline.as_ref().into()));
        proto::ListPipelinesResponse { pipelines: page.fill(found), ..Self::Answer::default() }
    }
}

impl List for proto::ListSidecarsRequest {
    fn answer(self, state: &RouterState, page: &mut Page<'_>) -> Self::Answer {
        let filter = SidecarFilter { after: page.after_id(self.after.as_deref()).map(str::to_owned), namespace: None };
        let all = page.effort.visit(state.list_sidecars(&filter));
        let namespace = self.namespace.as_deref();
        let found = all.filter(|record| namespace.is_none_or(|wanted| *record.namespace == *wanted));
        let found = found.map(|record| (Position::id(&record.sidecar_id), sidecar(record)));
        proto::ListSidecarsResponse { sidecars: page.fill(found), ..Self::Answer::default() }
    }
}

impl List for proto::GetAssignmentsRequest {
    fn answer(self, state: &RouterState, page: &mut Page<'_>) -> Self::Answer {
        let sidecar = state.sidecars.get(self.sidecar_id.as_str());
        let after = page.after_id(None).map(str::to_owned);
        let found = state.assignments_after(&self.sidecar_id, after.as_deref());
        let found = found.map(|assignment| (Position::id(&assignment.pipeline_id), assignment.as_ref().into()));
        proto::GetAssignmentsResponse {
            assignments: page.fill(found),
            assignments_revision: sidecar.map_or(0, |sidecar| sidecar.assignments_revision),
            ..Self::Answer::default()
        }
    }
}

impl List for proto::LocateServiceRequest {
    fn answer(self, state: &RouterState, page: &mut Page<'_>) -> Self::Answer {
        let after = page.after().map(|place| match place.section {
            0 => LocationKey::Sidecar(place.id.as_str().into()),
            _ => LocationKey::Service(place.id.as_str().into()),
        });
        let place = |key: &LocationKey| {
            let (section, id) = match key {
                LocationKey::Sidecar(id) => (0, id),
                LocationKey::Service(id) => (1, id),
            };
            Position { section, ..Position::id(id) }
        };
        let found = state.locations_after(&self.service_name, after.as_ref());
        let found = found.map(|(key, located)| (place(&key), location(state, located)));
        proto::LocateServiceResponse { locations: page.fill(found), ..Self::Answer::default() }
    }
}

impl List for proto::ListGroupsRequest {
    fn answer(self, state: &RouterState, page: &mut Page<'_>) -> Self::Answer {
        let after = page.after_id(self.after.as_deref()).map(str::to_owned);
        let found = state.list_groups(after.as_deref());
        let found = found.map(|group| (Position::id(&group.group_id), group.as_ref().into()));
        proto::ListGroupsResponse { groups: page.fill(found), ..Self::Answer::default() }
    }
}

/// The partitions of a page: after its position, and only `wanted` if given.
fn range(page: &Page<'_>, wanted: Option<u32>) -> std::ops::RangeInclusive<u32> {
    let first = match page.after() {
        // Nothing follows the largest number; a page that ends with it is the last one.
        Some(place) => place.number.saturating_add(1),
        None => 0,
    };
    first.max(wanted.unwrap_or(0))..=wanted.unwrap_or(u32::MAX)
}

impl List for proto::GetSourceOffsetsRequest {
    fn answer(self, state: &RouterState, page: &mut Page<'_>) -> Self::Answer {
        let found = state.source_offsets_in(&self.source_id, range(page, self.partition));
        let found = found.map(|(key, offset)| (Position::number("", key.partition), (key, offset).into()));
        proto::GetSourceOffsetsResponse { offsets: page.fill(found), ..Self::Answer::default() }
    }
}

impl List for proto::GetWatermarksRequest {
    fn answer(self, state: &RouterState, page: &mut Page<'_>) -> Self::Answer {
        let source = &self.source_id;
        let found = state.watermarks_in(source, range(page, self.partition));
        let found = found.map(|(key, watermark)| (Position::number("", key.partition), (key, watermark).into()));
        let slowest = state.global_watermark(source).map(|slowest| slowest.partition);
        let slowest = slowest.and_then(|nth| state.watermarks_in(source, nth..=nth).next());
        proto::GetWatermarksResponse {
            watermarks: page.fill(found),
            global: slowest.map(Into::into),
            ..Self::Answer::default()
        }
    }
}

impl List for proto::GetGroupOffsetsRequest {
    fn answer(self, state: &RouterState, page: &mut Page<'_>) -> Self::Answer {
        let after = page.after().cloned();
        let after = after.as_ref().map(|place| (place.id.as_str(), place.number));
        let found = state.group_offsets_after(&self.group_id, self.source_id.as_deref(), after);
        let found = found.map(|(key, offset)| (Position::number(&key.source_id, key.partition), (key, offset).into()));
        proto::GetGroupOffsetsResponse { offsets: page.fill(found), ..Self::Answer::default() }
    }
}

impl List for proto::GetPipelineCheckpointsRequest {
    fn answer(self, state: &RouterState, page: &mut Page<'_>) -> Self::Answer {
        if !page.effort.covers(state.sidecars_of(&self.pipeline_id)) {
            return Self::Answer::default();
        }

        let found = state.pipeline_checkpoints(&self.pipeline_id);
        let after = page.after().cloned();
        let is_behind = |place: &Position| after.as_ref().is_none_or(|after| place > after);
        let in_section =
            |section, key: &SourcePartition| Position { section, ..Position::number(&key.source_id, key.partition) };

        // The data of earlier pages' checkpoints is not copied.
        let checkpoints = page
            .effort
            .visit(found.checkpoints.iter())
            .map(|checkpoint| (Position::id(&checkpoint.service_id), checkpoint))
            .filter(|(place, _)| is_behind(place))
            .map(|(place, checkpoint)| (place, checkpoint.as_ref().into()));
        let offsets = page.effort.visit(found.offsets());
        let offsets = offsets.map(|(key, offset)| (in_section(1, key), (key, offset).into()));
        let watermarks = page.effort.visit(found.watermarks());
        let watermarks = watermarks.map(|(key, watermark)| (in_section(2, key), (key, watermark).into()));

        proto::GetPipelineCheckpointsResponse {
            checkpoints: page.fill(checkpoints),
            source_offsets: page.fill(offsets.filter(|(place, _)| is_behind(place))),
            watermarks: page.fill(watermarks.filter(|(place, _)| is_behind(place))),
            ..Self::Answer::default()
        }
    }
}
