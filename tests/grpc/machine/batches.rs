//! The batches of a typed client: how they travel, how they end, and how they are resumed.

use std::assert_matches;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use conveyor_raft::client::{ClientError, ClientOptions, TypedClient};
use conveyor_raft::grpc::{Code, Edge, EdgeBuilder, EdgeOptions, EdgeSecurity, Role, Status, UnixSocket};
use conveyor_raft::proto::{
    CallOutcome, CallOutcomes, Certainty, Invalid, OpenSessionResponse, OutcomeUnknown, ReadAt, RunItem, RunItems,
    RunPart, StatusResponse, SubmitItem, SubmitItems,
};
use conveyor_raft::testing::TestCluster;
use conveyor_raft::{ApplyContext, InMemory, RaftNode, SerdeStateMachine};
use futures_util::future::join_all;
use tempfile::TempDir;
use tokio::join;
use tokio::time::sleep;

use crate::client::replies::item_outcome;
use crate::common::rest::watched;
use crate::common::waiting_guard;
use crate::support::scripted::{Call, Scripted, in_time, with_detail};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Counts its commands.
#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
pub(super) struct Counter {
    pub(super) count: u64,
    /// Nothing is applied while a test holds this.
    #[serde(skip)]
    pub(super) gate: Arc<Mutex<()>>,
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

pub(super) type Machine = InMemory<Counter>;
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
async fn an_oversized_command_is_invalid_alone_and_in_a_batch() {
    let _guard = waiting_guard();
    let service = Service::start(100).await;
    let client = service.client(TIMEOUT);
    let batch = [String::new(), "x".repeat(17 << 20), String::new()];

    let stopped = client.propose_batch(&batch).await.expect_err("too large");
    assert_matches!(stopped.cause, ClientError::Invalid { .. });
    assert_eq!((stopped.outcomes.len(), stopped.unknown), (1, 0));
    assert_matches!(client.propose_once(&batch[1]).await, Err(ClientError::Invalid { .. }));
    assert_eq!(service.stop().await, 1);
}

#[tokio::test]
async fn long_batches_get_all_their_responses_in_order_on_shared_streams_and_their_own() {
    let _guard = waiting_guard();
    let service = Service::start(100).await;
    let client = service.client(TIMEOUT);
    let batch = commands(3000);
    let outcomes = join_all((0..4).map(|_| client.propose_batch(&batch))).await;

    let mut all = Vec::new();
    for outcomes in outcomes {
        let outcomes = outcomes.expect("applied");
        assert!(outcomes.is_sorted());
        all.extend(outcomes);
    }
    all.sort();
    assert!(all.into_iter().eq((1..=12_000).map(Some)));
    assert_eq!(service.stop().await, 12_000);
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
async fn a_batch_asks_again_whether_an_overloaded_node_applies_its_backlog() {
    let mut nodes = Scripted::start(1);
    let client = Client::new(ClientOptions { deadline: Duration::from_secs(2), ..nodes.options() }).expect("a client");
    let batch = commands(2);
    let (result, _open) = join!(client.propose_batch(&batch), async {
        open_session(&mut nodes, 1).await;
        let (mut first, items) = stream(&mut nodes).await;
        apply(&mut first, &items[..1]);
        drop(first);

        let mut unanswered = Vec::new();
        let mut statuses = 0;
        while statuses < 2 {
            let call = in_time("a call", nodes.any_call()).await;
            statuses += usize::from(call.method() == "Status");
            unanswered.push(call);
        }
        let mut second = unanswered.pop().expect("a call");
        second.send(&StatusResponse { applied_index: 8, ..Default::default() });
        drop(second);
        let (mut call, items) = stream_among_probes(&mut nodes).await;
        apply(&mut call, &items);
        unanswered
    });
    assert_eq!(result.expect("applied"), [Some(1); 2]);
}

/// As [`stream`], while the client may also probe the node.
async fn stream_among_probes(nodes: &mut Scripted) -> (Call, Vec<SubmitItem>) {
    loop {
        let mut call = in_time("a stream", nodes.any_call()).await;
        if call.method() == "Submit" {
            let items = call.read::<SubmitItems>().await.items;
            return (call, items);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_batch_keeps_the_responses_of_an_attempt_that_it_gives_up() {
    let mut nodes = Scripted::start(1);
    let client = Client::new(ClientOptions { deadline: Duration::from_secs(20), ..nodes.options() }).expect("a client");
    let batch = commands(3);
    let (result, _overdue) = join!(client.propose_batch(&batch), async {
        open_session(&mut nodes, 1).await;
        let (mut overdue, items) = stream(&mut nodes).await;
        apply(&mut overdue, &items[..2]);
        sleep(Duration::from_millis(20)).await;
        nodes.freeze_connections_of(&overdue);

        let (mut hedged, items) = stream_among_probes(&mut nodes).await;
        let unknown = with_detail(Code::Unknown, &OutcomeUnknown::default());
        let outcomes = items.iter().map(|item| item_outcome(item.id, Err(unknown.clone()))).collect();
        hedged.send(&CallOutcomes { outcomes });
        drop(hedged);

        let (mut last, rest) = stream_among_probes(&mut nodes).await;
        assert_eq!(rest[0].session.map(|at| at.seq), items[2].session.map(|at| at.seq));
        apply(&mut last, &rest);
        overdue
    });
    assert_eq!(result.expect("applied"), [Some(1); 3]);
}

/// Takes a batch's first round as items, and tells the client that the node takes runs.
async fn offer_runs(nodes: &mut Scripted) {
    open_session(nodes, 1).await;
    let (mut call, items) = stream(nodes).await;
    call.offer_runs();
    apply(&mut call, &items);
}

async fn next_run(call: &mut Call) -> RunItem {
    call.read::<RunItems>().await.items.remove(0)
}

fn apply_part(call: &mut Call, run: &RunItem, commands: std::ops::Range<usize>, batch_window: u32) {
    let count = commands.len();
    let last = commands.end == run.lengths.len();
    let part =
        RunPart { first: commands.start as u32, count: count as u32, lengths: vec![1; count], last, batch_window };
    let outcome = CallOutcome { run: Some(part), ..item_outcome(run.id, Ok(vec![1; count])) };
    call.send(&CallOutcomes { outcomes: vec![outcome] });
}

#[tokio::test(start_paused = true)]
async fn rounds_go_as_runs_that_grow_as_the_node_allows_and_as_items_where_runs_are_refused() {
    let mut nodes = Scripted::start(1);
    let client = Client::from(nodes.client());
    let batch = commands(256 + 256 + 300 + 256);
    let (result, ()) = join!(client.propose_batch(&batch), async {
        offer_runs(&mut nodes).await;
        for (count, batch_window) in [(256, 300), (300, 0)] {
            let mut call = nodes.call("SubmitRuns").await;
            let run = next_run(&mut call).await;
            assert_eq!(run.lengths.len(), count);
            apply_part(&mut call, &run, 0..100, 0);
            apply_part(&mut call, &run, 100..count, batch_window);
        }

        nodes.call("SubmitRuns").await.fail(Status::unimplemented(""));
        let (mut call, items) = stream(&mut nodes).await;
        assert_eq!(items.len(), 256);
        apply(&mut call, &items);
    });
    assert_eq!(result.expect("applied"), vec![Some(1); batch.len()]);
}

#[tokio::test(start_paused = true)]
async fn a_run_on_a_shared_stream_keeps_the_outcomes_that_it_has_when_the_stream_is_cut() {
    let mut nodes = Scripted::start(1);
    let client = Client::from(nodes.client());
    let begin = || {
        let client = client.clone();
        tokio::spawn(async move { client.propose_batch(&commands(2)).await.expect("applied") })
    };
    let first = begin();
    offer_runs(&mut nodes).await;
    first.await.expect("no panic");

    // The first run is alone, and the second opens the shared stream without waiting for it.
    let mut batches = vec![begin()];
    let alone = nodes.call("SubmitRuns").await;
    batches.push(begin());
    open_session(&mut nodes, 2).await;
    let mut calls = [nodes.call("SubmitRuns").await, nodes.call("SubmitRuns").await];
    calls.sort_by_key(|call| call.headers.contains_key("grpc-timeout"));
    let [mut shared, second] = calls;
    shared.accept_with_founding();
    sleep(Duration::from_millis(20)).await;

    batches.push(begin());
    open_session(&mut nodes, 3).await;
    let run = next_run(&mut shared).await;
    apply_part(&mut shared, &run, 0..1, 0);
    sleep(Duration::from_millis(20)).await;
    shared.fail(Status::unavailable("cut"));

    let mut repeat = nodes.call("SubmitRuns").await;
    let rest = next_run(&mut repeat).await;
    assert_eq!(rest.session.map(|at| at.seq), run.session.map(|at| at.seq + 1));
    apply_part(&mut repeat, &rest, 0..1, 0);
    drop(repeat);

    for mut call in [alone, second] {
        let run = next_run(&mut call).await;
        apply_part(&mut call, &run, 0..2, 0);
    }
    for batch in batches {
        assert_eq!(batch.await.expect("no panic"), [Some(1); 2]);
    }
}
