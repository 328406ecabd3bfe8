//! Tracks the cost of forwarding by a count, which unlike a time does not depend on the machine.

use conveyor_raft::{ProposeOptions, RaftNode, RouterCommand};
use futures_util::future::try_join_all;
use stats_alloc::{INSTRUMENTED_SYSTEM, Region};

use crate::common;
use crate::common::clusters::{Places, agree, leader, patient};
use crate::common::own_process::in_own_process;

const COMMANDS: u32 = 2000;

/// The allocations of all nodes for a command. Smaller batches add some, so the best of several bursts counts.
async fn allocations(nodes: &[RaftNode], at: &RaftNode) -> f64 {
    let options = ProposeOptions { deadline: Some(std::time::Duration::from_secs(60)), forward: true };
    let mut fewest = usize::MAX;
    for _ in 0..8 {
        let region = Region::new(&INSTRUMENTED_SYSTEM);
        let commands = (0..COMMANDS).map(|_| RouterCommand::CommitSourceOffset {
            source_id: "orders".to_owned(),
            partition: 0,
            offset: 1,
            rewind: false,
        });
        let proposed = commands.map(|command| at.propose_with(command, options));
        try_join_all(proposed).await.expect("applied");
        fewest = fewest.min(region.change().allocations);
        agree(nodes).await;
    }
    fewest as f64 / f64::from(COMMANDS)
}

/// The two allocations are the proposal at the follower, and the draft of the response at the leader.
#[tokio::test]
async fn forwarding_a_command_takes_two_more_allocations() {
    if !in_own_process() {
        return;
    }
    let _guard = common::waiting_guard();
    let places = Places::new(3);
    let starting = (1..=3).map(|id| places.start(patient(id)));
    let nodes = try_join_all(starting).await.expect("they start");
    let leader = leader(&nodes).await;
    let direct = allocations(&nodes, &leader).await;
    let forwarded = allocations(&nodes, &nodes[leader.id() as usize % 3]).await;
    println!("{direct:.2} allocations at the leader, and {forwarded:.2} through a follower");
    assert!(forwarded < direct + 3.0);
    for node in nodes {
        node.shutdown().await;
    }
}
