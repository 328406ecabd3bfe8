//! The service `ServiceRegistry`.

use std::collections::{BTreeSet, HashMap};

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::grpc::deadline::Deadline;
use crate::grpc::status::{gone, invalid};
use crate::node::RaftNode;
use crate::router::limits::{DEFAULT_LEASE_MS, MAX_LEASE_MS};
use crate::router::{
    CommandOutput, Health, Id, Rejection, RouterCommand, RouterState, ServiceFilter, ServiceState,
    StateKey,
};

use super::calls::{AHEAD, Calls, refused};
use super::convert::{
    address, duration, health, health_status, labels, milliseconds, partitions, registered,
    type_word, weight,
};
use super::partitions::is_ours;
use super::watched::Watched;
use crate::proto::conveyor_etl::common::{ServiceIdentity, ServiceType};
use crate::proto::conveyor_etl::registry::router_command::Command;
use crate::proto::conveyor_etl::registry::service_registry_server::ServiceRegistry;
use crate::proto::conveyor_etl::registry::{
    AssignPartitions, DeregisterRequest, DeregisterResponse, EndpointInfo, EventType,
    GetServiceEndpointsRequest, GetServiceEndpointsResponse, HeartbeatRequest, HeartbeatResponse,
    JoinGroupRequest, JoinGroupResponse, LeaveGroupRequest, LeaveGroupResponse,
    ListServicesRequest, ListServicesResponse, RegisterRequest, RegisterResponse,
    RegisteredService, RevokePartitions, RouterCommand as ServiceCommand, ServiceEvent,
    WatchServicesRequest,
};

/// Records that a service may send before the first answer; it is told at its registration.
const CREDITS: u64 = 10_000;

#[derive(Debug)]
pub(super) struct Registry {
    pub(super) calls: Calls,
    pub(super) assign_partitions: bool,
}

fn filter(
    service_type: ServiceType,
    labels: std::collections::BTreeMap<String, String>,
) -> ServiceFilter {
    ServiceFilter {
        service_type: named(service_type),
        labels,
        ..ServiceFilter::default()
    }
}

/// The word to search for; none if any type will do.
fn named(service_type: ServiceType) -> Option<String> {
    let wanted = (service_type != ServiceType::Unspecified).then(|| type_word(service_type));
    wanted.map(str::to_owned)
}

#[tonic::async_trait]
impl ServiceRegistry for Registry {
    async fn register(
        &self,
        request: Request<RegisterRequest>,
    ) -> Result<Response<RegisterResponse>, Status> {
        let deadline = Deadline::of(&request);
        let request = request.into_inner();
        let identity = request
            .identity
            .ok_or_else(|| invalid("identity", "is missing"))?;
        let endpoint = request
            .endpoint
            .ok_or_else(|| invalid("endpoint", "is missing"))?;
        let lease = milliseconds(request.heartbeat_interval)
            .unwrap_or(0)
            .saturating_mul(3);
        let lease = lease.clamp(DEFAULT_LEASE_MS.into(), MAX_LEASE_MS.into());
        let command = RouterCommand::RegisterService {
            service_type: type_word(identity.service_type()).to_owned(),
            endpoint: address(&endpoint),
            service_name: identity.name.clone(),
            labels: labels(&identity, &endpoint, request.metadata.unwrap_or_default()),
            group_id: Some(identity.group_id).filter(|id| !id.is_empty()),
            // A silent sidecar stays known for a day, and a service bound to it would keep its partitions as long.
            sidecar_id: None,
            lease_ms: lease as u32,
            service_id: identity.service_id.clone(),
        };
        let output = self.calls.apply(command, deadline).await?;
        let (lease_ms, revision) = match output {
            CommandOutput::ServiceRegistered {
                lease_ms, revision, ..
            } => (lease_ms, revision),
            _ => (DEFAULT_LEASE_MS, 0),
        };
        Ok(Response::new(RegisterResponse {
            success: true,
            registration_id: identity.service_id,
            lease_id: revision.to_string(),
            lease_ttl: Some(duration(lease_ms)),
            initial_credits: CREDITS,
        }))
    }

