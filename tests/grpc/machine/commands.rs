//! Sessions and versions for remote clients of a state machine that is not the router's.

use std::assert_matches;
use std::ops::RangeInclusive;
use std::path::Path;
use std::time::Duration;

use conveyor_raft::client::{Client, ClientError, ClientOptions, TypedClient};
use conveyor_raft::grpc::{Code, Edge, EdgeBuilder, EdgeOptions, EdgeSecurity, Role, Status, UnixSocket, connect};
use conveyor_raft::proto::machine_commands_client::MachineCommandsClient;
use conveyor_raft::proto::{
    Certainty, CloseSessionRequest, InSession, KeepAliveRequest, MachineProposeResponse, MachineSubmitRequest,
    OpenSessionRequest,
};
use conveyor_raft::testing::TestCluster;
use conveyor_raft::{ApplyContext, InMemory, RaftNode, SerdeStateMachine, StateMachine};
use tokio::join;

use crate::client::retries::typed_session;
use crate::common::typed::Typed;
use crate::support::scripted::{Scripted, assert_idle};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Counts its commands. Each is the version that it needs, which an older program overlooks.
#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Counter<const NEWEST: u16>(u64);

impl<const NEWEST: u16> SerdeStateMachine for Counter<NEWEST> {
    type Command = u16;
    type Response = u64;

    const VERSIONS: RangeInclusive<u16> = 1..=NEWEST;

    fn command_version(command: &u16) -> u16 {
        NEWEST.min(*command)
    }

    fn apply(&mut self, _: &ApplyContext, _: u16) -> u64 {
        self.0 += 1;
        self.0
    }
}

type Old = InMemory<Counter<1>>;
type New = InMemory<Counter<2>>;

fn serve<S: StateMachine + Default>(node: RaftNode<S>, dir: &Path, role: Role) -> Edge {
    let socket = UnixSocket::bind(dir.join(node.id().to_string())).expect("bound");
    let builder = EdgeBuilder::new(EdgeOptions::new(EdgeSecurity::PlainUnix { role }));
    let edge = builder.serve_machine(node, socket, || Ok(S::default()), |_, _| Ok(Vec::new()));
    edge.expect("it serves")
}

fn client_of(edge: &Edge) -> Client {
    let mut options = ClientOptions::new([edge.address().to_string()], None);
    (options.forward, options.deadline) = (true, TIMEOUT);
    Client::new(options).expect("a client")
}

#[track_caller]
fn assert_too_early(outcome: Result<u64, ClientError>) {
    let words = "needs version 2, and the cluster is at 1";
    assert_matches!(&outcome, Err(ClientError::Invalid { why, .. }) if why.contains(words));
}

#[tokio::test]
async fn a_command_of_a_session_is_applied_once_across_leaders() {
    let dir = tempfile::tempdir().expect("directory");
    let mut cluster = TestCluster::start(3, |_| Old::default()).await;
    let leader = cluster.leader().await.id();
    let edge = serve(cluster.node(leader % 3 + 1), dir.path(), Role::Writer);
    let session = TypedClient::<Old>::from(client_of(&edge)).open_session().await.expect("open");
    let mut first = session.number(&1).await.expect("a number");
    assert_eq!(first.send().await.expect("applied").1, 1);
    cluster.kill(leader).await;
    assert_eq!(session.propose(&1).await.expect("applied"), 2);
    assert_eq!(first.send().await.expect("remembered").1, 1);
    drop(first);
    let closed = cluster.leader().await.close_session(session.id(), Default::default()).await;
    closed.expect("closed");
    let over = session.propose(&1).await;
    assert_matches!(over, Err(ClientError::SessionOver { .. }));
    session.close().await.expect("closing twice is harmless");
    assert_eq!(cluster.assert_converged_by(|state| state.0).await, 2);
    edge.shutdown().await;
}

