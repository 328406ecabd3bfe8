//! A node with `Cluster::single` whose id belongs to another cluster.

use std::sync::Arc;

use conveyor_raft::network::{PeerAddress, RaftNetwork};
use conveyor_raft::node::recover::seed;
use conveyor_raft::quic::{RaftTransport, TransportOptions};
use conveyor_raft::types::Incarnation;
use conveyor_raft::{Cluster, RaftNode, RouterCommand, RouterStateMachine, StartError};

use crate::common::clusters::{Places, leader, patient, until};
use crate::common::rest::watched;
use crate::common::waiting_guard;

const CURE: &str = "members replace 1";

async fn start(cluster: Cluster) -> Result<RaftNode, StartError> {
    let node = RaftNode::new(patient(1), RouterStateMachine::new(), cluster).await;
    node.map(watched)
}

fn reachable(places: &Places) -> Cluster {
    places.cluster(1).listen(places.address(1))
}

/// Node 3 of a cluster that another incarnation of node 1 has founded. It dials that incarnation.
fn other_member(places: &Places) -> RaftTransport {
    let founder = Incarnation([1; 16]);
    let credentials = places.certs.credentials(3).expect("credentials");
    let mut options = TransportOptions::new(places.address(3), credentials, Incarnation([3; 16]));
    (options.facts.blank, options.facts.genesis) = (false, founder);
    let mut member = RaftTransport::bind(options, Arc::new(|_| ())).expect("bound");
    member.set_peers(&[PeerAddress { node: 1, incarnation: Some(founder), address: places.address(1).to_string() }]);
    member
}

async fn takes_commands(node: &RaftNode) -> bool {
    node.propose(RouterCommand::sized(1, 1, 128)).await.is_ok()
}

async fn assert_refused(cluster: Cluster) {
    let why = start(cluster).await.map(drop).expect_err("it is stray");
    assert!(why.to_string().contains(CURE), "{why}");
}

#[tokio::test]
async fn a_founder_with_an_empty_directory_does_not_found_again_and_may_join() {
    let _guard = waiting_guard();
    let places = Places::growing(1, 3);
    let member = other_member(&places);
    assert_refused(reachable(&places)).await;
    drop(member);
    assert_refused(reachable(&places)).await;
    let credentials = places.certs.credentials(1).expect("credentials");
    let joining = Cluster::joining(places.dir(1), credentials, places.address(1), []);
    let node = start(joining).await.expect("it waits to be added");
    assert_eq!(node.status().commit_index, 0);
    node.shutdown().await;
}

#[tokio::test]
async fn a_founder_that_learns_of_its_cluster_later_fails_and_keeps_its_data() {
    let _guard = waiting_guard();
    let places = Places::growing(1, 3);
    let node = start(places.cluster(1)).await.expect("no peer reaches it");
    node.wait_until_leading().await.expect("it leads");
    assert!(takes_commands(&node).await);
    let written = node.status().applied_index;
    node.shutdown().await;

    let node = start(reachable(&places)).await.expect("it knows of no other");
    let member = other_member(&places);
    until("a failure", || node.status().failure.is_some()).await;
    assert!(node.status().failure.is_some_and(|why| why.contains(CURE)));
    assert!(!takes_commands(&node).await);
    node.shutdown().await;
    drop(member);
    assert_refused(reachable(&places)).await;

    std::fs::remove_file(places.dir(1).join("STRAY")).expect("the mark");
    let node = start(reachable(&places)).await.expect("the other is given up");
    assert!(node.status().applied_index >= written);
    node.shutdown().await;
}

/// Node 1 of `nodes` refuses the other cluster's member again and again, and the cluster serves on.
async fn assert_undisturbed(places: &Places, nodes: &[RaftNode]) {
    let member = other_member(places);
    let refusals = || member.refusals().iter().map(|refusal| refusal.1).sum::<u64>();
    until("a second round of refusals", || refusals() > 2).await;
    assert!(takes_commands(&leader(nodes).await).await);
    for node in nodes {
        assert_eq!(node.status().failure, None);
        node.shutdown().await;
    }
}

#[tokio::test]
async fn old_members_do_not_stop_a_cluster_made_from_saved_state() {
    let _guard = waiting_guard();
    let places = Places::growing(1, 3);
    seed(RouterStateMachine::new(), &reachable(&places)).expect("seeded");
    let node = start(reachable(&places)).await.expect("starts");
    assert_undisturbed(&places, &[node]).await;
}

#[tokio::test]
async fn a_seeded_node_leads_with_the_settings_of_a_node_that_joins() {
    let _guard = waiting_guard();
    let places = Places::growing(1, 3);
    seed(RouterStateMachine::new(), &reachable(&places)).expect("seeded");
    let credentials = places.certs.credentials(1).expect("credentials");
    let members = (1..=3).map(|id| (id, places.address(id).to_string()));
    let cluster = Cluster::joining(places.dir(1), credentials, places.address(1), members);
    let node = start(cluster).await.expect("starts");
    until("it leads", || node.is_leader()).await;
    assert!(takes_commands(&node).await);
    node.shutdown().await;
}

#[tokio::test]
async fn a_stray_does_not_stop_the_founder_of_a_cluster_of_several() {
    let _guard = waiting_guard();
    let places = Places::growing(2, 3);
    let mut nodes = Vec::new();
    for id in [1, 2] {
        nodes.push(places.start(patient(id)).await.expect("starts"));
    }
    leader(&nodes).await;
    assert_undisturbed(&places, &nodes).await;
}
