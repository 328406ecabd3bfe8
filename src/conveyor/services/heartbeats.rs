//! The streams on which services renew their leases and hear of their partitions.

use std::collections::{BTreeSet, HashMap};
use std::pin::pin;
use std::sync::{Arc, Mutex};

use tokio::sync::{Notify, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::calls::{AHEAD, Calls, refused};
use super::convert::{duration, health};
use crate::concurrency::lock;
use crate::conveyor::partitions::held;
use crate::conveyor::watched::Watched;
use crate::grpc::deadline::Deadline;
use crate::node::RaftNode;
use crate::proto::conveyor_etl::registry::router_command::Command;
use crate::proto::conveyor_etl::registry::{
    AssignPartitions, HeartbeatRequest, HeartbeatResponse, RevokePartitions,
    RouterCommand as ServiceCommand,
};
use crate::router::limits::DEFAULT_LEASE_MS;
use crate::router::{
    CommandOutput, Health, Id, Outcome, Rejection, RouterCommand, RouterState, StateKey,
};
use crate::types::LogIndex;

/// The streams of this node, by the services that they renew. They share one watch, since there are thousands.
#[derive(Debug, Default)]
pub(super) struct Listeners(Mutex<HashMap<String, Vec<Arc<Notify>>>>);

/// Wakes the streams of the services whose partitions are revoked, until the node stops.
pub(super) async fn wake_owners(node: RaftNode, listeners: Arc<Listeners>) {
    let Ok(mut watched) = Watched::new(node.clone(), vec!["/groups/".to_owned()]) else {
        return;
    };
    // After the watch, and dropped before it: a caller's watch is never taken for this one.
    let _own = node.own_watch();
    while let Some(keys) = watched.next().await {
        if lock(&listeners.0).is_empty() {
            continue;
        }
        let state = node.state().await;
        let listeners = lock(&listeners.0);
        for key in &keys {
            let Some(StateKey::Group(group)) = StateKey::parse(key) else {
                continue;
            };
            let revoked = state.level2.revocations.get(&*group).into_iter();
            let revoked = revoked.flat_map(|all| all.keys());
            let owners = revoked.filter_map(|partition| state.partition_owner(&group, *partition));
            let streams = owners.filter_map(|owner| listeners.get(&**owner)).flatten();
            streams.for_each(|stream| stream.notify_one());
        }
    }
}

pub(super) struct HeartbeatStream {
    calls: Calls,
    listeners: Arc<Listeners>,
    revoked: Arc<Notify>,
    /// The services whose leases it has renewed.
    services: BTreeSet<String>,
    told: Told,
}

impl HeartbeatStream {
    pub(super) fn new(calls: Calls, listeners: Arc<Listeners>) -> Self {
        Self {
            calls,
            listeners,
            revoked: Arc::default(),
            services: BTreeSet::new(),
            told: Told::new(),
        }
    }

    /// Answers each heartbeat, and sends revocations in between, until the stream ends.
    pub(super) fn start(
        mut self,
        mut requests: Streaming<HeartbeatRequest>,
    ) -> ReceiverStream<Result<HeartbeatResponse, Status>> {
        let (send, receive) = mpsc::channel(AHEAD);
        tokio::spawn(async move {
            let mut end = pin!(self.calls.streams_end());
            loop {
                let answers = tokio::select! {
                    status = &mut end => vec![Err(status)],
                    () = self.revoked.notified() => self.revocations().await,
                    request = requests.message() => match request {
                        Ok(Some(request)) => vec![self.heartbeat(request).await],
                        // The caller is gone.
                        Ok(None) | Err(_) => return,
                    },
                };
                for answer in answers {
                    let failed = answer.is_err();
                    if send.send(answer).await.is_err() || failed {
                        return;
                    }
                }
            }
        });
        ReceiverStream::new(receive)
    }

    fn listen(&mut self, service: &str) {
        if !self.services.contains(service) {
            self.services.insert(service.to_owned());
            let mut listeners = lock(&self.listeners.0);
            let streams = listeners.entry(service.to_owned()).or_default();
            streams.push(Arc::clone(&self.revoked));
        }
    }

    /// The messages that no heartbeat has asked for.
    async fn revocations(&mut self) -> Vec<Result<HeartbeatResponse, Status>> {
        let state = self.calls.node.state().await;
        let messages = self.services.iter().filter_map(|id| {
            let service = state.services.get(id.as_str())?;
            let commands = changed_partitions(&state, id, &mut self.told);
            (!commands.is_empty()).then(|| acknowledged(state.lease_of(service).lease_ms, commands))
        });
        messages.map(Ok).collect()
    }

    /// Answers one heartbeat.
    async fn heartbeat(&mut self, request: HeartbeatRequest) -> Result<HeartbeatResponse, Status> {
        let deadline = Deadline::default();
        let service_id = request.service_id;
        let said = request.health.map(|said| health(said.status()));
        let said = said.filter(|said| *said != Health::Unknown);
        let renew = match self.calls.level2(deadline).await? {
            true => RouterCommand::RenewService {
                service_id: service_id.clone(),
                health: said.map(|said| said.as_str().to_owned()),
            },
            false => RouterCommand::RenewLease {
                service_id: service_id.clone(),
            },
        };
        let response = self.calls.respond(renew, deadline).await?;
        if matches!(response.outcome, Outcome::Applied(_)) {
            // Before the state is read, so that no revocation falls between the two.
            self.listen(&service_id);
        }
        if let Outcome::Applied(CommandOutput::ServiceRenewed {
            lease_ms,
            groups,
            revision,
        }) = &response.outcome
            && is_told(self.told.get(&service_id), groups, *revision)
        {
            // Nothing has changed, and a view of the state would make the applier copy.
            return Ok(acknowledged(*lease_ms, Vec::new()));
        }
        let state = self.calls.read_at(response.index, deadline).await?;
        let commands = changed_partitions(&state.view, &service_id, &mut self.told);
        let lease_ms = match response.into_result() {
            Ok(CommandOutput::ServiceRenewed { lease_ms, .. }) => {
                return Ok(acknowledged(lease_ms, commands));
            }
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
        let known = state
            .view
            .services
            .get(service_id.as_str())
            .map(|service| service.health);
        if let Some(said) = said.filter(|said| Some(*said) != known) {
            let update = RouterCommand::UpdateServiceHealth {
                service_id: service_id.clone(),
                health: said.as_str().to_owned(),
            };
            // It may have been removed since; the next heartbeat tells.
            let _ = self.calls.propose(update, deadline).await?;
        }
        Ok(acknowledged(lease_ms, commands))
    }
}

fn acknowledged(lease_ms: u32, commands: Vec<ServiceCommand>) -> HeartbeatResponse {
    HeartbeatResponse {
        acknowledged: true,
        next_heartbeat_deadline: Some(duration(lease_ms)),
        commands,
    }
}

impl Drop for HeartbeatStream {
    fn drop(&mut self) {
        let mut listeners = lock(&self.listeners.0);
        for service in &self.services {
            if let Some(streams) = listeners.get_mut(service) {
                streams.retain(|it| !Arc::ptr_eq(it, &self.revoked));
                if streams.is_empty() {
                    listeners.remove(service);
                }
            }
        }
    }
}

/// The partitions that one stream of heartbeats was told of, by service and group.
type Told = HashMap<String, ToldGroups>;
/// The revision of each group of a service, and the service's partitions in it.
type ToldGroups = HashMap<Id, (LogIndex, Vec<u32>)>;

/// Whether a service knows exactly these groups, up to their last change at `revision`.
fn is_told(told: Option<&ToldGroups>, groups: &[Id], revision: LogIndex) -> bool {
    let Some(told) = told else {
        return groups.is_empty();
    };
    told.len() == groups.len()
        && groups.iter().all(|group| told.contains_key(group))
        && told.values().map(|(revision, _)| *revision).max() == Some(revision)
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
        let own = held(state, group, service);
        let known = before.remove(&group.group_id).map(|(_, known)| known);
        if known.as_ref() != Some(&own) {
            // On a new stream the service may still hold any partition.
            let mut lost = known.unwrap_or_else(|| group.owners.keys().copied().collect());
            lost.retain(|partition| own.binary_search(partition).is_err());
            commands.extend(revoke(&group.group_id, lost));
            commands.push(Command::Assign(AssignPartitions {
                group_id: (&group.group_id).into(),
                partitions: own.clone(),
                generation: group.generation,
            }));
        }
        let now = told.entry(service.to_owned()).or_default();
        now.insert(group.group_id.clone(), (group.revision, own));
    }
    commands.extend(
        before
            .into_iter()
            .filter_map(|(left, (_, known))| revoke(&left, known)),
    );
    let commands = commands.into_iter();
    commands
        .map(|command| ServiceCommand {
            command: Some(command),
        })
        .collect()
}
