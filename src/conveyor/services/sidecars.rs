//! The service `SidecarCoordinator`.

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::conveyor::api::propose::Sender;
use crate::grpc::deadline::Deadline;
use crate::grpc::services::watch::refused as watch_refused;
use crate::node::Stale;
use crate::router::{
    CommandOutput, Health, LocalService, Outcome, Rejection, RouterCommand, RouterResponse, RouterState, SidecarState,
    StateKey,
};

use super::callers::{Callers, call_of};
use super::calls::Calls;
use super::convert;
use crate::concurrency::lock;
use crate::conveyor::admission::{after_registration, longest_lost};
use crate::conveyor::answers::{Answers, Call, may_regain};
use crate::conveyor::api::audit;
use crate::conveyor::delivery::is_withheld;
use crate::conveyor::description::SIDECAR_LEASE_MS;
use crate::conveyor::scheduler::Heard;
use crate::conveyor::watched::Watched;
use crate::proto::conveyor_etl::sidecar::sidecar_command::Command;
use crate::proto::conveyor_etl::sidecar::sidecar_coordinator_server::SidecarCoordinator;
use crate::proto::conveyor_etl::sidecar::{
    EventType, HeartbeatResponse, PipelineAssignment, PipelineAssignmentEvent, PipelineRevocation,
    RegisterSidecarRequest, RegisterSidecarResponse, ServiceType, SidecarCommand, SidecarHeartbeatRequest,
    WatchAssignmentsRequest,
};
use crate::types::{LogIndex, Micros};

/// How long a registration waits for the leader's first assignments.
const FIRST: Duration = Duration::from_millis(250);
/// How long heartbeats share a view of the state. Each new view makes the applier copy what it changes next.
const SHARED: Duration = Duration::from_millis(250);
/// How long the heartbeat of a sidecar that returns waits for its earlier tables.
const RETURN: Duration = Duration::from_secs(2);
/// The seconds between two warnings about one displaced sidecar.
const WARNING_INTERVAL: u64 = 60;

#[derive(Debug)]
pub(super) struct Sidecars {
    calls: Calls,
    lost_us: Micros,
    callers: Mutex<Callers>,
    shared: Mutex<Weak<RouterState>>,
    /// The highest index that the answer to a heartbeat has had to wait for.
    awaited: AtomicU64,
    /// Registrations at the limit take turns, or they would all remove the same lost sidecar.
    at_limit: tokio::sync::Mutex<()>,
}

impl Sidecars {
    pub(super) fn new(calls: Calls, lost_us: Micros) -> Self {
        Self {
            calls,
            lost_us,
            callers: Mutex::default(),
            shared: Mutex::default(),
            awaited: AtomicU64::new(0),
            at_limit: tokio::sync::Mutex::default(),
        }
    }

    /// Proposes a registration. At the limit of sidecars, a lost one gives way.
    async fn register(&self, command: RouterCommand, sender: &Sender) -> Result<RouterResponse, Status> {
        let mut turn = None;
        loop {
            let response = self.calls.respond(command.clone(), sender).await?;
            if !matches!(
                &response.outcome,
                Outcome::Rejected(Rejection::LimitExceeded { which, .. }) if which == "sidecars"
            ) {
                return Ok(response);
            }

            if turn.is_none() {
                turn = Some(self.at_limit.lock().await);
            }
            let state = self.calls.read_at(response.index, sender.deadline).await?;
            let Some(lost) = longest_lost(&state.view, self.lost_us) else {
                return Ok(response);
            };

            let remove = RouterCommand::deregister_sidecar(lost.as_str());
            drop(state);
            self.respond_audited(remove, sender).await?;
        }
    }

    /// Proposes a step by which a registration removes or displaces another sidecar, or ends a drain.
    async fn respond_audited(&self, command: RouterCommand, sender: &Sender) -> Result<RouterResponse, Status> {
        let mut line = audit::begin(&sender.origin, &command);
        let response = self.calls.respond(command, sender).await;
        audit::settle(line.as_deref_mut(), &response);
        response
    }

