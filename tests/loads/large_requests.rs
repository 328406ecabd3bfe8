//! Commands of 16 MiB on every way through the client edge.

use std::time::Duration;

use conveyor_raft::client::{ClientError, MachineNews, TypedClient};
use conveyor_raft::config::limits::MAX_LARGE_COMMAND;
use conveyor_raft::grpc::{Edge, EdgeBuilder, EdgeOptions, EdgeSecurity, Role, connect};
use conveyor_raft::proto::machine_streams_client::MachineStreamsClient;
use conveyor_raft::proto::{SubmitItem, SubmitItems};
use conveyor_raft::state_machine::{Cause, Changes, RecordVisitor, encode_value};
use conveyor_raft::testing::TestCluster;
use conveyor_raft::{ApplyContext, InMemory, RaftNode, SerdeStateMachine, WatchOptions};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tonic::codec::CompressionEncoding::{Deflate, Gzip};

use crate::common::real_time_guard;
use crate::common::rest::{CONNECTIONS, Rest};
use crate::common::typed::Typed;
use crate::support::counting::client;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Counts its commands, and reports each as a change.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Texts(u64);
type Machine = InMemory<Texts>;

impl SerdeStateMachine for Texts {
    type Command = String;
    type Response = u64;

    const TELLS_CHANGES: bool = true;

    fn apply(&mut self, _: &ApplyContext, _: String) -> u64 {
        self.0 += 1;
        self.0
    }

    fn apply_and_tell(&mut self, context: &ApplyContext, text: String, changes: &mut Changes) -> u64 {
        changes.put(Cause::Command, "/text", encode_value(&text));
        self.apply(context, text)
    }

    fn scan(&self, _: &str, _: Option<&str>, _: &mut RecordVisitor<'_>) {}
}

/// A command whose encoding has `len` bytes.
fn text(len: usize) -> String {
    "x".repeat(len - 5)
}

fn encoded(len: usize) -> Vec<u8> {
    rmp_serde::to_vec(&text(len)).expect("encoded")
}

async fn cluster(has_setting: bool) -> TestCluster<Machine> {
    let builder = move |config| RaftNode::builder(config).large_commands(has_setting);
    TestCluster::start_with(1, builder, |_| Machine::default()).await
}

async fn serve(node: RaftNode<Machine>, max_message: Option<usize>) -> (Edge, String) {
    let mut options = EdgeOptions::new(EdgeSecurity::PlainLoopback { role: Role::Writer });
    options.limits.max_message_bytes = max_message;
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let edge = EdgeBuilder::new(options).serve_watches().request_budget_bytes(28 << 20);
    let edge = edge.serve_machine(node, listener, || Ok(Machine::default()), |_, _| Ok(Vec::new()));
    let edge = edge.expect("it serves");
    let endpoint = format!("http://{}", edge.address());
    (edge, endpoint)
}

#[tokio::test]
async fn the_client_carries_the_largest_command_and_its_change() {
    let _guard = real_time_guard();
    let cluster = cluster(true).await;
    let (_edge, endpoint) = serve(cluster.leader().await, None).await;
    let client = client([endpoint], TIMEOUT);
    let mut watcher = client.watch_machine(WatchOptions::default());
    while !matches!(watcher.next().await.expect("an event"), MachineNews::State(_)) {}
    let largest = text(MAX_LARGE_COMMAND);
    assert_eq!(client.propose_to::<Machine>(&largest).await.expect("applied"), 1);
    let change = loop {
        if let MachineNews::Changes(mut entry) = watcher.next().await.expect("an event") {
            break entry.changes.remove(0);
        }
    };
    assert_eq!(change.value.expect("a value").len(), MAX_LARGE_COMMAND);
    drop(watcher);

    let batch = [MAX_LARGE_COMMAND, 10, 3 << 20].map(text);
    TypedClient::<Machine>::from(client.clone()).propose_batch(&batch).await.expect("applied");
    assert_eq!(client.propose_once_to::<Machine>(&largest).await.expect("applied"), 5);
}

#[tokio::test]
async fn streams_that_exceed_the_budget_together_take_turns() {
    let _guard = real_time_guard();
    let cluster = cluster(true).await;
    let node = cluster.leader().await;
    let (_edge, endpoint) = serve(node.clone(), None).await;
    let plain = MachineStreamsClient::new(connect(&endpoint, None).await.expect("a channel"));
    let [gzip, deflate] = [Gzip, Deflate].map(|encoding| plain.clone().send_compressed(encoding));
    let message = |len| {
        let item = SubmitItem { command: encoded(len), timeout_ms: 60_000, ..Default::default() };
        let mut message = SubmitItems::default();
        message.items.push(item);
        message
    };
    let streams = [plain.clone(), plain, gzip, deflate].map(async |mut service| {
        let messages = tokio_stream::iter([3 << 20, 10, 3 << 20, 5 << 20].map(message));
        let mut outcomes = service.submit(messages).await.expect("a stream").into_inner();
        while let Some(message) = outcomes.message().await.expect("outcomes") {
            assert!(message.outcomes.iter().all(|outcome| outcome.failure.is_none()), "{message:?}");
        }
    });
    tokio::time::timeout(TIMEOUT, join_all(streams)).await.expect("no deadlock");
    assert_eq!(node.state().await.0, 16);
    let mut rest = Rest::of(&node);
    rest.but(&[CONNECTIONS]);
    tokio::task::spawn_blocking(|| drop(rest)).await.expect("all room is free");
}

#[cfg(feature = "cli")]
#[tokio::test]
async fn the_shell_leaves_the_limit_to_the_node_and_goes_on_after_a_refusal() {
    let _guard = real_time_guard();
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("commands");
    // The escapes make the line longer than its command.
    let large = text(MAX_LARGE_COMMAND - 100) + &"\\n".repeat(100);
    std::fs::write(&file, format!("\"a\"\n\"{large}\"\n\"b\"\n")).expect("written");
    for (has_setting, applied) in [(true, 3), (false, 2)] {
        let cluster = cluster(has_setting).await;
        let node = cluster.leader().await;
        let (_edge, endpoint) = serve(node.clone(), None).await;
        let mut program = tokio::process::Command::new(crate::common::processes::BINARY);
        program.args(["propose", "--serde", "--keep-going", "--timeout", "60s", "--endpoint", &endpoint, "--file"]);
        let output = program.arg(&file).output().await.expect("it runs");
        assert_eq!(output.status.code(), Some(i32::from(!has_setting)), "{output:?}");
        assert_eq!(node.state().await.0, applied, "{output:?}");
    }
}

#[tokio::test]
async fn only_the_default_size_limit_rises_and_only_with_large_commands() {
    let _guard = real_time_guard();
    for (has_setting, limit, named) in [(true, Some(4 << 20), "4194304"), (false, None, "4194304")] {
        let cluster = cluster(has_setting).await;
        let (_edge, endpoint) = serve(cluster.leader().await, limit).await;
        let client = client([endpoint], TIMEOUT);
        let streamed = TypedClient::<Machine>::from(client.clone()).propose_batch(&[text(5 << 20)]).await;
        let unary = client.propose_bytes(encoded(5 << 20)).await;
        for refused in [streamed.err().map(|stopped| stopped.cause), unary.err()] {
            let Some(ClientError::Invalid { why, .. }) = refused else {
                panic!("{refused:?}");
            };
            assert!(why.contains(named) && why.contains("max_message_bytes"), "{why}");
        }
    }
}
