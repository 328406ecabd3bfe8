//! The client edge of a state machine that is not the router's, and the program's commands against it.

use std::assert_matches;
use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use conveyor_raft::backup::{BackupLimits, verify_file};
use conveyor_raft::client::{Client, ClientError, ClientOptions, TypedClient};
use conveyor_raft::grpc::{
    BackupOptions, Code, Edge, EdgeBuilder, EdgeOptions, EdgeSecurity, Role, Status, UnixSocket, connect,
};
use conveyor_raft::proto::machine_client::MachineClient;
use conveyor_raft::proto::{Consistency, MachineProposeRequest, MachineReadRequest, ReadOptions};
use conveyor_raft::state_machine::{ApplyContext, CommandError, Frozen, RestoreError};
use conveyor_raft::{NodeId, RaftNode, ReadConsistency, StateMachine};
use tokio::net::TcpListener;

use crate::common::clusters::{Places, config, leader, patient};
use crate::common::processes::{BINARY, TIMEOUT, stderr, stdout};
use crate::common::rest::watched;
use crate::common::typed::Typed;
use crate::common::waiting_guard;
use crate::support::reflection::{learnt, services};
use crate::support::{identity, tls_client};

/// The highest byte that was proposed.
#[derive(Clone, Copy)]
struct Highest(u8);

impl StateMachine for Highest {
    type Command = u8;
    type Response = u8;
    type View = u8;

    fn encode(command: &u8, out: &mut Vec<u8>) -> Result<(), CommandError> {
        out.push(*command);
        Ok(())
    }

    fn decode(payload: &[u8]) -> Result<u8, CommandError> {
        match payload {
            [byte] => Ok(*byte),
            _ => Err(CommandError { field: "command".into(), why: "must be one byte".into() }),
        }
    }

    fn apply(&mut self, _: &ApplyContext, command: u8) -> u8 {
        self.0 = self.0.max(command);
        self.0
    }

    fn encode_response(response: &u8) -> Option<Vec<u8>> {
        Some(vec![*response])
    }

    fn decode_response(bytes: &[u8]) -> Option<u8> {
        bytes.first().copied()
    }

    fn view(&self) -> Arc<u8> {
        Arc::new(self.0)
    }

    fn freeze(&self) -> Box<dyn Frozen> {
        Box::new(*self)
    }

    fn restore(&mut self, reader: &mut dyn Read) -> Result<(), RestoreError> {
        Ok(reader.read_exact(std::slice::from_mut(&mut self.0))?)
    }

    fn digest(&self) -> u128 {
        self.0.into()
    }
}

impl Frozen for Highest {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&[self.0])
    }
}

fn empty() -> io::Result<Highest> {
    Ok(Highest(0))
}

fn answer(highest: &u8, query: &[u8]) -> Result<Vec<u8>, Status> {
    match query {
        b"highest" => Ok(vec![*highest]),
        _ => Err(Status::not_found("unknown query")),
    }
}

fn command(bytes: &[u8]) -> MachineProposeRequest {
    MachineProposeRequest { command: bytes.to_vec(), forward: true }
}

fn query(text: &str) -> MachineReadRequest {
    let read = ReadOptions { consistency: Consistency::Linearizable as i32, at_least_index: 0 };
    MachineReadRequest { query: text.into(), read: Some(read) }
}

#[tokio::test]
async fn writers_propose_bytes_and_readers_query() {
    use conveyor_raft::quic::ClientRole::{Reader, Writer};
    let _guard = waiting_guard();
    let places = Places::new(1);
    let node = RaftNode::new(config(1), Highest(0), places.cluster(1)).await;
    let (node, certs) = (leader(&[watched(node.expect("starts"))]).await, &places.certs);
    let options = EdgeOptions::new(EdgeSecurity::Tls(identity(certs, &certs.nodes[0].edge)));
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("listener");
    let edge = EdgeBuilder::new(options).serve_machine(node.clone(), listener, empty, answer);
    let edge = edge.expect("edge");
    let channel = async |role: Option<_>| {
        let pair = role.map(|role| certs.ca.issue_client(role, "caller").expect("client"));
        let address = edge.local_addr().expect("over TCP");
        tls_client::channel(certs, pair.as_ref(), address).await.expect("TLS")
    };
    let mut writer = MachineClient::new(channel(Some(Writer)).await);
    let mut reader = MachineClient::new(channel(Some(Reader)).await);
    let mut stranger = MachineClient::new(channel(None).await);
    for (refused, code) in [
        (writer.propose(command(&[9, 9])).await.err(), Code::InvalidArgument),
        (reader.propose(command(&[9])).await.err(), Code::PermissionDenied),
        (reader.read(query("lowest")).await.err(), Code::NotFound),
        (stranger.read(query("highest")).await.err(), Code::Unauthenticated),
    ] {
        assert_eq!(refused.map(|status| status.code()), Some(code));
    }
    for byte in [7, 3] {
        let before = node.applied_index();
        let applied = writer.propose(command(&[byte])).await.expect("applied");
        assert_eq!(applied.get_ref().response(), [7]);
        assert!(applied.get_ref().index > before && applied.get_ref().index <= node.applied_index());
    }
    let index = node.applied_index();
    let read = reader.read(query("highest")).await.expect("read").into_inner();
    assert!(read.answer == [7] && read.at.expect("an index").index >= index);

    let channel = channel(Some(Reader)).await;
    let (listed, name) = (services(&channel).await, "conveyor.raft.v1.Machine");
    assert!(listed.contains(&name.into()) && !listed.concat().contains("Router"));
    assert!(learnt(&channel, &[name]).await.get_service_by_name(name).is_some());
    edge.shutdown().await;
    node.shutdown().await;
}