    /// Completes the registration at `index`, and waits until the local state has all of it.
    async fn admit(&self, sidecar: &str, index: LogIndex, sender: &Sender) -> Result<(), Status> {
        let state = self.calls.read_at(index, sender.deadline).await?;
        let commands = after_registration(&state.view, sidecar, self.lost_us);
        drop(state);
        for command in commands {
            if let RouterCommand::DeregisterSidecar { sidecar_id } = &command {
                tracing::warn!(node = self.calls.node.id(), sidecar = ?sidecar_id, displaced_by = ?sidecar,
                    "a sidecar is removed, because another has registered at its endpoint");
            }
            let index = self.respond_audited(command, sender).await?.index;
            self.calls.read_at(index, sender.deadline).await?;
        }
        Ok(())
    }

    /// What a sidecar has to do. The leader assigns soon after a registration, so this waits for a moment if there is
    /// nothing yet.
    async fn first_assignments(&self, sidecar: &str, call: Call) -> Result<Vec<PipelineAssignment>, Status> {
        let watched = Watched::new(self.calls.node.clone(), assignments_of(sidecar));
        let mut watched = watched.map_err(|error| watch_refused(&error))?;
        // Without any in time the heartbeats bring them.
        let _ = tokio::time::timeout(FIRST, watched.next()).await;
        let state = self.calls.node.state().await;
        if let Some((id, record)) = state.sidecars.get_key_value(sidecar) {
            let mut callers = lock(&self.callers);
            let call = callers.note(id, call);
            callers.get(&state, id).answers = Answers::registered(&state, record, call);
        }
        let own = state.assignments(sidecar).filter_map(|table| assignment(&state, sidecar, &table.pipeline_id));
        Ok(own.collect())
    }

    /// The leader takes a heartbeat in the log as a sign that its answer was sent. So a node that is stuck, or still
    /// lacks the entries for an earlier answer, proposes none.
    async fn until_able_to_answer(&self, deadline: Deadline) -> Result<(), Status> {
        if let Some(stale @ (Stale::Behind | Stale::Failed)) = self.calls.node.stale() {
            return Err(stale.into());
        }
        let awaited = self.awaited.load(Ordering::Relaxed);
        if self.calls.node.applied_index() < awaited {
            self.calls.read_at(awaited, deadline).await.map_err(|_| Stale::Behind)?;
        }
        Ok(())
    }

    /// A state from which to answer the heartbeat at `index`, which found the sidecar's assignments at `revision`.
    async fn state_for(
        &self,
        sidecar: &str,
        index: LogIndex,
        revision: LogIndex,
        deadline: Deadline,
    ) -> Result<Arc<RouterState>, Status> {
        // Below level 3 that revision does not show a move to an address at which tables are withheld.
        let is_current = |state: &Arc<RouterState>| {
            let known = state.sidecars.get(sidecar).filter(|_| state.coordination.uses_level3 || revision == 0);
            known.is_some_and(|known| known.assignments_revision == revision)
        };
        if let Some(state) = self.shared_state().await.filter(is_current) {
            return Ok(state);
        }

        self.awaited.fetch_max(index, Ordering::Relaxed);
        Ok(Arc::clone(&self.calls.read_at(index, deadline).await?.view))
    }

    /// When a sidecar's lease would expire without its present heartbeat, and how lately it was heard.
    async fn last_heard(&self, sidecar: &str) -> Option<(Option<u64>, Heard)> {
        let state = self.shared_state().await?;
        let sidecar = state.sidecars.get(sidecar)?;
        Some((sidecar.lease.expires_at_ms(), Heard::of(&state, sidecar, self.lost_us)))
    }

    /// Gives the leader a moment to see that a sidecar is back. It would otherwise be told to drop tables that it gets
    /// again with its next heartbeat, and refuse records in between.
    async fn after_return(&self, mut state: Arc<RouterState>, sidecar: &str, deadline: Deadline) -> Arc<RouterState> {
        let interval = Duration::from_micros(self.lost_us / 3);
        let longest = RETURN.min(interval).min(deadline.left() / 2);
        let begun = Instant::now();
        while may_regain(&state, sidecar) && begun.elapsed() + SHARED <= longest {
            let index = state.index();
            drop(state);
            tokio::time::sleep(SHARED).await;
            state = match self.shared_state().await.filter(|shared| shared.index() >= index) {
                Some(state) => state,
                None => self.calls.node.state().await,
            };
        }
        state
    }

