//! Every call of the handle works at a follower.

use std::time::Duration;

use conveyor_raft::node::ChangeOptions;
use conveyor_raft::{
    Change, ChangeError, Cluster, ProposeOptions, RaftNode, ReadConsistency, RouterCommand, RouterStateMachine,
};

use crate::common;
use crate::common::clusters::{Places, patient, until};
use crate::common::rest::watched;

const TIMEOUT: Option<Duration> = Some(Duration::from_secs(30));
const FORWARD: ProposeOptions = ProposeOptions { deadline: TIMEOUT, forward: true };

fn pipeline(id: &str) -> RouterCommand {
    RouterCommand::CreatePipeline { pipeline_id: id.to_owned(), name: String::new(), config: Vec::new() }
}

async fn start(id: u64, cluster: Cluster) -> RaftNode {
    let node = RaftNode::new(patient(id), RouterStateMachine::new(), cluster).await;
    watched(node.expect("starts"))
}

/// Three nodes that know their leader, which is the first.
async fn three(places: &Places) -> Vec<RaftNode> {
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(start(id, places.cluster(id)).await);
    }
    let follows = |node: &RaftNode| node.leader_id().is_some() && node.applied_index() > 1;
    until("all follow a leader", || nodes.iter().all(follows)).await;
    nodes.sort_by_key(|node| !node.is_leader());
    nodes
}

async fn change(node: &RaftNode, change: Change) -> Result<u64, ChangeError> {
    let options = ChangeOptions { expected: None, deadline: TIMEOUT };
    node.change_members(vec![change], options).await
}

#[tokio::test]
async fn a_follower_shows_what_it_answered_and_takes_sessions_and_bursts() {
    let _guard = common::waiting_guard();
    let places = Places::new(3);
    let nodes = three(&places).await;
    let (follower, other) = (&nodes[1], &nodes[2]);
    for nth in 0..50 {
        let id = format!("p-{nth}");
        let proposed = follower.propose_indexed(pipeline(&id), FORWARD).await;
        let (index, response) = proposed.expect("applied");
        assert_eq!(index, response.index);
        assert!(follower.state().await.pipelines.contains_key(id.as_str()));
        let read = other.read(ReadConsistency::AtLeast(index)).await;
        assert!(read.expect("read").view.pipelines.contains_key(id.as_str()));
    }
    let mut session = follower.session().await.expect("opened");
    session.propose(pipeline("s")).await.expect("applied");
    assert!(follower.state().await.pipelines.contains_key("s"));
    let submit = |_| follower.submit(RouterCommand::Noop, FORWARD);
    let burst: Vec<_> = (0..3000).map(submit).collect();
    for proposal in burst {
        proposal.expect("queued").await.expect("none is refused");
    }
    for node in &nodes {
        node.shutdown().await;
    }
}

#[tokio::test]
async fn a_node_joins_by_the_address_of_a_follower_which_changes_the_members() {
    let _guard = common::waiting_guard();
    let places = Places::growing(3, 4);
    let nodes = three(&places).await;
    let (leader, follower) = (&nodes[0], &nodes[1]);
    let known = [(follower.id(), places.address(follower.id()).to_string())];
    let credentials = places.certs.credentials(4).expect("credentials");
    let joining = Cluster::joining(places.dir(4), credentials, places.address(4), known);
    let new = start(4, joining).await;
    until("the leader sees it", || leader.waiting_nodes().len() == 1).await;
    let waiting = follower.waiting_nodes().remove(0);
    let added = change(follower, Change::AddLearner(waiting)).await;
    let (index, members) = follower.committed_membership().expect("members");
    assert_eq!((added, members.learners.len()), (Ok(index), 1));
    let refused = change(follower, Change::Promote(9)).await;
    assert_eq!(refused, Err(ChangeError::Invalid("there is no such learner")));
    until("it has joined", || new.applied_index() >= index).await;
    let by_learner = change(&new, Change::Promote(4)).await;
    assert_eq!(by_learner, Err(ChangeError::NotLeader));
    let removed = change(follower, Change::Remove(leader.id())).await;
    let (index, members) = follower.committed_membership().expect("members");
    assert_eq!((removed, members.incoming.len()), (Ok(index), 2));
    for node in nodes.iter().chain([&new]) {
        node.shutdown().await;
    }
}
