//! Concurrent commands and queries of any state machine, which share streams.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use conveyor_raft::ReadConsistency::{AtLeast, Linearizable, Local};
use conveyor_raft::client::{Client, ClientError};
use conveyor_raft::grpc::{Code, EdgeSecurity, Role, Status, connect, detail};
use conveyor_raft::proto::machine_streams_client::MachineStreamsClient;
use conveyor_raft::proto::{
    CallOutcome, CallOutcomes, DeadlinePassed, InSession, Invalid, NotAppended, ReadItem, ReadItems, ReadOptions,
    ReplicaFailed, SessionRefused, SubmitItem, SubmitItems,
};
use conveyor_raft::testing::TestCluster;
use conveyor_raft::{OnDisk, RaftConfig, RaftNode, StateMachine};
use prost::Message;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

use crate::common::breaking_proxy::Cutting;
use crate::common::clusters::{self, patient, until};
use crate::common::counters::counters;
use crate::common::own_process::in_own_process;
use crate::common::typed::Typed;
use crate::support::counting::{Count, LARGE, Served, StoredCount, TIMEOUT, add, client, count, spawn};
use crate::support::scripted::assert_idle;

fn open_streams<S: StateMachine>(node: &RaftNode<S>) -> usize {
    let in_use = node.in_use()().into_iter();
    let streams = in_use.filter(|(name, _)| *name == "streams of proposals");
    streams.map(|(_, used)| used).sum()
}

/// Makes concurrent commands and queries until both kinds have a stream. Returns how many of each it has made.
async fn warm_up(client: &Client, node: &RaftNode<Count>) -> u64 {
    let begun = Instant::now();
    let mut made = 0;
    let mut had_streams = false;
    // The last round lets the client learn that the node has accepted them.
    while !std::mem::replace(&mut had_streams, open_streams(node) >= 2) {
        assert!(begun.elapsed() < TIMEOUT, "no streams were opened");
        let calls = spawn(client, 8, async |client| {
            let (added, read) = tokio::join!(add(&client), count(&client, Linearizable));
            added.and(read).expect("answered");
        });
        made += calls.join_all().await.len() as u64;
    }
    made
}

#[tokio::test]
async fn concurrent_calls_share_streams_that_close_and_each_call_is_counted() {
    if !in_own_process() {
        return;
    }
    let counters = counters();
    let calls = |method| counters.sum("grpc_requests_total", &format!("{method}/OK"));
    let cluster = TestCluster::start(1, |_| Count::default()).await;
    let node = cluster.leader().await;
    let served = Served::start(node.clone(), |_| {}).await;
    let proxy = Cutting::before(served.edge.local_addr().expect("TCP"), Vec::new()).await;
    let client = client([format!("http://{}", proxy.at)], TIMEOUT);
    for expected in 1..=3 {
        assert_eq!(add(&client).await.expect("applied"), expected);
        assert_eq!(count(&client, Local).await.expect("read"), expected);
        assert_eq!(open_streams(&node), 0, "a lone call is unary");
    }
    let made = 3 + warm_up(&client, &node).await;
    let sent_before = proxy.carried();
    let reads = spawn(&client, 500, async |client| count(&client, Local).await);
    for read in reads.join_all().await {
        assert_eq!(read.expect("read"), made);
    }
    let bytes = (proxy.carried() - sent_before) / 500;
    assert!(bytes < 32, "{bytes} bytes a query are those of a unary call");
    assert_eq!(calls("MachineCommands/Submit"), made);
    assert_eq!(calls("Machine/Read"), made + 500);
    until("idle streams close", || open_streams(&node) == 0).await;
    until("they end without an error", || calls("MachineStreams/Submit") > 0 && calls("MachineStreams/Read") > 0).await;
    assert_idle(&client);
}

