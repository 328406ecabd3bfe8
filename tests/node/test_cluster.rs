//! [`TestCluster`] as the tests of a service use it.

#[path = "../../examples/kv.rs"]
#[allow(dead_code, reason = "its `main`")]
pub(crate) mod example;

use std::time::Duration;

use conveyor_raft::snapshot::SnapshotOptions;
use conveyor_raft::testing::TestCluster;
use conveyor_raft::{ApplyContext, InMemory, ProposeOptions, RaftNode, SerdeStateMachine};
use example::{Command, Map};

use crate::common::clusters::until;
use crate::common::own_process::in_own_process;
use crate::common::rest::Rest;
use crate::toy_store::Disks;

fn put(key: &str) -> Command {
    Command::Put(key.into(), String::new())
}

async fn keys(cluster: &TestCluster<Map>) -> String {
    cluster.assert_converged().await;
    let keys = cluster.assert_converged_by(|map| map.keys().cloned().collect());
    keys.await
}

#[tokio::test]
async fn a_minority_commits_nothing_and_catches_up_when_it_is_healed() {
    let cluster = TestCluster::start(5, |_| Map::default()).await;
    cluster.propose(put("a")).await.expect("applied");
    let old = cluster.leader().await;
    let minority = [old.id(), old.id() % 5 + 1];
    cluster.partition(&minority);
    let options = ProposeOptions { deadline: Some(Duration::from_millis(100)), forward: false };
    let lost = old.propose_with(put("lost"), options).await;
    lost.expect_err("no quorum");
    assert!(!minority.contains(&cluster.leader().await.id()));
    cluster.propose(put("b")).await.expect("applied");
    assert!(!old.state().await.contains_key("b"));

    cluster.heal();
    assert_eq!(keys(&cluster).await, "ab");
    drop(Rest::of(&old));
    drop(cluster);
    assert!(old.status().stopping);
}

#[tokio::test]
async fn a_killed_leader_transfers_nothing_and_all_restart_from_their_logs() {
    let mut cluster = TestCluster::start(3, |_| Map::default()).await;
    cluster.propose(put("a")).await.expect("applied");
    let old = cluster.leader().await;
    let term = old.current_term();
    cluster.kill(old.id()).await;
    assert_eq!((old.current_term(), cluster.nodes().len()), (term, 2));
    cluster.propose(put("b")).await.expect("applied");
    for node in cluster.nodes() {
        cluster.kill(node.id()).await;
    }
    for id in [1, 2, 3, 1] {
        cluster.restart(id).await;
    }
    assert_eq!(keys(&cluster).await, "ab");
}

#[tokio::test]
async fn added_nodes_get_a_snapshot_and_vote() {
    let snapshots = SnapshotOptions { keep_tail_entries: 0, ..SnapshotOptions::default() };
    let builder = move |config| RaftNode::builder(config).snapshots(snapshots.clone());
    let mut cluster = TestCluster::start_with(1, builder, |_| Map::default()).await;
    let largest = Command::Put("a".into(), "x".repeat((2 << 20) - 100));
    cluster.propose(largest).await.expect("applied");
    let first = cluster.node(1);
    let taken = first.take_snapshot(Duration::from_secs(30)).await;
    let last = taken.expect("taken");
    until("compaction", || first.status().log_start == last).await;
    assert!(cluster.add().await.status().snapshots.installed > 0);
    assert_eq!(cluster.add().await.id(), 3);
    cluster.isolate(1);
    cluster.propose(put("b")).await.expect("applied");
    cluster.heal();
    assert_eq!(keys(&cluster).await, "ab");
}

#[tokio::test]
#[should_panic(expected = "the nodes have diverged; digests")]
async fn states_with_different_digests_have_not_converged() {
    let own = |id: u64| {
        let mut map = Map::default();
        map.put(id.to_string(), String::new());
        map
    };
    TestCluster::start(2, own).await.assert_converged().await;
}

#[tokio::test]
#[should_panic(expected = "the nodes have diverged; hashes of their snapshots")]
async fn states_without_digests_are_compared_by_their_snapshots() {
    let disks = Disks::default();
    let cluster = TestCluster::start(2, disks.opener::<false>()).await;
    disks.of(2).lock().expect("no panic").notes.push("own".into());
    cluster.assert_converged().await;
}

#[tokio::test]
#[should_panic(expected = "a hash map or a hash set. Use `assert_converged_by`")]
async fn equal_hash_maps_that_differ_in_their_bytes_lead_to_the_other_assertion() {
    #[derive(Clone, serde::Serialize, serde::Deserialize)]
    struct Hashed(std::collections::HashMap<u32, u32>);

    impl SerdeStateMachine for Hashed {
        type Command = ();
        type Response = ();

        fn apply(&mut self, _: &ApplyContext, (): ()) {}
    }

    let cluster = TestCluster::start(2, |_| InMemory::new(Hashed((0..100).zip(0..).collect()))).await;
    cluster.assert_converged_by(|state| state.0.clone()).await;
    cluster.assert_converged().await;
}

#[tokio::test]
async fn a_cluster_opens_no_socket_and_takes_little_memory() {
    if !in_own_process() {
        return;
    }
    let resident_mib = || {
        let pages = std::fs::read_to_string("/proc/self/statm").expect("readable");
        let pages: Vec<usize> = pages.split_whitespace().flat_map(str::parse).collect();
        // Without the pages of the program's file.
        ((pages[1] - pages[2]) * rustix::param::page_size()) >> 20
    };
    let sockets = || {
        let open = std::fs::read_dir("/proc/self/fd").expect("listed").flatten();
        let targets = open.flat_map(|file| std::fs::read_link(file.path()));
        targets.filter(|to| to.to_string_lossy().starts_with("socket")).count()
    };
    let (memory, open, begun) = (resident_mib(), sockets(), std::time::Instant::now());
    let cluster = TestCluster::start(3, |_| Map::default()).await;
    cluster.propose(put("a")).await.expect("applied");
    let grown = resident_mib().saturating_sub(memory);
    println!("{grown} MiB, {:?}", begun.elapsed());
    // Each node's log has two segments of 8 MiB, of which it must touch only what it writes.
    assert!(grown < 20, "{grown} MiB");
    assert_eq!(sockets(), open);
}

#[tokio::test]
async fn a_store_is_opened_again_at_a_restart() {
    let disks = Disks::default();
    let mut cluster = TestCluster::start(3, disks.opener::<false>()).await;
    cluster.propose("a".into()).await.expect("applied");
    cluster.kill(2).await;
    cluster.propose("b".into()).await.expect("applied");
    cluster.restart(2).await;
    cluster.assert_converged().await;
    assert_eq!(cluster.node(2).state().await.notes, ["a", "b"]);
}
