//! Read consistencies and leadership transfers in a cluster of three.

use std::time::{Duration, Instant};

use conveyor_raft::testing::TestCluster;
use conveyor_raft::{
    NodeId, RaftConfig, RaftNode, ReadConsistency, ReadError, ReadOptions, RouterCommand, RouterStateMachine,
    TransferError,
};

use crate::common;
use crate::common::clusters::{config, leader, patient};
use crate::common::rest::watched;

/// Clocks of one machine: they are the same.
const DRIFT_PPM: u32 = 1_000;

type Cluster = TestCluster<RouterStateMachine>;

async fn start(config: fn(NodeId) -> RaftConfig) -> (Cluster, Vec<RaftNode>) {
    let builder =
        move |given: RaftConfig| crate::common::clusters::threaded(config(given.node_id)).lease_reads(DRIFT_PPM);
    let cluster = Cluster::start_with(3, builder, |_| RouterStateMachine::new()).await;
    let nodes = cluster.nodes().into_iter().map(watched).collect();
    (cluster, nodes)
}

fn service(number: u32) -> RouterCommand {
    RouterCommand::register_service(format!("mask-{number}"), "transform", "10.0.1.5:8081")
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_on_every_node_reflect_acknowledged_commands() {
    let _guard = common::waiting_guard();
    let (cluster, nodes) = start(config).await;
    for number in 0..50 {
        let response = cluster.propose(service(number)).await.expect("applied");
        for node in &nodes {
            for consistency in
                [ReadConsistency::Linearizable, ReadConsistency::Lease, ReadConsistency::AtLeast(response.index)]
            {
                let read = node.read(consistency).await.expect("read");
                let named = format!("mask-{number}");
                assert!(read.view.services.contains_key(named.as_str()), "{consistency:?}");
                assert!(read.id.index >= response.index, "it names what it reflects");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_quorum_consistent_reads_time_out_and_local_ones_succeed() {
    let _guard = common::waiting_guard();
    let (_cluster, nodes) = start(config).await;
    for node in &nodes[1..] {
        node.shutdown().await;
    }
    let alone = &nodes[0];
    let timeout = Duration::from_millis(400);
    let read = |consistency| alone.read_with(ReadOptions { consistency, deadline: Some(timeout) });
    // A lease of its own may last for an election timeout.
    tokio::time::sleep(Duration::from_millis(300)).await;
    for consistency in [ReadConsistency::Linearizable, ReadConsistency::Lease] {
        let begun = Instant::now();
        let error = read(consistency).await.expect_err("no quorum");
        assert_eq!(error, ReadError::Deadline);
        // The default deadline is 5 s.
        assert!(begun.elapsed() < Duration::from_secs(4), "in time");
    }
    read(ReadConsistency::Local).await.expect("needs no quorum");
    let ahead = ReadConsistency::AtLeast(alone.applied_index() + 1);
    assert_eq!(read(ahead).await.err(), Some(ReadError::Deadline));
    alone.shutdown().await;
    let stopped = read(ReadConsistency::Linearizable).await;
    assert_eq!(stopped.err(), Some(ReadError::Stopped));
}

/// Transfers leadership to the next node, and returns that node, the time it took and the result. A new leader
/// may not have heard from the third node yet.
async fn transfer(nodes: &[RaftNode]) -> (NodeId, Duration, Result<NodeId, TransferError>) {
    let give_up = Instant::now() + Duration::from_secs(10);
    loop {
        let from = leader(nodes).await;
        let to = from.id() % 3 + 1;
        let begun = Instant::now();
        let successor = from.transfer_leadership(Some(to)).await;
        if successor != Err(TransferError::NoTarget) || begun > give_up {
            return (to, begun.elapsed(), successor);
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// `transfer_leadership` returns only after the node has ceased to show itself as the leader.
#[tokio::test(flavor = "multi_thread")]
async fn leadership_is_transferred_on_request_and_at_shutdown() {
    let _guard = common::real_time_guard();
    let (cluster, nodes) = start(patient).await;
    let first = leader(&nodes).await;
    first.propose(service(0)).await.expect("applied");
    let follower = nodes.iter().find(|node| node.id() != first.id());
    let follower = follower.expect("another");
    let refused = follower.transfer_leadership(None).await;
    assert_eq!(refused, Err(TransferError::NotLeader));
    let refused = first.transfer_leadership(Some(9)).await;
    assert_eq!(refused, Err(TransferError::NoTarget));

    let mut took = Vec::new();
    for _ in 0..5 {
        let (to, time, successor) = transfer(&nodes).await;
        took.push(time);
        assert_eq!(successor, Ok(to));
        // The former leader may believe that its lease holds: it must show what the new one acknowledged.
        let number = took.len() as u32;
        let next = leader(&nodes).await;
        next.propose(service(number)).await.expect("applied");
        for node in &nodes {
            let read = node.read(ReadConsistency::Lease).await.expect("read");
            let named = format!("mask-{number}");
            assert!(read.view.services.contains_key(named.as_str()));
        }
    }
    took.sort();
    // Without the transfer the others would wait for an election timeout of 1.5 s and more.
    assert!(took[2] < Duration::from_secs(1), "{took:?}");

    let last = leader(&nodes).await;
    last.shutdown().await;
    cluster.propose(service(1)).await.expect("applied");
}