#[tokio::test]
async fn a_call_that_fails_waits_or_is_large_leaves_the_others_alone() {
    let cluster = TestCluster::start(1, |_| Count::default()).await;
    let node = cluster.leader().await;
    let served = Served::start(node.clone(), |_| {}).await;
    let client = client([served.endpoint()], TIMEOUT);
    let made = warm_up(&client, &node).await;
    let blocked = spawn(&client, 3, async |client| client.query("block", Local).await);
    let polls = spawn(&client, 200, async |client| count(&client, AtLeast(1 << 40)).await);
    until("they block", || served.begun() == 3).await;
    let empty = Vec::new();
    let (panicked, unknown, large, read, invalid, oversized) = tokio::join!(
        client.query("panic", Local),
        client.query("other", Local),
        client.query("large", Local),
        count(&client, Linearizable),
        client.propose_once_to::<Count>(&empty),
        client.propose_bytes(vec![1; 5 << 20]),
    );
    assert_matches!(panicked, Err(ClientError::Refused(status)) if status.code() == Code::Internal);
    let Err(ClientError::Refused(unknown)) = unknown else {
        panic!("{unknown:?}");
    };
    assert_eq!(unknown.code(), Code::NotFound);
    assert_eq!(unknown.metadata().get("try").expect("the host's"), "count");
    assert!(large.expect("read").answer == b"12345".repeat(LARGE / 5));
    assert_eq!(read.expect("read"), made);
    for refused in [invalid.map(drop), oversized.map(drop)] {
        assert_matches!(refused, Err(ClientError::Invalid { .. }));
    }
    let (invalid, added) = tokio::join!(client.propose_once_to::<Count>(&empty), add(&client));
    assert!(invalid.is_err());
    assert_eq!(added.expect("applied"), made + 1);
    served.release();
    for read in blocked.join_all().await {
        read.expect("read");
    }
    drop(polls);
    until("abandoned polls are cancelled", || open_streams(&node) == 0).await;
}

#[tokio::test]
async fn commands_are_applied_once_where_streams_are_refused_or_requests_are_small() {
    // Each command fits the second limit, but two together do not.
    for (streams, message_bytes) in [(0, 4 << 20), (10, 3000)] {
        let cluster = TestCluster::start(1, |_| Count::default()).await;
        let node = cluster.leader().await;
        let served = Served::start(node.clone(), |options| {
            options.limits.max_propose_streams = streams;
            options.limits.max_message_bytes = Some(message_bytes);
        });
        let served = served.await;
        let client = client([served.endpoint()], TIMEOUT);
        let made = match streams {
            0 => 0,
            _ => warm_up(&client, &node).await,
        };
        let callers = spawn(&client, 20, async |client| {
            for _ in 0..5 {
                let applied = client.propose_once_to::<Count>(&vec![1; 2000]).await;
                applied.expect("applied");
                count(&client, Linearizable).await.expect("read");
            }
        });
        callers.join_all().await;
        assert_eq!(*node.state().await, made + 100);
    }
}

#[tokio::test]
async fn callers_of_one_client_see_every_acknowledged_command_through_lost_leaders() {
    let mut cluster = TestCluster::start(3, |_| Count::default()).await;
    let mut edges = Vec::new();
    for node in cluster.nodes() {
        edges.push(Served::start(node, |_| {}).await);
    }
    let client = client(edges.iter().map(Served::endpoint), TIMEOUT);
    let seen = Arc::new(AtomicU64::new(0));
    let is_over = Arc::new(AtomicBool::new(false));
    let callers = spawn(&client, 24, |client| {
        let seen = Arc::clone(&seen);
        let is_over = Arc::clone(&is_over);
        async move {
            let mut responses = Vec::new();
            while !is_over.load(Ordering::SeqCst) {
                let before = seen.load(Ordering::SeqCst);
                let response = add(&client).await.expect("applied");
                assert!(response > before, "{response} after {before}");
                responses.push(response);
                let before = seen.fetch_max(response, Ordering::SeqCst).max(response);
                let read = count(&client, Linearizable).await.expect("read");
                assert!(read >= before, "{read} after {before}");
                seen.fetch_max(read, Ordering::SeqCst);
            }
            responses
        }
    });
    let progress = async || {
        let goal = seen.load(Ordering::SeqCst) + 100;
        until("progress", || seen.load(Ordering::SeqCst) >= goal).await;
    };
    progress().await;
    cluster.isolate(cluster.leader().await.id());
    progress().await;
    cluster.heal();
    progress().await;
    let leader = cluster.leader().await.id();
    cluster.kill(leader).await;
    progress().await;
    is_over.store(true, Ordering::SeqCst);
    let mut responses = callers.join_all().await.concat();
    responses.sort_unstable();
    assert!(responses.iter().copied().eq(1..=responses.len() as u64));
}