#[tokio::test]
async fn a_newer_clients_command_is_refused_until_the_cluster_has_its_version() {
    let dir = tempfile::tempdir().expect("directory");
    let old = TestCluster::start(1, |_| Old::default()).await;
    let edge = serve(old.leader().await, dir.path(), Role::Writer);
    let client = client_of(&edge);
    let session = client.open_session().await.expect("open");
    let typed = TypedClient::<New>::from(client.clone()).open_session().await.expect("open");
    assert_too_early(client.propose_to::<New>(&2).await);
    assert_too_early(typed.propose(&2).await);
    assert_eq!(session.propose_bytes([1], 1).await.expect("applied").response(), [1]);
    edge.shutdown().await;
    let mut new = old.with_version(|_| New::default());
    new.restart(1).await;
    new.node(1).finalize_upgrade(TIMEOUT).await.expect("risen");
    let edge = serve(new.node(1), dir.path(), Role::Writer);
    assert_eq!(typed.propose(&2).await.expect("applied"), 2);
    assert_eq!(client.propose_to::<New>(&2).await.expect("applied"), 3);
    edge.shutdown().await;
}

#[tokio::test]
async fn calls_need_a_writer_and_valid_numbers() {
    let cluster = TestCluster::start(1, |_| Old::default()).await;
    for role in [Role::Reader, Role::Writer] {
        let dir = tempfile::tempdir().expect("directory");
        let edge = serve(cluster.leader().await, dir.path(), role);
        let channel = connect(&edge.address().to_string(), None).await;
        let mut service = MachineCommandsClient::new(channel.expect("channel"));
        let mut refusals = Vec::new();
        for (session, version) in [(Some(InSession::default()), 1), (None, 0x1_0001)] {
            let mut request = MachineSubmitRequest::default();
            (request.command, request.session, request.version) = (vec![1], session, version);
            refusals.push(service.submit(request).await.err());
        }
        let mut expected = Code::InvalidArgument;
        if role == Role::Reader {
            expected = Code::PermissionDenied;
            refusals.push(service.open_session(OpenSessionRequest::default()).await.err());
            refusals.push(service.keep_alive(KeepAliveRequest::default()).await.err());
            refusals.push(service.close_session(CloseSessionRequest::default()).await.err());
        }
        for refusal in refusals {
            assert_eq!(refusal.map(|status| status.code()), Some(expected));
        }
        edge.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_command_keeps_its_number() {
    let mut nodes = Scripted::start(2);
    let client = nodes.client();
    let session = typed_session::<Old>(&mut nodes, &client).await;
    let (total, ()) = join!(session.propose(&1), async {
        let mut call = nodes.call("Submit").await;
        let first: MachineSubmitRequest = call.read().await;
        call.cut();
        let mut call = nodes.call("Submit").await;
        let again: MachineSubmitRequest = call.read().await;
        assert!(first.session.is_some() && first.session == again.session);
        let (response, index) = (Some(vec![7]), 9);
        call.send(&MachineProposeResponse { response, index });
    });
    assert_eq!(total.expect("applied"), 7);
    assert_idle(&client);
}

#[tokio::test(start_paused = true)]
async fn an_unknown_outcome_stays_unknown_after_a_refusal() {
    let mut nodes = Scripted::start(1);
    let client = nodes.client();
    let session = typed_session::<Old>(&mut nodes, &client).await;
    let mut command = session.number(&1).await.expect("a number");
    for (is_lost, certainty) in
        [(false, Certainty::NotApplied), (true, Certainty::Unknown), (false, Certainty::Unknown)]
    {
        let (outcome, ()) = join!(command.send(), async {
            if is_lost {
                nodes.call("Submit").await.cut();
            }
            nodes.call("Submit").await.fail(Status::unimplemented(""));
        });
        assert_eq!(outcome.expect_err("refused").certainty(), certainty);
    }
    nodes.assert_quiet(Duration::from_secs(1)).await;
}