    async fn deregister(
        &self,
        request: Request<DeregisterRequest>,
    ) -> Result<Response<DeregisterResponse>, Status> {
        let deadline = Deadline::of(&request);
        let command = RouterCommand::deregister_service(request.into_inner().service_id);
        self.calls.apply(command, deadline).await?;
        Ok(Response::new(DeregisterResponse {
            success: true,
            pending_records: 0,
        }))
    }

    type HeartbeatStream = ReceiverStream<Result<HeartbeatResponse, Status>>;

    async fn heartbeat(
        &self,
        request: Request<Streaming<HeartbeatRequest>>,
    ) -> Result<Response<Self::HeartbeatStream>, Status> {
        let (mut requests, calls) = (request.into_inner(), self.calls.clone());
        let (send, receive) = mpsc::channel(AHEAD);
        tokio::spawn(async move {
            let mut told = Told::default();
            loop {
                let request = tokio::select! {
                    () = calls.closed() => {
                        // The caller goes on at another node.
                        let _ = send.send(Err(gone(&calls.node))).await;
                        return;
                    }
                    request = requests.message() => request,
                };
                // An error means that the caller is gone.
                let Ok(Some(request)) = request else {
                    return;
                };
                let answer = heartbeat(&calls, request, &mut told).await;
                let failed = answer.is_err();
                if send.send(answer).await.is_err() || failed {
                    return;
                }
            }
        });
        Ok(Response::new(ReceiverStream::new(receive)))
    }

    async fn list_services(
        &self,
        request: Request<ListServicesRequest>,
    ) -> Result<Response<ListServicesResponse>, Status> {
        let state = self.calls.read(&request).await?;
        let request = request.into_inner();
        let unhealthy = request.include_unhealthy;
        let filter = filter(request.type_filter(), request.label_selector);
        let found = state.view.list_services(&filter);
        let found = found.filter(|it| unhealthy || it.health != Health::Unhealthy);
        Ok(Response::new(ListServicesResponse {
            services: found
                .map(|service| registered(&state.view, service))
                .collect(),
        }))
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
        let events = self.calls.watch(prefixes, move |state, keys| {
            known.events(state, &filter, keys.iter().map(String::as_str))
        });
        events.map(Response::new)
    }

    async fn get_service_endpoints(
        &self,
        request: Request<GetServiceEndpointsRequest>,
    ) -> Result<Response<GetServiceEndpointsResponse>, Status> {
        let state = self.calls.read(&request).await?;
        let request = request.into_inner();
        let filter = ServiceFilter {
            name: Some(request.service_name.clone()),
            service_type: named(request.service_type()),
            group_id: Some(request.group_id).filter(|id| !id.is_empty()),
            ..ServiceFilter::default()
        };
        let found = state.view.list_services(&filter).map(|service| {
            let shown = registered(&state.view, service);
            EndpointInfo {
                service_id: (&service.service_id).into(),
                endpoint: shown.endpoint,
                weight: weight(service),
                health: health_status(service.health) as i32,
                assigned_partitions: shown.assigned_partitions,
            }
        });
        Ok(Response::new(GetServiceEndpointsResponse {
            endpoints: found.collect(),
        }))
    }

    async fn join_group(
        &self,
        request: Request<JoinGroupRequest>,
    ) -> Result<Response<JoinGroupResponse>, Status> {
        let deadline = Deadline::of(&request);
        let request = request.into_inner();
        let command = RouterCommand::JoinGroup {
            service_id: request.service_id.clone(),
            group_id: request.group_id.clone(),
            stage_id: request.stage_id,
        };
        let joined = self.calls.apply(command, deadline).await?;
        let CommandOutput::GroupJoined {
            generation,
            partitions,
            ..
        } = joined
        else {
            return Err(Status::internal("a join was answered like another command"));
        };
        let joined = (generation, partitions);
        let assigned = match self.assign_partitions {
            true => {
                let (service, group) = (&request.service_id, &request.group_id);
                let assigned = assigned(&self.calls.node, service, group, generation);
                tokio::time::timeout(deadline.left(), assigned)
                    .await
                    .ok()
                    .flatten()
            }
            false => None,
        };
        let (generation, assigned_partitions) = assigned.unwrap_or(joined);
        Ok(Response::new(JoinGroupResponse {
            success: true,
            generation,
            assigned_partitions,
        }))
    }