async fn start(places: &Places, dir: &Path, id: NodeId) -> (RaftNode<Highest>, Edge) {
    let socket = dir.join(format!("{id}.sock"));
    let cluster = places.cluster(id).client_endpoint(format!("unix:{}", socket.display()));
    let node = RaftNode::new(patient(id), Highest(0), cluster).await.expect("starts");
    let mut options = EdgeOptions::new(EdgeSecurity::PlainUnix { role: Role::Operator });
    options.backup = Some(BackupOptions::new(dir.join(format!("backups-{id}"))));
    let socket = UnixSocket::bind(socket).expect("bound");
    let edge = EdgeBuilder::new(options).serve_machine(node.clone(), socket, empty, answer);
    (watched(node), edge.expect("edge"))
}

/// Runs the program until it succeeds and prints `words`, which an election may delay.
async fn program(edge: &Edge, args: &[&str], words: &str) {
    let begun = Instant::now();
    loop {
        let mut program = tokio::process::Command::new(BINARY);
        program.args(args).arg(format!("--endpoint={}", edge.address()));
        let output = program.output().await.expect("runs");
        if output.status.success() && stdout(&output).contains(words) {
            assert!(!stdout(&output).contains("sidecars"), "{}", stdout(&output));
            return;
        }
        assert!(begun.elapsed() < TIMEOUT, "{args:?}: {}{}", stdout(&output), stderr(&output));
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

#[tokio::test]
async fn the_commands_for_operators_work_against_any_state_machine() {
    let _guard = waiting_guard();
    let (places, dir) = (Places::new(3), tempfile::tempdir().expect("directory"));
    let (mut nodes, mut edges) = (Vec::new(), Vec::new());
    for id in 1..=3 {
        let (node, edge) = start(&places, dir.path(), id).await;
        nodes.push(node);
        edges.push(edge);
    }
    let led = leader(&nodes).await;
    let (first, other) = (&edges[led.id() as usize - 1], &edges[led.id() as usize % 3]);
    let channel = connect(&other.address().to_string(), None).await;
    let (mut client, begun) = (MachineClient::new(channel.expect("channel")), Instant::now());
    while client.propose(command(&[7])).await.is_err() || client.read(query("highest")).await.is_err() {
        assert!(begun.elapsed() < TIMEOUT, "not applied");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    program(other, &["health"], "").await;
    program(other, &["members", "list"], &places.address(3).to_string()).await;
    program(other, &["status", "--all"], "follower").await;
    program(other, &["top", "--once"], "").await;

    let file = dir.path().join("fetched");
    let path = file.to_str().expect("UTF-8");
    program(other, &["backup", "create", "nightly"], "").await;
    program(other, &["backup", "fetch", "nightly", "--out", path], "").await;
    let verified = verify_file(&file, Highest(0), BackupLimits::default());
    assert_eq!(verified.expect("whole").machine.0, 7);
    program(first, &["backup", "upload", path, "--id", "copied"], "").await;
    program(first, &["backup", "list"], "copied").await;

    let term = led.current_term();
    program(first, &["leave", "--wait"], "").await;
    assert!(!led.is_leader() || led.current_term() > term);
    for edge in edges {
        edge.shutdown().await;
    }
    for node in nodes {
        node.shutdown().await;
    }
}

#[tokio::test]
async fn the_rust_client_finds_the_leader_and_returns_the_errors_of_the_machine() {
    let _guard = waiting_guard();
    let (places, dir) = (Places::new(3), tempfile::tempdir().expect("directory"));
    let (mut nodes, mut edges) = (Vec::new(), Vec::new());
    for id in 1..=3 {
        let (node, edge) = start(&places, dir.path(), id).await;
        nodes.push(node);
        edges.push(edge);
    }
    let led = leader(&nodes).await;
    let follower = edges[led.id() as usize % 3].address().to_string();
    let mut options = ClientOptions::new([follower], None);
    options.deadline = TIMEOUT;
    let client = Client::new(options).expect("a client");
    assert_eq!(client.propose_to::<Highest>(&7).await.expect("applied"), 7);
    let invalid = client.propose_bytes([1, 2]).await;
    assert_matches!(invalid, Err(ClientError::Invalid { field, .. }) if field == "command");

    led.shutdown().await;
    let applied = client.propose_bytes([3]).await;
    let applied = applied.expect("applied by the next leader");
    assert_eq!(applied.response, Some(vec![7]));
    let indexed = TypedClient::<Highest>::from(client.clone()).propose_indexed(&8).await;
    let (index, highest) = indexed.expect("applied");
    assert!(highest == 8 && index > applied.index && applied.index > 0);
    let read = client.query("highest", ReadConsistency::AtLeast(index)).await;
    assert_eq!(read.expect("read").answer, [8]);
    let read = client.query("highest", ReadConsistency::Linearizable).await;
    assert_eq!(read.expect("read").answer, [8]);
    let unknown = client.query("lowest", ReadConsistency::Local).await;
    assert_matches!(unknown, Err(ClientError::Refused(it)) if it.code() == Code::NotFound);
    drop(client);
    for (edge, node) in edges.into_iter().zip(nodes) {
        edge.shutdown().await;
        node.shutdown().await;
    }
}
