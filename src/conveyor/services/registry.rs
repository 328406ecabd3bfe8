//! The service `ServiceRegistry`.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::calls::{Calls, refused};
use super::convert::{
    address, duration, health_status, labels, milliseconds, partitions, registered, type_word, weight,
};
use super::heartbeats::{HeartbeatStream, Listeners};
use crate::conveyor::api::long_lists::Effort;
use crate::conveyor::description::SIDECAR_LABEL;
use crate::conveyor::partitions::{held, is_ours};
use crate::conveyor::told::is_any_registration;
use crate::conveyor::watched::Watched;
use crate::grpc::status::invalid;
use crate::node::RaftNode;
use crate::proto::conveyor_etl::common::{ServiceIdentity, ServiceType};
use crate::proto::conveyor_etl::registry::service_registry_server::ServiceRegistry;
use crate::proto::conveyor_etl::registry::{
    DeregisterRequest, DeregisterResponse, EndpointInfo, EventType, GetServiceEndpointsRequest,
    GetServiceEndpointsResponse, HeartbeatRequest, HeartbeatResponse, JoinGroupRequest, JoinGroupResponse,
    LeaveGroupRequest, LeaveGroupResponse, ListServicesRequest, ListServicesResponse, RegisterRequest,
    RegisterResponse, RegisteredService, ServiceEvent, WatchServicesRequest,
};
use crate::router::limits::{DEFAULT_LEASE_MS, MAX_LEASE_MS};
use crate::router::{
    CommandOutput, Health, Id, REGISTRATION_LABEL, RouterCommand, RouterState, ServiceFilter, ServiceState, StateKey,
};

/// Records that a service may send before the first answer; it is told at its registration.
const CREDITS: u64 = 10_000;

#[derive(Debug)]
pub(super) struct Registry {
    pub(super) calls: Calls,
    pub(super) listeners: Arc<Listeners>,
    pub(super) assign_partitions: bool,
}

fn filter(service_type: ServiceType, labels: std::collections::BTreeMap<String, String>) -> ServiceFilter {
    ServiceFilter { service_type: named(service_type), labels, ..ServiceFilter::default() }
}

/// The word to search for; none if any type will do.
fn named(service_type: ServiceType) -> Option<String> {
    let wanted = (service_type != ServiceType::Unspecified).then(|| type_word(service_type));
    wanted.map(str::to_owned)
}

fn services(state: &RouterState, request: &ListServicesRequest, effort: &Effort) -> ListServicesResponse {
    let filter = filter(request.type_filter(), request.label_selector.clone());
    let found = effort
        .visit(state.service_candidates(&filter))
        .filter(|service| filter.matches(service))
        .filter(|service| request.include_unhealthy || service.health != Health::Unhealthy);
    ListServicesResponse { services: effort.collect(found.map(|service| registered(state, service))) }
}

fn endpoints(
    state: &RouterState,
    request: &GetServiceEndpointsRequest,
    effort: &Effort,
) -> GetServiceEndpointsResponse {
    let filter = ServiceFilter {
        name: Some(request.service_name.clone()),
        service_type: named(request.service_type()),
        group_id: Some(request.group_id.clone()).filter(|id| !id.is_empty()),
        ..ServiceFilter::default()
    };

    let found = effort.visit(state.service_candidates(&filter)).filter(|service| filter.matches(service));
    let found = found.map(|service| {
        let shown = registered(state, service);
        EndpointInfo {
            service_id: (&service.service_id).into(),
            endpoint: shown.endpoint,
            weight: weight(service),
            health: health_status(service.health) as i32,
            assigned_partitions: shown.assigned_partitions,
        }
    });
    GetServiceEndpointsResponse { endpoints: effort.collect(found) }
}

#[tonic::async_trait]
impl ServiceRegistry for Registry {
    async fn register(&self, request: Request<RegisterRequest>) -> Result<Response<RegisterResponse>, Status> {
        let sender = &self.calls.sender(&request)?;
        let request = request.into_inner();
        let identity = request.identity.ok_or_else(|| invalid("identity", "is missing"))?;
        let endpoint = request.endpoint.ok_or_else(|| invalid("endpoint", "is missing"))?;
        let lease = milliseconds(request.heartbeat_interval).unwrap_or(0).saturating_mul(3);
        let lease = lease.clamp(DEFAULT_LEASE_MS.into(), MAX_LEASE_MS.into());

        self.calls.level3(sender.deadline).await?;
        // A pod's successor has the same id, and may have the same address.
        let registration_id = getrandom::u64().map_err(|error| Status::internal(error.to_string()))?;
        let mut labels = labels(&identity, &endpoint, request.metadata.unwrap_or_default());
        labels.insert(REGISTRATION_LABEL.to_owned(), registration_id.to_string());
        if !request.sidecar_id.is_empty() {
            labels.insert(SIDECAR_LABEL.to_owned(), request.sidecar_id);
        }

        let command = RouterCommand::RegisterService {
            service_type: type_word(identity.service_type()).to_owned(),
            endpoint: address(&endpoint),
            service_name: identity.name.clone(),
            labels,
            group_id: Some(identity.group_id).filter(|id| !id.is_empty()),
            // A silent sidecar stays known for a day, and a service bound to it would keep its partitions as long.
            sidecar_id: None,
            lease_ms: lease as u32,
            service_id: identity.service_id,
        };

        let output = self.calls.apply(command, sender).await?;
        let (lease_ms, revision) = match output {
            CommandOutput::ServiceRegistered { lease_ms, revision, .. } => (lease_ms, revision),
            _ => (DEFAULT_LEASE_MS, 0),
        };
        Ok(Response::new(RegisterResponse {
            success: true,
            registration_id: registration_id.to_string(),
            lease_id: revision.to_string(),
            lease_ttl: Some(duration(lease_ms)),
            initial_credits: CREDITS,
        }))
    }

