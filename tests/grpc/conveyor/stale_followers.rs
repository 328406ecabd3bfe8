//! Calls at a follower whose leader falls silent, or that receives no entries.

use std::assert_matches;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use conveyor_raft::core::Message;
use conveyor_raft::network::{EventSink, NetworkEvent};
use conveyor_raft::proto::ProposeRequest;
use conveyor_raft::proto::conveyor_etl::registry::router_command::Command;
use conveyor_raft::proto::conveyor_etl::registry::service_registry_client::ServiceRegistryClient;
use conveyor_raft::proto::conveyor_etl::registry::{HeartbeatRequest, HeartbeatResponse};
use conveyor_raft::proto::conveyor_etl::router::router_admin_client::RouterAdminClient;
use conveyor_raft::proto::conveyor_etl::sidecar::SidecarHeartbeatRequest;
use conveyor_raft::proto::conveyor_etl::sidecar::sidecar_coordinator_client::SidecarCoordinatorClient;
use conveyor_raft::proto::router_client::RouterClient;
use conveyor_raft::quic::ClientRole;
use conveyor_raft::{NodeId, RouterCommand, RouterStateMachine};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Request};

use super::services::{join, pipeline, register, sidecar};
use crate::common::clusters::{self, Places, patient, until};
use crate::common::rest::watched;
use crate::common::three::{Three, cluster};
use crate::common::waiting_guard;

/// Keeps the events that a node is not to see, while its connections stay up.
struct Fault {
    node: NodeId,
    hides: fn(&NetworkEvent) -> bool,
    hidden: Vec<NetworkEvent>,
}

#[derive(Clone, Default)]
struct Faults(Arc<Mutex<Option<Fault>>>);

impl Faults {
    fn hide(&self, node: NodeId, hides: fn(&NetworkEvent) -> bool) {
        let hidden = Vec::new();
        *self.0.lock().expect("no panic") = Some(Fault { node, hides, hidden });
    }

    fn heal(&self) {
        self.0.lock().expect("no panic").take();
    }

    fn before(self, node: NodeId, sink: EventSink) -> EventSink {
        Arc::new(move |events| {
            if let Some(fault) = &mut *self.0.lock().expect("no panic")
                && fault.node == node
            {
                (fault.hidden).extend(events.extract_if(.., |event| (fault.hides)(event)));
            }
            sink(events);
        })
    }
}

fn is_append(event: &NetworkEvent) -> bool {
    matches!(event, NetworkEvent::Message { message: Message::Append(_), .. })
}

async fn start() -> (Three, Faults) {
    let (places, faults, mut nodes) = (Places::new(3), Faults::default(), Vec::new());
    for id in 1..=3 {
        let faults = faults.clone();
        let bind = move |options, sink| {
            let transport = clusters::bind(options, faults.before(id, sink))?;
            let (address, observer) = (transport.local_addr(), transport.observer());
            Ok((transport, address, observer))
        };
        let builder = clusters::builder(patient(id));
        let node = builder.start_over(RouterStateMachine::new(), cluster(&places, id), bind);
        nodes.push(watched(node.await.expect("starts")));
    }
    (Three { nodes, places }, faults)
}

#[tokio::test]
async fn a_join_that_a_silent_leader_holds_is_repeated_at_the_next_one() {
    let _guard = waiting_guard();
    let (three, faults) = start().await;
    let followers = three.followers().await;
    let (edge, channel) = three.edge_of(followers[0], ClientRole::Writer).await;
    // A leader without an edge assigns no partitions, for which the join waits.
    let (other, _) = three.edge_of(followers[1], ClientRole::Writer).await;
    let mut registry = ServiceRegistryClient::new(channel);
    register(&mut registry, "a").await;
    faults.hide(three.settle().await.id(), |_| true);
    let mut request = Request::new(join("a"));
    request.set_timeout(Duration::from_secs(60));
    registry.join_group(request).await.expect("joined");
    faults.heal();
    other.shutdown().await;
    edge.shutdown().await;
    three.stop().await;
}

