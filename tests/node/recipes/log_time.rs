//! A test advances log time for the leases of the manual.

use std::time::Duration;

use conveyor_raft::testing::TestCluster;
use conveyor_raft::{ApplyContext, InMemory, ProposeError, RaftConfig, RaftNode, SerdeStateMachine, SessionRefusal};

use super::{Lease, Leases};
use crate::common::clusters::patient;
use crate::common::rest::Rest;
use crate::members::{MINUTE, Outcome};

type Cluster = TestCluster<InMemory<Leases>>;

/// A change of leader would give time back, so only the test may cause one.
async fn start<S: SerdeStateMachine + Default>(nodes: u64) -> TestCluster<InMemory<S>> {
    let options = |config: RaftConfig| RaftNode::builder(patient(config.node_id));
    TestCluster::start_with(nodes, options, |_| InMemory::default()).await
}

fn keep(name: &str, minutes: u32) -> Lease {
    Lease::Keep { name: name.into(), seconds: 60 * minutes }
}

/// The leases that a node has applied, without waiting.
fn held_at(node: &RaftNode<InMemory<Leases>>) -> String {
    node.applied().view.deadlines.keys().cloned().collect()
}

#[track_caller]
fn assert_held(cluster: &Cluster, leases: &str) {
    for node in cluster.nodes() {
        assert_eq!(held_at(&node), leases, "at node {}", node.id());
    }
}

#[tokio::test]
async fn a_lease_expires_on_all_nodes_and_not_before_its_deadline() -> Outcome {
    let cluster: Cluster = start(3).await;
    cluster.propose(keep("a", 60)).await?;
    cluster.propose(keep("b", 120)).await?;
    let leader = cluster.leader().await;
    let last = leader.applied_index();

    cluster.advance_time(50 * MINUTE).await;
    assert_held(&cluster, "/a/b");
    assert_eq!(leader.status().last.index, last, "nothing was written");

    cluster.advance_time(10 * MINUTE).await;
    assert_held(&cluster, "/b");
    Ok(())
}

#[tokio::test]
async fn a_new_leader_gives_back_only_the_time_that_no_entry_has_carried() -> Outcome {
    let mut cluster: Cluster = start(3).await;
    cluster.propose(keep("a", 60)).await?;
    cluster.advance_time(30 * MINUTE).await;
    cluster.propose(keep("b", 60)).await?;
    cluster.advance_time(20 * MINUTE).await;

    // The call waits for the successor's first entry, which would otherwise give this step back too.
    cluster.kill(cluster.leader().await.id()).await;
    cluster.advance_time(20 * MINUTE).await;
    assert_held(&cluster, "/a/b");
    cluster.advance_time(10 * MINUTE).await;
    assert_held(&cluster, "/b");
    Ok(())
}

#[tokio::test]
async fn nodes_that_start_later_have_the_time() -> Outcome {
    let mut cluster: Cluster = start(1).await;
    cluster.propose(keep("first", 1)).await?;
    cluster.advance_time(MINUTE).await;
    let minutes_ahead = async |cluster: &Cluster, before_us: u64| {
        cluster.propose(Lease::Expire).await.expect("applied");
        (cluster.leader().await.applied().time_us - before_us) / 60_000_000
    };

    // No entry carries these steps, so the next leader cannot have them from its log.
    let before_us = cluster.node(1).applied().time_us;
    cluster.advance_time(600 * MINUTE).await;
    cluster.restart(1).await;
    assert!((600..610).contains(&minutes_ahead(&cluster, before_us).await));

    let added = cluster.add().await;
    cluster.assert_converged().await;
    cluster.advance_time(600 * MINUTE).await;
    cluster.node(1).transfer_leadership(Some(added.id())).await?;
    assert!((1200..1210).contains(&minutes_ahead(&cluster, before_us).await));
    Ok(())
}

#[tokio::test]
async fn a_leader_that_is_cut_off_holds_nothing_up() -> Outcome {
    let cluster: Cluster = start(3).await;
    cluster.propose(keep("a", 60)).await?;
    let former = cluster.leader().await;
    cluster.isolate(former.id());

    cluster.advance_time(60 * MINUTE).await;
    assert_eq!(held_at(&cluster.leader().await), "");
    assert_eq!(held_at(&former), "/a");
    cluster.heal();
    cluster.advance_time(Duration::ZERO).await;
    assert_held(&cluster, "");
    Ok(())
}

#[tokio::test]
async fn sessions_expire_and_propose_once_opens_another() -> Outcome {
    let cluster: Cluster = start(1).await;
    let node = cluster.leader().await;
    let mut session = node.session().await?;
    node.propose_once_within(keep("a", 60), MINUTE).await?;
    cluster.advance_time(5 * MINUTE).await;
    session.propose(keep("b", 60)).await?;

    cluster.advance_time(11 * MINUTE).await;
    let refused = session.propose(keep("c", 60)).await.expect_err("expired");
    assert_eq!(refused.cause, ProposeError::Session(SessionRefusal::Expired));
    node.propose_once_within(keep("d", 60), MINUTE).await?;
    assert_held(&cluster, "/a/b/d");
    Ok(())
}

/// Each command ends only one hour.
#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Hours {
    next_us: Option<u64>,
    ended: u32,
}

impl SerdeStateMachine for Hours {
    type Command = ();
    type Response = ();

    fn apply(&mut self, context: &ApplyContext, (): ()) {
        if self.next_us.is_none() || self.due(context.time_us).is_some() {
            self.ended += u32::from(self.next_us.is_some());
            self.next_us = Some(self.next_us.unwrap_or(context.time_us) + 3_600_000_000);
        }
    }

    fn due(&self, time_us: u64) -> Option<()> {
        (self.next_us? <= time_us).then_some(())
    }
}

#[tokio::test]
async fn the_call_asks_until_nothing_is_due_without_waiting_for_the_timer() -> Outcome {
    let cluster = start::<Hours>(1).await;
    cluster.propose(()).await?;

    // At one command a second, these would exceed the timeout.
    cluster.advance_time(100 * 60 * MINUTE).await;
    assert_eq!(cluster.node(1).applied().view.ended, 100);
    drop(Rest::of(&cluster.node(1)));
    Ok(())
}