#[tokio::test]
async fn a_stopping_node_refuses_new_queries_at_once_and_finishes_a_slow_one() {
    let cluster = TestCluster::start(1, |_| Count::default()).await;
    let served = Served::start(cluster.leader().await, |_| {}).await;
    let mut service = MachineStreamsClient::new(channel(&served).await);
    let (send, receive) = tokio::sync::mpsc::channel(1);
    let response = service.read(ReceiverStream::new(receive)).await;
    let mut stream = response.expect("accepted").into_inner();
    send.send(queries(1, "block", |_| {})).await.expect("open");
    until("it blocks", || served.begun() == 1).await;
    let Served { edge, host } = served;
    let mut stopping = std::pin::pin!(edge.shutdown());
    // The first poll marks the edge as closing.
    assert!(tokio::time::timeout(Duration::ZERO, &mut stopping).await.is_err());
    let late = queries(1, "count", |item| item.id = 7);
    send.send(late).await.expect("open");
    let refused = stream.message().await.expect("open").expect("an outcome");
    assert_eq!(refused.outcomes[0].id, 7);
    assert!(detail::<ReplicaFailed>(&failure(&refused.outcomes[0])).is_some());
    drop(host);
    let finished = stream.message().await.expect("open").expect("an outcome");
    assert_eq!(finished.outcomes[0].data(), [0; 8]);
}

async fn channel(served: &Served) -> Channel {
    connect(&served.endpoint(), None).await.expect("a channel")
}

/// All outcomes of a stream, by id.
async fn outcomes(mut stream: Streaming<CallOutcomes>) -> Vec<CallOutcome> {
    let mut outcomes = Vec::new();
    while let Some(message) = stream.message().await.expect("the stream ends well") {
        outcomes.extend(message.outcomes);
    }
    outcomes.sort_by_key(|outcome| outcome.id);
    outcomes
}

fn failure(outcome: &CallOutcome) -> Status {
    outcome.failure.clone().expect("it has failed").into()
}

fn command(id: u64, bytes: &[u8], change: impl FnOnce(&mut SubmitItem)) -> SubmitItem {
    let mut item = SubmitItem { id, command: bytes.into(), ..Default::default() };
    change(&mut item);
    item
}

fn queries(count: u64, query: &str, change: impl Fn(&mut ReadItem)) -> ReadItems {
    let mut message = ReadItems::default();
    for id in 0..count {
        let mut item = ReadItem { id, query: query.into(), ..Default::default() };
        change(&mut item);
        message.items.push(item);
    }
    message
}

