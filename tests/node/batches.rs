//! `propose_batch`: each command is applied once and in order, and a batch that stops leaves no gap.

use std::assert_matches;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use conveyor_raft::testing::TestCluster;
use conveyor_raft::{ApplyContext, InMemory, ProposeError, RaftNode, SerdeStateMachine};
use serde::{Deserialize, Serialize};

use crate::common::clusters::until;
use crate::common::random::Random;
use crate::common::rest::watched;
use crate::common::test_tier::by_tier;
use crate::common::waiting_guard;

const PATIENCE: Duration = Duration::from_secs(60);

/// Counts the commands of each writer, which numbers them from 0.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Tally {
    counts: BTreeMap<u64, u64>,
    /// Commands that were repeated, came too early or followed a gap.
    misplaced: u64,
    /// Nothing is applied while a test holds this.
    #[serde(skip)]
    gate: Arc<Mutex<()>>,
}

/// A writer, its number for the command, and a text that the response repeats.
type Command = (u64, u64, String);

impl SerdeStateMachine for Tally {
    type Command = Command;
    type Response = (u64, String);

    fn apply(&mut self, _: &ApplyContext, (writer, number, text): Command) -> (u64, String) {
        drop(self.gate.lock());
        let count = self.counts.entry(writer).or_default();
        self.misplaced += u64::from(number != *count);
        *count += 1;
        (number, text)
    }
}

type Cluster = TestCluster<InMemory<Tally>>;

fn commands(writer: u64, count: u64) -> Vec<Command> {
    (0..count).map(|number| (writer, number, String::new())).collect()
}

#[track_caller]
fn assert_in_order(outcomes: &[Option<(u64, String)>]) {
    for (number, outcome) in (0..).zip(outcomes) {
        assert_eq!(outcome, &Some((number, String::new())));
    }
}

/// Returns the cluster, its leader and a follower.
async fn start(machine: impl Fn(u64) -> Tally + Send + Sync + 'static) -> (Cluster, [RaftNode<InMemory<Tally>>; 2]) {
    let cluster = TestCluster::start(3, move |id| InMemory::new(machine(id))).await;
    let leader = watched(cluster.leader().await);
    let follower = watched(cluster.node(leader.id() % 3 + 1));
    (cluster, [leader, follower])
}

/// How many commands of the writer all nodes have applied. None of any writer may be misplaced.
async fn applied(cluster: &Cluster, writer: u64) -> u64 {
    let read = |tally: &Tally| (tally.counts.get(&writer).copied().unwrap_or(0), tally.misplaced);
    let (count, misplaced) = cluster.assert_converged_by(read).await;
    assert_eq!(misplaced, 0);
    count
}

#[tokio::test]
async fn batches_of_any_length_are_applied_in_order_at_any_node() {
    let _guard = waiting_guard();
    let (cluster, nodes) = start(|_| Tally::default()).await;
    assert_eq!(nodes[1].propose_batch(Vec::new()).await, Ok(Vec::new()));
    assert_eq!(nodes[1].sessions(), 0);

    let mut writer = 0;
    for node in nodes {
        for count in [1, 255, 256, 257, 600] {
            writer += 1;
            let outcomes = node.propose_batch_within(commands(writer, count), PATIENCE).await.expect("applied");
            assert_in_order(&outcomes);
            assert_eq!((outcomes.len() as u64, node.state().await.counts[&writer]), (count, count));
        }
    }
    assert_eq!(applied(&cluster, writer).await, 600);
}

#[tokio::test]
async fn batches_are_applied_once_through_kills_partitions_and_transfers() {
    let _guard = waiting_guard();
    let mut cluster: Cluster = TestCluster::start(3, |_| InMemory::default()).await;

    for seed in 0..by_tier(3_u64, 30) {
        let mut random = Random::named(seed, "batches", 0);
        let leader = cluster.leader().await;
        let midway = leader.applied_index() + 10 + random.below(600);
        let mut batches = Vec::new();
        for node in cluster.nodes() {
            let (id, count) = (node.id(), 600 + random.below(300));
            let batch = commands(3 * seed + id, count);
            batches.push((id, count, tokio::spawn(async move { node.propose_batch_within(batch, PATIENCE).await })));
        }

        leader.wait_applied(midway, PATIENCE).await.expect("the batches have begun");
        let killed = (seed % 3 == 0).then(|| leader.id());
        if let Some(id) = killed {
            cluster.kill(id).await;
            cluster.leader().await;
            cluster.restart(id).await;
        } else if seed % 3 == 1 {
            cluster.isolate(leader.id());
            cluster.leader().await;
            cluster.heal();
        } else {
            // On a busy machine it may have lost the lead already.
            let _ = leader.transfer_leadership(None).await;
        }

        let mut expected = Vec::new();
        for (id, count, batch) in batches {
            let (outcomes, unknown) = match batch.await.expect("no panic") {
                Ok(outcomes) => (outcomes, 0),
                Err(error) => (error.outcomes, error.unknown),
            };
            let known = outcomes.len() as u64;
            if killed != Some(id) {
                assert_eq!(known, count, "seed {seed}");
                assert_in_order(&outcomes);
            }
            expected.push((3 * seed + id, known..=known + unknown as u64));
        }
        for (writer, range) in expected {
            assert!(range.contains(&applied(&cluster, writer).await), "seed {seed}");
        }
    }
    for node in cluster.nodes() {
        watched(node);
    }
}

