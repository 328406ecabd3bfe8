//! Rehearses the upgrade of a service, with a rollback. `docs/guide/upgrading.md` explains it.
pub(crate) mod v1;
pub(crate) mod v2;

use std::{error::Error, time::Duration};

use conveyor_raft::{InMemory, RaftNode, snapshot::SnapshotOptions, testing::TestCluster};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Version 1 leaves a snapshot and a later command on each node, since the new program has to read both. In your own
/// rehearsal, fill each part of the state before the snapshot, and propose each kind of command after it.
pub(crate) async fn cluster_of_version_1() -> Result<TestCluster<InMemory<v1::Queue>>, Box<dyn Error>> {
    // A node that still has its whole log would replay that in place of a snapshot that it cannot read.
    let no_tail = SnapshotOptions { keep_tail_entries: 0, keep_for_peers_entries: 0, ..Default::default() };
    let held = move |config| RaftNode::builder(config).hold_upgrades(true).snapshots(no_tail.clone());
    let old = TestCluster::start_with(3, held, |_| InMemory::new(v1::Queue::default())).await;

    old.propose(v1::Command::Push { job: "in the snapshot".into() }).await?;
    old.assert_converged().await;
    for node in old.nodes() {
        let last = node.take_snapshot(TIMEOUT).await?;
        while node.status().log_start != last {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    old.propose(v1::Command::Push { job: "in the log".into() }).await?;
    old.assert_converged().await;
    Ok(old)
}

#[tokio::main]
pub(crate) async fn main() -> Result<(), Box<dyn Error>> {
    let mut old = cluster_of_version_1().await?;
    let mut new = old.with_version(|_| InMemory::new(v2::Queue::default()));
    let push = |job: &str, urgent| v2::Command::Push { job: job.into(), urgent };

    // While the upgrade is held, only what version 1 understands gets into the log.
    for id in 1..=3 {
        new.restart(id).await;
        new.assert_converged().await;
        println!("{}", new.propose(push("first", true)).await.expect_err("held"));
    }
    new.propose(push("", false)).await?;

    // So a node can go back, even from a snapshot of the new program.
    new.assert_converged().await;
    new.node(3).take_snapshot(TIMEOUT).await?;
    old.restart(3).await;
    let jobs = old.assert_converged_by(|queue| queue.jobs.clone()).await;
    assert_eq!(jobs, new.assert_converged_by(|queue| queue.jobs.clone()).await);

    new.restart(3).await;
    new.node(3).finalize_upgrade(TIMEOUT).await?;
    new.propose(push("first", true)).await?;
    new.propose(push("", false)).await?;
    let jobs = new.assert_converged_by(|queue| queue.jobs.clone()).await;
    assert_eq!(Vec::from_iter(jobs.values()), ["first", "in the snapshot", "in the log", ""]);
    println!("{}", old.try_restart(3).await.expect_err("too old"));
    Ok(())
}
