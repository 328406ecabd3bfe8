//! What readers see after `apply` has panicked halfway through a command.

use std::collections::BTreeMap;
use std::time::Duration;

use conveyor_raft::node::recover::seed;
use conveyor_raft::{ApplyContext, InMemory, RaftNode, ReadConsistency, SerdeStateMachine};

use crate::common::clusters::{Places, builder, leader, patient, until};
use crate::common::waiting_guard;

const SEEDED: u32 = 20_000;
const POISON: u32 = u32::MAX;

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Numbers(BTreeMap<u32, String>);

impl SerdeStateMachine for Numbers {
    type Command = u32;
    type Response = ();

    fn apply(&mut self, _: &ApplyContext, number: u32) {
        self.0.insert(number, number.to_string());
        assert_ne!(number, POISON, "told to");
    }
}

/// A seeded node that has acknowledged one more number.
async fn seeded(places: &Places) -> RaftNode<InMemory<Numbers>> {
    let cluster = places.cluster(1).listen(places.address(1));
    let numbers = Numbers((0..SEEDED).map(|number| (number, number.to_string())).collect());
    seed(InMemory::new(numbers), &cluster).expect("seeded");
    let node = builder(patient(1)).start(InMemory::default(), cluster);
    let node = leader(&[node.await.expect("starts")]).await;
    node.propose_once(SEEDED).await.expect("applied");
    node
}

#[tokio::test]
async fn a_seeded_state_is_rebuilt_and_outlasts_the_node() {
    let _guard = waiting_guard();
    let places = Places::growing(1, 3);
    let node = seeded(&places).await;
    node.propose(POISON).await.expect_err("it panics");
    assert!(node.state().await.0.keys().copied().eq(0..=SEEDED));
    node.shutdown().await;
    let read = node.read(ReadConsistency::Local).await.expect("rebuilt");
    assert!(read.view.0.keys().copied().eq(0..=SEEDED));
}

#[tokio::test]
async fn without_the_snapshot_reads_fail_and_the_status_and_the_state_answer() {
    let _guard = waiting_guard();
    let places = Places::growing(1, 3);
    let node = seeded(&places).await;
    for file in std::fs::read_dir(places.dir(1)).expect("listed") {
        let file = file.expect("listed");
        if file.file_name().to_string_lossy().starts_with("snap") {
            std::fs::remove_file(file.path()).expect("removed");
        }
    }
    node.propose(POISON).await.expect_err("it panics");
    until("it has failed", || node.status().failure.is_some()).await;
    let why = node.read(ReadConsistency::Local).await.err().expect("lost");
    assert!(why.to_string().contains("told to"), "{why}");
    let state = node.applied_within(Duration::from_secs(30)).await;
    assert!(state.expect("what is left").view.0.contains_key(&SEEDED));
    assert!(node.digest().await.0 <= node.applied_index());
    node.shutdown().await;
}
