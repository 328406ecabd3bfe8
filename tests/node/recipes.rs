//! The manual's recipes for a service that moves here from another Raft library.

use std::assert_matches;
use std::ops::Bound;
use std::time::UNIX_EPOCH;

use conveyor_raft::node::{WatchEvent, recover::seed};
use conveyor_raft::snapshot::SnapshotOptions;
use conveyor_raft::state_machine::{Cause, Changes, RecordVisitor};
use conveyor_raft::testing::{TestCluster, example::Map as Shop};
use conveyor_raft::{ApplyContext, Cluster, InMemory, LeadershipError, RaftNode, SerdeStateMachine, WatchFrom};

use crate::common::clusters::{Places, builder, patient, until};
use crate::common::rest::watched;
use crate::common::waiting_guard;
use crate::members::{MINUTE, Outcome, standing};

mod log_time;
mod own_locks;

include!("recipes/quoted.rs");

#[test]
fn the_quoted_blocks_are_those_of_the_manual() {
    let pages = concat!(
        include_str!("../../docs/guide/commands.md"),
        include_str!("../../docs/operations/members.md"),
        include_str!("../../docs/guide/timers.md"),
    );
    for paragraph in include_str!("recipes/quoted.rs").split("\n\n").skip(1) {
        assert!(pages.contains(paragraph), "{paragraph}");
    }
}

#[tokio::test]
async fn a_deposed_leader_is_not_confirmed_and_its_decisions_are_not_applied() -> Outcome {
    let options = |config: conveyor_raft::RaftConfig| RaftNode::builder(patient(config.node_id));
    let cluster = TestCluster::start_with(3, options, |_| InMemory::<Seat>::default()).await;
    let former = cluster.leader().await;
    former.wait_until_leading().await?;
    let term = former.confirm_leadership().await?;
    let follower = cluster.node(former.id() % 3 + 1);
    let refused = follower.confirm_leadership().await;
    assert_matches!(refused, Err(LeadershipError::NotLeading(_)));

    cluster.isolate(former.id());
    let (confirmed, plain, fenced, given) = tokio::join!(
        former.confirm_leadership(),
        former.propose((term, "Ann".into())),
        former.propose_once_within((term, "Bob".into()), MINUTE),
        async {
            let successor = cluster.leader().await;
            let decision = (successor.current_term(), "Eve".into());
            let given = successor.propose(decision).await;
            cluster.heal();
            given
        }
    );
    assert_eq!((confirmed.ok(), plain.ok()), (None, None));
    assert_eq!((fenced?, given?), (false, true));
    let guest = cluster.assert_converged_by(|seat| seat.0.clone()).await;
    assert_eq!(guest.as_deref(), Some("Eve"));
    Ok(())
}

#[tokio::test]
async fn a_seeded_cluster_ends_its_leases_and_leads_above_the_old_terms() -> Outcome {
    let _guard = waiting_guard();
    let (places, mut loaded) = (Places::new(1), Leases::default());
    let now = UNIX_EPOCH.elapsed()?.as_micros() as u64;
    let tomorrow = now + 86_400_000_000;
    loaded.set("/short".into(), now, &mut Changes::disabled());
    loaded.set("/long".into(), tomorrow, &mut Changes::disabled());
    let cluster = places.cluster(1).listen(places.address(1));
    seed(InMemory::new(loaded), &cluster)?;
    let options = builder(patient(1)).start_above_term(700);
    let node = watched(options.start(InMemory::<Leases>::default(), cluster).await?);
    assert!(node.wait_until_leading().await?.term() > 700);
    until("the expiry", || node.applied().view.deadlines.len() == 1).await;
    assert!(node.state().await.deadlines.contains_key("/long"));
    node.shutdown().await;
    Ok(())
}

#[tokio::test]
async fn one_node_founds_a_cluster_that_grows_and_replaces_a_wiped_member() -> Outcome {
    let _guard = waiting_guard();
    let places = Places::growing(1, 4);
    let start = async |id, cluster| {
        let node = builder(patient(id)).start(Shop::default(), cluster);
        node.await.map(watched)
    };
    let first = start(1, places.cluster(1)).await?;
    let join = async |id| {
        let credentials = places.certs.credentials(id).expect("credentials");
        let list = [(1, first.peer_address().to_string())];
        let cluster = Cluster::joining(places.dir(id), credentials, places.address(id), list);
        start(id, cluster).await
    };
    let (second, third) = (join(2).await?, join(3).await?);
    first.set_voters([1, 2, 3], MINUTE).await?;

    third.shutdown().await;
    std::fs::remove_dir_all(places.dir(3))?;
    let third = join(3).await?;
    second.replace_member(3, MINUTE).await?;
    let (_, members) = second.committed_membership().ok_or("a member")?;
    assert!(members.is_voter(third.status().id));

    let fourth = join(4).await?;
    move_from_3_to_4(&second).await?;
    assert_eq!(standing(&second), (vec![1, 2, 4], vec![]));
    for node in [fourth, third, second, first] {
        node.shutdown().await;
    }
    Ok(())
}

#[tokio::test]
async fn a_dead_voter_never_counts_beside_its_successor() -> Outcome {
    let mut cluster = TestCluster::start(3, |_| Shop::default()).await;
    cluster.kill(3).await;
    cluster.start_blank(4).await;
    let node = cluster.leader().await;
    let mut events = node.events();
    replace_dead_3_by_4(&node).await?;
    assert_eq!(standing(&node), (vec![1, 2, 4], vec![]));
    loop {
        if let conveyor_raft::NodeEvent::Configured { configuration, .. } = events.next().await?
            && configuration.member(4).is_some()
        {
            assert!(configuration.member(3).is_none());
            return Ok(());
        }
    }
}

#[tokio::test]
async fn a_watch_from_now_on_has_only_later_changes() -> Outcome {
    let cluster = TestCluster::start(1, |_| Shop::default()).await;
    let node = cluster.leader().await;
    cluster.propose(("/before".into(), String::new())).await?;
    let mut watch = node.watch(["/"], WatchFrom::After(node.applied_index()))?;
    cluster.propose(("/after".into(), String::new())).await?;
    loop {
        match watch.next().await? {
            WatchEvent::Progress { .. } => {}
            WatchEvent::Changes(entry) => {
                assert!(entry.changes().map(|change| change.key).eq(["/after"]));
                return Ok(());
            }
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test]
async fn a_test_forces_a_snapshot_transfer() -> Outcome {
    let options = |config| {
        RaftNode::builder(config).snapshots(SnapshotOptions {
            keep_tail_entries: 0,
            keep_for_peers_entries: 0,
            ..SnapshotOptions::default()
        })
    };
    let mut cluster = TestCluster::start_with(3, options, |_| Shop::default()).await;
    let follower = cluster.leader().await.id() % 3 + 1;
    cluster.kill(follower).await;
    cluster.propose(("colour".into(), "red".into())).await?;
    cluster.assert_converged().await;
    for node in cluster.nodes() {
        node.take_snapshot(MINUTE).await?;
    }
    cluster.restart(follower).await;
    let installed = || cluster.node(follower).status().snapshots.installed;
    until("the snapshot", || installed() > 0).await;
    cluster.assert_converged().await;
    Ok(())
}