    async fn deregister(&self, request: Request<DeregisterRequest>) -> Result<Response<DeregisterResponse>, Status> {
        let sender = &self.calls.sender(&request)?;
        let service_id = request.get_ref().service_id.clone();
        let registration_id = request.get_ref().registration_id.clone();
        let command = if is_any_registration(&service_id, &registration_id) {
            RouterCommand::DeregisterService { service_id }
        } else {
            self.calls.await_level2(sender.deadline).await?;
            RouterCommand::EndRegistration { service_id, registration_id }
        };
        self.calls.propose_audited([command], sender).await?.map_err(|rejection| refused(&rejection))?;
        Ok(Response::new(DeregisterResponse { success: true, pending_records: 0 }))
    }

    type HeartbeatStream = ReceiverStream<Result<HeartbeatResponse, Status>>;

    async fn heartbeat(
        &self,
        request: Request<Streaming<HeartbeatRequest>>,
    ) -> Result<Response<Self::HeartbeatStream>, Status> {
        let stream =
            HeartbeatStream::new(self.calls.clone(), self.calls.sender(&request)?, Arc::clone(&self.listeners));
        Ok(Response::new(stream.start(request.into_inner())))
    }

    async fn list_services(
        &self,
        request: Request<ListServicesRequest>,
    ) -> Result<Response<ListServicesResponse>, Status> {
        self.calls.list(request, services).await
    }

    type WatchServicesStream = ReceiverStream<Result<ServiceEvent, Status>>;

    async fn watch_services(
        &self,
        request: Request<WatchServicesRequest>,
    ) -> Result<Response<Self::WatchServicesStream>, Status> {
        self.calls.confirmed(&request).await?;
        let request = request.into_inner();
        let filter = filter(request.type_filter(), request.label_selector);
        let prefixes = vec!["/services/".to_owned(), "/groups/".to_owned()];
        let mut known = Known::default();
        let events = self
            .calls
            .watch(prefixes, move |state, keys| known.events(state, &filter, keys.iter().map(String::as_str)));
        events.map(Response::new)
    }

    async fn get_service_endpoints(
        &self,
        request: Request<GetServiceEndpointsRequest>,
    ) -> Result<Response<GetServiceEndpointsResponse>, Status> {
        self.calls.list(request, endpoints).await
    }

    async fn join_group(&self, request: Request<JoinGroupRequest>) -> Result<Response<JoinGroupResponse>, Status> {
        let sender = &self.calls.sender(&request)?;
        let request = request.into_inner();
        let service_id = request.service_id.clone();
        let group_id = request.group_id.clone();
        let stage_id = request.stage_id;

        if !self.calls.level3(sender.deadline).await? {
            self.calls.await_level2(sender.deadline).await?;
        }
        let command = RouterCommand::EnterGroup { service_id, group_id, stage_id };
        let joined = self.calls.apply(command, sender).await?;
        let CommandOutput::GroupJoined { generation, partitions, .. } = joined else {
            return Err(Status::internal("a join was answered like another command"));
        };

        let (generation, assigned_partitions) = if self.assign_partitions {
            let service = &request.service_id;
            let group = &request.group_id;
            let assigned = assigned(&self.calls.node, service, group, generation);
            let assigned = tokio::time::timeout(sender.deadline.left(), assigned).await;
            // `partitions` includes revoked ones, which the member must not take up again.
            assigned.ok().flatten().unwrap_or((generation, Vec::new()))
        } else {
            (generation, partitions)
        };
        Ok(Response::new(JoinGroupResponse { success: true, generation, assigned_partitions }))
    }

    async fn leave_group(&self, request: Request<LeaveGroupRequest>) -> Result<Response<LeaveGroupResponse>, Status> {
        let sender = &self.calls.sender(&request)?;
        let request = request.into_inner();
        let command = RouterCommand::LeaveGroup { service_id: request.service_id, group_id: request.group_id };
        self.calls.propose_audited([command], sender).await?.map_err(|rejection| refused(&rejection))?;
        Ok(Response::new(LeaveGroupResponse { success: true }))
    }
}