    async fn shared_state(&self) -> Option<Arc<RouterState>> {
        let shared = lock(&self.shared).upgrade();
        if shared.is_some() {
            return shared;
        }
        // A clone of its own, so that other readers of the view do not prolong its use here.
        let state = Arc::new(RouterState::clone(&self.calls.node.applied_within(SHARED).await?.view));
        *lock(&self.shared) = Arc::downgrade(&state);
        let held = Arc::clone(&state);
        tokio::spawn(async move {
            tokio::time::sleep(SHARED).await;
            drop(held);
        });
        Some(state)
    }

    /// The commands in the answer to a heartbeat, with the revocations first.
    fn commands(&self, state: &RouterState, sidecar: &SidecarState, call: Call) -> Vec<SidecarCommand> {
        let id = &sidecar.sidecar_id;
        let named = {
            let mut callers = lock(&self.callers);
            let call = callers.note(id, call);
            let answers = &mut callers.get(state, id).answers;
            answers.next(state, sidecar, call, self.lost_us)
        };

        let commands = named.iter().map(|pipeline| SidecarCommand {
            command: Some(match assignment(state, id, pipeline) {
                Some(assigned) => Command::Assign(assigned),
                None => Command::Revoke(PipelineRevocation { pipeline_id: pipeline.into(), drain_first: true }),
            }),
        });
        let mut commands: Vec<_> = commands.collect();
        commands.sort_by_key(|command| matches!(command.command, Some(Command::Assign(_))));
        commands
    }

    /// Reports a displaced sidecar that is still alive. Once the other has left, returns the command that ends this.
    fn check_endpoint(&self, state: &RouterState, sidecar: &SidecarState, second: u64) -> Option<RouterCommand> {
        let id = &sidecar.sidecar_id;
        let holder = state.displaced_by(sidecar)?;
        if !state.is_held(&sidecar.endpoint) {
            return Some(RouterCommand::ClaimEndpoint { sidecar_id: id.into(), if_vacant: true });
        }
        let mut callers = lock(&self.callers);
        let caller = callers.get(state, id);
        if second.abs_diff(caller.warned) >= WARNING_INTERVAL {
            caller.warned = second;
            tracing::warn!(node = self.calls.node.id(), sidecar = ?id, displaced_by = ?holder,
                endpoint = ?sidecar.endpoint,
                "a displaced sidecar still sends heartbeats, and gets no stages: give each sidecar an endpoint of \
                 its own");
        }
        None
    }
}

/// The table that a sidecar may have.
fn assignment(state: &RouterState, sidecar: &str, pipeline: &str) -> Option<PipelineAssignment> {
    convert::assignment(state, sidecar, pipeline).filter(|_| !is_withheld(state, sidecar, pipeline))
}

