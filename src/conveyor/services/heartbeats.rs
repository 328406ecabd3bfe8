//! The streams on which services renew their leases and hear of their partitions.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};
use tracing::Instrument;

use super::calls::{AHEAD, Calls, refused};
use super::convert::{duration, health};
use crate::concurrency::lock;
use crate::conveyor::api::propose::Sender;
use crate::conveyor::told::Told;
use crate::conveyor::watched::Watched;
use crate::grpc::deadline::Deadline;
use crate::grpc::server::overload::Flow;
use crate::grpc::server::overload::turns::Class;
use crate::grpc::server::tonic_errors::with_details;
use crate::node::{RaftNode, ReadConsistency};
use crate::proto::conveyor_etl::registry::router_command::Command;
use crate::proto::conveyor_etl::registry::{HeartbeatRequest, HeartbeatResponse, RouterCommand as ServiceCommand};
use crate::router::limits::DEFAULT_LEASE_MS;
use crate::router::{CommandOutput, Health, Outcome, Rejection, RouterCommand, StateKey};
use crate::types::LogIndex;

/// The streams of this node, by the services that they renew. They share one watch, since there are thousands.
#[derive(Debug, Default)]
pub(super) struct Listeners(Mutex<HashMap<String, Vec<Arc<Notify>>>>);

impl Listeners {
    fn remove(&self, service: &str, stream: &Arc<Notify>) {
        let mut listeners = lock(&self.0);
        if let Some(streams) = listeners.get_mut(service) {
            streams.retain(|other| !Arc::ptr_eq(other, stream));
            if streams.is_empty() {
                listeners.remove(service);
            }
        }
    }
}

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
            let revoked = state.coordination.revocations.get(&*group).into_iter().flat_map(|all| all.keys());
            let owners = revoked.filter_map(|partition| state.partition_owner(&group, *partition));
            let streams = owners.filter_map(|owner| listeners.get(&**owner)).flatten();
            streams.for_each(|stream| stream.notify_one());
        }
    }
}

/// Keeps streams that send heartbeats without a pause from taking an overloaded edge.
struct Pace {
    flow: Option<Flow>,
    last: Option<Instant>,
}

impl Pace {
    /// A heartbeat after such a pause needs no turn.
    const PAUSE: Duration = Duration::from_secs(1);

    async fn admit(&mut self) {
        let is_early = |last: Instant| last.elapsed() < Self::PAUSE;
        if let Some(flow) = &mut self.flow
            && self.last.is_some_and(is_early)
        {
            flow.take_turn().await;
        }
        self.last = Some(Instant::now());
    }
}

pub(super) struct HeartbeatStream {
    calls: Calls,
    /// With the deadline of the present heartbeat.
    sender: Sender,
    listeners: Arc<Listeners>,
    revoked: Arc<Notify>,
    /// The services whose leases it has renewed.
    services: HashMap<String, Told>,
    /// The index of the last renewal.
    renewed: LogIndex,
}

impl HeartbeatStream {
    pub(super) fn new(calls: Calls, sender: Sender, listeners: Arc<Listeners>) -> Self {
        Self { calls, sender, listeners, revoked: Arc::default(), services: HashMap::new(), renewed: 0 }
    }

    /// Answers each heartbeat, and sends revocations in between, until the stream ends.
    pub(super) fn start(
        mut self,
        mut requests: Streaming<HeartbeatRequest>,
    ) -> ReceiverStream<Result<HeartbeatResponse, Status>> {
        let (send, receive) = mpsc::channel(AHEAD);
        let overload = self.calls.overload.clone();
        let mut pace = Pace { flow: overload.as_ref().map(|overload| Flow::new(overload, Class::Urgent)), last: None };

        let answering = async move {
            let mut end = pin!(self.calls.streams_end());
            // A heartbeat that arrived before the last commands were sent, and so says nothing of them.
            let mut early = None;
            let mut has_unmarked = false;
            loop {
                let next = async {
                    match early.take() {
                        Some(request) => request,
                        None => requests.message().await,
                    }
                };
                let answers = tokio::select! {
                    status = &mut end => vec![Err(status)],
                    () = self.revoked.notified() => self.revocations().await,
                    request = next => match request {
                        Ok(Some(request)) => tokio::select! {
                            biased;
                            () = pace.admit() => vec![self.heartbeat(request).await],
                            // An edge that was dropped gives no turns.
                            status = &mut end => vec![Err(status)],
                        },
                        Ok(None) => return,
                        Err(status) => vec![Err(with_details(status))],
                    },
                };

                has_unmarked |= answers.iter().flatten().any(|answer| !answer.commands.is_empty());
                if has_unmarked && early.is_none() {
                    tokio::select! {
                        biased;
                        request = requests.message() => early = Some(request),
                        () = std::future::ready(()) => {
                            self.services.values_mut().for_each(Told::mark_sent);
                            has_unmarked = false;
                        }
                    }
                }

                for answer in answers {
                    let failed = answer.is_err();
                    if send.send(answer).await.is_err() || failed {
                        return;
                    }
                }
            }
        };

        match overload {
            Some(overload) => overload.spawn(answering),
            None => _ = tokio::spawn(answering.in_current_span()),
        }
        ReceiverStream::new(receive)
    }

