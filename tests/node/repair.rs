//! A member with a damaged log: refused, repaired, and caught up again.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use conveyor_raft::types::LogId;
use conveyor_raft::wal::{DirReader, LogOptions, MappedDir, Medium, plan_repair, repair, verify};
use conveyor_raft::{RaftNode, RouterCommand};

use crate::common;
use crate::common::clusters::{Places, leader, patient, until};

async fn fill(nodes: &[RaftNode], from: u32) -> u64 {
    let leads = leader(nodes).await;
    let mut last = 0;
    for number in from..from + 20 {
        let service = format!("mask-{number}");
        let command = RouterCommand::register_service(service, "transform", "10.0.1.5:8081");
        last = leads.propose(command).await.expect("applied").index;
    }
    last
}

/// What the log in a directory, which may be in use, says of a repair.
fn under_repair(dir: &Path) -> Option<LogId> {
    let files = DirReader::open(dir).expect("a directory");
    verify(&files, false).expect("a log").repairing
}

/// Flips a bit in the middle of what was written to the first segment.
fn damage(dir: &Path) {
    let segment = dir.join("seg-0000000000000001.wal");
    let mut bytes = std::fs::read(&segment).expect("the first segment");
    let unit = common::log_unit(dir);
    // The few entries lie at its start, and searching all of it takes seconds.
    let written = bytes[..100 * unit].iter().rposition(|byte| *byte != 0).expect("not empty");
    // In a header, where nothing is padding.
    let at = written / 2 / unit * unit + 40;
    bytes[at] ^= 1;
    std::fs::write(&segment, bytes).expect("damaged");
}

fn mend(dir: &Path) {
    let plan = plan_repair(&DirReader::open(dir).expect("there")).expect("a plan");
    assert!(plan.kept.index > 0 && plan.lost().is_some(), "{plan:?}");
    let medium = MappedDir::open(dir, Arc::new(drop), &LogOptions::default());
    let medium = medium.expect("not in use");
    repair(&**medium.files(), &plan, "test").expect("repaired");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_a_repaired_log_catches_up_and_votes_again() {
    let _guard = common::waiting_guard();
    let places = Places::new(3);
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(places.start(patient(id)).await.expect("starts"));
    }
    fill(&nodes, 0).await;
    let follows = nodes.iter().position(|node| !node.is_leader());
    let gone = nodes.remove(follows.expect("a follower"));
    let (id, dir) = (gone.id(), places.dir(gone.id()));
    gone.shutdown().await;
    damage(&dir);
    let refused = places.start(patient(id)).await.expect_err("refused");
    assert!(refused.to_string().contains("wal verify"), "{refused}");
    mend(&dir);
    assert_eq!(under_repair(&dir), Some(LogId::default()));

    let last = fill(&nodes, 20).await;
    let back = places.start(patient(id)).await.expect("starts");
    until("the repair ends", || under_repair(&dir).is_none()).await;
    let applied = back.wait_applied(last, Duration::from_secs(30)).await;
    applied.expect("it has everything");
    assert_eq!(back.digest().await, leader(&nodes).await.digest().await);

    // With one of three down its acknowledgements are needed, and without the other its vote.
    let follows = nodes.iter().position(|node| !node.is_leader());
    let third = nodes.remove(follows.expect("a follower"));
    let third_id = third.id();
    third.shutdown().await;
    nodes.push(back);
    fill(&nodes, 40).await;
    let first = nodes.remove(0);
    first.shutdown().await;
    nodes.push(places.start(patient(third_id)).await.expect("starts"));
    fill(&nodes, 60).await;
    for node in nodes {
        node.shutdown().await;
    }
}
