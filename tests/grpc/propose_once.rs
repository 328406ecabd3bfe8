//! `propose_once` on a node and in the Rust client, and typed queries.

use std::assert_matches;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use conveyor_raft::ReadConsistency::Linearizable;
use conveyor_raft::client::{Client, ClientError, ClientOptions, TypedClient};
use conveyor_raft::grpc::{
    Code, Edge, EdgeBuilder, EdgeOptions, EdgeSecurity, Role, Status, UnixSocket, typed_queries,
};
use conveyor_raft::proto::{
    self, CloseSessionRequest, MachineProposeResponse, MachineSubmitRequest, OpenSessionResponse, Overloaded,
    SessionRefused,
};
use conveyor_raft::testing::TestCluster;
use conveyor_raft::{ApplyContext, Certainty, InMemory, ProposeError, RaftNode, RouterCommand, SerdeStateMachine};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{advance, sleep, timeout};
use tokio::{join, select};

use crate::client::retries::{applied, settle_next};
use crate::common::clusters::until;
use crate::common::rest::watched;
use crate::common::test_tier::by_tier;
use crate::common::typed::Typed;
use crate::common::waiting_guard;
use crate::support::scripted::{Call, Scripted, with_detail};

const TIMEOUT: Duration = Duration::from_secs(30);
const WORKERS: u64 = 64;

/// Counts the commands of each worker.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Counts(BTreeMap<u64, u64>);

impl SerdeStateMachine for Counts {
    type Command = u64;
    type Response = (u64, String);

    fn apply(&mut self, _: &ApplyContext, worker: u64) -> (u64, String) {
        let count = self.0.entry(worker).or_default();
        *count += 1;
        (*count, padding(worker))
    }
}

type Machine = InMemory<Counts>;

fn padding(worker: u64) -> String {
    format!("{worker:8}").repeat(512)
}

#[derive(Serialize, Deserialize)]
enum Query {
    Count { worker: u64 },
}

fn endpoint(dir: &Path, id: u64) -> String {
    format!("unix:{}/{id}", dir.display())
}

fn serve(node: RaftNode<Machine>, dir: &Path) -> Edge {
    let socket = UnixSocket::bind(dir.join(node.id().to_string())).expect("bound");
    let security = EdgeSecurity::PlainUnix { role: Role::Writer };
    let answer = typed_queries(|counts: &Counts, Query::Count { worker }| {
        let count = counts.0.get(&worker).copied();
        count.ok_or_else(|| Status::not_found("no such worker"))
    });
    let builder = EdgeBuilder::new(EdgeOptions::new(security));
    let edge = builder.serve_machine(node, socket, || Ok(Machine::default()), answer);
    edge.expect("it serves")
}

fn client(dir: &Path, nodes: u64) -> Client {
    let mut options = ClientOptions::new((1..=nodes).map(|id| endpoint(dir, id)), None);
    options.deadline = TIMEOUT;
    Client::new(options).expect("a client")
}

/// Workers that each check the count in every response, which a second application would raise.
#[derive(Default)]
struct Load {
    answered: AtomicU64,
    is_over: AtomicBool,
}

impl Load {
    async fn work<F>(self: Arc<Self>, worker: u64, propose: impl Fn() -> F) -> (u64, u64)
    where
        F: Future<Output = (u64, String)>,
    {
        let mut count = 0;
        while count == 0 || !self.is_over.load(Ordering::Relaxed) {
            count += 1;
            assert_eq!(propose().await, (count, padding(worker)));
            self.answered.fetch_add(1, Ordering::Relaxed);
        }
        (worker, count)
    }

    async fn flows(&self) {
        let wanted = self.answered.load(Ordering::Relaxed) + 2 * WORKERS;
        until("answers", || self.answered.load(Ordering::Relaxed) > wanted).await;
    }

    async fn finish(&self, workers: JoinSet<(u64, u64)>, cluster: &TestCluster<Machine>) {
        self.is_over.store(true, Ordering::Relaxed);
        let counts = BTreeMap::from_iter(workers.join_all().await);
        assert_eq!(cluster.assert_converged_by(|state| state.0.clone()).await, counts);
    }
}

