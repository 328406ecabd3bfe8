//! A cluster whose disks fill up under load: it refuses writes, and recovers once there is room.

use std::time::{Duration, Instant};

use conveyor_raft::wal::LogOptions;
use conveyor_raft::{Certainty, NodeEvent, ProposeError, ProposeOptions, RaftNode, RouterCommand, RouterStateMachine};

use crate::common;
use crate::common::clusters::{Places, leader, patient};
use crate::common::small_disk::SmallDisk;

/// Node `id` with its log on `disk`.
async fn start(places: &Places, id: u64, disk: &SmallDisk) -> RaftNode {
    let log = LogOptions { segment_bytes: 8 << 20, ..LogOptions::default() };
    let cluster = places.cluster_in(disk.path().join("log"), id);
    let node = crate::common::clusters::threaded(patient(id)).log(log).start(RouterStateMachine::new(), cluster);
    common::rest::watched(node.await.expect("starts"))
}

fn pipeline(nth: usize) -> RouterCommand {
    RouterCommand::CreatePipeline { pipeline_id: name(nth), name: String::new(), config: vec![nth as u8; 40_000] }
}

fn name(nth: usize) -> String {
    format!("pipeline-{nth}")
}

fn options() -> ProposeOptions {
    ProposeOptions { deadline: Some(Duration::from_secs(2)), ..ProposeOptions::default() }
}

/// Proposes until nothing is taken any more. Which were acknowledged, and how the rest was refused.
async fn fill(leader: &RaftNode) -> (Vec<usize>, Vec<ProposeError>) {
    let (mut done, mut refused) = (Vec::new(), Vec::new());
    for nth in 0..1000 {
        match leader.propose_with(pipeline(nth), options()).await {
            Ok(_) => done.push(nth),
            Err(error) => refused.push(error),
        }
        if refused.len() == 3 {
            break;
        }
    }
    (done, refused)
}

async fn assert_has(node: &RaftNode, done: &[usize]) {
    let state = node.state().await;
    for &nth in done {
        assert!(state.pipelines.contains_key(name(nth).as_str()), "{nth} is lost");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_with_full_disks_refuses_writes_and_still_elects_and_reads() {
    let disks: Vec<_> = (0..3).map_while(|_| SmallDisk::tmpfs()).collect();
    if !common::needs("root, to mount a small file system", disks.len() == 3) {
        return;
    }
    let _guard = common::waiting_guard();
    let places = Places::new(3);
    let mut nodes = Vec::new();
    for (id, disk) in (1..).zip(&disks) {
        nodes.push(start(&places, id, disk).await);
    }
    let first = leader(&nodes).await;
    let (mut done, refused) = fill(&first).await;
    assert!(done.len() > 50, "{} before the disk was full", done.len());
    for error in &refused {
        assert_eq!(error.certainty(), Certainty::NotApplied, "{error}");
    }
    // Probes are told; the slow part of a status is up to a heartbeat old.
    let begun = Instant::now();
    while !first.status().disk_full {
        assert!(begun.elapsed() < Duration::from_secs(5), "it says so");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    // No node failed; reads and votes still work: another leader is elected on full disks.
    assert!(nodes.iter().all(|node| node.status().failure.is_none()));
    assert_has(&first, &done).await;
    let (id, term) = (first.id(), first.current_term());
    first.shutdown().await;
    nodes.retain(|node| node.id() != id);
    let second = leader(&nodes).await;
    assert!(second.current_term() > term);
    let still = second.propose_with(pipeline(2000), options()).await;
    assert!(still.is_err(), "there is no room: {still:?}");

    disks.iter().for_each(SmallDisk::grow);
    let begun = Instant::now();
    for nth in 3000.. {
        match leader(&nodes).await.propose_with(pipeline(nth), options()).await {
            Ok(_) => {
                done.push(nth);
                break;
            }
            Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
        }
        assert!(begun.elapsed() < Duration::from_secs(40), "it goes on");
    }
    nodes.push(start(&places, id, &disks[id as usize - 1]).await);
    let last = leader(&nodes).await.applied_index();
    for node in &nodes {
        let applied = node.wait_applied(last, Duration::from_secs(30)).await;
        applied.expect("applied everywhere");
        assert_has(node, &done).await;
    }
    for node in &nodes {
        assert!(!node.status().disk_full, "{} has room", node.id());
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_that_fills_the_disk_after_some_steps_is_written_once_there_is_room() {
    let disk = SmallDisk::tmpfs();
    if !common::needs("root, to mount a small file system", disk.is_some()) {
        return;
    }
    let disk = disk.expect("there is one");
    let _guard = common::waiting_guard();
    // Two segments leave less than 5 MiB, and the state takes 6.
    assert!(disk.remount("size=21m"));
    let places = Places::new(1);
    let node = start(&places, 1, &disk).await;
    leader(std::slice::from_ref(&node)).await;
    let all = Vec::from_iter(0..160);
    for nth in &all {
        node.propose(pipeline(*nth)).await.expect("applied");
    }
    let mut events = node.events();
    let _ = node.take_snapshot(Duration::from_millis(50)).await;
    let failed = async { while !matches!(events.next().await, Ok(NodeEvent::SnapshotFailed { .. })) {} };
    let patience = Duration::from_secs(30);
    tokio::time::timeout(patience, failed).await.expect("it fails");
    assert_eq!(node.status().snapshot, None);
    node.propose(RouterCommand::Noop).await.expect("the log goes on");

    disk.grow();
    node.take_snapshot(patience).await.expect("taken");
    node.shutdown().await;
    drop(node);
    let node = start(&places, 1, &disk).await;
    assert_has(&node, &all).await;
    node.shutdown().await;
}
