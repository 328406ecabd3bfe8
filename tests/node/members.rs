//! Changes of the members by their IDs.

use std::assert_matches;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, RwLock};
use std::task::Poll;
use std::time::Duration;

use conveyor_raft::testing::{TestCluster, example::Map};
use conveyor_raft::{ApplyContext, InMemory, MembersError, NodeId, RaftNode, ReadConsistency, SerdeStateMachine};

use crate::addresses::{fails_with, late_error};
use crate::common::clusters::until;
use crate::common::wait::eventually;

pub(crate) type Outcome = Result<(), Box<dyn std::error::Error>>;

pub(crate) const MINUTE: Duration = Duration::from_secs(60);

/// The voters and the learners that a node knows to be committed.
pub(crate) fn standing<S>(node: &RaftNode<S>) -> (Vec<NodeId>, Vec<NodeId>) {
    let (_, members) = node.committed_membership().expect("a member");
    assert!(members.outgoing.is_empty() && members.promotions.is_empty());
    let ids = [&members.incoming, &members.learners].map(|list| {
        let mut ids = Vec::from_iter(list.iter().map(|member| member.replica.node));
        ids.sort_unstable();
        ids
    });
    ids.into()
}

/// When the leader dies.
#[derive(Clone, Copy, PartialEq)]
enum Kill {
    /// The call has sent its first step, which is usually lost.
    OnceSent,
    /// The leader has that step in its log.
    OnceAppended,
}

/// Kills the leader during a call, and repeats that at each voter. The caller is a follower among the `voters` of the
/// result, if one votes already and `at_follower` is set.
async fn interrupt(
    cluster: &mut TestCluster<Map>,
    (kill, at_follower): (Kill, bool),
    (voters, learners): (&[NodeId], &[NodeId]),
    call: impl AsyncFn(RaftNode<Map>) -> Result<(), MembersError>,
) -> Outcome {
    cluster.assert_converged().await;
    let leader = cluster.leader().await;
    let (before, members) = leader.membership().ok_or("a member")?;
    let mut voting = cluster.nodes();
    voting.retain(|node| members.is_voter(node.status().id) && voters.contains(&node.id()));
    let follower = (voting.iter()).find(|node| at_follower && node.id() != leader.id());
    let caller = follower.unwrap_or(&leader);
    let mut first = pin!(call(caller.clone()));
    // The call advances only while it is polled. A read ends after the one with which the call began, so the second
    // poll sends the step. A call of one step can end within a poll, if this thread loses the processor meanwhile.
    let (mut progress, mut polls) = (Poll::Pending, 0);
    let is_appended = || leader.membership().is_some_and(|(index, _)| index > before);
    while progress.is_pending() && !is_appended() {
        progress = poll_fn(|context| Poll::Ready(first.as_mut().poll(context))).await;
        polls += 1;
        if kill == Kill::OnceSent && polls == 2 {
            break;
        }
        if polls == 1 {
            caller.read(ReadConsistency::Linearizable).await?;
        } else {
            let mut status = leader.watch_status();
            let appended = status.wait_for(|view| view.configured > before);
            _ = tokio::time::timeout(Duration::from_millis(5), appended).await;
        }
    }
    cluster.kill(leader.id()).await;
    cluster.restart(leader.id()).await;
    let outcome = match progress {
        Poll::Ready(outcome) => outcome,
        Poll::Pending => first.await,
    };
    match outcome {
        Err(MembersError::Stopped) if follower.is_none() => {}
        carried_on => carried_on?,
    }
    for id in voting.iter().map(RaftNode::id).chain(voters.iter().copied()) {
        call(cluster.node(id)).await?;
        assert_eq!(standing(&cluster.node(id)), (voters.into(), learners.into()));
    }
    Ok(())
}

