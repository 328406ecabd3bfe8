//! Three nodes over a network with loss and delay: commits per second, and no election.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use conveyor_raft::snapshot::SnapshotOptions;
use conveyor_raft::{NodeId, ProposeOptions, RaftConfig, RaftNode, RouterCommand};

use crate::common;
use crate::common::clusters::leader;
use crate::support::cluster::start;
use crate::support::memnet::{Link, MemNet};

/// One way, on every link.
const DELAY: Duration = Duration::from_millis(20);
/// Callers, each of which sends the next command when the last one is applied.
const CALLERS: usize = 64;

/// Longer than any repair takes.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Times that lost datagrams alone do not exceed, nor a busy machine.
fn config(node_id: NodeId) -> RaftConfig {
    RaftConfig { node_id, election_timeout_min_ms: 600, election_timeout_max_ms: 1_200, ..RaftConfig::default() }
}

fn pipeline(caller: usize) -> String {
    format!("pipeline-{caller}")
}

/// Commands of this many bytes applied while `time` passes, and how long each took, sorted.
async fn load(leads: &RaftNode, bytes: usize, time: Duration) -> Vec<Duration> {
    let stop = Arc::new(AtomicBool::new(false));
    let callers: Vec<_> = (0..CALLERS)
        .map(|caller| {
            let (leads, stop) = (leads.clone(), Arc::clone(&stop));
            tokio::spawn(async move {
                let mut took = Vec::new();
                while !stop.load(Ordering::Relaxed) {
                    let begun = Instant::now();
                    let update = RouterCommand::UpdatePipeline {
                        pipeline_id: pipeline(caller),
                        config: vec![took.len() as u8; bytes],
                        expected_version: None,
                    };
                    // A long deadline: the rate is measured, not the timeout of the callers.
                    let options = ProposeOptions { deadline: Some(TIMEOUT), ..ProposeOptions::default() };
                    leads.propose_with(update, options).await.expect("applied");
                    took.push(begun.elapsed());
                }
                took
            })
        })
        .collect();
    tokio::time::sleep(time).await;
    stop.store(true, Ordering::Relaxed);
    let mut all = Vec::new();
    for caller in callers {
        all.extend(caller.await.expect("no proposal failed"));
    }
    all.sort_unstable();
    all
}

/// What three nodes commit a second at a loss of this many in a thousand.
async fn commits(lost: u64, bytes: usize, time: Duration) -> f64 {
    let dir = common::clusters::folder();
    let link = Link { delay: DELAY, ..Link::default() };
    let net = MemNet::new(7, link);
    let nodes = start(dir.path(), &net, config, &SnapshotOptions::default()).await;
    let leads = leader(&nodes).await;
    for caller in 0..CALLERS {
        let create =
            RouterCommand::CreatePipeline { pipeline_id: pipeline(caller), name: String::new(), config: Vec::new() };
        leads.propose(create).await.expect("applied");
    }
    let term = leads.current_term();
    // From here on the random losses are the same in every run.
    net.set_all(Link { lost_ppm: lost * 1000, ..link });
    let took = load(&leads, bytes, time).await;
    let rate = took.len() as f64 / time.as_secs_f64();
    let at = |share: usize| took[took.len() * share / 100];
    println!("{bytes} B, {lost} of 1000 lost: {rate:.0} commits/s, p50 {:.1?}, p99 {:.1?}", at(50), at(99));
    assert!(net.lost() > 0, "nothing was lost");
    for node in &nodes {
        assert_eq!(node.current_term(), term, "an election");
        assert_eq!(node.leader_id(), Some(leads.id()));
    }
    net.set_all(link);
    for node in &nodes {
        node.shutdown().await;
    }
    rate
}

/// `CONVEYOR_LOSSY_SECS` is how long each run lasts, 1 s without it.
async fn runs(runs: &[(u64, usize)]) {
    let secs = std::env::var("CONVEYOR_LOSSY_SECS").map_or(1, |text| text.parse().expect("seconds"));
    for &(lost, bytes) in runs {
        let rate = commits(lost, bytes, Duration::from_secs(secs)).await;
        // Each caller waits for a round trip, 40 ms, now and then for a repair, and with large
        // commands for those of the others.
        let least = CALLERS as f64 / if bytes < 1024 { 1.0 } else { 16.0 };
        assert!(rate > least, "{rate} commits/s");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn loss_and_delay_cause_no_election() {
    let _guard = common::real_time_guard();
    tokio::join!(runs(&[(10, 128)]), runs(&[(50, 128)]));
}

/// What 64 callers have under way takes seconds over such a link, longer than every timeout. Appends must
/// not be sent again behind themselves.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_slower_than_every_timeout_are_committed() {
    let _guard = common::waiting_guard();
    runs(&[(50, 4096)]).await;
}