/// Waits for the first assignment that knows of a join, if the leader makes one; returns the generation and the
/// service's partitions. That assignment gives it those that are free, and does not wait for other members.
async fn assigned(node: &RaftNode, service: &str, group: &str, joined: u64) -> Option<(u64, Vec<u32>)> {
    let key = StateKey::Group(group.into()).to_string();
    let mut watched = Watched::new(node.clone(), vec![key]).ok()?;
    loop {
        watched.next().await?;
        let state = node.state().await;
        if let Some(group) = state.groups.get(group)
            && group.generation >= joined
            && (group.assigned_generation >= joined || !is_ours(&state, group))
        {
            group.members.get(service)?;
            return Some((group.generation, held(&state, group, service)));
        }
    }
}

/// What a watcher was told of.
#[derive(Debug, Default)]
struct Known {
    /// Revision, health and partitions by service.
    services: HashMap<String, (u64, Health, Vec<u32>)>,
    /// Members by group.
    groups: HashMap<String, Vec<Id>>,
}

impl Known {
    fn events<'a>(
        &mut self,
        state: &RouterState,
        filter: &ServiceFilter,
        keys: impl Iterator<Item = &'a str>,
    ) -> Vec<ServiceEvent> {
        let mut events = Vec::new();
        let mut members = BTreeSet::new();
        for key in keys {
            match StateKey::parse(key) {
                Some(StateKey::Service(id)) => events.extend(self.service(state, filter, &id)),
                Some(StateKey::Group(id)) => {
                    let group = state.groups.get(&*id);
                    let now: Vec<Id> = group.into_iter().flat_map(|group| group.members.keys()).cloned().collect();
                    members.extend(now.iter().cloned());
                    // The earlier members include those that have left the group.
                    let before = self.groups.insert(id.into_owned(), now);
                    members.extend(before.unwrap_or_default());
                }
                _ => {}
            }
        }

        events.extend(members.iter().filter_map(|id| self.partitions(state, id)));
        events
    }

    fn service(&mut self, state: &RouterState, filter: &ServiceFilter, id: &str) -> Option<ServiceEvent> {
        let found = state.services.get(id).filter(|service| filter.matches(service));
        let Some(service) = found else {
            self.services.remove(id)?;
            let identity = ServiceIdentity { service_id: id.to_owned(), ..ServiceIdentity::default() };
            let gone = RegisteredService { identity: Some(identity), ..RegisteredService::default() };
            return Some(event(EventType::Removed, gone));
        };

        let Some((revision, health, _)) = self.services.get_mut(id) else {
            let known = (service.revision, service.health, partitions(state, id));
            self.services.insert(id.to_owned(), known);
            return Some(event(EventType::Added, registered(state, service)));
        };

        let happened = match (*health != service.health, *revision != service.revision) {
            (true, _) => EventType::HealthChanged,
            (false, true) => EventType::Modified,
            // The state was ahead of the keys, so that this change was told before.
            (false, false) => return None,
        };
        *revision = service.revision;
        *health = service.health;
        Some(event(happened, registered(state, service)))
    }

    fn partitions(&mut self, state: &RouterState, id: &str) -> Option<ServiceEvent> {
        let service: &ServiceState = state.services.get(id)?;
        let (_, _, known) = self.services.get_mut(id)?;
        let now = partitions(state, id);
        if *known == now {
            return None;
        }
        let is_more = now.iter().any(|partition| !known.contains(partition));
        *known = now;
        let happened = if is_more { EventType::PartitionsAssigned } else { EventType::PartitionsRevoked };
        Some(event(happened, registered(state, service)))
    }
}

fn event(event_type: EventType, service: RegisteredService) -> ServiceEvent {
    ServiceEvent { event_type: event_type as i32, service: Some(service) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conveyor::tests::Replica;

    #[test]
    fn watchers_are_told_once_of_members_that_leave_a_group() {
        let mut replica = Replica::default();
        let mut apply = |command| {
            replica.apply(command);
            replica.state().clone()
        };

        let (service, group) = (|| "s".to_owned(), || "g".to_owned());
        let alone = apply(RouterCommand::register_service("s", "sink", "e"));
        apply(RouterCommand::JoinGroup { service_id: service(), group_id: group(), stage_id: "mask".to_owned() });
        let joined = apply(RouterCommand::AssignPartitions {
            group_id: group(),
            assignments: [(service(), vec![0, 1])].into(),
            generation: 2,
        });
        let left = apply(RouterCommand::LeaveGroup { service_id: service(), group_id: group() });

        let (mut known, filter) = (Known::default(), ServiceFilter::default());
        let mut told = |state: &RouterState, keys: &[&str]| -> Vec<EventType> {
            let events = known.events(state, &filter, keys.iter().copied());
            events.iter().map(ServiceEvent::event_type).collect()
        };
        assert_eq!(told(&alone, &["/services/s"]), [EventType::Added]);
        assert_eq!(told(&joined, &["/groups/g", "/services/s"]), [EventType::PartitionsAssigned]);
        assert_eq!(told(&left, &["/groups/g"]), [EventType::PartitionsRevoked]);
        assert!(told(&left, &["/groups/g", "/services/s"]).is_empty());
    }
}
