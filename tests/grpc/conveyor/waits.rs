//! How long the calls of Conveyor's programs wait, since those repeat none.

use std::time::{Duration, Instant};

use conveyor_raft::proto::conveyor_etl::checkpoint::SaveCheckpointRequest;
use conveyor_raft::proto::conveyor_etl::checkpoint::checkpoint_service_client::CheckpointServiceClient;
use conveyor_raft::proto::conveyor_etl::router::router_admin_client::RouterAdminClient;
use conveyor_raft::proto::conveyor_etl::sidecar::sidecar_coordinator_client::SidecarCoordinatorClient;
use conveyor_raft::quic::ClientRole;
use conveyor_raft::{RaftNode, RouterStateMachine};
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Request, Status};

use super::services::{pipeline, sidecar};
use crate::common::clusters::{Places, config};
use crate::common::rest::watched;
use crate::common::three::{cluster, edge_of};
use crate::common::waiting_guard;
use crate::support::One;

/// The node's refusal of a registration, which comes well within a minute.
async fn refused(channel: &Channel, has_a_minute: bool) -> Status {
    let mut request = Request::new(sidecar("a", &["mask"]));
    if has_a_minute {
        request.set_timeout(Duration::from_secs(60));
    }
    let mut sidecars = SidecarCoordinatorClient::new(channel.clone());
    let answer = timeout(Duration::from_secs(30), sidecars.register_sidecar(request)).await;
    let status = answer.expect("in time").expect_err("refused");
    assert!(!status.details().is_empty(), "cut off: {status:?}");
    status
}

#[tokio::test]
async fn a_command_waits_for_a_leader_until_its_deadline_or_a_shutdown() {
    let _guard = waiting_guard();
    let places = Places::new(3);
    let node = RaftNode::new(config(1), RouterStateMachine::new(), cluster(&places, 1)).await;
    let node = watched(node.expect("starts"));
    let (edge, channel) = edge_of(&places.certs, &node, ClientRole::Writer).await;
    tokio::join!(refused(&channel, true), async {
        let begun = Instant::now();
        refused(&channel, false).await;
        assert!(begun.elapsed() > Duration::from_secs(4), "5 s by default");
        edge.shutdown().await;
    });
    let (edge, channel) = edge_of(&places.certs, &node, ClientRole::Writer).await;
    node.shutdown().await;
    refused(&channel, true).await;
    edge.shutdown().await;
}

/// The command could otherwise replace a newer checkpoint that its caller has saved at another node.
#[tokio::test]
async fn a_large_command_stops_waiting_for_a_leader_when_it_is_cancelled() {
    let _guard = waiting_guard();
    let places = Places::new(2);
    let start = async |id| {
        let node = RaftNode::new(config(id), RouterStateMachine::new(), cluster(&places, id));
        watched(node.await.expect("starts"))
    };
    let node = start(1).await;
    let (edge, channel) = edge_of(&places.certs, &node, ClientRole::Writer).await;
    let save = async |service: &str| {
        let mut request = Request::new(SaveCheckpointRequest {
            service_id: service.to_owned(),
            checkpoint_id: "c".to_owned(),
            data: vec![7; 100_000],
            ..SaveCheckpointRequest::default()
        });
        request.set_timeout(Duration::from_secs(60));
        let mut checkpoints = CheckpointServiceClient::new(channel.clone());
        checkpoints.save_checkpoint(request).await
    };
    // A call without a service is refused at once, which shows that the edge has read what was sent before it.
    let settle = async || {
        for _ in 0..3 {
            save("").await.expect_err("invalid");
        }
    };
    tokio::select! {
        biased;
        saved = save("cancelled") => panic!("there is no leader: {saved:?}"),
        () = settle() => {}
    }
    settle().await;
    let (saved, other) = tokio::join!(save("kept"), start(2));
    saved.and(save("kept").await).expect("saved");
    let state = node.state().await;
    let services = state.checkpoints.service_checkpoints.keys();
    assert_eq!(Vec::from_iter(services.map(ToString::to_string)), ["kept"]);
    edge.shutdown().await;
    node.shutdown().await;
    other.shutdown().await;
}

#[tokio::test]
async fn a_registration_waits_a_moment_for_its_first_assignments() {
    let one = One::start().await;
    let channel = one.channel(ClientRole::Writer).await;
    let mut sidecars = SidecarCoordinatorClient::new(channel.clone());
    let mut pipelines = RouterAdminClient::new(channel);
    // The first has nothing to run. On a busy machine the leader may be too late for some of the others.
    for nth in 0.. {
        let id = format!("s{nth}");
        if nth > 0 {
            let created = pipelines.create_pipeline(pipeline(&id, &[&id])).await;
            assert!(created.expect("created").get_ref().success);
        }
        let begun = Instant::now();
        let answer = sidecars.register_sidecar(sidecar(&id, &[&id])).await;
        if let [first] = &answer.expect("registered").get_ref().initial_assignments[..] {
            assert_eq!(first.pipeline_id, id);
            break;
        }
        assert!(begun.elapsed() >= Duration::from_millis(250) && nth < 40);
    }
    one.stop().await;
}
