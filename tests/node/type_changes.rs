//! A service changes its types as `docs/guide/upgrading.md` says.

mod forms;
mod releases;
mod upgrade_check;

use std::time::Duration;

use conveyor_raft::client::{ClientOptions, MachineNews, TypedClient};
use conveyor_raft::grpc::{Edge, EdgeBuilder, EdgeOptions, EdgeSecurity, Role, typed_queries};
use conveyor_raft::state_machine::decode_value;
use conveyor_raft::testing::TestCluster;
use conveyor_raft::{NodeBuilder, NodeId, RaftConfig, RaftNode, ReadConsistency, StateMachine, WatchOptions};
use forms::{Form, Rare};
use releases::{Program, Record, Release, Release0, Release1, Release2, Release3, Release4, Service, key, program};
use tokio::net::TcpListener;

use crate::common::rest::watched;
use crate::common::waiting_guard;
use crate::toy_store::Disks;

const TIMEOUT: Duration = Duration::from_secs(30);
/// Nodes compare their fingerprints after a second without writes.
const COMPARISON_TIME: Duration = Duration::from_millis(1_500);

type Cluster<R> = TestCluster<Program<R>>;

fn held(config: RaftConfig) -> NodeBuilder {
    RaftNode::builder(config).hold_upgrades(true)
}

/// A cluster on its way from release `A` to `B`.
struct Roll<A: Release, B: Release> {
    old: Cluster<A>,
    new: Cluster<B>,
    /// The newest release that no node will leave.
    settled: u8,
    /// The cluster has the records from 1 to this number.
    records: u32,
}

impl<A: Release, B: Release> Roll<A, B> {
    async fn run(old: Cluster<A>, records: u32) -> (Cluster<B>, u32) {
        let new = old.with_version(program::<B>);
        let mut roll = Self { old, new, settled: A::NUMBER, records };

        // Each node gets a snapshot and later commands for the new program. Some recipes also ask for that snapshot.
        take_snapshots(&roll.old).await;
        roll.call("before the roll").await;
        restart(&mut roll.new, 1).await;
        tokio::time::sleep(COMPARISON_TIME).await;
        roll.call("with one new node").await;

        restart(&mut roll.new, 2).await;
        roll.new.leader().await;
        roll.new.start_blank(3).await;
        roll.new.node(1).replace_member(3, TIMEOUT).await.expect("replaced");
        roll.call("with a new member").await;

        // One node goes back from a snapshot of the new program, and one replays the commands of new clients.
        roll.new.node(1).take_snapshot(TIMEOUT).await.expect("taken");
        restart(&mut roll.old, 1).await;
        restart(&mut roll.old, 2).await;
        roll.new.leader().await;
        roll.call("after a rollback").await;

        restart(&mut roll.new, 1).await;
        restart(&mut roll.new, 2).await;
        roll.new.node(1).finalize_upgrade(TIMEOUT).await.expect("final");
        roll.new.assert_converged().await;
        roll.settled = B::NUMBER;
        roll.call("after the upgrade").await;
        (roll.new, roll.records)
    }

    /// An old and a new client call each node. All nodes then have all records.
    async fn call(&mut self, when: &str) {
        println!("from release {} to {}, {when}", A::NUMBER, B::NUMBER);
        let mut edges = serve(&self.old).await;
        edges.extend(serve(&self.new).await);
        for edge in edges {
            call_as::<A>(&edge, self.records + 1, A::NUMBER).await;
            call_as::<B>(&edge, self.records + 2, self.settled).await;
            self.records += 2;
            edge.shutdown().await;
        }

        assert_has_records(&self.old, self.records).await;
        assert_has_records(&self.new, self.records).await;
    }
}

async fn take_snapshots<S: StateMachine>(cluster: &TestCluster<S>) {
    for node in cluster.nodes() {
        node.read(ReadConsistency::Linearizable).await.expect("read");
        node.take_snapshot(TIMEOUT).await.expect("taken");
    }
}

async fn restart<R: Release>(cluster: &mut Cluster<R>, id: NodeId) {
    cluster.restart(id).await;
    let node = watched(cluster.node(id));
    cluster.assert_converged_by(Service::numbers).await;
    // Beside a whole log, a start would pass over a snapshot that it cannot read.
    assert!(node.status().snapshot.is_some(), "release {} has not restored its snapshot", R::NUMBER);
}

