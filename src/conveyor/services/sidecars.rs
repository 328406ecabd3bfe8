//! The service `SidecarCoordinator`.

use std::collections::{BTreeSet, HashMap};
use std::sync::Mutex;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::grpc::deadline::Deadline;
use crate::grpc::watch::refused as watch_refused;
use crate::router::{CommandOutput, Health, LocalService, RouterCommand, RouterState, StateKey};

use super::calls::Calls;
use super::convert::assignment;
use crate::concurrency::lock;
use crate::conveyor::description::SIDECAR_LEASE_MS;
use crate::conveyor::watched::Watched;
use crate::proto::conveyor_etl::sidecar::sidecar_command::Command;
use crate::proto::conveyor_etl::sidecar::sidecar_coordinator_server::SidecarCoordinator;
use crate::proto::conveyor_etl::sidecar::{
    EventType, HeartbeatResponse, PipelineAssignment, PipelineAssignmentEvent, PipelineRevocation,
    RegisterSidecarRequest, RegisterSidecarResponse, ServiceType, SidecarCommand,
    SidecarHeartbeatRequest, WatchAssignmentsRequest,
};
use crate::router::limits::MAX_SIDECARS;
use crate::types::LogIndex;

/// How long a registration waits for the leader's first assignments.
const FIRST: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub(super) struct Sidecars {
    pub(super) calls: Calls,
    /// The revision of a sidecar's assignments at which it had nothing left to hear. While that stays, its heartbeats
    /// are answered without a view of the state, which would make the applier copy.
    pub(super) delivered: Mutex<HashMap<String, LogIndex>>,
}

impl Sidecars {
    /// What a sidecar has to do. The leader assigns soon after a registration, so this waits for a moment if there is
    /// nothing yet.
    async fn first_assignments(&self, sidecar: &str) -> Result<Vec<PipelineAssignment>, Status> {
        let watched = Watched::new(self.calls.node.clone(), assignments_of(sidecar));
        let mut watched = watched.map_err(|error| watch_refused(&error))?;
        // Without any in time the heartbeats bring them.
        let _ = tokio::time::timeout(FIRST, watched.next()).await;
        let state = self.calls.node.state().await;
        let own = state.assignments(sidecar);
        let own = own.filter_map(|it| assignment(&state, sidecar, &it.pipeline_id));
        Ok(own.collect())
    }

    /// The answer to the heartbeat at `index`, which found the sidecar's assignments at `revision`.
    async fn changes(
        &self,
        sidecar: &str,
        index: LogIndex,
        revision: LogIndex,
        deadline: Deadline,
    ) -> Result<Vec<SidecarCommand>, Status> {
        let delivered = lock(&self.delivered).get(sidecar).copied().unwrap_or(0);
        if delivered == revision {
            return Ok(Vec::new());
        }
        // An assignment that is not here yet would look revoked. So the state has to have this heartbeat.
        let state = &self.calls.read_at(index, deadline).await?.view;
        let mut changed = BTreeSet::from_iter(undelivered(state, sidecar));
        if !state.level2.in_use {
            // At feature level 1 the state does not know what a sidecar has heard.
            changed.extend(state.pipelines.keys().map(String::from));
            changed.extend(
                state
                    .assignments(sidecar)
                    .map(|it| String::from(&it.pipeline_id)),
            );
        }
        if changed.is_empty() {
            let mut delivered = lock(&self.delivered);
            if delivered.len() >= MAX_SIDECARS {
                // It has those that were removed too.
                delivered.clear();
            }
            delivered.insert(sidecar.to_owned(), revision);
        }
        let commands = changed.into_iter().map(|pipeline_id| SidecarCommand {
            command: Some(match assignment(state, sidecar, &pipeline_id) {
                Some(assigned) => Command::Assign(assigned),
                None => Command::Revoke(PipelineRevocation {
                    pipeline_id,
                    drain_first: true,
                }),
            }),
        });
        Ok(commands.collect())
    }
}

/// The pipelines whose changed or revoked table a sidecar is still told of.
fn undelivered<'a>(
    state: &'a RouterState,
    sidecar: &str,
) -> impl Iterator<Item = String> + use<'a> {
    let delivery = state.level2.deliveries.get(sidecar).into_iter();
    delivery.flat_map(|it| it.pipelines.keys().map(String::from))
}

fn assignments_of(sidecar: &str) -> Vec<String> {
    vec![StateKey::Assignment(sidecar.into(), "".into()).to_string()]
}

fn service_type(service_type: ServiceType) -> String {
    let word = match service_type {
        ServiceType::Unspecified => "unknown",
        ServiceType::Source => "source",
        ServiceType::Transform => "transform",
        ServiceType::Sink => "sink",
    };
    word.to_owned()
}

#[tonic::async_trait]
impl SidecarCoordinator for Sidecars {
    async fn register_sidecar(
        &self,
        request: Request<RegisterSidecarRequest>,
    ) -> Result<Response<RegisterSidecarResponse>, Status> {
        let deadline = Deadline::of(&request);
        let request = request.into_inner();
        self.calls.level2(deadline).await?;
        let services = request.local_services.into_iter().map(|it| LocalService {
            service_type: service_type(it.service_type()),
            service_name: it.service_name,
            local_endpoint: it.local_endpoint,
        });
        let command = RouterCommand::RegisterSidecar {
            sidecar_id: request.sidecar_id.clone(),
            endpoint: request.sidecar_endpoint,
            services: services.collect(),
            pod_name: request.pod_name,
            namespace: request.namespace,
            lease_ms: SIDECAR_LEASE_MS,
        };
        let response = self.calls.respond(command, deadline).await?;
        let index = response.index;
        let revision = match response.into_result() {
            Ok(CommandOutput::SidecarRegistered { revision, .. }) => revision,
            Ok(_) => 0,
            Err(rejection) => {
                return Ok(Response::new(RegisterSidecarResponse {
                    error: rejection.to_string(),
                    ..RegisterSidecarResponse::default()
                }));
            }
        };
        self.calls.read_at(index, deadline).await?;
        Ok(Response::new(RegisterSidecarResponse {
            success: true,
            error: String::new(),
            registration_id: revision.to_string(),
            initial_assignments: self.first_assignments(&request.sidecar_id).await?,
        }))
    }