#[tokio::test]
async fn other_clients_get_the_routers_order_and_the_checks_of_a_unary_call() {
    // An election could fail the commands that have no session.
    let builder = |config: RaftConfig| clusters::builder(patient(config.node_id));
    let cluster = TestCluster::start_with(3, builder, |_| Count::default()).await;
    let follower = cluster.node(cluster.leader().await.id() % 3 + 1);
    until("it knows the leader", || follower.leader_id().is_some()).await;
    let served = Served::start(follower.clone(), |_| {}).await;
    let mut service = MachineStreamsClient::new(channel(&served).await);
    let mut message = SubmitItems::default();
    let ordered = (0..100).map(|id| command(id, b"a", |item| item.forward = true));
    message.items = ordered.collect();
    message.items.extend([
        command(100, b"a", |item| item.version = 2),
        command(101, b"a", |item| item.forward = true),
        command(102, b"a", |item| {
            item.forward = true;
            item.unordered = true;
        }),
        command(103, b"a", |item| {
            item.unordered = true;
            item.founding = vec![7; 16];
            item.session = Some(InSession { session: 1, seq: 1, floor: 1 });
        }),
    ]);
    let response = service.submit(tokio_stream::once(message)).await;
    let outcomes = outcomes(response.expect("accepted").into_inner()).await;
    for (count, outcome) in (1_u64..).zip(&outcomes[..100]) {
        assert_eq!(outcome.data(), count.to_le_bytes(), "{outcome:?}");
    }
    assert!(detail::<Invalid>(&failure(&outcomes[100])).is_some());
    assert!(detail::<NotAppended>(&failure(&outcomes[101])).is_some());
    assert_eq!(outcomes[102].failure, None);
    assert!(detail::<SessionRefused>(&failure(&outcomes[103])).is_some());

    let reader = EdgeSecurity::PlainLoopback { role: Role::Reader };
    let served = Served::start(follower, |options| options.security = reader).await;
    let mut service = MachineStreamsClient::new(channel(&served).await);
    let refused = service.submit(tokio_stream::empty::<SubmitItems>()).await;
    assert_eq!(refused.expect_err("a reader").code(), Code::PermissionDenied);
}

#[tokio::test]
async fn a_command_that_arrives_with_its_cancellation_refuses_only_its_ordered_successors() {
    let cluster = TestCluster::start(1, |_| Count::default()).await;
    let node = cluster.leader().await;
    let served = Served::start(node.clone(), |_| {}).await;
    let mut service = MachineStreamsClient::new(channel(&served).await);
    let mut commands = SubmitItems::default();
    let unordered = [0, 4];
    let item = |id| command(id, b"a", |item| item.unordered = unordered.contains(&id));
    commands.items = (0..5).map(item).collect();
    let cancellation = SubmitItems { cancelled: vec![0, 2, 99], ..Default::default() };
    // Tonic sends both messages in one frame, and then closes the caller's side.
    let response = service.submit(tokio_stream::iter([commands, cancellation]));
    let outcomes = outcomes(response.await.expect("accepted").into_inner()).await;
    let codes = outcomes.iter().map(|outcome| {
        let status = outcome.failure.clone().map(Status::from)?;
        assert!(detail::<NotAppended>(&status).is_some(), "{status:?}");
        Some(status.code())
    });
    let cancelled = Some(Code::Cancelled);
    let overtaking = Some(Code::DeadlineExceeded);
    let expected = [cancelled, None, cancelled, overtaking, None];
    assert_eq!(codes.collect::<Vec<_>>(), expected);
    assert_eq!(*node.state().await, 2);
}

#[tokio::test]
async fn a_cancelled_long_poll_ends_at_once_and_the_one_that_shares_its_wait_goes_on() {
    let cluster = TestCluster::start(1, |_| Count::default()).await;
    let node = cluster.leader().await;
    node.propose(vec![1]).await.expect("applied");
    let served = Served::start(node.clone(), |_| {}).await;
    let mut service = MachineStreamsClient::new(channel(&served).await);
    let (send, messages) = tokio::sync::mpsc::channel(1);
    let response = service.read(ReceiverStream::new(messages)).await;
    let mut stream = response.expect("accepted").into_inner();
    let next = ReadOptions { at_least_index: node.applied_index() + 1, consistency: 0 };
    let polls = queries(3, "count", |item| {
        item.timeout_ms = 60_000;
        item.read = (item.id < 2).then_some(next);
    });
    send.send(polls).await.expect("open");
    let local = stream.message().await.expect("open").expect("an outcome");
    assert_eq!(local.outcomes[0].id, 2);

    let cancellation = ReadItems { cancelled: vec![0, 2], ..Default::default() };
    send.send(cancellation).await.expect("open");
    drop(send);
    let ended = stream.message().await.expect("open").expect("an outcome");
    assert_eq!(ended.outcomes[0].id, 0);
    assert_eq!(failure(&ended.outcomes[0]).code(), Code::Cancelled);
    node.propose(vec![1]).await.expect("applied");
    let rest = outcomes(stream).await;
    assert_eq!(rest.len(), 1);
    assert_eq!(rest[0].data(), 2_u64.to_le_bytes());
}

