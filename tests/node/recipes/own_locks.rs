//! The manual's state behind a service's own locks.

use std::sync::{OnceLock, Weak};

use conveyor_raft::testing::TestCluster;

use crate::common::clusters::{Places, builder, patient, until};
use crate::common::rest::watched;
use crate::common::wait::eventually;
use crate::common::waiting_guard;
use crate::members::{MINUTE, Outcome};

include!("table.rs");

fn row(key: &str) -> (String, String) {
    (key.to_owned(), "value".to_owned())
}

fn keys(table: &Table) -> Vec<String> {
    table.lock().keys().cloned().collect()
}

#[test]
fn the_table_is_that_of_the_manual() {
    let (_, block) = include_str!("table.rs").split_once("\n\n").expect("a comment");
    assert!(include_str!("../../../docs/guide/from-openraft.md").contains(block));
}

#[test]
fn a_later_command_does_not_show_in_a_frozen_table() -> Outcome {
    let mut table = Table::default();
    table.lock().extend([row("before")]);
    let frozen = table.freeze();
    table.lock().extend([row("after")]);
    let mut snapshot = Vec::new();
    frozen.write(&mut snapshot)?;
    assert!(table.restore(&mut &snapshot[1..]).is_err());
    assert_eq!(keys(&table), ["after", "before"]);
    table.restore(&mut &snapshot[..])?;
    assert_eq!(keys(&table), ["before"]);
    Ok(())
}

#[tokio::test]
async fn a_follower_reads_its_own_table_and_restores_it_from_a_snapshot() -> Outcome {
    let tables: [Table; 3] = Default::default();
    let shared = tables.clone();
    let options = |config: conveyor_raft::RaftConfig| RaftNode::builder(patient(config.node_id));
    let machine = move |id| shared[id as usize - 1].clone();
    let mut cluster = TestCluster::start_with(3, options, machine).await;
    let leader = cluster.leader().await;
    let id = leader.id() % 3 + 1;
    let table = &tables[id as usize - 1];
    leader.propose(row("a")).await?;
    assert!(table.get(&cluster.node(id), "a").await?.is_some());

    cluster.node(id).take_snapshot(MINUTE).await?;
    cluster.kill(id).await;
    table.lock().clear();
    leader.propose(row("b")).await?;
    cluster.restart(id).await;
    assert!(table.get(&cluster.node(id), "b").await?.is_some());
    assert_eq!(keys(table), ["a", "b"]);
    Ok(())
}

#[tokio::test]
async fn a_command_that_is_repeated_after_a_failover_gets_its_response() -> Outcome {
    let options = |config: conveyor_raft::RaftConfig| RaftNode::builder(patient(config.node_id));
    let mut cluster = TestCluster::start_with(3, options, |_| Table::default()).await;
    let first = cluster.leader().await;
    let mut session = first.session().await?;
    session.propose(row("a")).await?;

    cluster.kill(first.id()).await;
    cluster.leader().await.resume_session(session.id(), 1).propose(row("a")).await?;
    Ok(())
}

/// A table that holds its node, and panics in the middle of the command for the key `bad`.
#[derive(Clone, Default)]
struct Faulty {
    table: Table,
    node: Arc<OnceLock<Weak<RaftNode<Self>>>>,
    /// The number of rows that a reader would have seen before each command.
    seen: Arc<Mutex<Vec<usize>>>,
}

impl StateMachine for Faulty {
    type Command = (String, String);
    type Response = ();
    type View = ();

    fn encode(command: &Self::Command, out: &mut Vec<u8>) -> Result<(), CommandError> {
        Table::encode(command, out)
    }

    fn decode(payload: &[u8]) -> Result<Self::Command, CommandError> {
        Table::decode(payload)
    }

    fn apply(&mut self, context: &ApplyContext, command: Self::Command) {
        self.seen.lock().expect("seen").push(self.table.lock().len());
        self.table.apply(context, command);
        let rows = self.table.lock();
        assert!(!rows.contains_key("bad"), "told to");
    }

    fn view(&self) -> Arc<()> {
        self.table.view()
    }

    fn freeze(&self) -> Box<dyn Frozen> {
        self.table.freeze()
    }

    fn restore(&mut self, reader: &mut dyn io::Read) -> Result<(), RestoreError> {
        self.table.restore(reader)
    }

    fn digest(&self) -> u128 {
        self.table.digest()
    }
}

/// Has a node apply `a` and `b`, and then panic. Returns its machine once `state` has answered.
async fn panic_in(places: &Places, reads_before: bool) -> Faulty {
    let faulty = Faulty::default();
    let node = builder(patient(1)).start(faulty.clone(), places.cluster(1));
    let node = watched(node.await.expect("it starts"));
    for key in ["a", "b"] {
        let applied = node.propose_once_within(row(key), MINUTE).await;
        applied.expect("applied");
    }
    if reads_before {
        node.state().await;
    }
    assert!(node.propose(row("bad")).await.is_err());
    until("the failure", || node.status().failure.is_some()).await;
    node.state().await;
    node.shutdown().await;
    faulty
}

#[tokio::test]
async fn half_a_change_stays_if_the_node_has_a_view_and_the_next_start_fails() {
    let _guard = waiting_guard();
    let places = Places::new(1);
    let faulty = panic_in(&places, true).await;
    assert_eq!(keys(&faulty.table), ["a", "b", "bad"]);

    let started = builder(patient(1)).start(Faulty::default(), places.cluster(1)).await;
    std::assert_matches!(started, Err(conveyor_raft::StartError::ReplayStopped { .. }));
}

#[tokio::test]
async fn readers_of_the_table_see_it_go_back_when_the_node_replays() {
    let _guard = waiting_guard();
    // The node may make a view of its own accord, and then needs no replay.
    eventually(MINUTE, "a replay", async || {
        let faulty = panic_in(&Places::new(1), false).await;
        let seen = faulty.seen.lock().expect("seen");
        *seen == [0, 1, 2, 0, 1] && keys(&faulty.table) == ["a", "b"]
    })
    .await;
}

#[tokio::test]
async fn a_node_that_its_machine_holds_weakly_ends_with_its_last_handle() -> Outcome {
    let _guard = waiting_guard();
    let places = Places::new(1);
    let machine = Faulty::default();
    let node = builder(patient(1)).start(machine.clone(), places.cluster(1));
    // The check for leaks would keep the machine alive.
    let node = Arc::new(node.await?);
    machine.node.get_or_init(|| Arc::downgrade(&node));
    node.propose_once_within(row("a"), MINUTE).await?;
    drop(node);
    until("the node's end", || Arc::strong_count(&machine.node) == 1).await;
    Ok(())
}