    fn listen(&mut self, service: &str) -> &mut Told {
        if !self.services.contains_key(service) {
            self.services.insert(service.to_owned(), Told::default());
            let mut listeners = lock(&self.listeners.0);
            listeners.entry(service.to_owned()).or_default().push(Arc::clone(&self.revoked));
        }
        self.services.get_mut(service).expect("inserted above")
    }

    /// The messages that no heartbeat has asked for.
    async fn revocations(&mut self) -> Vec<Result<HeartbeatResponse, Status>> {
        let state = self.calls.node.state().await;
        if state.index() < self.renewed {
            // A follower that lags would take back what the last answer said.
            return Vec::new();
        }
        let messages = self.services.iter_mut().filter_map(|(id, told)| {
            let service = state.services.get(id.as_str()).filter(|_| told.is_registered(&state, id))?;
            let commands = told.changes(&state, id);
            (!commands.is_empty()).then(|| answer(Some(state.lease_of(service).lease_ms), commands))
        });
        messages.map(Ok).collect()
    }

    /// The command for a heartbeat, or `None` if its registration is known to have ended.
    async fn renewal(
        &self,
        id: &str,
        health: Option<Health>,
        deadline: Deadline,
    ) -> Result<Option<RouterCommand>, Status> {
        let calls = &self.calls;
        let told = &self.services[id];
        let health = health.map(|health| health.as_str().to_owned());
        if calls.level3(deadline).await? {
            return Ok(Some(told.renewal(id, health)));
        }

        // The command of level 2 names no registration. The local state may not have a new one yet.
        if told.registration.is_some() && !told.is_registered(&*calls.node.state().await, id) {
            let state = calls.read_as(ReadConsistency::Linearizable, deadline).await?;
            if !told.is_registered(&state.view, id) {
                return Ok(None);
            }
        }

        calls.await_level2(deadline).await?;
        Ok(Some(RouterCommand::RenewService { service_id: id.to_owned(), health }))
    }

    /// The answer to a caller without a registration, which the stream then forgets.
    async fn unacknowledged(&mut self, id: &str) -> HeartbeatResponse {
        self.listeners.remove(id, &self.revoked);
        let told = self.services.remove(id).unwrap_or_default();
        answer(None, told.end(&*self.calls.node.state().await))
    }

    /// Answers one heartbeat.
    async fn heartbeat(&mut self, request: HeartbeatRequest) -> Result<HeartbeatResponse, Status> {
        let deadline = Deadline::default();
        self.sender.deadline = deadline;
        let id = request.service_id.as_str();
        let said = request.health.map(|said| health(said.status()));
        let said = said.filter(|said| *said != Health::Unknown);

        // Before the state is read, so that no revocation falls between the two.
        self.listen(id).set_registration(id, request.registration_id);
        let Some(renew) = self.renewal(id, said, deadline).await? else {
            return Ok(self.unacknowledged(id).await);
        };

        let response = self.calls.respond(renew, &self.sender).await?;
        self.renewed = response.index;
        if let Outcome::Applied(CommandOutput::ServiceRenewed { lease_ms, groups, revision }) = &response.outcome
            && self.services[id].knows(groups, *revision)
        {
            // Nothing has changed, and a view of the state would make the applier copy.
            return Ok(answer(Some(*lease_ms), Vec::new()));
        }

        let state = self.calls.read_at(response.index, deadline).await?;
        let lease_ms = match response.into_result() {
            Ok(CommandOutput::ServiceRenewed { lease_ms, .. }) => lease_ms,
            Ok(_) => DEFAULT_LEASE_MS,
            Err(Rejection::NotFound { .. }) => return Ok(self.unacknowledged(id).await),
            Err(rejection) => return Err(refused(&rejection)),
        };

        Ok(answer(Some(lease_ms), self.listen(id).changes(&state.view, id)))
    }
}

/// A heartbeat is acknowledged if it has renewed a lease.
fn answer(lease_ms: Option<u32>, commands: Vec<Command>) -> HeartbeatResponse {
    let commands = commands.into_iter().map(|command| ServiceCommand { command: Some(command) });
    HeartbeatResponse {
        acknowledged: lease_ms.is_some(),
        next_heartbeat_deadline: lease_ms.map(duration),
        commands: commands.collect(),
    }
}

impl Drop for HeartbeatStream {
    fn drop(&mut self) {
        for service in self.services.keys() {
            self.listeners.remove(service, &self.revoked);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::grpc::server::overload::Overload;

    #[tokio::test(start_paused = true)]
    async fn only_a_heartbeat_without_a_pause_at_an_overloaded_edge_waits_for_a_turn() {
        let overload = Overload::for_tests();
        let new_stream = || Pace { flow: Some(Flow::new(&overload, Class::Urgent)), last: None };
        let passes = |pace: &mut Pace| pace.admit().now_or_never().is_some();
        let mut pace = new_stream();
        assert!((0..100).all(|_| passes(&mut pace)));

        overload.make_late();
        assert!(passes(&mut new_stream()));
        tokio::time::advance(Pace::PAUSE).await;
        assert!(passes(&mut pace));
        assert!(!passes(&mut pace));

        tokio::spawn(Arc::clone(&overload).run());
        let turn = tokio::time::timeout(Duration::from_millis(100), pace.admit());
        turn.await.expect("it gets its turn during the overload");
    }
}