#[tokio::test]
async fn dropped_queries_do_not_start() {
    let cluster = TestCluster::start(1, |_| Count::default()).await;
    let node = cluster.leader().await;
    let served = Served::start(node.clone(), |_| {}).await;
    let client = client([served.endpoint()], TIMEOUT);
    warm_up(&client, &node).await;
    let mut blocked = spawn(&client, 200, async |client| client.query("block", Local).await);
    // This query keeps the stream of the blocked ones open.
    let _patient = spawn(&client, 1, async |client| count(&client, AtLeast(1 << 40)).await);
    until("all workers block", || served.begun() == 64).await;
    blocked.shutdown().await;
    // The cancellations travel ahead of this command.
    add(&client).await.expect("applied");
    served.release();
    count(&client, Local).await.expect("read");
    until("the workers rest", || node.in_use()().contains(&("queries", 0))).await;
    assert_eq!(served.begun(), 64);
}

#[derive(Message)]
struct RawItems {
    #[prost(bytes = "vec", repeated, tag = "1")]
    items: Vec<Vec<u8>>,
}

#[tokio::test]
async fn a_query_is_refused_alone_if_it_is_malformed_or_misses_its_deadline() {
    let cluster = TestCluster::start(1, |_| Count::default()).await;
    let served = Served::start(cluster.leader().await, |_| {}).await;
    let item =
        |id: u64, query, change: fn(&mut ReadItem)| queries(id + 1, query, change).items[id as usize].encode_to_vec();
    let mut cut_off = item(1, "count", |_| {});
    cut_off.pop();
    let items = vec![
        item(0, "count", |_| {}),
        cut_off,
        item(2, "block", |item| item.timeout_ms = 50),
        item(3, "count", |item| {
            item.timeout_ms = 50;
            item.read = Some(ReadOptions { at_least_index: 1 << 40, consistency: 0 });
        }),
    ];
    let mut grpc = tonic::client::Grpc::new(channel(&served).await);
    grpc.ready().await.expect("ready");
    let path = "/conveyor.raft.v1.MachineStreams/Read".parse().expect("a path");
    let request = tonic::Request::new(tokio_stream::once(RawItems { items }));
    let response = grpc.streaming(request, path, tonic_prost::ProstCodec::default());
    let outcomes = outcomes(response.await.expect("accepted").into_inner()).await;
    assert_eq!(outcomes[0].data(), [0; 8]);
    assert!(detail::<Invalid>(&failure(&outcomes[1])).is_some());
    for late in &outcomes[2..] {
        assert!(detail::<DeadlinePassed>(&failure(late)).is_some(), "{late:?}");
    }
    assert_eq!(outcomes.len(), 4);
}

#[tokio::test]
async fn few_answers_are_made_for_a_caller_that_does_not_read() {
    let cluster = TestCluster::start(1, |_| Count::default()).await;
    let node = cluster.leader().await;
    let served = Served::start(node.clone(), |_| {}).await;
    let mut service = MachineStreamsClient::new(channel(&served).await);
    let message = queries(1000, "large", |item| item.timeout_ms = 60_000);
    let unread = service.read(tokio_stream::once(message)).await;
    let unread = unread.expect("accepted");
    let is_resting = || {
        let begun = served.begun();
        assert!(begun <= 16 + 64 + 8, "{begun} answers");
        begun > 0 && node.in_use()().contains(&("queries", 0))
    };
    let other = client([served.endpoint()], TIMEOUT);
    // How many answers are made before the connection is full depends on how many workers have started by then.
    loop {
        until("the workers rest", is_resting).await;
        let begun = served.begun();
        assert_eq!(count(&other, Linearizable).await.expect("read"), 0);
        if served.begun() == begun {
            break;
        }
    }
    drop(unread);
    until("the stream ends", || open_streams(&node) == 0).await;
}