async fn serve<R: Release>(cluster: &Cluster<R>) -> Vec<Edge> {
    let mut edges = Vec::new();
    for node in cluster.nodes() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let edge = EdgeBuilder::new(EdgeOptions::new(EdgeSecurity::PlainLoopback { role: Role::Writer }));
        let answer = typed_queries(|service: &Service<R>, query: R| Ok(service.answer(&query)));
        let edge = edge.serve_watches().serve_machine(node, listener, || Ok(program::<R>(0)), answer);
        edges.push(edge.expect("it serves"));
    }
    edges
}

/// Writes the record `number` as a client of release `R`, and reads it as a response, an answer and a watched value.
async fn call_as<R: Release>(edge: &Edge, number: u32, settled: u8) {
    let endpoint = format!("http://{}", edge.local_addr().expect("a port"));
    let options = ClientOptions { forward: true, deadline: TIMEOUT, ..ClientOptions::new([endpoint], None) };
    let client = TypedClient::<Program<R>, R, Option<Record<R>>>::new(options).expect("a client");
    let check = |record: Record<R>| assert_eq!(record.number(), number, "{record:?}");

    check(client.propose_once(&Form::in_command(number, settled)).await.expect("a response"));

    let query = R::in_query(number, settled);
    let (_, answer) = client.query(&query, ReadConsistency::Linearizable).await.expect("an answer");
    check(answer.unwrap_or_else(|| panic!("the node has misread {query:?}")));

    let mut watcher = client.watch(WatchOptions { prefixes: vec![key(number)], ..WatchOptions::default() });
    let MachineNews::State(state) = watcher.next().await.expect("it is watched") else {
        panic!("a watch begins with the state");
    };
    check(decode_value(&state.records[0].value).expect("a watched value"));
}

async fn assert_has_records<R: Release>(cluster: &Cluster<R>, records: u32) {
    if !cluster.nodes().is_empty() {
        assert_eq!(cluster.assert_converged_by(Service::numbers).await, Vec::from_iter(1..=records));
    }
}

#[tokio::test]
async fn each_recipe_survives_a_roll_a_new_member_a_rollback_and_an_old_client() {
    let _guard = waiting_guard();
    let cluster = TestCluster::start_with(3, held, program::<Release0>).await;
    let (cluster, records) = Roll::<_, Release1>::run(cluster, 0).await;
    let (cluster, records) = Roll::<_, Release2>::run(cluster, records).await;
    let (cluster, records) = Roll::<_, Release3>::run(cluster, records).await;
    Roll::<_, Release4>::run(cluster, records).await;
}

/// A command of release 2 that release 3 cannot decode.
fn rare_command(number: u32) -> Record<Release2> {
    let mut command = Record::<Release2>::in_command(number, 2);
    command.forms.remove_variant = Rare::Rare(number);
    command
}

#[tokio::test]
async fn a_new_member_is_spared_the_commands_that_the_leaders_snapshot_covers() {
    let _guard = waiting_guard();
    // The leader has either restored its snapshot or taken it.
    for restarts in [true, false] {
        let old = TestCluster::start(1, program::<Release2>).await;
        let mut new = old.with_version(program::<Release3>);
        old.propose(rare_command(1)).await.expect("applied");
        take_snapshots(&old).await;
        if restarts {
            new.restart(1).await;
            new.add().await;
        } else {
            new.start_blank(2).await;
            old.node(1).add_learner(2, TIMEOUT).await.expect("added");
        }

        assert_has_records(&new, 1).await;
        assert!(old.nodes().iter().all(|node| node.status().log_start.index == 0), "the log is whole");
    }
}

#[tokio::test]
async fn a_new_member_is_spared_the_commands_that_the_leaders_store_has_synced() {
    let _guard = waiting_guard();
    for restarts in [true, false] {
        let disks = Disks::default();
        let mut cluster = TestCluster::start(1, disks.opener::<false>()).await;
        cluster.propose("retired".into()).await.expect("applied");
        if restarts {
            cluster.restart(1).await;
        } else {
            take_snapshots(&cluster).await;
        }

        disks.with(2, |disk| disk.failing.push("retired"));
        cluster.add().await;
        assert_eq!(cluster.assert_converged_by(|store| store.notes.clone()).await, ["retired"]);
        assert_eq!(cluster.node(1).status().log_start.index, 0, "the log is whole");
    }
}