    async fn heartbeat(
        &self,
        request: Request<SidecarHeartbeatRequest>,
    ) -> Result<Response<HeartbeatResponse>, Status> {
        let deadline = Deadline::of(&request);
        let request = request.into_inner();
        self.calls.level2(deadline).await?;
        let sidecar_id = request.sidecar_id;
        // Comparing with the state first would make the applier copy parts of it for each heartbeat.
        let named = request
            .service_health
            .into_iter()
            .filter(|said| !said.service_name.is_empty());
        let health = named.map(|said| {
            let now = match said.healthy {
                true => Health::Healthy,
                false => Health::Unhealthy,
            };
            (said.service_name, now.as_str().to_owned())
        });
        let clock = SystemTime::now().duration_since(UNIX_EPOCH);
        let command = RouterCommand::UpdateSidecarHeartbeat {
            sidecar_id: sidecar_id.clone(),
            timestamp: clock.map_or(0, |since| since.as_secs()),
            health: health.collect(),
        };
        let response = self.calls.respond(command, deadline).await?;
        let index = response.index;
        let Ok(CommandOutput::Heartbeat {
            assignments_revision,
            ..
        }) = response.into_result()
        else {
            return Ok(Response::new(HeartbeatResponse::default()));
        };
        Ok(Response::new(HeartbeatResponse {
            acknowledged: true,
            commands: self
                .changes(&sidecar_id, index, assignments_revision, deadline)
                .await?,
        }))
    }

    type WatchPipelineAssignmentsStream = ReceiverStream<Result<PipelineAssignmentEvent, Status>>;

    async fn watch_pipeline_assignments(
        &self,
        request: Request<WatchAssignmentsRequest>,
    ) -> Result<Response<Self::WatchPipelineAssignmentsStream>, Status> {
        // A node that lags would take back what the sidecar has heard from another.
        let state = self.calls.read(&request).await?;
        let sidecar = request.into_inner().sidecar_id;
        let prefixes = assignments_of(&sidecar);
        let mut earlier = BTreeSet::from_iter(undelivered(&state.view, &sidecar));
        earlier.extend(
            state
                .view
                .assignments(&sidecar)
                .map(|it| String::from(&it.pipeline_id)),
        );
        let mut watcher = Watcher {
            earlier,
            told: HashMap::new(),
            sidecar,
        };
        let events = self
            .calls
            .watch(prefixes, move |state, keys| watcher.events(state, keys));
        events.map(Response::new)
    }
}

/// A sidecar that watches its assignments.
struct Watcher {
    sidecar: String,
    /// Pipelines that the sidecar may know from before this watch.
    earlier: BTreeSet<String>,
    told: HashMap<String, PipelineAssignment>,
}

impl Watcher {
    /// The state may be ahead of the keys, so only what differs from the last event is told.
    fn events(&mut self, state: &RouterState, keys: &[String]) -> Vec<PipelineAssignmentEvent> {
        let event = |event_type: EventType, assignment| PipelineAssignmentEvent {
            event_type: event_type as i32,
            assignment: Some(assignment),
        };
        let revoked = |pipeline_id| {
            let empty = PipelineAssignment {
                pipeline_id,
                ..PipelineAssignment::default()
            };
            event(EventType::Revoked, empty)
        };
        let earlier = std::mem::take(&mut self.earlier).into_iter();
        let changed = keys.iter().filter_map(|key| match StateKey::parse(key)? {
            StateKey::Assignment(_, id) => Some((id.into_owned(), false)),
            _ => None,
        });
        let mut events = Vec::new();
        for (id, is_earlier) in earlier.map(|id| (id, true)).chain(changed) {
            let Some(now) = assignment(state, &self.sidecar, &id) else {
                if self.told.remove(&id).is_some() || is_earlier {
                    events.push(revoked(id));
                }
                continue;
            };
            match self.told.insert(id, now.clone()) {
                None => events.push(event(EventType::Assigned, now)),
                Some(before) if before != now => events.push(event(EventType::Updated, now)),
                Some(_) => {}
            }
        }
        events
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conveyor::tests::Replica;

    #[test]
    fn a_watcher_hears_each_change_once_and_the_revocations_that_it_missed() {
        let mut replica = Replica::default();
        replica.apply(RouterCommand::register_sidecar("a", "a:1", ["mask"]));
        let mut watcher = Watcher {
            sidecar: "a".into(),
            earlier: ["old".into(), "p".into()].into(),
            told: HashMap::new(),
        };
        let mut told = |command| -> Vec<_> {
            replica.apply(command);
            let twice = ["/assignments/a/p"; 2].map(String::from);
            let events = watcher.events(replica.state(), &twice);
            events.iter().map(|event| event.event_type()).collect()
        };
        let assign = |stage| RouterCommand::assign_pipeline("p", "a", [stage]);
        assert_eq!(
            told(assign("mask")),
            [EventType::Revoked, EventType::Assigned]
        );
        assert_eq!(told(assign("sort")), [EventType::Updated]);
        assert_eq!(told(RouterCommand::Noop), []);
        assert_eq!(
            told(RouterCommand::revoke_pipeline("p", "a")),
            [EventType::Revoked]
        );
    }
}