#[tokio::test]
async fn a_batch_stops_at_an_invalid_command() {
    let _guard = waiting_guard();
    let (cluster, [_, follower]) = start(|_| Tally::default()).await;

    for invalid in [0, 300] {
        let mut batch = commands(invalid, 310);
        batch[invalid as usize].2 = "x".repeat(2 << 20);
        let error = follower.propose_batch_within(batch, PATIENCE).await.expect_err("too large");

        assert_matches!(error.cause, ProposeError::Invalid(_), "{error}");
        assert_in_order(&error.outcomes);
        assert_eq!((error.outcomes.len() as u64, error.unknown), (invalid, 0));
        assert_eq!(applied(&cluster, invalid).await, invalid);
    }
}

#[tokio::test]
async fn a_batch_without_a_quorum_says_which_commands_may_be_applied() {
    let _guard = waiting_guard();
    let (cluster, [leader, _]) = start(|_| Tally::default()).await;
    leader.propose_batch_within(commands(0, 1), PATIENCE).await.expect("it opens a session");

    cluster.isolate(leader.id());
    let error = leader.propose_batch_within(commands(1, 600), Duration::from_millis(100)).await;
    let error = error.expect_err("no quorum");
    cluster.heal();

    assert!(error.outcomes.is_empty() && error.unknown <= 256, "{error}");
    assert_eq!(error.unknown > 0, matches!(error.cause, ProposeError::Unknown { .. }), "{error}");
    leader.propose_batch_within(commands(2, 1), PATIENCE).await.expect("applied");
    assert!(applied(&cluster, 1).await <= error.unknown as u64, "{error}");
}

#[tokio::test]
async fn a_dropped_batch_leaves_no_gap_and_the_next_call_gets_its_own_responses() {
    let _guard = waiting_guard();
    let (cluster, [leader, follower]) = start(|_| Tally::default()).await;

    let midway = leader.applied_index() + 300;
    tokio::select! {
        _ = follower.propose_batch_within(commands(1, 100_000), PATIENCE) => panic!("it is too long for that"),
        reached = leader.wait_applied(midway, PATIENCE) => assert!(reached.is_ok()),
    }
    assert_in_order(&follower.propose_batch_within(commands(2, 300), PATIENCE).await.expect("applied"));

    assert!((1..100_000).contains(&applied(&cluster, 1).await));
    assert_eq!(applied(&cluster, 2).await, 300);
}

#[tokio::test]
async fn a_batch_replaces_a_session_that_has_expired() {
    let _guard = waiting_guard();
    let (cluster, [_, follower]) = start(|_| Tally::default()).await;

    for writer in 0..2 {
        assert_in_order(&follower.propose_batch_within(commands(writer, 3), PATIENCE).await.expect("applied"));
        assert_eq!(applied(&cluster, writer).await, 3);
        cluster.advance_time(Duration::from_secs(3600)).await;
    }
}

#[tokio::test]
#[allow(clippy::await_holding_lock, reason = "only the leader's applier waits for it")]
async fn a_response_that_was_lost_and_not_kept_stops_nothing() {
    let _guard = waiting_guard();
    let gates: [Arc<Mutex<()>>; 4] = Default::default();
    let shared = gates.clone();
    let (cluster, [leader, follower]) =
        start(move |id| Tally { gate: Arc::clone(&shared[id as usize]), ..Tally::default() }).await;
    let mut batch = commands(1, 3);
    batch[0].2 = "x".repeat(20 << 10);

    // The leader commits the first command, but never answers.
    let held = gates[leader.id() as usize].lock();
    let (outcomes, ()) = tokio::join!(follower.propose_batch_within(batch, PATIENCE), async {
        until("the first command", || !follower.applied().view.counts.is_empty()).await;
        cluster.isolate(leader.id());
    });
    drop(held);
    cluster.heal();

    assert_eq!(outcomes, Ok(vec![None, Some((1, String::new())), Some((2, String::new()))]));
    assert_eq!(applied(&cluster, 1).await, 3);
}

#[tokio::test]
#[allow(clippy::await_holding_lock, reason = "only the leader's applier waits for it")]
async fn a_batch_whose_outcome_is_unknown_is_settled_at_another_node() {
    let _guard = waiting_guard();
    let gates: [Arc<Mutex<()>>; 4] = Default::default();
    let shared = gates.clone();
    let (cluster, [leader, follower]) =
        start(move |id| Tally { gate: Arc::clone(&shared[id as usize]), ..Tally::default() }).await;
    leader.propose_batch_within(commands(0, 1), PATIENCE).await.expect("it opens a session");

    let held = gates[leader.id() as usize].lock();
    let mut result = leader.propose_batch_within(commands(1, 300), Duration::from_millis(300)).await;
    drop(held);
    assert_matches!(&result, Err(error) if error.unknown > 0);

    // Another call must not take the session, which would forget the outcomes.
    leader.propose_batch_within(commands(2, 1), PATIENCE).await.expect("applied");
    while let Err(stopped) = result {
        result = follower.resume_batch(commands(1, 300), stopped).await;
    }
    assert_eq!(result.expect("settled").len(), 300);
    assert_eq!(applied(&cluster, 1).await, 300);
}
