//! The calls of one client's concurrent callers are linearizable through frozen leaders and GOAWAYs.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use conveyor_raft::ReadConsistency::Linearizable;
use conveyor_raft::client::{Client, ClientError};
use conveyor_raft::grpc::{Edge, EdgeBuilder, EdgeOptions, EdgeSecurity, Role, typed_queries};
use conveyor_raft::proto::Certainty;
use conveyor_raft::testing::TestCluster;
use conveyor_raft::{ApplyContext, InMemory, RaftNode, SerdeStateMachine};
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::common::breaking_proxy::Cutting;
use crate::common::clusters::until;
use crate::common::random::Random;
use crate::common::test_tier::by_tier;
use crate::common::typed::Typed;
use crate::linear::{Action, Answer, History, LocalReads, Observation, judge};
use crate::support::counting::{TIMEOUT, client};

const CALLERS: u64 = 12;
const KEYS: u64 = 4;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Registers {
    values: BTreeMap<u64, u64>,
    /// The log index and the value of each command.
    applied: Vec<(u64, u64)>,
}

/// A command is a key and a value that no other command has. Its response is the previous value.
impl SerdeStateMachine for Registers {
    type Command = (u64, u64);
    type Response = u64;

    fn apply(&mut self, context: &ApplyContext, (key, value): (u64, u64)) -> u64 {
        self.applied.push((context.index, value));
        self.values.insert(key, value).unwrap_or_default()
    }
}

type Machine = InMemory<Registers>;

/// An edge on a thread of its own, which sends its clients away several times a second.
struct Freezable {
    _edge: Edge,
    proxy: Cutting,
    runtime: Option<Runtime>,
}

impl Freezable {
    async fn start(node: RaftNode<Machine>) -> Self {
        let mut builder = Builder::new_multi_thread();
        let runtime = builder.worker_threads(1).enable_all().build();
        let runtime = runtime.expect("a runtime");
        let serving = runtime.spawn(async move {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
            let options = EdgeOptions::new(EdgeSecurity::PlainLoopback { role: Role::Writer });
            let answer = typed_queries(|registers: &Registers, key: u64| {
                Ok(registers.values.get(&key).copied().unwrap_or_default())
            });
            EdgeBuilder::new(options).max_connection_age(Some(Duration::from_millis(300))).serve_machine(
                node,
                listener,
                || Ok(Machine::default()),
                answer,
            )
        });
        let edge = serving.await.expect("no panic").expect("it serves");
        Self {
            proxy: Cutting::before(edge.local_addr().expect("TCP"), Vec::new()).await,
            _edge: edge,
            runtime: Some(runtime),
        }
    }

    /// The edge reads and answers nothing until the result is dropped.
    fn freeze(&self) -> mpsc::Sender<()> {
        let (frozen, thawed) = mpsc::channel();
        let runtime = self.runtime.as_ref().expect("it runs");
        runtime.spawn(async move { thawed.recv() });
        frozen
    }
}

impl Drop for Freezable {
    fn drop(&mut self) {
        self.runtime.take().expect("it runs").shutdown_background();
    }
}

#[derive(Default)]
struct Load {
    history: Mutex<History>,
    /// The log index and the id of each answered read, in the order of the answers.
    reads: Mutex<Vec<(u64, u64)>>,
    last_id: AtomicU64,
    answered: AtomicU64,
    is_over: AtomicBool,
}

impl Load {
    /// Every third caller has no sessions. Now and then a caller gives up its call.
    async fn run_caller(self: Arc<Self>, client: Client, caller: u64) {
        let mut random = Random::new(caller);
        while !self.is_over.load(Ordering::Relaxed) {
            let id = self.last_id.fetch_add(1, Ordering::Relaxed) + 1;
            let key = random.below(KEYS);
            let action = match random.below(2) {
                0 => Action::Read,
                _ => Action::Swap(id),
            };
            let patience = match random.below(20) {
                0 => Duration::from_millis(random.below(5)),
                _ => 2 * TIMEOUT,
            };
            let observed = Observation { key, action };
            let nth = self.history().invoke(caller, id, observed);
            let call = self.call(&client, id, observed, !caller.is_multiple_of(3));
            match timeout(patience, call).await {
                Ok(Ok(value)) => {
                    self.history().answer(nth, Answer::Value(value));
                    self.answered.fetch_add(1, Ordering::Relaxed);
                }
                Ok(Err(error)) if error.certainty() == Certainty::NotApplied => {
                    self.history().refuse(nth);
                }
                _ => {}
            }
            sleep(Duration::from_millis(random.below(by_tier(40, 4)))).await;
        }
    }

    async fn call(
        &self,
        client: &Client,
        id: u64,
        Observation { key, action }: Observation,
        has_session: bool,
    ) -> Result<u64, ClientError> {
        match action {
            Action::Read => {
                let (index, value) = client.typed_query(&key, Linearizable).await?;
                self.reads.lock().expect("no panic").push((index, id));
                Ok(value)
            }
            _ if has_session => client.propose_once_to::<Machine>(&(key, id)).await,
            _ => client.propose_to::<Machine>(&(key, id)).await,
        }
    }

    fn history(&self) -> std::sync::MutexGuard<'_, History> {
        self.history.lock().expect("no panic")
    }

    async fn progress(&self) {
        let answered = || self.answered.load(Ordering::Relaxed);
        let goal = answered() + 100;
        until("progress", || answered() >= goal).await;
    }
}

#[tokio::test]
async fn one_clients_history_is_linearizable_through_frozen_leaders_and_goaways() {
    let cluster = TestCluster::start(3, |_| Machine::default()).await;
    let mut edges = BTreeMap::new();
    for node in cluster.nodes() {
        edges.insert(node.id(), Freezable::start(node).await);
    }
    let proxies = || edges.values().map(|edge| &edge.proxy);
    let endpoints = proxies().map(|proxy| format!("http://{}", proxy.at));
    let client = client(endpoints, TIMEOUT);
    let load = Arc::new(Load::default());
    let callers = (0..CALLERS).map(|caller| Arc::clone(&load).run_caller(client.clone(), caller));
    let callers: JoinSet<_> = callers.collect();
    until("every node has sent the client away", || proxies().all(|proxy| proxy.connections() > 1)).await;
    for _ in 0..by_tier(2, 8) {
        let leader = cluster.leader().await.id();
        let frozen = edges[&leader].freeze();
        cluster.isolate(leader);
        load.progress().await;
        // The former leader finds the calls that have waited, and knows of nothing that has happened since.
        drop(frozen);
        sleep(Duration::from_millis(100)).await;
        cluster.heal();
        load.progress().await;
    }
    load.is_over.store(true, Ordering::Relaxed);
    callers.join_all().await;

    let state = cluster.leader().await.read(Linearizable).await;
    let mut order = state.expect("read").view.applied.clone();
    order.extend(load.reads.lock().expect("no panic").iter());
    // The sort is stable, so a read follows the command at its index, and the reads that were answered before it.
    order.sort_by_key(|(index, _)| *index);
    let places: HashMap<u64, u64> = order.iter().map(|(_, id)| *id).zip(1..).collect();
    assert_eq!(places.len(), order.len(), "a command was applied twice");
    let place = |id| places.get(&id).copied();
    if let Err(violation) = judge(&load.history(), &LocalReads::default(), place) {
        panic!("{violation}");
    }
}