async fn grow_and_shrink(how: (Kill, bool)) -> Outcome {
    let cluster = &mut TestCluster::start(1, |_| Map::default()).await;
    cluster.propose(("colour".into(), "red".into())).await?;
    for id in 2..=5 {
        cluster.start_blank(id).await;
    }
    let set = |ids: &'static [NodeId]| async move |node: RaftNode<Map>| node.set_voters(ids.to_vec(), MINUTE).await;
    let (three, five, rest) = (&[1, 2, 3], &[1, 2, 3, 4, 5], &[3, 4, 5]);
    interrupt(cluster, how, (three, &[]), set(three)).await?;
    let add = async |node: RaftNode<Map>| node.add_learner(4, MINUTE).await;
    interrupt(cluster, how, (three, &[4]), add).await?;
    interrupt(cluster, how, (five, &[]), set(five)).await?;
    cluster.start_blank(5).await;
    let replace = async |node: RaftNode<Map>| node.replace_member(5, MINUTE).await;
    interrupt(cluster, how, (five, &[]), replace).await?;
    interrupt(cluster, how, (rest, &[1, 2]), set(rest)).await?;
    for (id, learners) in [(1, &[2][..]), (2, &[])] {
        let remove = async |node: RaftNode<Map>| node.remove_member(id, MINUTE).await;
        interrupt(cluster, how, (rest, learners), remove).await?;
    }
    let colour = cluster.assert_converged_by(|map| map["colour"].clone());
    assert_eq!(colour.await, "red");
    Ok(())
}

#[tokio::test]
async fn a_cluster_grows_to_five_and_shrinks_to_three_while_its_leaders_die() -> Outcome {
    tokio::try_join!(
        grow_and_shrink((Kill::OnceAppended, false)),
        grow_and_shrink((Kill::OnceAppended, true)),
        grow_and_shrink((Kill::OnceSent, true)),
    )?;
    Ok(())
}

#[tokio::test]
async fn a_node_that_is_cut_off_does_not_answer_from_its_old_members() -> Outcome {
    let mut cluster = TestCluster::start(3, |_| Map::default()).await;
    let former = cluster.leader().await;
    cluster.isolate(former.id());
    let short = Duration::from_millis(100);
    let unconfirmed = Err(MembersError::Unconfirmed);
    assert_eq!(former.set_voters([1, 2, 3], short).await, unconfirmed);
    cluster.start_blank(4).await;
    cluster.leader().await.add_learner(4, MINUTE).await?;
    assert_eq!(former.remove_member(4, short).await, unconfirmed);
    cluster.heal();
    former.remove_member(4, MINUTE).await?;
    let (_, members) = former.committed_membership().ok_or("a member")?;
    assert_eq!(members.tombstones, [cluster.node(4).status().id]);
    Ok(())
}

#[tokio::test]
async fn a_node_can_give_up_its_vote_and_then_changes_nothing() -> Outcome {
    let mut cluster = TestCluster::start(1, |_| Map::default()).await;
    let (first, second) = (cluster.node(1), cluster.start_blank(2).await);
    let refused = Err(MembersError::NotVoter);
    assert_eq!(second.add_learner(2, Duration::ZERO).await, refused);
    // Hosts make these calls in tasks of their own.
    let caller = first.clone();
    tokio::spawn(async move { caller.set_voters([2], Duration::MAX).await }).await??;
    first.set_voters([2], MINUTE).await?;
    assert_eq!(first.set_voters([1, 2], MINUTE).await, refused);
    assert_eq!(first.remove_member(1, MINUTE).await, refused);
    for impossible in [second.set_voters([], MINUTE).await, second.remove_member(2, MINUTE).await] {
        assert_matches!(impossible, Err(MembersError::Refused(_)));
    }
    second.set_voters([1, 2], MINUTE).await?;
    second.remove_member(2, MINUTE).await?;
    first.remove_member(2, MINUTE).await?;
    assert_eq!(standing(&first), (vec![1], vec![]));
    Ok(())
}

#[tokio::test]
async fn a_voter_that_is_lost_twice_is_replaced_twice() -> Outcome {
    let mut cluster = TestCluster::start(3, |_| Map::default()).await;
    let node = cluster.node(2);
    for _ in 0..2 {
        cluster.kill(3).await;
        let absent = late_error(async |deadline| node.replace_member(3, deadline).await);
        assert_eq!(absent.await, MembersError::NotWaiting(3));
        let new = cluster.start_blank(3).await.status().id;
        until("it waits", || !node.waiting_nodes().is_empty()).await;
        let lost = Err(MembersError::LostDirectory(3));
        assert_eq!(node.set_voters([1, 2, 3], MINUTE).await, lost);
        assert_eq!(node.add_learner(3, MINUTE).await, lost);
        node.replace_member(3, MINUTE).await?;
        assert!(node.membership().ok_or("a member")?.1.is_voter(new));
    }
    Ok(())
}