#[tokio::test]
async fn workers_at_a_node_get_each_response_while_leaders_are_killed() {
    let _guard = waiting_guard();
    let mut cluster = TestCluster::start(3, |_| Machine::default()).await;
    let (load, mut workers) = (Arc::<Load>::default(), JoinSet::new());
    let home = watched(cluster.leader().await);
    for worker in 0..WORKERS {
        let node = home.clone();
        workers.spawn(Arc::clone(&load).work(worker, move || {
            let node = node.clone();
            async move { node.propose_once_within(worker, TIMEOUT).await.expect("a response") }
        }));
    }
    for _ in 0..by_tier(2, 10) {
        load.flows().await;
        // The workers would die with their own node, so it hands over first.
        let mut leader = cluster.leader().await.id();
        while leader == home.id() {
            let _ = home.transfer_leadership(None).await;
            load.flows().await;
            leader = cluster.leader().await.id();
        }
        cluster.kill(leader).await;
        load.flows().await;
        cluster.restart(leader).await;
    }
    load.finish(workers, &cluster).await;
}

#[tokio::test]
async fn workers_of_a_client_get_each_response_while_leaders_are_killed() {
    let _guard = waiting_guard();
    let dir = tempfile::tempdir().expect("directory");
    let mut cluster = TestCluster::start(3, |_| Machine::default()).await;
    let edges = (1..=3).map(|id| (id, serve(cluster.node(id), dir.path())));
    let mut edges: BTreeMap<_, _> = edges.collect();
    let (load, mut workers) = (Arc::<Load>::default(), JoinSet::new());
    let client = client(dir.path(), 3);
    for worker in 0..WORKERS {
        let client = client.clone();
        workers.spawn(Arc::clone(&load).work(worker, move || {
            let client = client.clone();
            async move { client.propose_once_to::<Machine>(&worker).await.expect("a response") }
        }));
    }
    for _ in 0..by_tier(2, 10) {
        load.flows().await;
        let leader = cluster.leader().await.id();
        edges.remove(&leader);
        cluster.kill(leader).await;
        load.flows().await;
        cluster.restart(leader).await;
        edges.insert(leader, serve(cluster.node(leader), dir.path()));
    }
    load.finish(workers, &cluster).await;
}

#[tokio::test]
async fn a_node_reuses_the_sessions_of_cancelled_calls_and_replaces_expired_ones() {
    let _guard = waiting_guard();
    let cluster = TestCluster::start(1, |_| Machine::default()).await;
    let node = watched(cluster.leader().await);
    // The first call is cancelled while its session opens, the others while their commands are in flight.
    for _ in 0..3 {
        let applied = node.applied_index();
        select! {
            biased;
            _ = node.propose_once(1) => {}
            () = std::future::ready(()) => {}
        }
        until("its entry", || node.applied_index() > applied).await;
        node.propose(0).await.expect("applied");
        tokio::task::yield_now().await;
    }
    assert_eq!(node.propose_once(2).await, Ok((1, padding(2))));
    until("one session", || node.sessions() == 1).await;
    for session in 1..=node.applied_index() {
        let _ = node.close_session(session, Default::default()).await;
    }
    assert_eq!(node.propose_once(2).await, Ok((2, padding(2))));
    assert_eq!(node.state().await.0[&1], 2);
}

#[tokio::test]
async fn a_shutdown_ends_the_calls_of_a_node_with_their_true_certainty() {
    let _guard = waiting_guard();
    let cluster = TestCluster::start(3, |_| Machine::default()).await;
    let node = cluster.leader().await;
    node.propose_once_within(1, TIMEOUT).await.expect("applied");
    cluster.isolate(node.id());
    let last = node.status().last.index;
    // The second call never gets a session, so its command is never sent.
    let (sent, unsent, ()) = join!(
        biased;
        node.propose_once_within(1, Duration::MAX),
        node.propose_once_within(2, Duration::MAX),
        async {
            until("it steps down", || !node.is_leader()).await;
            node.shutdown().await;
        }
    );
    if node.status().last.index > last {
        assert_eq!(sent.expect_err("lost").certainty(), Certainty::Unknown);
    }
    assert_eq!(unsent, Err(ProposeError::ShuttingDown));
    assert_eq!(node.propose_once(1).await, Err(ProposeError::ShuttingDown));
}

