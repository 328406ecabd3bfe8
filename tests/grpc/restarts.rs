//! Reads of what a node has applied, after it restarts without a quorum.

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use conveyor_raft::grpc::detail;
use conveyor_raft::proto::cluster_client::ClusterClient;
use conveyor_raft::proto::router_client::RouterClient;
use conveyor_raft::proto::{
    Certainty, Consistency, GetSidecarRequest, ListSidecarsRequest, MembershipRequest, NotLeader, ReadOptions,
    StatusRequest, SummaryRequest, WatchRequest,
};
use conveyor_raft::quic::ClientRole;
use conveyor_raft::{Change, RaftNode, RouterStateMachine};
use tonic::transport::Channel;
use tonic::{Code, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use crate::common;
use crate::common::clock::with_stopped_clock;
use crate::common::clusters::{Places, config, until};
use crate::common::rest::watched;
use crate::common::three::{Three, cluster, edge_of};
use crate::support::sidecar;

const LOCAL: ReadOptions = ReadOptions { consistency: Consistency::Local as i32, at_least_index: 0 };
const LOCAL_SUMMARY: SummaryRequest = SummaryRequest { consistency: LOCAL.consistency, at_least_index: 0 };

/// A call of each kind that answers from what the node has applied. The first tells whether the sidecar is there.
async fn local_reads(channel: &Channel) -> Vec<Result<bool, Status>> {
    let mut router = RouterClient::new(channel.clone());
    let single = router.get_sidecar(GetSidecarRequest { sidecar_id: "shop/a".to_owned(), read: Some(LOCAL) }).await;
    let single = single.map(|answer| answer.into_inner().sidecar.is_some());
    let list = router.list_sidecars(ListSidecarsRequest { read: Some(LOCAL), ..ListSidecarsRequest::default() }).await;
    let list = list.map(|answer| answer.into_inner().sidecars.len() == 1);
    let summary = router.summary(LOCAL_SUMMARY).await;
    let summary = summary.map(|answer| answer.into_inner().counts["sidecars"] == 1);
    vec![single, list, summary]
}

/// Those calls, and a watch.
async fn local(channel: &Channel) -> Vec<Result<bool, Status>> {
    let mut calls = local_reads(channel).await;
    calls.push(RouterClient::new(channel.clone()).watch(WatchRequest::default()).await.map(|_| true));
    calls
}

/// A watch of Conveyor's services begins with what the node has applied too.
#[cfg(feature = "conveyor")]
async fn refuses_watches_of_services(channel: &Channel) {
    use conveyor_raft::proto::conveyor_etl::registry::WatchServicesRequest;
    use conveyor_raft::proto::conveyor_etl::registry::service_registry_client::ServiceRegistryClient;
    let mut request = tonic::Request::new(WatchServicesRequest::default());
    request.set_timeout(Duration::from_millis(300));
    let mut registry = ServiceRegistryClient::new(channel.clone());
    assert!(registry.watch_services(request).await.is_err());
}

/// As a process leaves it that is killed.
fn copy(from: &Path, to: &Path) {
    std::fs::create_dir(to).expect("a folder");
    let read = |entry: io::Result<std::fs::DirEntry>| {
        let entry = entry?;
        Ok((entry.file_name(), std::fs::read(entry.path())?))
    };
    let files: Vec<_> = loop {
        let entries = std::fs::read_dir(from).expect("a folder");
        let entries = entries.filter(|entry| !entry.as_ref().is_ok_and(|entry| entry.path().is_dir()));
        let files: io::Result<_> = entries.map(read).collect();
        match files {
            // The running log has renamed a free file to prepare its next segment.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            files => break files.expect("readable"),
        }
    };
    for (name, bytes) in files {
        std::fs::write(to.join(name), bytes).expect("written");
    }
}

#[tokio::test]
async fn after_a_crash_local_reads_wait_for_a_leader() {
    let _guard = common::waiting_guard();
    let three = Three::start_with(common::clusters::patient(1)).await;
    let leader = three.settle().await;
    let response = leader.propose(sidecar("shop/a")).await.expect("applied");
    let deadline = Duration::from_secs(20);
    let applied = three.nodes[0].wait_applied(response.index, deadline).await;
    applied.expect("in time");
    three.stop().await;

    // The node was shut down cleanly: alone, it shows all that it has shown before.
    let places = &three.places;
    let start = async |id| {
        let node = RaftNode::new(config(id), RouterStateMachine::new(), cluster(places, id));
        watched(node.await.expect("starts"))
    };
    let node = start(1).await;
    let (edge, channel) = edge_of(&places.certs, &node, ClientRole::Operator).await;
    for read in local_reads(&channel).await {
        assert!(read.expect("at once"));
    }
    // Without a quorum it cannot know whether that is current, so a watch and a read without options fail.
    let mut watch = tonic::Request::new(WatchRequest::default());
    watch.set_timeout(Duration::from_millis(200));
    RouterClient::new(channel.clone()).watch(watch).await.expect_err("the state may be stale");
    let mut plain = tonic::Request::new(SummaryRequest::default());
    plain.set_timeout(Duration::from_millis(200));
    RouterClient::new(channel.clone()).summary(plain).await.expect_err("the state may be stale");
    let (dir, crashed) = (places.dir(1), places.dir(1).with_extension("crashed"));
    copy(&dir, &crashed);
    edge.shutdown().await;
    node.shutdown().await;
    std::fs::remove_dir_all(&dir).expect("removed");
    std::fs::rename(&crashed, &dir).expect("renamed");

    let node = start(1).await;
    let (edge, channel) = edge_of(&places.certs, &node, ClientRole::Operator).await;
    for read in local(&channel).await {
        let refused = read.expect_err("no leader has confirmed its state");
        assert_eq!(refused.code(), Code::Unavailable, "{refused:?}");
        let told: NotLeader = detail(&refused).expect("detail");
        assert_eq!(told.certainty(), Certainty::NotApplied);
        assert!(refused.message().contains("try again in a moment"));
    }
    #[cfg(feature = "conveyor")]
    refuses_watches_of_services(&channel).await;
    let mut operator = ClusterClient::new(channel.clone());
    let status = operator.status(StatusRequest {}).await.expect("a status");
    assert_eq!(status.into_inner().leader_id, 0);
    let members = operator.membership(MembershipRequest {}).await;
    let members = members.expect("members").into_inner().in_force;
    assert_eq!(members.expect("a configuration").members.len(), 3);
    let live = HealthCheckRequest { service: "conveyor.raft.v1.Live".to_owned() };
    let health = HealthClient::new(channel.clone()).check(live).await;
    assert_eq!(health.expect("its health").into_inner().status, 1);

    // Nor has one after a clean shutdown of such a node.
    edge.shutdown().await;
    node.shutdown().await;
    let node = start(1).await;
    let (edge, channel) = edge_of(&places.certs, &node, ClientRole::Operator).await;
    for read in local(&channel).await {
        let refused = read.expect_err("still no leader has confirmed its state");
        assert_eq!(refused.code(), Code::Unavailable, "{refused:?}");
    }

    let second = start(2).await;
    let begun = Instant::now();
    while local(&channel).await.iter().any(Result::is_err) {
        assert!(begun.elapsed() < deadline, "{:?}", node.status());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    for read in local(&channel).await {
        assert!(read.expect("confirmed"));
    }
    edge.shutdown().await;
    node.shutdown().await;
    second.shutdown().await;
}

#[tokio::test]
async fn a_member_that_lost_its_directory_refuses_local_reads_until_it_has_the_state() {
    let _guard = common::waiting_guard();
    let three = Three::start_with(common::clusters::patient(1)).await;
    let leader = three.settle().await;
    leader.propose(sidecar("shop/a")).await.expect("applied");
    let lost = three.followers().await[0];
    let id = lost.id();
    lost.shutdown().await;
    let places = &three.places;
    std::fs::remove_dir_all(places.dir(id)).expect("removed");

    // The node's settings still list it as a first member. A clean restart confirms nothing.
    let start = async || {
        let node = RaftNode::new(config(id), RouterStateMachine::new(), cluster(places, id));
        let node = watched(node.await.expect("starts"));
        let (edge, channel) = edge_of(&places.certs, &node, ClientRole::Operator).await;
        for read in local(&channel).await {
            let refused = read.expect_err("it has never had the state");
            assert_eq!(refused.code(), Code::Unavailable, "{refused:?}");
        }
        let resumed = WatchRequest { from: Some(1), ..WatchRequest::default() };
        let watch = RouterClient::new(channel.clone()).watch(resumed).await;
        let refused = watch.map(drop).expect_err("it does not know what has changed");
        assert_eq!(refused.code(), Code::Unavailable, "{refused:?}");
        (node, edge, channel)
    };
    let (node, edge, _) = start().await;
    edge.shutdown().await;
    node.shutdown().await;
    let (node, edge, channel) = start().await;

    until("it waits", || !leader.waiting_nodes().is_empty()).await;
    let new = leader.waiting_nodes().remove(0);
    let replace = vec![Change::Replace { old: id, new }];
    let replaced = leader.change_members(replace, Default::default()).await;
    replaced.expect("replaced");
    let begun = Instant::now();
    loop {
        let reads = local(&channel).await;
        let shows_empty = reads.iter().any(|read| matches!(read, Ok(false)));
        assert!(!shows_empty, "it showed a state without the record");
        if reads.iter().all(Result::is_ok) {
            break;
        }
        assert!(begun.elapsed() < Duration::from_secs(20), "{reads:?}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    edge.shutdown().await;
    node.shutdown().await;
    three.stop().await;
}

#[tokio::test]
async fn a_local_read_waits_for_a_cluster_that_is_being_founded() {
    let _guard = common::waiting_guard();
    let places = Places::new(2);
    let start = async |id| {
        let node = RaftNode::new(config(id), RouterStateMachine::new(), cluster(&places, id));
        watched(node.await.expect("starts"))
    };
    let second = start(2).await;
    let (edge, channel) = edge_of(&places.certs, &second, ClientRole::Operator).await;
    let mut router = RouterClient::new(channel);
    let mut hasty = tonic::Request::new(LOCAL_SUMMARY);
    hasty.set_timeout(Duration::from_secs(1));
    let refused = router.summary(hasty).await;
    refused.expect_err("the other node may have a state");

    // A busy machine may need more time for the founding than a read waits.
    let both = async { tokio::join!(router.summary(LOCAL_SUMMARY), start(1)) };
    let (read, founder) = with_stopped_clock(both).await;
    read.expect("it has waited for the founding");
    second.wait_for_leader().await.expect("founded");
    let read = router.summary(LOCAL_SUMMARY).await;
    read.expect("the founding has confirmed its state");
    edge.shutdown().await;
    founder.shutdown().await;
    second.shutdown().await;
}