#[tokio::test]
async fn a_member_that_hangs_does_not_use_up_the_deadline_of_a_replacement() -> Outcome {
    let mut cluster = TestCluster::start(3, |_| Map::default()).await;
    let node = cluster.node(1);
    cluster.start_blank(4).await;
    node.add_learner(4, MINUTE).await?;
    cluster.start_blank(3).await;
    node.replace_member(3, MINUTE).await?;
    cluster.isolate(4);
    // With a long deadline, the call waits 2 s for each member. A busy machine may need several attempts.
    let hurried = async || node.replace_member(3, Duration::from_millis(400)).await.is_ok();
    eventually(MINUTE, "it succeeds in less time", hurried).await;
    Ok(())
}

/// Counts commands, unless its build is faulty. It waits while the test holds its gate.
#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Count {
    count: u64,
    #[serde(skip)]
    is_faulty: bool,
    #[serde(skip)]
    gate: Arc<RwLock<()>>,
}

impl SerdeStateMachine for Count {
    type Command = ();
    type Response = u64;

    fn apply(&mut self, _: &ApplyContext, (): ()) -> u64 {
        assert!(!self.is_faulty, "this build does not know the command");
        drop(self.gate.read());
        self.count += 1;
        self.count
    }
}

/// A cluster of one with a command in its log, and these learners.
async fn with_learners(
    learners: &[NodeId],
    machine: impl Fn(NodeId) -> Count + Send + Sync + 'static,
) -> TestCluster<InMemory<Count>> {
    let mut cluster = TestCluster::start(1, move |id| InMemory::new(machine(id))).await;
    cluster.propose(()).await.expect("applied");
    for &id in learners {
        cluster.start_blank(id).await;
        let added = cluster.node(1).add_learner(id, MINUTE).await;
        added.expect("added");
    }
    cluster
}

/// Calls `set_voters` until it gets as far as naming this node.
async fn until_named<S>(node: &RaftNode<S>, ids: &[NodeId], named: NodeId) {
    let call = async |deadline| node.set_voters(ids.to_vec(), deadline).await;
    fails_with(MembersError::NotServing(named), call).await;
}

#[tokio::test]
async fn votes_move_only_to_a_majority_whose_state_machines_run() -> Outcome {
    let cluster = with_learners(&[2, 3, 4], |id| Count { is_faulty: id == 4, ..Count::default() }).await;
    let first = cluster.node(1);
    // The caller is the only voter to demote, and then a connected peer is.
    until_named(&first, &[2, 4], 4).await;
    until_named(&first, &[1, 4], 4).await;
    assert_eq!(standing(&first), (vec![1, 2, 4], vec![3]));
    assert_eq!(first.propose_once_within((), MINUTE).await?, 2);
    first.set_voters([1], MINUTE).await?;
    assert_eq!(standing(&first), (vec![1], vec![2, 3, 4]));

    first.set_voters([1, 2, 3, 4], MINUTE).await?;
    cluster.node(2).set_voters([2, 3, 4], MINUTE).await?;
    assert_eq!(standing(&cluster.node(2)), (vec![2, 3, 4], vec![1]));
    Ok(())
}

#[tokio::test]
#[allow(clippy::await_holding_lock, reason = "it holds up a state machine")]
async fn votes_move_only_once_the_new_voters_have_applied_the_log() -> Outcome {
    let gate = Arc::new(RwLock::new(()));
    let shared = Arc::clone(&gate);
    let cluster = with_learners(&[2], move |id| match id {
        2 => Count { gate: Arc::clone(&shared), ..Count::default() },
        _ => Count::default(),
    })
    .await;
    let first = cluster.node(1);
    let closed = gate.write().expect("no panic");
    first.propose(()).await?;
    until_named(&first, &[2], 2).await;
    assert_eq!(standing(&first), (vec![1, 2], vec![]));
    drop(closed);
    first.set_voters([1, 2], MINUTE).await?;
    cluster.node(2).set_voters([2], MINUTE).await?;
    Ok(())
}

#[tokio::test]
async fn a_lost_voter_is_demoted_whether_or_not_the_others_serve() -> Outcome {
    let mut cluster = with_learners(&[2, 3], |id| Count { is_faulty: id == 2, ..Count::default() }).await;
    let first = cluster.node(1);
    first.set_voters([1, 2, 3], MINUTE).await?;
    cluster.kill(3).await;
    first.set_voters([1, 2], MINUTE).await?;
    assert_eq!(standing(&first), (vec![1, 2], vec![3]));
    Ok(())
}
