//! What an embedded node tells about its peers.

use conveyor_raft::grpc::{EdgeBuilder, EdgeOptions, EdgeSecurity, Role, UnixSocket};
use conveyor_raft::{NodeEvent, NodeEvents, RaftNode};

use crate::common::clusters::{Places, folder, leader, patient, until};
use crate::common::processes::{BINARY, TIMEOUT, stderr, stdout};
use crate::common::rest::watched;
use crate::common::wait::eventually;
use crate::common::waiting_guard;
use crate::test_cluster::example::Map;

async fn expect(events: &mut NodeEvents, wanted: NodeEvent) {
    let found = async { while events.next().await.expect("an event") != wanted {} };
    assert!(tokio::time::timeout(TIMEOUT, found).await.is_ok(), "{wanted:?}");
}

#[tokio::test]
async fn events_and_the_status_at_a_unix_socket_show_a_peer_that_goes_and_returns() {
    let _guard = waiting_guard();
    let (places, dir) = (Places::new(3), folder());
    let path = dir.path().join("edge.sock");
    let endpoint = format!("unix:{}", path.display());
    let start = async |id| {
        // Node 2 stands for a node on another host, whose socket has the same path.
        let cluster = places.cluster(id).client_endpoint(if id == 2 { &*endpoint } else { "" });
        watched(RaftNode::new(patient(id), Map::default(), cluster).await.expect("starts"))
    };
    let nodes = [start(1).await, start(2).await, start(3).await];
    leader(&nodes).await;
    for node in &nodes {
        let connected = || node.status().peers.iter().all(|peer| peer.connected);
        until("connections", || node.applied_index() > 0 && connected()).await;
    }
    let edge = EdgeBuilder::new(EdgeOptions::new(EdgeSecurity::PlainUnix { role: Role::Reader }));
    let socket = UnixSocket::bind(&path).expect("bound");
    let edge = edge.serve_machine(nodes[0].clone(), socket, || Ok(Map::default()), |_, _| Ok(Vec::new()));
    let edge = edge.expect("serves");
    let status = async || {
        let mut command = tokio::process::Command::new(BINARY);
        command.args(["status", "--all", "--endpoint", &endpoint]);
        command.output().await.expect("it runs")
    };
    // Node 1 waits only a second for the others, which a busy machine can miss.
    eventually(TIMEOUT, "the status of all through node 1", async || {
        let all = status().await;
        let text = stdout(&all);
        let titles = Vec::from_iter(text.lines().filter(|line| line.starts_with("node")));
        all.status.success() && titles == [&format!("node 1 at {endpoint}"), "node 2", "node 3"]
    })
    .await;

    let mut listeners = [nodes[0].events(), nodes[1].events()];
    nodes[2].shutdown().await;
    for events in &mut listeners {
        expect(events, NodeEvent::PeerDown { node: 3 }).await;
    }
    let some = status().await;
    assert_eq!(some.status.code(), Some(3));
    assert!(stderr(&some).contains("node 3: there is no connection"), "{some:?}");
    let _back = start(3).await;
    for events in &mut listeners {
        expect(events, NodeEvent::PeerUp { node: 3 }).await;
    }
    edge.shutdown().await;
}

#[tokio::test]
async fn a_transfer_at_the_operator_socket_of_a_follower_names_the_socket_that_works() {
    let _guard = waiting_guard();
    let places = Places::new(2);
    let socket = |id| places.dir(id).with_extension("sock");
    let (mut nodes, mut edges) = (Vec::new(), Vec::new());
    for id in [1, 2] {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let endpoint = format!("http://{}", listener.local_addr().expect("bound"));
        let cluster = places.cluster(id).client_endpoint(endpoint);
        let node = RaftNode::new(patient(id), conveyor_raft::RouterStateMachine::new(), cluster).await;
        let node = watched(node.expect("starts"));
        let edge = EdgeBuilder::new(EdgeOptions::new(EdgeSecurity::PlainLoopback { role: Role::Writer }))
            .operator_socket(Some(UnixSocket::bind(socket(id)).expect("bound")));
        edges.push(edge.serve(node.clone(), listener).expect("serves"));
        nodes.push(node);
    }
    let leader = leader(&nodes).await.id();
    let mut transfer = tokio::process::Command::new(BINARY);
    transfer.args(["transfer-leadership", "--timeout", "30", "--endpoint"]);
    transfer.arg(format!("unix:{}", socket(3 - leader).display()));
    let said = stderr(&transfer.output().await.expect("runs"));
    assert!(said.contains(&format!("operator socket of node {leader}")), "{said}");
    for (edge, node) in edges.into_iter().zip(nodes) {
        edge.shutdown().await;
        node.shutdown().await;
    }
}