/// The pipelines whose changed or revoked table a sidecar is still told of.
fn undelivered<'a>(state: &'a RouterState, sidecar: &str) -> impl Iterator<Item = String> + use<'a> {
    let delivery = state.coordination.deliveries.get(sidecar).into_iter();
    delivery.flat_map(|delivery| delivery.pipelines.keys().map(String::from))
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
        let sender = &self.calls.sender(&request)?;
        let call = call_of(&request);
        let request = request.into_inner();
        self.calls.level3(sender.deadline).await?;

        let services = request.local_services.into_iter().map(|service| LocalService {
            service_type: service_type(service.service_type()),
            service_name: service.service_name,
            local_endpoint: service.local_endpoint,
        });
        let command = RouterCommand::RegisterSidecar {
            sidecar_id: request.sidecar_id.clone(),
            endpoint: request.sidecar_endpoint,
            services: services.collect(),
            pod_name: request.pod_name,
            namespace: request.namespace,
            lease_ms: SIDECAR_LEASE_MS,
        };

        let response = self.register(command, sender).await?;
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

        self.admit(&request.sidecar_id, index, sender).await?;
        Ok(Response::new(RegisterSidecarResponse {
            success: true,
            error: String::new(),
            registration_id: revision.to_string(),
            initial_assignments: self.first_assignments(&request.sidecar_id, call).await?,
        }))
    }

    async fn heartbeat(
        &self,
        request: Request<SidecarHeartbeatRequest>,
    ) -> Result<Response<HeartbeatResponse>, Status> {
        let sender = &self.calls.sender(&request)?;
        let mut call = call_of(&request);
        let request = request.into_inner();
        self.calls.level3(sender.deadline).await?;
        self.until_able_to_answer(sender.deadline).await?;

        let sidecar_id = request.sidecar_id;
        let before = self.last_heard(&sidecar_id).await;

        // Comparing with the state first would make the applier copy parts of it for each heartbeat.
        let named = request.service_health.into_iter().filter(|said| !said.service_name.is_empty());
        let health = named.map(|said| {
            let now = if said.healthy { Health::Healthy } else { Health::Unhealthy };
            (said.service_name, now.as_str().to_owned())
        });
        let clock = SystemTime::now().duration_since(UNIX_EPOCH);
        let timestamp = clock.map_or(0, |since| since.as_secs());
        let command = RouterCommand::UpdateSidecarHeartbeat {
            sidecar_id: sidecar_id.clone(),
            timestamp,
            health: health.collect(),
        };

        let response = self.calls.respond(command, sender).await?;
        let index = response.index;
        let Ok(CommandOutput::Heartbeat { assignments_revision, expires_at_ms }) = response.into_result() else {
            return Ok(Response::new(HeartbeatResponse::default()));
        };

        let mut state = self.state_for(&sidecar_id, index, assignments_revision, sender.deadline).await?;
        if before.is_some_and(|(_, heard)| heard != Heard::Lately) {
            state = Box::pin(self.after_return(state, &sidecar_id, sender.deadline)).await;
        }
        let Some(sidecar) = state.sidecars.get(sidecar_id.as_str()) else {
            return Ok(Response::new(HeartbeatResponse::default()));
        };

        let claim = self.check_endpoint(&state, sidecar, timestamp);
        call.previous_expiry_ms = before.and_then(|(expiry_ms, _)| expiry_ms);
        call.expiry_ms = expires_at_ms;
        // The call can still be cancelled during a claim.
        call.waits &= claim.is_none();
        let commands = self.commands(&state, sidecar, call);
        drop(state);

        if let Some(claim) = claim {
            // If this fails, the next heartbeat tries again.
            let _ = Box::pin(self.calls.respond(claim, sender)).await;
        }
        Ok(Response::new(HeartbeatResponse { acknowledged: true, commands }))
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
        earlier.extend(state.view.assignments(&sidecar).map(|table| String::from(&table.pipeline_id)));
        let mut watcher = Watcher { earlier, told: HashMap::new(), sidecar };
        let events = self.calls.watch(prefixes, move |state, keys| watcher.events(state, keys));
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
            let empty = PipelineAssignment { pipeline_id, ..PipelineAssignment::default() };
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
        let mut watcher =
            Watcher { sidecar: "a".into(), earlier: ["old".into(), "p".into()].into(), told: HashMap::new() };
        let mut told = |command| -> Vec<_> {
            replica.apply(command);
            let twice = ["/assignments/a/p"; 2].map(String::from);
            let events = watcher.events(replica.state(), &twice);
            events.iter().map(|event| event.event_type()).collect()
        };
        let assign = |stage| RouterCommand::assign_pipeline("p", "a", [stage]);
        assert_eq!(told(assign("mask")), [EventType::Revoked, EventType::Assigned]);
        assert_eq!(told(assign("sort")), [EventType::Updated]);
        assert_eq!(told(RouterCommand::Noop), []);
        assert_eq!(told(RouterCommand::revoke_pipeline("p", "a")), [EventType::Revoked]);
    }
}
