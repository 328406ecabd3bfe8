//! The batches of a typed client: how they travel, how they end, and how they are resumed.

use std::assert_matches;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use conveyor_raft::client::{ClientError, ClientOptions, TypedClient};
use conveyor_raft::grpc::{Code, Edge, EdgeBuilder, EdgeOptions, EdgeSecurity, Role, UnixSocket};
use conveyor_raft::proto::{
    CallOutcome, CallOutcomes, Certainty, Invalid, NotAppended, OpenSessionResponse, ReadAt, StatusResponse,
    SubmitItem, SubmitItems,
};
use conveyor_raft::testing::TestCluster;
use conveyor_raft::{ApplyContext, InMemory, RaftNode, SerdeStateMachine, StateMachine};
use futures_util::future::join_all;
use tempfile::TempDir;
use tokio::join;
use tokio::time::sleep;

use crate::client::replies::item_outcome;
use crate::common::rest::watched;
use crate::common::waiting_guard;
use crate::support::scripted::{Call, Scripted, with_detail};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Counts its commands.
#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Counter {
    count: u64,
    /// Nothing is applied while a test holds this.
    #[serde(skip)]
    gate: Arc<Mutex<()>>,
}

impl SerdeStateMachine for Counter {
    type Command = String;
    type Response = u64;

    fn apply(&mut self, _: &ApplyContext, _: String) -> u64 {
        drop(self.gate.lock());
        self.count += 1;
        self.count
    }
}

type Machine = InMemory<Counter>;
type Client = TypedClient<Machine>;

struct Service {
    edge: Edge,
    node: RaftNode<Machine>,
    gate: Arc<Mutex<()>>,
    _cluster: TestCluster<Machine>,
    _dir: TempDir,
}

impl Service {
    async fn start(streams: usize) -> Self {
        let gate = Arc::<Mutex<()>>::default();
        let counter = Counter { count: 0, gate: Arc::clone(&gate) };
        let cluster = TestCluster::start(1, move |_| InMemory::new(counter.clone())).await;
        let node = watched(cluster.leader().await);

        let dir = tempfile::tempdir().expect("a directory");
        let socket = UnixSocket::bind(dir.path().join("edge")).expect("bound");
        let mut options = EdgeOptions::new(EdgeSecurity::PlainUnix { role: Role::Writer });
        options.limits.max_propose_streams = streams;
        let builder = EdgeBuilder::new(options);
        let edge = builder.serve_machine(node.clone(), socket, || Ok(Machine::default()), |_, _| Ok(Vec::new()));
        Self { edge: edge.expect("it serves"), node, gate, _cluster: cluster, _dir: dir }
    }

    fn client(&self, deadline: Duration) -> Client {
        let options = ClientOptions { deadline, ..ClientOptions::new([self.edge.address().to_string()], None) };
        Client::new(options).expect("a client")
    }

    /// Returns how many commands were applied.
    async fn stop(self) -> u64 {
        self.edge.shutdown().await;
        self.node.state().await.count
    }
}

fn commands(count: usize) -> Vec<String> {
    vec![String::new(); count]
}

#[tokio::test]
async fn concurrent_batches_keep_their_order_with_and_without_streams_and_close_ends_their_sessions() {
    let _guard = waiting_guard();
    for streams in [0, 1, 100] {
        let service = Service::start(streams).await;
        let client = service.client(TIMEOUT);
        let caller = async |_| {
            for _ in 0..4 {
                let outcomes = client.propose_batch(&commands(3)).await.expect("applied");
                assert!(outcomes.is_sorted() && outcomes[0].is_some(), "{outcomes:?}");
            }
        };
        join_all((0..8).map(caller)).await;

        assert!(service.node.sessions() > 1);
        client.close().await;
        assert_eq!(service.node.sessions(), 0);
        assert_eq!(service.stop().await, 8 * 4 * 3);
    }
}

#[tokio::test]
#[allow(clippy::await_holding_lock, reason = "only the applier waits for it")]
async fn a_resumed_batch_gets_the_outcomes_that_were_unknown() {
    let _guard = waiting_guard();
    let service = Service::start(100).await;
    let client = service.client(Duration::from_millis(300));
    let settle = async |batch: &[String], mut result| loop {
        match result {
            Ok(outcomes) => break outcomes,
            Err(stopped) => result = client.resume_batch(batch, stopped).await,
        }
    };
    settle(&commands(1), client.propose_batch(&commands(1)).await).await;

    let batch = commands(300);
    let held = service.gate.lock();
    let stopped = client.propose_batch(&batch).await.expect_err("nothing is applied");
    drop(held);
    assert!(stopped.outcomes.is_empty() && stopped.unknown > 0, "{stopped}");

    assert_eq!(settle(&batch, Err(stopped)).await, Vec::from_iter((2..=301).map(Some)));
    assert_eq!(service.stop().await, 301);
}

#[tokio::test]
async fn an_oversized_command_is_invalid_wherever_it_stands() {
    let _guard = waiting_guard();
    let service = Service::start(100).await;
    let client = service.client(TIMEOUT);
    let batch = [String::new(), "x".repeat(17 << 20), String::new()];

    let stopped = client.propose_batch(&batch).await.expect_err("too large");
    assert_matches!(stopped.cause, ClientError::Invalid { .. });
    assert_eq!((stopped.outcomes.len(), stopped.unknown), (1, 0));
    assert_matches!(client.propose_once(&batch[1]).await, Err(ClientError::Invalid { .. }));

    let encode = |command| {
        let mut bytes = Vec::new();
        Machine::encode(command, &mut bytes).expect("encoded");
        bytes
    };
    let session = client.untyped().open_session().await.expect("a session");
    let results = session.propose_batch_of_bytes(batch.iter().map(encode).collect()).await.expect("sent");
    assert_matches!(results[..], [Ok(_), Err(ClientError::Invalid { .. }), Ok(_)]);
    assert_eq!(service.stop().await, 3);
}

