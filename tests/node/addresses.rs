//! Which address a node advertises, and what it says about wrong ones.

use std::net::SocketAddr;
use std::time::Duration;

use conveyor_raft::{AdviceKind, Change, Cluster, MembersError, NodeEvent, NodeId, RaftNode, RouterStateMachine};

use crate::common::advice::has_no_advice;
use crate::common::clusters::{Places, builder, patient, until};
use crate::common::rest::watched;
use crate::common::wait::eventually;
use crate::common::{ports, waiting_guard};

const MINUTE: Duration = Duration::from_secs(60);

/// What a call was waiting for at its deadline, which grows until the machine is fast enough to find that out.
pub(crate) async fn late_error(call: impl AsyncFn(Duration) -> Result<(), MembersError>) -> MembersError {
    let mut deadline = Duration::from_millis(100);
    loop {
        match call(deadline).await.expect_err("it cannot succeed") {
            MembersError::Unconfirmed if deadline < MINUTE => deadline *= 2,
            why => return why,
        }
    }
}

/// Repeats a call that must not succeed, with a deadline that grows until the call gets as far as this error.
pub(crate) async fn fails_with(expected: MembersError, call: impl AsyncFn(Duration) -> Result<(), MembersError>) {
    let mut deadline = Duration::from_millis(200);
    loop {
        let why = call(deadline).await.expect_err("it cannot succeed");
        if why == expected {
            return;
        }
        assert!(deadline < MINUTE, "{why}");
        deadline *= 2;
    }
}

async fn start(id: NodeId, cluster: Cluster) -> RaftNode {
    let node = builder(patient(id)).start(RouterStateMachine::new(), cluster);
    watched(node.await.expect("it starts"))
}

fn wildcard(places: &Places, id: NodeId) -> SocketAddr {
    ([0, 0, 0, 0], places.address(id).port()).into()
}

fn joining(places: &Places, id: NodeId, list: &[(NodeId, String)]) -> Cluster {
    let credentials = places.certs.credentials(id).expect("credentials");
    Cluster::joining(places.dir(id), credentials, places.address(id), list.to_vec())
}

async fn advises(node: &RaftNode, text: &str) {
    until(text, || node.status().advice.unwrap_or_default().contains(text)).await;
}

#[tokio::test]
async fn founders_on_all_addresses_take_the_listed_ones_and_name_a_missing_founder() {
    let _guard = waiting_guard();
    let places = Places::new(2);
    let found = |id| start(id, places.cluster(id).listen(wildcard(&places, id)));
    let first = found(1).await;
    advises(&first, &format!("does not reach node 2 at {}", places.address(2))).await;
    let second = found(2).await;
    second.set_voters([1, 2], MINUTE).await.expect("founded");
    for member in second.membership().expect("a member").1.members() {
        assert_eq!(member.peer_address, places.address(member.replica.node).to_string());
    }
    for node in [second, first] {
        until("no advice", || has_no_advice(&node)).await;
        node.shutdown().await;
    }
}

#[tokio::test]
async fn a_member_keeps_its_stored_addresses_and_advises_until_they_are_updated() {
    let _guard = waiting_guard();
    let places = Places::growing(1, 2);
    let node = start(1, places.cluster(1).listen(([0, 0, 0, 0], 0).into())).await;
    node.wait_until_leading().await.expect("it leads");
    assert!(has_no_advice(&node), "no peer dials it");
    node.shutdown().await;

    let listed = places.address(1).to_string();
    let cluster = joining(&places, 1, &[(1, listed.clone())]).listen(wildcard(&places, 1));
    let node = start(1, cluster.client_endpoint("unix:new.sock")).await;
    node.wait_until_leading().await.expect("it leads");
    let learner = start(2, joining(&places, 2, &[(1, listed.clone())])).await;
    node.add_learner(2, MINUTE).await.expect("added");
    advises(&node, "is stored at \"0.0.0.0:").await;
    advises(&node, "--client-endpoint unix:new.sock").await;
    let update = async |address: &str| {
        let mut member = node.membership().expect("a member").1.incoming[0].clone();
        (member.peer_address, member.client_endpoint) = (address.into(), "unix:new.sock".into());
        let changed = node.change_members(vec![Change::Update(member)], Default::default());
        changed.await.expect("updated");
    };
    let elsewhere = format!("127.0.0.1:{}", ports::reserve());
    update(&elsewhere).await;
    advises(&node, &format!("but it is stored at {elsewhere}")).await;
    update(&listed).await;
    until("no advice", || has_no_advice(&node)).await;
    learner.shutdown().await;
    node.shutdown().await;
}

#[tokio::test]
async fn an_address_from_the_list_raises_no_event_if_the_host_stores_another() {
    let _guard = waiting_guard();
    let places = Places::growing(1, 2);
    let first = start(1, places.cluster(1)).await;
    // The listed address is the inner one of a NAT, at which the others reach nothing.
    let inner = format!("127.0.0.1:{}", ports::reserve());
    let list = [(1, first.peer_address().to_string()), (2, inner.clone())];
    let second = start(2, joining(&places, 2, &list).listen(wildcard(&places, 2))).await;
    let mut events = second.events();
    first.wait_until_leading().await.expect("it leads");
    until("it waits", || !first.waiting_nodes().is_empty()).await;
    let mut new = first.waiting_nodes().remove(0);
    assert_eq!(new.peer_address, inner);
    new.peer_address = places.address(2).to_string();
    let added = first.change_members(vec![Change::AddLearner(new)], Default::default());
    added.await.expect("added");
    advises(&second, &format!("stored at {}", places.address(2))).await;
    second.shutdown().await;
    while let Ok(event) = events.next().await {
        assert!(!matches!(event, NodeEvent::AdviceChanged { kind: AdviceKind::OwnAddress, .. }), "{event:?}");
    }
    first.shutdown().await;
}

