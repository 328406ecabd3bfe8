//! Streams on a node that can no longer keep them current.

use std::time::Duration;

use conveyor_raft::node::Stale;
use conveyor_raft::proto::WatchRequest;
use conveyor_raft::proto::router_client::RouterClient;
use conveyor_raft::proto::watch_response::Told;
use conveyor_raft::quic::ClientRole;
use tonic::Code;

use crate::common;
use crate::common::three::Three;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_outlasts_an_election_and_ends_with_its_resume_point_without_a_leader() {
    let _guard = common::real_time_guard();
    let three = Three::start().await;
    let first = three.settle().await.clone();
    let followers = three.followers().await;
    let (watched, other) = (followers[0], followers[1]);
    let (edge, channel) = three.edge_of(watched, ClientRole::Reader).await;
    let mut router = RouterClient::new(channel);
    let watch = router.watch(WatchRequest::default()).await;
    let mut watch = watch.expect("a watch").into_inner();
    let mut next = async || {
        let message = tokio::time::timeout(Duration::from_secs(30), watch.message()).await;
        let message = message.expect("in time");
        message.map(|message| message.and_then(|response| response.told).expect("an event"))
    };

    first.shutdown().await;
    let rest = [watched.clone(), other.clone()];
    let command = || crate::support::sidecar("after-the-election");
    while common::clusters::leader(&rest).await.propose(command()).await.is_err() {}
    let changed = loop {
        match next().await.expect("it goes on") {
            Told::Changes(changes) => break changes.entries[0].index,
            Told::End(end) => panic!("{end:?}"),
            _ => {}
        }
    };

    other.shutdown().await;
    let end = loop {
        if let Told::End(end) = next().await.expect("the resume point comes first") {
            break end;
        }
    };
    assert!(end.resume_from >= Some(changed), "{end:?}");
    let status = next().await.expect_err("it has ended");
    assert_eq!(status.code(), Code::Unavailable);
    assert!(status.message().contains("no leader"), "{status}");
    assert_eq!(watched.until_stale().await, Stale::NoLeader);
    let refused = router.watch(WatchRequest::default()).await;
    assert_eq!(refused.expect_err("stale").code(), Code::Unavailable);
    drop(watch);
    edge.shutdown().await;
    three.stop().await;
}

#[cfg(feature = "conveyor")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_streams_of_conveyors_programs_end_without_a_leader() {
    use conveyor_raft::proto::conveyor_etl::registry::service_registry_client::ServiceRegistryClient;
    use conveyor_raft::proto::conveyor_etl::sidecar::WatchAssignmentsRequest;
    use conveyor_raft::proto::conveyor_etl::sidecar::sidecar_coordinator_client::SidecarCoordinatorClient;

    let _guard = common::waiting_guard();
    let three = Three::start().await;
    let leader = three.settle().await.clone();
    let followers = three.followers().await;
    let (edge, channel) = three.edge_of(followers[0], ClientRole::Writer).await;
    let mut sidecars = SidecarCoordinatorClient::new(channel.clone());
    let watch = sidecars.watch_pipeline_assignments(WatchAssignmentsRequest::default());
    let mut watch = watch.await.expect("a watch").into_inner();
    let mut registry = ServiceRegistryClient::new(channel);
    let beats = registry.heartbeat(tokio_stream::pending()).await;
    let mut beats = beats.expect("a stream").into_inner();

    followers[1].shutdown().await;
    leader.shutdown().await;
    let ends = async { [watch.message().await.err(), beats.message().await.err()] };
    for status in tokio::time::timeout(Duration::from_secs(30), ends).await.expect("in time") {
        let status = status.expect("an error");
        assert_eq!(status.code(), Code::Unavailable);
        assert!(status.message().contains("no leader"), "{status}");
    }
    drop((watch, beats));
    edge.shutdown().await;
    three.stop().await;
}
