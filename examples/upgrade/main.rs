//! Rehearses the upgrade of a service, with a rollback. `docs/upgrading.md` explains it.
pub(crate) mod v1;
pub(crate) mod v2;

use std::{error::Error, time::Duration};

use conveyor_raft::{InMemory, RaftNode, testing::TestCluster};

#[tokio::main]
pub(crate) async fn main() -> Result<(), Box<dyn Error>> {
    let held = |config| RaftNode::builder(config).hold_upgrades(true);
    let mut old = TestCluster::start_with(3, held, |_| InMemory::new(v1::Queue::default())).await;
    let mut new = old.with_version(|_| InMemory::new(v2::Queue::default()));
    let push = |job: &str, urgent| v2::Command::Push { job: job.into(), urgent };
    let timeout = Duration::from_secs(30);

    // While the upgrade is held, only what version 1 understands gets into the log.
    for id in 1..=3 {
        new.restart(id).await;
        println!("{}", new.propose(push("first", true)).await.expect_err("held"));
    }
    new.propose(push("", false)).await?;

    // So a node can go back, even from a snapshot of the new program.
    new.assert_converged().await;
    new.node(3).take_snapshot(timeout).await?;
    old.restart(3).await;
    let jobs = old.assert_converged_by(|queue| queue.jobs.clone()).await;
    assert_eq!(jobs, new.assert_converged_by(|queue| queue.jobs.clone()).await);

    new.restart(3).await;
    new.node(3).finalize_upgrade(timeout).await?;
    new.propose(push("first", true)).await?;
    new.propose(push("", false)).await?;
    let jobs = new.assert_converged_by(|queue| queue.jobs.clone()).await;
    assert_eq!(Vec::from_iter(jobs.values()), ["first", ""]);
    println!("{}", old.try_restart(3).await.expect_err("too old"));
    Ok(())
}