#[tokio::test]
async fn a_node_that_cannot_be_added_and_its_caller_both_say_why() {
    let _guard = waiting_guard();
    let places = Places::growing(1, 2);
    let first = start(1, places.cluster(1)).await;
    let at = first.peer_address().to_string();
    let (absent, no_address) = (MembersError::NotWaiting(2), MembersError::NoAddress(2));
    let unlisted = joining(&places, 2, &[(1, at)]).listen(wildcard(&places, 2));
    let at_wildcard = joining(&places, 2, &[(1, wildcard(&places, 1).to_string())]);
    let as_url = joining(&places, 2, &[]).advertise(format!("http://{}", places.address(2)));
    for (cluster, advice, why) in [
        (as_url, ["without a list", "advertises \"http://"], absent),
        (at_wildcard, ["has node 1 at \"0.0.0.0:", "has to reach a member"], absent),
        (unlisted, ["advertises \"0.0.0.0:", "set `advertise`"], no_address),
    ] {
        let second = start(2, cluster).await;
        for text in advice {
            advises(&second, text).await;
        }
        let waits = || (first.waiting_nodes().iter()).any(|new| !new.peer_address.is_empty());
        until("it waits", || why == absent || waits()).await;
        let added = late_error(async |deadline| first.add_learner(2, deadline).await);
        assert_eq!(added.await, why);
        second.shutdown().await;
    }
    first.shutdown().await;
}

#[tokio::test]
async fn two_nodes_with_one_id_are_reported_until_one_stops() {
    let _guard = waiting_guard();
    let places = Places::growing(1, 3);
    let first = start(1, places.cluster(1)).await;
    let list = [(1, first.peer_address().to_string())];
    let second = start(2, joining(&places, 2, &list)).await;
    until("it waits", || !first.waiting_nodes().is_empty()).await;
    let credentials = places.certs.credentials(2).expect("credentials");
    let twin = start(2, Cluster::joining(places.dir(3), credentials, places.address(3), list)).await;
    // Node 3 never comes, so an attempt before the twin has dialled changes nothing.
    eventually(MINUTE, "both are noticed", async || {
        let why = late_error(async |deadline| first.set_voters([1, 2, 3], deadline).await);
        why.await == MembersError::SeveralWaiting(2)
    })
    .await;
    second.shutdown().await;
    let is_gone = || (first.waiting_nodes().iter()).all(|new| new.replica != second.status().id);
    until("the end of its connection", is_gone).await;
    first.add_learner(2, MINUTE).await.expect("one is left");
    let (_, members) = first.membership().expect("a member");
    assert_eq!(members.learners[0].replica, twin.status().id);
    twin.shutdown().await;
    first.shutdown().await;
}

/// Starts node 3 with the directory and the port of another node. It lists only the first one.
async fn third_at(places: &Places, place: NodeId) -> RaftNode {
    let credentials = places.certs.credentials(3).expect("credentials");
    let list = [(1, places.address(1).to_string())];
    let cluster = Cluster::joining(places.dir(place), credentials, places.address(place), list);
    start(3, cluster).await
}

#[tokio::test]
async fn a_replacement_is_held_up_by_a_refused_empty_directory_but_not_by_an_old_one() {
    let _guard = waiting_guard();
    let places = Places::growing(3, 5);
    let found = |id| start(id, places.cluster(id));
    let (first, second, original) = tokio::join!(found(1), found(2), found(3));
    original.set_voters(1..=3, MINUTE).await.expect("founded");
    original.shutdown().await;
    let voter = third_at(&places, 4).await;
    first.replace_member(3, MINUTE).await.expect("replaced");
    let is_known = || second.committed_membership() == first.committed_membership();
    until("the replacement", is_known).await;
    let is_connected = |node: &RaftNode| {
        let peers = node.status().peers;
        let mut links = peers.iter().flat_map(|peer| &peer.transport.links);
        links.any(|link| link.peer == voter.status().id && !link.dialled)
    };
    until("its connections", || is_connected(&first) && is_connected(&second)).await;

    let returned = third_at(&places, 3).await;
    until("its refusal", || {
        let refusals = returned.status().refusals;
        refusals.iter().any(|(why, _)| why.starts_with("second live"))
    })
    .await;
    first.replace_member(3, MINUTE).await.expect("repeated");
    returned.shutdown().await;

    let new = third_at(&places, 5).await;
    advises(&new, "another data directory with its id is connected").await;
    assert!(!new.status().advice.expect("advice").contains("UDP port"));
    // Only the first node sees it.
    for node in [&first, &second, &voter] {
        // A hurried call would take the first node for silent if the machine is busy.
        let call = async |deadline: Duration| node.replace_member(3, deadline.max(Duration::from_secs(4))).await;
        fails_with(MembersError::SeveralWaiting(3), call).await;
    }
    for node in [new, voter, second, first] {
        node.shutdown().await;
    }
}