#[tokio::test]
async fn a_follower_without_entries_passes_heartbeats_on_and_says_why_it_has_no_tables() {
    let _guard = waiting_guard();
    let (three, faults) = start().await;
    let follower = three.followers().await[0];
    let (edge, channel) = three.edge_of(follower, ClientRole::Writer).await;
    let mut sidecars = SidecarCoordinatorClient::new(channel.clone());
    sidecars.register_sidecar(sidecar("a", &[])).await.expect("registered");
    faults.hide(follower.id(), is_append);
    let heartbeat =
        RouterCommand::UpdateSidecarHeartbeat { sidecar_id: "a".to_owned(), timestamp: 1, health: Default::default() };
    let heartbeat = ProposeRequest { command: Some(heartbeat.into()), forward: true, ..ProposeRequest::default() };
    RouterClient::new(channel).propose(heartbeat).await.expect("the leader's answer");
    let late = sidecars.register_sidecar(sidecar("a", &[])).await;
    let late = late.expect_err("its answer would carry tables");
    assert_eq!(late.code(), Code::DeadlineExceeded, "{late}");
    assert!(late.message().contains("behind the leader"), "{late}");
    faults.heal();
    edge.shutdown().await;
    three.stop().await;
}

#[tokio::test]
async fn heartbeats_that_a_follower_cannot_answer_do_not_confirm_a_table() {
    let _guard = waiting_guard();
    let (three, faults) = start().await;
    let (leader, follower) = (three.settle().await, three.followers().await[0]);
    let (edge, channel) = three.edge_of(follower, ClientRole::Writer).await;
    let mut sidecars = SidecarCoordinatorClient::new(channel);
    sidecars.register_sidecar(sidecar("a", &["mask"])).await.expect("registered");
    faults.hide(follower.id(), is_append);
    let assign = RouterCommand::assign_pipeline("p", "a", ["mask"]);
    leader.propose(assign).await.expect("applied");
    let mut leases = Vec::new();
    // The first has time to reach the leader, whose response shows the follower what it lacks.
    for millis in [4000, 200, 200] {
        let mut request =
            Request::new(SidecarHeartbeatRequest { sidecar_id: "a".to_owned(), ..SidecarHeartbeatRequest::default() });
        request.set_timeout(Duration::from_millis(millis));
        sidecars.heartbeat(request).await.expect_err("it lacks the table");
        leases.push(leader.state().await.sidecars["a"].lease);
    }
    assert_eq!(leases, [leases[0]; 3]);
    faults.heal();
    edge.shutdown().await;
    three.stop().await;
}

/// The answer to a service's heartbeat has every revocation that precedes it in the log. A second heartbeat that was
/// already waiting says nothing of that answer, and so releases nothing.
#[tokio::test]
async fn a_revocation_told_by_a_lagging_follower_is_released_by_a_later_heartbeat() {
    let _guard = waiting_guard();
    let (three, faults) = start().await;
    let (leader, follower) = (three.settle().await, three.followers().await[0]);
    let (first, at_leader) = three.edge_of(leader, ClientRole::Writer).await;
    let (second, at_follower) = three.edge_of(follower, ClientRole::Writer).await;
    let mut admin = RouterAdminClient::new(at_leader.clone());
    admin.create_pipeline(pipeline("flow", &["mask"])).await.expect("created");
    let [mut at_leader, mut at_follower] = [at_leader, at_follower].map(ServiceRegistryClient::new);
    register(&mut at_follower, "a").await;
    at_follower.join_group(join("a")).await.expect("joined");
    register(&mut at_leader, "b").await;

    let (beats, stream) = tokio::sync::mpsc::unbounded_channel();
    let answers = at_follower.heartbeat(UnboundedReceiverStream::new(stream)).await;
    let mut answers = answers.expect("a stream").into_inner();
    let mut answer = async || answers.message().await.expect("an answer").expect("one");
    let beat = || {
        let request = HeartbeatRequest { service_id: "a".to_owned(), ..HeartbeatRequest::default() };
        beats.send(request).expect("open");
    };
    beat();
    answer().await;

    faults.hide(follower.id(), is_append);
    at_leader.join_group(join("b")).await.expect("joined");
    let lease = || leader.applied().view.services["a"].lease;
    let before = lease();
    beat();
    beat();
    until("the renewal", || lease() != before).await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    faults.heal();
    // The next entry shows the follower what it lacks.
    leader.propose(RouterCommand::Noop).await.expect("applied");
    let HeartbeatResponse { commands, .. } = answer().await;
    let told = commands.first().and_then(|first| first.command.as_ref());
    assert_matches!(told, Some(Command::Revoke(_)), "{commands:?}");

    answer().await;
    tokio::time::sleep(Duration::from_millis(600)).await;
    let has_moved = || !leader.applied().view.groups["g"].members["b"].is_empty();
    assert!(!has_moved(), "the early heartbeat released the partitions");
    beat();
    until("the move", has_moved).await;
    drop((beats, answers));
    second.shutdown().await;
    first.shutdown().await;
    three.stop().await;
}