/// An edge whose runtime has a single thread for queries.
async fn served_by_one_worker(node: RaftNode<Count>) -> (Served, Runtime) {
    let runtime = crate::common::runtime_with_one_blocking_thread();
    let serving = runtime.spawn(Served::start(node, |_| {}));
    (serving.await.expect("no panic"), runtime)
}

#[tokio::test]
async fn a_worker_keeps_no_view_from_before_a_command() {
    let cluster = TestCluster::start(1, |_| Count::default()).await;
    let node = cluster.leader().await;
    let (served, runtime) = served_by_one_worker(node.clone()).await;
    let mut service = MachineStreamsClient::new(channel(&served).await);
    let mut message = queries(2, "count", |item| item.timeout_ms = 60_000);
    message.items[0].query = "block".into();
    let response = service.read(tokio_stream::once(message)).await;
    until("the first query blocks", || served.begun() == 1).await;
    node.propose(vec![1]).await.expect("applied");
    served.release();
    let outcomes = outcomes(response.expect("accepted").into_inner()).await;
    assert_eq!(outcomes[0].data(), 0_u64.to_le_bytes());
    assert_eq!(outcomes[1].data(), 1_u64.to_le_bytes());
    drop(served);
    runtime.shutdown_background();
}

#[tokio::test]
async fn the_hosts_blocking_tasks_run_while_queries_keep_coming() {
    let cluster = TestCluster::start(1, |_| Count::default()).await;
    let (served, runtime) = served_by_one_worker(cluster.leader().await).await;
    let mut service = MachineStreamsClient::new(channel(&served).await);
    let message = queries(2000, "slow", |item| item.timeout_ms = 60_000);
    let response = service.read(tokio_stream::once(message)).await;
    until("the worker is busy", || served.begun() > 0).await;
    runtime.spawn_blocking(|| ()).await.expect("no panic");
    let begun = served.begun();
    assert!(begun < 2000, "the task has waited for all queries");
    until("the queries go on", || served.begun() > begun + 2).await;
    drop((response, served));
    runtime.shutdown_background();
}

/// Sends 500 small queries, and behind them `blocking` queries that block. No other worker can pass on the answers.
async fn answer_before_blocking(blocking: u64) {
    let cluster = TestCluster::start(1, |_| Count::default()).await;
    let (served, runtime) = served_by_one_worker(cluster.leader().await).await;
    let mut service = MachineStreamsClient::new(channel(&served).await);
    let message = queries(500 + blocking, "count", |item| {
        item.timeout_ms = 60_000;
        if item.id >= 500 {
            item.query = "block".into();
        }
    });
    let response = service.read(tokio_stream::once(message)).await;
    let mut stream = response.expect("accepted").into_inner();
    let mut answered = 0;
    while answered < 500 {
        let message = stream.message().await.expect("open").expect("outcomes");
        for outcome in message.outcomes {
            assert_eq!(outcome.data(), [0; 8], "{outcome:?}");
            answered += 1;
        }
    }
    served.release();
    assert_eq!(outcomes(stream).await.len() as u64, blocking);
    drop(served);
    runtime.shutdown_background();
}

#[tokio::test]
async fn answers_leave_while_the_queries_behind_them_block() {
    answer_before_blocking(1).await;
    answer_before_blocking(100).await;
}