    async fn leave_group(
        &self,
        request: Request<LeaveGroupRequest>,
    ) -> Result<Response<LeaveGroupResponse>, Status> {
        let deadline = Deadline::of(&request);
        let request = request.into_inner();
        let command = RouterCommand::LeaveGroup {
            service_id: request.service_id,
            group_id: request.group_id,
        };
        self.calls.apply(command, deadline).await?;
        Ok(Response::new(LeaveGroupResponse { success: true }))
    }
}

/// Waits for the first assignment that knows of a join, if the leader makes one; returns the generation and the
/// service's partitions.
async fn assigned(
    node: &RaftNode,
    service: &str,
    group: &str,
    joined: u64,
) -> Option<(u64, Vec<u32>)> {
    let key = StateKey::Group(group.into()).to_string();
    let mut watched = Watched::new(node.clone(), vec![key]).ok()?;
    loop {
        watched.next().await?;
        let state = node.state().await;
        if let Some(group) = state.groups.get(group)
            && group.generation >= joined
            && (group.assigned_generation >= joined || !is_ours(&state, group))
        {
            let own = group.members.get(service)?;
            return Some((group.generation, own.to_vec()));
        }
    }
}

/// The partitions that one stream of heartbeats was told of, by service and group.
type Told = HashMap<String, HashMap<Id, Vec<u32>>>;

async fn heartbeat(
    calls: &Calls,
    request: HeartbeatRequest,
    told: &mut Told,
) -> Result<HeartbeatResponse, Status> {
    let deadline = Deadline::default();
    let service_id = request.service_id;
    let renew = RouterCommand::RenewLease {
        service_id: service_id.clone(),
    };
    let response = calls.respond(renew, deadline).await?;
    let state = calls.read_at(response.index, deadline).await?;
    let commands = changed_partitions(&state.view, &service_id, told);
    let lease_ms = match response.into_result() {
        Ok(CommandOutput::LeaseRenewed { lease_ms, .. }) => lease_ms,
        Ok(_) => DEFAULT_LEASE_MS,
        Err(Rejection::NotFound { .. }) => {
            return Ok(HeartbeatResponse {
                commands,
                ..HeartbeatResponse::default()
            });
        }
        Err(rejection) => return Err(refused(&rejection)),
    };
    let said = request.health.map(|said| health(said.status()));
    let known = state
        .view
        .services
        .get(service_id.as_str())
        .map(|service| service.health);
    if let Some(said) = said.filter(|said| *said != Health::Unknown && Some(*said) != known) {
        let update = RouterCommand::UpdateServiceHealth {
            service_id: service_id.clone(),
            health: said.as_str().to_owned(),
        };
        // It may have been removed since; the next heartbeat tells.
        let _ = calls.propose(update, deadline).await?;
    }
    Ok(HeartbeatResponse {
        acknowledged: true,
        next_heartbeat_deadline: Some(duration(lease_ms)),
        commands,
    })
}