async fn open_session(nodes: &mut Scripted, session: u64) {
    nodes.call("OpenSession").await.send(&OpenSessionResponse { session });
}

/// The next stream of commands, with the items of its first message.
async fn stream(nodes: &mut Scripted) -> (Call, Vec<SubmitItem>) {
    let mut call = nodes.call("Submit").await;
    assert!(call.path.contains("MachineStreams"));
    let items = call.read::<SubmitItems>().await.items;
    (call, items)
}

fn apply(call: &mut Call, items: &[SubmitItem]) {
    let at = Some(ReadAt { index: 7, ..Default::default() });
    let outcomes = items.iter().map(|item| CallOutcome { at, ..item_outcome(item.id, Ok(vec![1])) });
    call.send(&CallOutcomes { outcomes: outcomes.collect() });
}

#[tokio::test(start_paused = true)]
async fn a_refusal_of_a_command_after_a_lost_attempt_is_not_the_end_of_its_session() {
    let mut nodes = Scripted::start(1);
    let client = Client::from(nodes.client());
    let command = String::new();
    let (result, ()) = join!(client.propose_once(&command), async {
        open_session(&mut nodes, 1).await;
        nodes.call("Submit").await.cut();
        nodes.call("Submit").await.fail(with_detail(Code::InvalidArgument, &Invalid::default()));
    });

    let error = result.expect_err("refused");
    assert_matches!(&error, ClientError::Refused(status) if status.code() == Code::InvalidArgument);
    assert_eq!(error.certainty(), Certainty::Unknown);
    join!(client.close(), async { nodes.call("CloseSession").await.send(&()) });
}

#[tokio::test(start_paused = true)]
async fn a_batch_outlasts_its_deadline_only_while_the_node_applies_its_backlog() {
    for applied_index in [7, 8] {
        let mut nodes = Scripted::start(1);
        let client = Client::new(ClientOptions { deadline: Duration::from_secs(1), ..nodes.options() });
        let client = client.expect("a client");
        let batch = commands(4);
        let (result, _open) = join!(client.propose_batch(&batch), async {
            open_session(&mut nodes, 1).await;
            let (mut first, items) = stream(&mut nodes).await;
            apply(&mut first, &items[..1]);

            let (behind, items) = stream(&mut nodes).await;
            assert_eq!(items.len(), 1);
            nodes.call("Status").await.send(&StatusResponse { applied_index, ..Default::default() });
            if applied_index > 7 {
                for count in [1, 2] {
                    let (mut call, items) = stream(&mut nodes).await;
                    assert_eq!(items.len(), count);
                    apply(&mut call, &items);
                }
            }
            (first, behind)
        });

        let told = result.map(|outcomes| outcomes.len()).map_err(|error| (error.outcomes.len(), error.unknown));
        assert_eq!(told, if applied_index > 7 { Ok(4) } else { Err((1, 3)) });
    }
}

#[tokio::test(start_paused = true)]
async fn small_batches_share_a_stream_in_order_until_one_fails() {
    let mut nodes = Scripted::start(1);
    let client = Client::from(nodes.client());
    let begin = || {
        let client = client.clone();
        tokio::spawn(async move { client.propose_batch(&commands(2)).await.expect("applied") })
    };

    // The first batch is alone, and the second opens the shared stream without waiting for it.
    let mut batches = vec![begin()];
    open_session(&mut nodes, 1).await;
    let mut own = vec![stream(&mut nodes).await];
    batches.push(begin());
    open_session(&mut nodes, 2).await;
    let mut calls = [nodes.call("Submit").await, nodes.call("Submit").await];
    calls.sort_by_key(|call| call.headers.contains_key("grpc-timeout"));
    let [mut shared, mut second] = calls;
    let items = second.read::<SubmitItems>().await.items;
    own.push((second, items));
    shared.accept_with_founding();
    sleep(Duration::from_millis(20)).await;

    let third = begin();
    open_session(&mut nodes, 3).await;
    let items = shared.read::<SubmitItems>().await.items;
    assert!(items.len() == 2 && items.iter().all(|item| !item.unordered));
    apply(&mut shared, &items);
    third.await.expect("no panic");

    // The node refuses all later ordered items, so the repeat and the next batch take streams of their own.
    batches.push(begin());
    let refusal = with_detail(Code::DeadlineExceeded, &NotAppended::default());
    let items = shared.read::<SubmitItems>().await.items;
    let outcomes = items.iter().map(|item| item_outcome(item.id, Err(refusal.clone()))).collect();
    shared.send(&CallOutcomes { outcomes });
    own.push(stream(&mut nodes).await);
    batches.push(begin());
    open_session(&mut nodes, 4).await;
    own.push(stream(&mut nodes).await);

    own.into_iter().for_each(|(mut call, items)| apply(&mut call, &items));
    for batch in batches {
        assert_eq!(batch.await.expect("no panic"), [Some(1); 2]);
    }
}
