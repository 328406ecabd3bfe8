//! The edge's budget in bytes.

use bytes::Bytes;
use conveyor_raft::ReadConsistency::Local;
use conveyor_raft::grpc::{EdgeBuilder, EdgeOptions, EdgeSecurity, Role, Status, certainty, connect, detail};
use conveyor_raft::proto::machine_client::MachineClient;
use conveyor_raft::proto::router_client::RouterClient;
use conveyor_raft::proto::{
    Certainty, Consistency, Invalid, MachineProposeRequest, Overloaded, SubmitItem, SubmitItems, SummaryRequest,
};
use conveyor_raft::testing::TestCluster;
use conveyor_raft::{RaftNode, RouterCommand, StateMachine};
use h2::SendStream;
use h2::client::ResponseFuture;
use prost::Message;
use tokio::net::{TcpListener, TcpStream};
use tonic::body::Body;
use tonic::codec::CompressionEncoding::{Deflate, Gzip};
use tonic::codegen::http::{Request, Response};
use tonic_prost::ProstCodec;

use crate::common::clusters::{folder, until};
use crate::common::rest::{CONNECTIONS, Rest};
use crate::common::wait::eventually;
use crate::support::counting::{Count, Served, TIMEOUT, client, spawn};
use crate::support::failing_nodes::held_up;
use crate::support::scripted::in_time;
use crate::support::{certificates, propose};

const SIZE: usize = 200_000;
const PROPOSE: &str = "conveyor.raft.v1.Machine/Propose";

fn edge(budget: usize) -> EdgeBuilder {
    let options = EdgeOptions::new(EdgeSecurity::PlainLoopback { role: Role::Writer });
    EdgeBuilder::new(options).request_budget_bytes(budget)
}

fn counted<S: StateMachine>(node: &RaftNode<S>) -> usize {
    let in_use = node.in_use()().into_iter();
    let bytes = in_use.filter(|(name, _)| *name == "bytes of large requests");
    bytes.map(|(_, used)| used).sum()
}

fn command(len: usize) -> MachineProposeRequest {
    MachineProposeRequest { command: vec![1; len], forward: false }
}

/// A call whose body the test sends by itself.
struct RawCall {
    response: ResponseFuture,
    body: SendStream<Bytes>,
    rest: Bytes,
}

impl RawCall {
    /// Sends all but the last `missing` bytes of a message.
    async fn begin(served: &Served, path: &str, message: &impl Message, missing: usize) -> Self {
        let socket = TcpStream::connect(served.edge.local_addr().expect("TCP")).await;
        let begun = h2::client::handshake(socket.expect("connected")).await;
        let (mut client, connection) = begun.expect("HTTP/2");
        tokio::spawn(connection);
        let request = Request::post(format!("http://localhost/{path}"));
        let request = request.header("content-type", "application/grpc").body(());
        let (response, mut body) = client.send_request(request.expect("valid"), false).expect("sent");
        let len = (message.encoded_len() as u32).to_be_bytes();
        let mut rest = Bytes::from([&[0][..], &len, &message.encode_to_vec()].concat());
        body.send_data(rest.split_to(rest.len() - missing), false).expect("sent");
        Self { response, body, rest }
    }

    fn finish(mut self) -> Self {
        // The node may have refused the call already.
        let _ = self.body.send_data(self.rest.clone(), true);
        self
    }

    async fn refusal(self) -> Option<Status> {
        let response = in_time("a response", self.response).await;
        Status::from_header_map(response.expect("a response").headers())
    }
}

#[track_caller]
fn assert_overloaded(refusal: Option<Status>) {
    let refusal = refusal.expect("a refusal");
    assert!(detail::<Overloaded>(&refusal).is_some(), "{refusal}");
    assert!(refusal.message().contains("request_budget_bytes"));
    assert_eq!(certainty(&refusal), Certainty::NotApplied);
}

#[tokio::test]
async fn a_full_budget_refuses_only_large_requests_however_they_are_compressed() {
    let cluster = TestCluster::start(1, |_| <Count>::default()).await;
    let node = cluster.leader().await;
    let served = Served::with(node.clone(), edge(1)).await;
    let client = client([served.endpoint()], TIMEOUT);
    let _blocked = spawn(&client, 1, async |client| client.query("block".to_owned() + &" ".repeat(SIZE), Local).await);
    until("one request is admitted", || served.begun() == 1).await;
    let repeated = spawn(&client, 2, async |client| client.propose_bytes(vec![1; SIZE]).await);
    let plain = MachineClient::new(connect(&served.endpoint(), None).await.expect("a channel"));
    let [gzip, deflate] = [Gzip, Deflate].map(|encoding| plain.clone().send_compressed(encoding));
    for mut machine in [plain, gzip, deflate] {
        assert_overloaded(machine.propose(command(SIZE)).await.err());
        machine.propose(command(60_000)).await.expect("small");
        let oversized = machine.propose(command(4 << 20)).await;
        assert!(detail::<Invalid>(&oversized.expect_err("too large")).is_some());
    }
    assert_eq!(*node.state().await, 3);
    served.release();
    for outcome in repeated.join_all().await {
        outcome.expect("applied");
    }
    assert_eq!((*node.state().await, counted(&node)), (5, 0));
}