/// The commands for what has changed since the last heartbeat: what the service has lost, then all that it has.
fn changed_partitions(state: &RouterState, service: &str, told: &mut Told) -> Vec<ServiceCommand> {
    let revoke = |group: &Id, partitions: Vec<u32>| {
        let generation = state.groups.get(&**group).map_or(0, |it| it.generation);
        (!partitions.is_empty()).then(|| {
            Command::Revoke(RevokePartitions {
                group_id: group.into(),
                partitions,
                generation,
            })
        })
    };
    let mut before = told.remove(service).unwrap_or_default();
    let mut commands = Vec::new();
    for group in state.groups_of(service) {
        let own = group.members.get(service).map_or(&[][..], |own| own);
        let known = before.remove(&group.group_id);
        if known.as_deref() != Some(own) {
            // On a new stream the service may still hold any partition.
            let mut lost = known.unwrap_or_else(|| group.owners.keys().copied().collect());
            lost.retain(|partition| own.binary_search(partition).is_err());
            commands.extend(revoke(&group.group_id, lost));
            commands.push(Command::Assign(AssignPartitions {
                group_id: (&group.group_id).into(),
                partitions: own.to_vec(),
                generation: group.generation,
            }));
        }
        let now = told.entry(service.to_owned()).or_default();
        now.insert(group.group_id.clone(), own.to_vec());
    }
    commands.extend(
        before
            .into_iter()
            .filter_map(|(left, known)| revoke(&left, known)),
    );
    let commands = commands.into_iter();
    commands
        .map(|command| ServiceCommand {
            command: Some(command),
        })
        .collect()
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
                    let now = group.into_iter().flat_map(|group| group.members.keys());
                    let now: Vec<Id> = now.cloned().collect();
                    members.extend(now.iter().cloned());
                    // Those that have left it.
                    let before = self.groups.insert(id.into_owned(), now);
                    members.extend(before.unwrap_or_default());
                }
                _ => {}
            }
        }
        events.extend(members.iter().filter_map(|id| self.partitions(state, id)));
        events
    }

    fn service(
        &mut self,
        state: &RouterState,
        filter: &ServiceFilter,
        id: &str,
    ) -> Option<ServiceEvent> {
        let found = state
            .services
            .get(id)
            .filter(|service| filter.matches(service));
        let Some(service) = found else {
            self.services.remove(id)?;
            let identity = ServiceIdentity {
                service_id: id.to_owned(),
                ..ServiceIdentity::default()
            };
            let gone = RegisteredService {
                identity: Some(identity),
                ..RegisteredService::default()
            };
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
        (*revision, *health) = (service.revision, service.health);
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
        let happened = match is_more {
            true => EventType::PartitionsAssigned,
            false => EventType::PartitionsRevoked,
        };
        Some(event(happened, registered(state, service)))
    }
}

fn event(event_type: EventType, service: RegisteredService) -> ServiceEvent {
    ServiceEvent {
        event_type: event_type as i32,
        service: Some(service),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::grpc::conveyor::tests::Replica;

    #[test]
    fn watchers_are_told_once_of_members_that_leave_a_group() {
        let mut replica = Replica::default();
        let mut apply = |command| {
            replica.apply(command);
            replica.state().clone()
        };
        let (service, group) = (|| "s".to_owned(), || "g".to_owned());
        let alone = apply(RouterCommand::register_service("s", "sink", "e"));
        apply(RouterCommand::JoinGroup {
            service_id: service(),
            group_id: group(),
            stage_id: "mask".to_owned(),
        });
        let joined = apply(RouterCommand::AssignPartitions {
            group_id: group(),
            assignments: [(service(), vec![0, 1])].into(),
            generation: 2,
        });
        let left = apply(RouterCommand::LeaveGroup {
            service_id: service(),
            group_id: group(),
        });
        let (mut known, filter) = (Known::default(), ServiceFilter::default());
        let mut told = |state: &RouterState, keys: &[&str]| -> Vec<EventType> {
            let events = known.events(state, &filter, keys.iter().copied());
            events.iter().map(ServiceEvent::event_type).collect()
        };
        assert_eq!(told(&alone, &["/services/s"]), [EventType::Added]);
        assert_eq!(
            told(&joined, &["/groups/g", "/services/s"]),
            [EventType::PartitionsAssigned]
        );
        assert_eq!(told(&left, &["/groups/g"]), [EventType::PartitionsRevoked]);
        assert!(told(&left, &["/groups/g", "/services/s"]).is_empty());
    }
}