#[tokio::test]
async fn a_query_whose_deadline_has_passed_in_the_queue_never_runs() {
    let cluster = TestCluster::start(1, |_| Count::default()).await;
    let served = Served::start(cluster.leader().await, |_| {}).await;
    let mut service = MachineStreamsClient::new(channel(&served).await);
    let blocking = queries(64, "block", |item| item.timeout_ms = 60_000);
    let blocked = service.read(tokio_stream::once(blocking)).await;
    until("all workers block", || served.begun() == 64).await;

    let (send, messages) = tokio::sync::mpsc::channel(1);
    let hasty = queries(1, "block", |item| item.timeout_ms = 50);
    send.send(hasty).await.expect("open");
    let response = service.read(ReceiverStream::new(messages)).await;
    let mut stream = response.expect("accepted").into_inner();
    let late = stream.message().await.expect("open").expect("an outcome");
    assert!(detail::<DeadlinePassed>(&failure(&late.outcomes[0])).is_some());

    served.release();
    send.send(queries(1, "count", |_| {})).await.expect("open");
    drop(send);
    assert_eq!(outcomes(stream).await[0].data(), [0; 8]);
    outcomes(blocked.expect("accepted").into_inner()).await;
    assert_eq!(served.begun(), 64);
}

async fn block_64_queries_beside_long_polls<S: StateMachine<View = u64>>(machine: fn() -> S) {
    let cluster = TestCluster::start(1, move |_| machine()).await;
    let served = Served::start(cluster.leader().await, |_| {}).await;
    // A node holds no thread for these, whichever way they come.
    let mut polls = JoinSet::new();
    for _ in 0..100 {
        let poller = client([served.endpoint()], TIMEOUT);
        count(&poller, Local).await.expect("read");
        polls.spawn(async move { count(&poller, AtLeast(1 << 40)).await });
    }
    let client = client([served.endpoint()], TIMEOUT);
    let blocked = spawn(&client, 100, async |client| client.query("block", Local).await);
    until("64 queries block", || served.begun() >= 64).await;
    add(&client).await.expect("commands go on");
    assert_eq!(served.begun(), 64);
    served.release();
    for read in blocked.join_all().await {
        read.expect("read");
    }
}

#[tokio::test]
async fn long_polls_take_no_thread_and_64_queries_can_block_at_once() {
    block_64_queries_beside_long_polls(Count::default).await;
    block_64_queries_beside_long_polls(|| OnDisk::new(StoredCount::default()).expect("a store")).await;
}

#[tokio::test]
async fn a_long_poll_without_news_keeps_its_connection() {
    let cluster = TestCluster::start(1, |_| Count::default()).await;
    let served = Served::start(cluster.leader().await, |_| {}).await;
    let proxy = Cutting::before(served.edge.local_addr().expect("TCP"), Vec::new()).await;
    let client = client([format!("http://{}", proxy.at)], Duration::from_millis(200));
    // On a busy machine the first dial may outlast the deadline.
    while count(&client, Local).await.is_err() {}
    let connections = proxy.connections();
    for callers in [1, 1, 4, 4] {
        let polls = spawn(&client, callers, async |client| count(&client, AtLeast(1 << 40)).await);
        for poll in polls.join_all().await {
            assert_matches!(poll, Err(ClientError::Deadline { .. }));
        }
    }
    assert_eq!(proxy.connections(), connections);
}

#[tokio::test]
async fn the_first_queries_of_many_callers_share_a_connection() {
    let cluster = TestCluster::start(1, |_| Count::default()).await;
    let served = Served::start(cluster.leader().await, |_| {}).await;
    let proxy = Cutting::before(served.edge.local_addr().expect("TCP"), Vec::new()).await;
    let client = client([format!("http://{}", proxy.at)], TIMEOUT);
    let reads = spawn(&client, 100, async |client| count(&client, Local).await);
    for read in reads.join_all().await {
        assert_eq!(read.expect("read"), 0);
    }
    // A busy machine can make the client take a connection for silent, and replace it.
    assert!(proxy.connections() < 10, "{}", proxy.connections());
}
