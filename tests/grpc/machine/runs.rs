//! Runs of commands as any client can send them, and the turns of callers with different names.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

use conveyor_raft::grpc::{EdgeBuilder, EdgeOptions, EdgeSecurity, Role, Status, connect, detail};
use conveyor_raft::proto::machine_commands_client::MachineCommandsClient;
use conveyor_raft::proto::machine_streams_client::MachineStreamsClient;
use conveyor_raft::proto::{
    CallOutcome, CallOutcomes, InSession, Invalid, NotAppended, OpenSessionRequest, RunItem, RunItems, SubmitItem,
    SubmitItems,
};
use conveyor_raft::quic::ClientRole::Writer;
use conveyor_raft::testing::TestCluster;
use conveyor_raft::{ApplyContext, InMemory, RaftConfig, RaftNode, SerdeStateMachine, StateMachine};
use tokio::net::TcpListener;
use tonic::Streaming;
use tonic::transport::Channel;

use super::batches::{Counter, Machine};
use crate::common::clusters::{self, Places, config, leader, patient, until};
use crate::common::rest::watched;
use crate::common::waiting_guard;
use crate::support::counting::{Count, Served};
use crate::support::{identity, tls_client};

fn run(commands: &[&[u8]]) -> RunItem {
    let lengths = commands.iter().map(|command| command.len() as u32).collect();
    RunItem { commands: commands.concat(), lengths, timeout_ms: 60_000, forward: true, ..RunItem::default() }
}

/// Sends runs on one stream, and returns the outcomes of each.
async fn submit<const N: usize>(channel: &Channel, runs: [RunItem; N]) -> [Vec<CallOutcome>; N] {
    let items = (0..).zip(runs).map(|(id, run)| RunItem { id, ..run }).collect();
    let messages = tokio_stream::once(RunItems { items, cancelled: Vec::new() });
    let response = MachineStreamsClient::new(channel.clone()).submit_runs(messages).await;
    let mut incoming = response.expect("a stream").into_inner();

    let mut outcomes = [const { Vec::new() }; N];
    while let Some(message) = incoming.message().await.expect("no error") {
        for outcome in message.outcomes {
            outcomes[outcome.id as usize].push(outcome);
        }
    }
    outcomes
}

/// What a run's outcomes say of each command: its count, or why it has none.
fn results(outcomes: &[CallOutcome]) -> Vec<Result<u64, &'static str>> {
    let mut results = std::collections::BTreeMap::new();
    for (nth, outcome) in outcomes.iter().enumerate() {
        let part = outcome.run.as_ref().expect("it is about some commands");
        assert_eq!(part.last, nth == outcomes.len() - 1);
        let mut responses = outcome.data().chunks(8);
        for command in part.first..part.first + part.count {
            let result = match outcome.failure.clone().map(Status::from) {
                None => Ok(responses.next().and_then(Count::decode_response).expect("a count")),
                Some(status) if detail::<Invalid>(&status).is_some() => Err("invalid"),
                Some(status) if detail::<NotAppended>(&status).is_some() => Err("behind"),
                Some(status) => panic!("{status:?}"),
            };
            assert!(results.insert(command, result).is_none());
        }
    }
    results.into_values().collect()
}