async fn open(nodes: &mut Scripted, session: u64) {
    let opened = OpenSessionResponse { session };
    nodes.call("OpenSession").await.send(&opened);
}

/// The next attempt, and its session fields.
async fn submitted(nodes: &mut Scripted) -> (Call, proto::InSession) {
    let mut call = nodes.call("Submit").await;
    let request: MachineSubmitRequest = call.read().await;
    (call, request.session.expect("in a session"))
}

/// Answers the next attempt, and returns its session fields.
async fn answer(nodes: &mut Scripted) -> proto::InSession {
    let (mut call, at) = submitted(nodes).await;
    // MessagePack for `(1, "")`.
    let response = Some(vec![0x92, 1, 0xa0]);
    call.send(&MachineProposeResponse { response, index: 9 });
    at
}

#[tokio::test(start_paused = true)]
async fn a_client_replaces_an_expired_session_only_if_no_attempt_is_in_doubt() {
    let mut nodes = Scripted::start(1);
    let client = nodes.client();
    let expired = || with_detail(Code::FailedPrecondition, &SessionRefused::default());
    let (replaced, ()) = join!(client.propose_once_to::<Machine>(&1), async {
        open(&mut nodes, 1).await;
        submitted(&mut nodes).await.0.fail(expired());
        open(&mut nodes, 2).await;
        assert_eq!(answer(&mut nodes).await.session, 2);
    });
    replaced.expect("applied");
    // A session that may be about to expire is not used.
    advance(Duration::from_secs(301)).await;
    let (in_doubt, ()) = join!(client.propose_once_to::<Machine>(&1), async {
        open(&mut nodes, 3).await;
        submitted(&mut nodes).await.0.cut();
        submitted(&mut nodes).await.0.fail(expired());
    });
    let certainty = in_doubt.expect_err("in doubt").certainty();
    assert_eq!(certainty, proto::Certainty::Unknown);
    let (of_router, ()) = join!(client.propose_once(RouterCommand::Noop), async {
        open(&mut nodes, 4).await;
        nodes.call("ProposeStream").await.cut();
        settle_next(&mut nodes.call("ProposeStream").await, applied()).await;
    });
    of_router.expect("applied");
}

#[tokio::test(start_paused = true)]
async fn a_client_keeps_the_sessions_of_cancelled_calls_and_shares_them_at_the_limit() {
    let mut nodes = Scripted::start(1);
    let client = nodes.client();
    let propose = || client.propose_once_to::<Machine>(&1);
    let moment = Duration::from_millis(100);
    timeout(moment, propose()).await.expect_err("cancelled");
    open(&mut nodes, 1).await;
    sleep(moment).await;
    let (_, (_unanswered, cancelled)) = join!(timeout(moment, propose()), submitted(&mut nodes));
    let full =
        Overloaded { retry_after_ms: 1000, certainty: proto::Certainty::NotApplied.into(), ..Overloaded::default() };
    let full = || with_detail(Code::ResourceExhausted, &full);
    let second = async {
        sleep(moment).await;
        propose().await
    };
    let (first, second, ()) = join!(propose(), second, async {
        sleep(moment / 2).await;
        let (call, first) = submitted(&mut nodes).await;
        nodes.call("OpenSession").await.fail(full());
        sleep(moment).await;
        call.cut();
        assert_eq!(answer(&mut nodes).await, first);
        let second = timeout(moment, answer(&mut nodes)).await.expect("at once");
        assert!(cancelled.seq < first.seq && first.seq < second.seq);
        // Another writer must not be able to use up the next number.
        assert_ne!(first.seq - cancelled.seq, second.seq - first.seq);
        for at in [first, second] {
            assert_eq!((at.session, at.floor), (1, at.seq));
        }
    });
    first.and(second).expect("applied");
    // A client without any session asks once a second, and names the limit.
    let other = nodes.client();
    let (refused, ()) = join!(other.propose_once_to::<Machine>(&1), async {
        for _ in 0..5 {
            nodes.call("OpenSession").await.fail(full());
        }
    });
    assert_matches!(&refused, Err(ClientError::Deadline { why }) if why == "Overloaded");
}

