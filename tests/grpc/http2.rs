//! What a client sees of the edge below gRPC: its listen queue, HTTP statuses and GOAWAY.

use std::assert_matches;
use std::time::Duration;

use bytes::Bytes;
use conveyor_raft::grpc::{Edge, EdgeBuilder, EdgeOptions, EdgeSecurity, Role, connect};
use conveyor_raft::proto::cluster_client::ClusterClient;
use conveyor_raft::proto::router_client::RouterClient;
use conveyor_raft::proto::{Consistency, StatusRequest, SummaryRequest};
use conveyor_raft::testing::TestCluster;
use conveyor_raft::{RaftNode, RouterStateMachine};
use h2::client::SendRequest;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tonic::codegen::http::{Request, request};

const TIMEOUT: Duration = Duration::from_secs(30);

async fn edge(node: RaftNode, max_age: Option<Duration>) -> Edge {
    let options = EdgeOptions::new(EdgeSecurity::PlainLoopback { role: Role::Writer });
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let builder = EdgeBuilder::new(options).max_connection_age(max_age);
    builder.serve(node, listener).expect("an edge")
}

async fn cluster(nodes: u64) -> TestCluster<RouterStateMachine> {
    TestCluster::start(nodes, |_| RouterStateMachine::new()).await
}

/// One connection, and the task that ends with it.
async fn client(edge: &Edge) -> (SendRequest<Bytes>, JoinHandle<Result<(), h2::Error>>) {
    let stream = TcpStream::connect(edge.local_addr().expect("TCP")).await;
    let begun = h2::client::handshake(stream.expect("connected")).await;
    let (client, connection) = begun.expect("HTTP/2");
    (client, tokio::spawn(connection))
}

fn call(method: &str, content_type: &str) -> request::Builder {
    let uri = format!("http://localhost/conveyor.raft.v1.Router/{method}");
    Request::post(uri).header("content-type", content_type)
}

async fn until_sent_away(client: &SendRequest<Bytes>) {
    let refused = async {
        while client.clone().ready().await.is_ok() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TIMEOUT, refused).await.expect("a GOAWAY");
}

#[tokio::test]
async fn a_node_that_is_cut_off_sends_clients_away_but_answers_for_itself() {
    let cluster = cluster(3).await;
    let lone = cluster.leader().await.id() % 3 + 1;
    let edge = edge(cluster.node(lone), None).await;
    cluster.isolate(lone);
    for _ in ["before it notices", "afterwards"] {
        let (_client, connection) = client(&edge).await;
        let ended = timeout(TIMEOUT, connection).await.expect("sent away");
        ended.expect("no panic").expect("without an error");
    }
    let endpoint = format!("http://{}", edge.address());
    let channel = async || connect(&endpoint, None).await.expect("a channel");
    let status = ClusterClient::new(channel().await).status(StatusRequest::default()).await;
    assert_eq!(status.expect("a status").get_ref().node_id, lone);
    let local = SummaryRequest { consistency: Consistency::Local as i32, at_least_index: 0 };
    let read = RouterClient::new(channel().await).summary(local).await;
    read.expect("a local read");
}

#[tokio::test]
async fn a_call_in_progress_outlasts_the_maximum_age_of_its_connection() {
    let cluster = cluster(1).await;
    let edge = edge(cluster.node(1), Some(Duration::from_secs(1))).await;
    let (mut client, _connection) = client(&edge).await;
    let request = call("Summary", "application/grpc").body(());
    let (answer, mut body) = client.send_request(request.expect("valid"), false).expect("sent");
    until_sent_away(&client).await;
    body.send_data(vec![0; 5].into(), true).expect("sent");
    let message = answer.await.expect("an answer").into_body().data().await;
    assert_matches!(message, Some(Ok(_)));
}

#[tokio::test]
async fn other_protocols_and_missed_deadlines_get_the_statuses_that_grpc_prescribes() {
    let cluster = cluster(1).await;
    let edge = edge(cluster.node(1), None).await;
    let (mut client, _connection) = client(&edge).await;
    for (request, http, grpc) in [
        (Request::get("http://localhost/healthz"), 415, "3"),
        (call("Propose", "application/json"), 415, "3"),
        (call("Summary", "application/grpc-web"), 415, "3"),
        (call("Propose", "application/grpc").method("GET"), 405, "3"),
        (call("Propose", "application/grpc"), 200, "4"),
        (call("Summary", "application/grpc+proto"), 200, "4"),
    ] {
        // The message never comes.
        let request = request.header("grpc-timeout", "1m").body(());
        client = client.ready().await.expect("the connection goes on");
        let (answer, _body) = client.send_request(request.expect("valid"), false).expect("sent");
        let answer = answer.await.expect("an answer");
        assert_eq!(answer.status(), http);
        assert_eq!(answer.headers()["grpc-status"], grpc);
    }
}

#[tokio::test]
async fn hundreds_of_connections_can_wait_to_be_accepted() {
    let cluster = cluster(1).await;
    let edge = edge(cluster.node(1), None).await;
    let allowed = std::fs::read_to_string("/proc/sys/net/core/somaxconn");
    let allowed = allowed.map_or(100, |text| text.trim().parse().expect("a number"));
    // This blocks the only thread of the edge. A closed connection stays in the queue.
    for _ in 0..300.min(allowed) {
        let address = edge.local_addr().expect("TCP");
        std::net::TcpStream::connect_timeout(&address, TIMEOUT).expect("queued");
    }
}
