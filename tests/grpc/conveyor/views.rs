//! A fleet's frequent calls hold no view of the state, since the applier would then copy whatever it changes.

use std::pin::pin;
use std::sync::Arc;

use conveyor_raft::RaftNode;
use conveyor_raft::proto::conveyor_etl::checkpoint::CommitGroupOffsetRequest;
use conveyor_raft::proto::conveyor_etl::checkpoint::checkpoint_service_client::CheckpointServiceClient;
use conveyor_raft::proto::conveyor_etl::registry::HeartbeatRequest;
use conveyor_raft::proto::conveyor_etl::registry::service_registry_client::ServiceRegistryClient;
use conveyor_raft::proto::conveyor_etl::router::router_admin_client::RouterAdminClient;
use conveyor_raft::quic::ClientRole;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::services::{join, pipeline, register};
use crate::support::One;

/// Whether a call mostly holds a view while it waits. The scheduler holds one now and then.
async fn holds_a_view(node: &RaftNode, mut call: impl AsyncFnMut()) -> bool {
    let mut holding_calls = 0;
    for _ in 0..50 {
        // The call would get this view too. The node and this test hold it, and so does the state machine.
        let ours = node.applied();
        let mut is_held = false;
        let mut running = pin!(call());
        loop {
            tokio::select! {
                biased;
                () = &mut running => break,
                () = tokio::task::yield_now() => {}
            }
            is_held |= Arc::strong_count(&ours) > 2 || Arc::strong_count(&ours.view) > 2;
        }
        holding_calls += u32::from(is_held);
    }
    holding_calls > 25
}

#[tokio::test]
async fn group_offsets_and_renewals_hold_no_view() {
    let one = One::start().await;
    let channel = one.channel(ClientRole::Writer).await;
    let mut registry = ServiceRegistryClient::new(channel.clone());
    let mut checkpoints = CheckpointServiceClient::new(channel.clone());
    let mut pipelines = RouterAdminClient::new(channel);
    let created = pipelines.create_pipeline(pipeline("flow", &["mask"])).await;
    assert!(created.expect("created").get_ref().success);
    register(&mut registry, "m1").await;
    registry.join_group(join("m1")).await.expect("joined");

    let mut request = CommitGroupOffsetRequest {
        group_id: "g".to_owned(),
        source_id: "orders".to_owned(),
        ..CommitGroupOffsetRequest::default()
    };
    let mut commit = async || {
        request.offset += 1;
        let done = checkpoints.commit_group_offset(request.clone()).await;
        assert!(done.expect("committed").get_ref().success);
    };
    assert!(!holds_a_view(&one.node, &mut commit).await);
    let hold_and_commit = async || {
        let _held = one.node.applied();
        commit().await;
    };
    assert!(holds_a_view(&one.node, hold_and_commit).await);

    let (beats, stream) = mpsc::channel(1);
    let answers = registry.heartbeat(ReceiverStream::new(stream)).await;
    let mut answers = answers.expect("a stream").into_inner();
    let renew = async || {
        let beat = HeartbeatRequest { service_id: "m1".to_owned(), ..HeartbeatRequest::default() };
        beats.send(beat).await.expect("open");
        let answer = answers.message().await.expect("an answer");
        assert!(answer.expect("one").acknowledged);
    };
    assert!(!holds_a_view(&one.node, renew).await);
    drop((beats, answers));
    one.stop().await;
}