#[tokio::test]
async fn a_run_is_applied_in_order_and_once_up_to_its_first_refused_command() {
    // An election could fail the commands that have no session.
    let builder = |config: RaftConfig| clusters::builder(patient(config.node_id));
    let cluster = TestCluster::start_with(3, builder, |_| Count::default()).await;
    let follower = cluster.node(cluster.leader().await.id() % 3 + 1);
    until("it knows the leader", || follower.leader_id().is_some()).await;
    let served = Served::start(follower.clone(), |options| options.limits.max_message_bytes = Some(4096)).await;
    let channel = connect(&served.endpoint(), None).await.expect("a channel");

    // It is checked in several pieces, and is longer than a single request may be.
    let [long] = submit(&channel, [run(&[&b"12345"[..]; 1500])]).await;
    assert_eq!(results(&long), Vec::from_iter((1..=1500).map(Ok)));

    let needs_more = RunItem { versions: vec![1, 2], ..run(&[b"a", b"b"]) };
    let runs = [run(&[b"a", b"", b"b", b"c"]), needs_more, run(&[&[1; 4097], b"a"]), run(&[b"a"])];
    let [empty, newer, large, after] = submit(&channel, runs).await;
    assert_eq!(results(&empty), [Ok(1501), Err("invalid"), Err("behind"), Err("behind")]);
    assert_eq!(results(&newer), [Ok(1502), Err("invalid")]);
    assert_eq!(results(&large), [Err("invalid"), Err("behind")]);
    assert_eq!(results(&after), [Ok(1503)]);

    let mut sessions = MachineCommandsClient::new(channel.clone());
    let opened = sessions.open_session(OpenSessionRequest { forward: true }).await.expect("a session");
    let at = |seq| Some(InSession { session: opened.get_ref().session, seq, floor: 1 });
    let [first] = submit(&channel, [RunItem { session: at(1), ..run(&[b"a", b"b"]) }]).await;
    let [again] = submit(&channel, [RunItem { session: at(2), ..run(&[b"b", b"c"]) }]).await;
    assert_eq!([results(&first), results(&again)], [[Ok(1504), Ok(1505)], [Ok(1505), Ok(1506)]]);

    let malformed = [
        run(&[]),
        run(&[&b"a"[..]; 16_385]),
        RunItem { lengths: vec![1, u32::MAX], ..run(&[b"a"]) },
        RunItem { session: at(u64::MAX), ..run(&[b"a", b"b"]) },
    ];
    for outcomes in submit(&channel, malformed).await {
        let [CallOutcome { run: None, failure: Some(failure), .. }] = &outcomes[..] else {
            panic!("{outcomes:?}");
        };
        assert!(detail::<Invalid>(&failure.clone().into()).is_some(), "{failure:?}");
    }
    assert_eq!(*follower.state().await, 1506);
}

#[tokio::test]
async fn a_run_that_the_node_has_broken_off_is_not_checked_further() {
    let builder = |config: RaftConfig| clusters::builder(patient(config.node_id));
    let cluster = TestCluster::start_with(3, builder, |_| Count::default()).await;
    let follower = cluster.node(cluster.leader().await.id() % 3 + 1);
    let served = Served::start(follower.clone(), |options| options.limits.max_message_bytes = Some(16 << 20)).await;
    let channel = connect(&served.endpoint(), None).await.expect("a channel");

    // These fill the stream, so the last command waits until the follower has refused one of them. The checks, which
    // include a quota, would find it invalid.
    let mut commands = vec![&[1; 2100][..]; 4096];
    commands.push(b"");
    let [outcomes] = submit(&channel, [RunItem { forward: false, ..run(&commands) }]).await;
    let mut count = 0;
    for outcome in outcomes {
        let status = Status::from(outcome.failure.expect("it is refused"));
        assert!(detail::<Invalid>(&status).is_none(), "{status:?}");
        count += outcome.run.expect("it is about some commands").count;
    }
    assert_eq!(count, 4097);
}

/// How many [`Large`] responses have been encoded.
static ENCODED: AtomicUsize = AtomicUsize::new(0);

/// A text of this length.
#[derive(serde::Deserialize)]
struct Large(usize);

impl serde::Serialize for Large {
    fn serialize<S: serde::Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        ENCODED.fetch_add(1, Relaxed);
        out.serialize_str(&"x".repeat(self.0))
    }
}

#[derive(Clone, serde::Serialize, serde::Deserialize)]
struct Talker;

impl SerdeStateMachine for Talker {
    type Command = usize;
    type Response = Large;

    fn apply(&mut self, _: &ApplyContext, len: usize) -> Large {
        Large(len)
    }
}