#[tokio::test]
async fn an_unfinished_body_gives_way_only_when_the_budget_is_full() {
    let cluster = TestCluster::start(1, |_| <Count>::default()).await;
    let node = cluster.leader().await;
    let served = Served::with(node.clone(), edge(SIZE * 5 / 2)).await;
    let begin = async |len, missing| RawCall::begin(&served, PROPOSE, &command(len), missing).await;
    // With nothing missing, only the end of the body does not come.
    for missing in [SIZE / 2, 0] {
        let slow = begin(SIZE, missing).await;
        until("it counts", || counted(&node) > 0).await;
        assert!(begin(SIZE, 0).await.finish().refusal().await.is_none());
        assert!(slow.finish().refusal().await.is_none());

        let stalled = begin(SIZE, missing).await;
        until("it counts", || counted(&node) > 0).await;
        let client = client([served.endpoint()], TIMEOUT);
        client.propose_bytes(vec![1; 2 * SIZE]).await.expect("applied");
        assert_overloaded(stalled.refusal().await);
    }
    assert_eq!((*node.state().await, counted(&node)), (6, 0));
}

#[tokio::test]
async fn a_large_item_waits_for_room_only_at_a_node_with_large_commands() {
    const SUBMIT: &str = "conveyor.raft.v1.MachineStreams/Submit";
    let item = SubmitItem { command: vec![1; 1_100_000], timeout_ms: 30_000, ..Default::default() };
    let items = SubmitItems { items: vec![item; 2], ..Default::default() };
    for has_setting in [false, true] {
        let builder = move |config| RaftNode::builder(config).large_commands(has_setting);
        let cluster = TestCluster::start_with(1, builder, |_| <Count>::default()).await;
        let node = cluster.leader().await;
        let served = Served::with(node.clone(), edge(1)).await;
        let slow = RawCall::begin(&served, SUBMIT, &items, 1).await;
        until("it counts", || (counted(&node) > 0) == has_setting).await;
        let _next = RawCall::begin(&served, SUBMIT, &items, 0).await;
        let client = client([served.endpoint()], TIMEOUT);
        client.propose_bytes(vec![1; SIZE]).await.expect("streams leave room");
        let reaches = async |count| eventually(TIMEOUT, "the count", async || *node.state().await == count).await;
        reaches(if has_setting { 1 } else { 3 }).await;
        assert_eq!(counted(&node), usize::from(has_setting) * items.encoded_len());
        let _slow = slow.finish();
        reaches(5).await;
        until("an idle stream holds nothing", || counted(&node) == 0).await;
    }
}

#[tokio::test]
async fn a_command_whose_caller_has_left_counts_while_the_node_keeps_it() {
    let (certs, dir) = (certificates(), folder());
    let (node, held) = held_up(&certs, &dir).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let edge = edge(1).serve(node.clone(), listener).expect("an edge");
    let channel = connect(&format!("http://{}", edge.address()), None).await;
    let router = RouterClient::new(channel.expect("a channel"));
    held.hold().await;
    let large =
        RouterCommand::CreatePipeline { pipeline_id: "large".to_owned(), name: String::new(), config: vec![0; SIZE] };
    // A message that is compressed this well counts only once it is whole.
    let send = async || propose(&mut router.clone().send_compressed(Gzip), large.clone()).await.err();
    // The refusal of one shows that the node has the other, which is then cancelled.
    let before = tokio::select! {
        refusal = send() => refusal,
        refusal = send() => refusal,
    };
    let local = SummaryRequest { consistency: Consistency::Local as i32, at_least_index: 0 };
    let _round_trip = router.clone().summary(local).await;
    let after = tokio::time::timeout(TIMEOUT, send()).await;
    held.let_go();
    assert_overloaded(before);
    assert_overloaded(after.expect("an answer"));
    edge.shutdown().await;
    let mut rest = Rest::of(&node);
    rest.but(&[CONNECTIONS]);
    tokio::task::spawn_blocking(|| drop(rest)).await.expect("all room is free");
    node.shutdown().await;
}

#[tokio::test]
async fn the_requests_of_a_host_neither_count_nor_are_refused() {
    let cluster = TestCluster::start(1, |_| <Count>::default()).await;
    let node = cluster.leader().await;
    let (seen, mut handled) = tokio::sync::mpsc::unbounded_channel();
    let handler = tower::service_fn(move |_| {
        seen.send(()).expect("the test listens");
        std::future::pending::<Result<tonic::Response<()>, Status>>()
    });
    let service = tower::service_fn(move |request: Request<Body>| {
        let mut grpc = tonic::server::Grpc::new(ProstCodec::<(), ()>::default());
        let handler = handler.clone();
        async move { Ok::<Response<Body>, !>(grpc.unary(handler, request).await) }
    });
    let edge = edge(1).add_service("shop.Files", Role::Writer, service);
    let served = Served::with(node.clone(), edge).await;
    let mut calls = Vec::new();
    for _ in 0..2 {
        let call = RawCall::begin(&served, "shop.Files/Put", &command(SIZE), 0).await;
        calls.push(call.finish());
        in_time("the request", handled.recv()).await;
    }
    assert_eq!(counted(&node), 0);
}