#[tokio::test]
async fn a_dropped_client_closes_the_sessions_of_its_pool_and_no_others() {
    let _guard = waiting_guard();
    let dir = tempfile::tempdir().expect("directory");
    let cluster = TestCluster::start(1, |_| Machine::default()).await;
    let node = cluster.leader().await;
    let edge = serve(node.clone(), dir.path());
    let client = client(dir.path(), 1);
    let own = TypedClient::<Machine>::from(client.clone()).open_session().await.expect("opened");
    let propose = || client.propose_once_to::<Machine>(&1);
    let (a, b, c) = join!(propose(), propose(), propose());
    a.and(b).and(c).expect("applied");
    // The session is a user of the client too.
    drop(client);
    own.propose(&1).await.expect("applied");
    assert_eq!(node.sessions(), 4);
    let id = own.id();
    drop(own);
    until("only the caller's own", || node.sessions() == 1).await;
    let kept = node.keep_session(id, Default::default()).await;
    kept.expect("it is open");
    edge.shutdown().await;
}

/// The scripted nodes name no founding, as those of earlier releases. On a new connection, the session's ID may be
/// another client's.
#[tokio::test(start_paused = true)]
async fn a_dropped_client_closes_nothing_on_a_new_connection_or_without_a_runtime() {
    let mut nodes = Scripted::start(1);
    for (reconnects, has_runtime) in [(true, true), (false, false), (false, true)] {
        let client = nodes.client();
        for is_first in [true, false] {
            let (once, ()) = join!(client.propose_once_to::<Machine>(&1), async {
                if is_first {
                    open(&mut nodes, 7).await;
                }
                answer(&mut nodes).await;
            });
            once.expect("applied");
        }
        if reconnects {
            let cut = async { nodes.call("Submit").await.cut() };
            join!(client.propose_bytes([1]), cut).0.expect_err("cut");
            let answered = async { nodes.call("Submit").await.send(&()) };
            join!(client.propose_bytes([1]), answered).0.expect("applied");
        }
        if has_runtime {
            drop(client);
        } else {
            std::thread::spawn(|| drop(client)).join().expect("no panic");
        }
        if has_runtime && !reconnects {
            let mut call = nodes.call("CloseSession").await;
            assert_eq!(call.path, "/conveyor.raft.v1.MachineCommands/CloseSession");
            assert_eq!(call.read::<CloseSessionRequest>().await.session, 7);
            call.cut();
        }
        nodes.assert_quiet(Duration::from_secs(1)).await;
    }
}

#[tokio::test]
async fn typed_queries_need_no_codec_and_a_wrong_type_is_named() {
    let _guard = waiting_guard();
    let dir = tempfile::tempdir().expect("directory");
    let cluster = TestCluster::start(1, |_| Machine::default()).await;
    let edge = serve(cluster.leader().await, dir.path());
    let client = client(dir.path(), 1);
    let (index, _) = TypedClient::<Machine>::from(client.clone()).propose_indexed(&7).await.expect("applied");
    let query = Query::Count { worker: 7 };
    let (at, count) = client.typed_query::<u64>(&query, Linearizable).await.expect("answered");
    assert!(at >= index && count == 1);
    let code = |outcome: Result<(u64, u64), ClientError>| match outcome {
        Err(ClientError::Refused(status)) => status.code(),
        other => panic!("{other:?}"),
    };
    let absent = Query::Count { worker: 8 };
    assert_eq!(code(client.typed_query(&absent, Linearizable).await), Code::NotFound);
    assert_eq!(code(client.typed_query("7", Linearizable).await), Code::InvalidArgument);
    let misread = client.typed_query::<String>(&query, Linearizable).await;
    assert_matches!(&misread, Err(ClientError::Invalid { field, .. }) if field == "answer");
    edge.shutdown().await;
}