#[tokio::test]
async fn large_responses_are_encoded_only_as_their_caller_takes_them() {
    const COMMANDS: usize = 64;
    const LEN: usize = 600_000;

    let cluster = TestCluster::start(1, |_| InMemory::new(Talker)).await;
    let options = EdgeOptions::new(EdgeSecurity::PlainLoopback { role: Role::Writer });
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let empty = || Ok(InMemory::new(Talker));
    let edge = EdgeBuilder::new(options).serve_machine(cluster.leader().await, listener, empty, |_, _| Ok(Vec::new()));
    let edge = edge.expect("it serves");
    let channel = connect(&format!("http://{}", edge.address()), None).await.expect("a channel");

    let mut command = Vec::new();
    InMemory::<Talker>::encode(&LEN, &mut command).expect("encoded");
    let messages = tokio_stream::once(RunItems { items: vec![run(&[&command[..]; COMMANDS])], cancelled: Vec::new() });
    let mut incoming = MachineStreamsClient::new(channel).submit_runs(messages).await.expect("a stream").into_inner();

    let mut encoded_at_first = None;
    let mut bytes = 0;
    let mut lengths = Vec::new();
    while let Some(message) = incoming.message().await.expect("no error") {
        encoded_at_first.get_or_insert(ENCODED.load(Relaxed));
        for outcome in message.outcomes {
            bytes += outcome.data().len();
            if let Some(part) = outcome.run {
                assert_eq!(std::mem::take(&mut bytes) as i32, part.lengths.iter().sum::<i32>());
                lengths.extend(part.lengths);
            }
        }
    }
    assert_eq!(lengths, [LEN as i32 + 5; COMMANDS]);
    assert!(encoded_at_first < Some(COMMANDS / 2), "{encoded_at_first:?}");
    edge.shutdown().await;
}

/// Sends commands as items, and returns once the edge has started the first one.
async fn begin(channel: Channel, command: &[u8], count: usize) -> Streaming<CallOutcomes> {
    let item = SubmitItem { id: 1, command: command.into(), timeout_ms: 60_000, ..SubmitItem::default() };
    // The refusal of an empty command leaves together with the start of its neighbour.
    let mut items = vec![SubmitItem { unordered: true, ..SubmitItem::default() }];
    items.extend(vec![item; count]);
    let messages = tokio_stream::once(SubmitItems { items, cancelled: Vec::new() });
    let mut outcomes = MachineStreamsClient::new(channel).submit(messages).await.expect("a stream").into_inner();
    outcomes.message().await.expect("a refusal");
    outcomes
}

#[tokio::test]
#[allow(clippy::await_holding_lock, reason = "only the applier waits for it")]
async fn a_quiet_caller_waits_behind_few_commands_of_a_busy_one_however_many_connections_that_has() {
    let _guard = waiting_guard();
    let places = Places::new(1);
    let certs = &places.certs;
    let gate = Arc::<Mutex<()>>::default();
    let counter = InMemory::new(Counter { count: 0, gate: Arc::clone(&gate) });
    let node = RaftNode::new(config(1), counter, places.cluster(1)).await;
    let node = leader(&[watched(node.expect("it starts"))]).await;

    let options = EdgeOptions::new(EdgeSecurity::Tls(identity(certs, &certs.nodes[0].edge)));
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let empty = || Ok(Machine::default());
    let edge = EdgeBuilder::new(options).serve_machine(node.clone(), listener, empty, |_, _| Ok(Vec::new()));
    let edge = edge.expect("it serves");
    let [busy, quiet] = ["busy", "quiet"].map(|name| certs.ca.issue_client(Writer, name).expect("a certificate"));
    let address = edge.local_addr().expect("over TCP");
    let quiet = tls_client::channel(certs, Some(&quiet), address).await.expect("TLS");
    let mut command = Vec::new();
    Machine::encode(&String::new(), &mut command).expect("encoded");
    begin(quiet.clone(), &command, 0).await;

    let held = gate.lock();
    let mut flood = Vec::new();
    for _ in 0..20 {
        let channel = tls_client::channel(certs, Some(&busy), address).await.expect("TLS");
        flood.push(begin(channel, &command, 2000).await);
    }
    let mut outcomes = begin(quiet, &command, 1).await;
    drop(held);

    let message = outcomes.message().await.expect("no error").expect("an outcome");
    let count = Machine::decode_response(message.outcomes[0].data()).expect("a count");
    assert!(count <= 2 * 256 + 20 + 1, "it was command {count}");
    drop((flood, outcomes));
    edge.shutdown().await;
    node.shutdown().await;
}
