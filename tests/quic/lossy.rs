//! Three nodes over a network with loss and delay: commits per second, and no election.

mod carrier;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use carrier::Carriers;
use conveyor_raft::quic::{RaftTransport, TransportOptions};
use conveyor_raft::snapshot::SnapshotOptions;
use conveyor_raft::{
    NodeId, ProposeOptions, RaftConfig, RaftNode, RouterCommand, RouterStateMachine,
};
use tokio::runtime::Handle;

use crate::common;
use crate::common::bed::leader;
use crate::support::cluster::{clusters, place, start};
use crate::support::memnet::{Link, MemNet};

/// One way, on every link.
const DELAY: Duration = Duration::from_millis(20);
/// Callers, each of which sends the next command when the last one is applied.
const CALLERS: usize = 64;

/// Longer than any repair takes.
const TIMEOUT: Duration = Duration::from_secs(30);

/// What the messages travel by.
#[derive(Clone, Copy, Debug)]
enum Way {
    /// The transport as it is.
    Transport,
    /// Bare connections, one for each class.
    Apart,
    /// Bare connections, one for all classes.
    Together,
}

/// Times that lost datagrams alone do not exceed, nor a busy machine.
fn config(node_id: NodeId) -> RaftConfig {
    RaftConfig {
        node_id,
        election_timeout_min_ms: 600,
        election_timeout_max_ms: 1_200,
        ..RaftConfig::default()
    }
}

async fn start_nodes(dir: &Path, net: &MemNet, way: Way) -> Vec<RaftNode> {
    let together = match way {
        Way::Transport => return start(dir, net, config, &SnapshotOptions::default()).await,
        Way::Apart => false,
        Way::Together => true,
    };
    let carriers = Carriers::new((1..=3).map(|id| (id, place(id))).collect(), together);
    let starting = clusters(dir).map(|(id, cluster)| {
        let (net, carriers, runtime) = (net.clone(), carriers.clone(), Handle::current());
        let bind = move |options: TransportOptions, sink| {
            // Never dialled: it is there to be observed.
            let idle = net.socket(place(100 + id));
            let idle = RaftTransport::bind_over(options.clone(), Arc::new(|_| {}), idle)?;
            let socket = net.socket(place(id));
            let carrier = runtime.block_on(carriers.plug(options, sink, socket));
            Ok((carrier, place(id), idle.observer()))
        };
        let builder = RaftNode::builder(config(id));
        tokio::spawn(builder.start_over(RouterStateMachine::new(), cluster, bind))
    });
    let mut nodes = Vec::new();
    for node in starting.collect::<Vec<_>>() {
        let node = node.await.expect("no panic");
        nodes.push(common::rest::watched(node.expect("starts")));
    }
    nodes
}

fn pipeline(caller: usize) -> String {
    format!("pipeline-{caller}")
}

/// Commands of so many bytes applied while `time` passes, and how long each took, sorted.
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
                    let options = ProposeOptions {
                        deadline: Some(TIMEOUT),
                        ..ProposeOptions::default()
                    };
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

/// What three nodes commit a second at a loss of so many in a thousand.
async fn commits(way: Way, lost: u64, bytes: usize, time: Duration) -> f64 {
    let dir = common::bed::folder();
    let link = Link {
        delay: DELAY,
        ..Link::default()
    };
    let net = MemNet::new(7, link);
    let nodes = start_nodes(dir.path(), &net, way).await;
    let leads = leader(&nodes).await;
    for caller in 0..CALLERS {
        let create = RouterCommand::CreatePipeline {
            pipeline_id: pipeline(caller),
            name: String::new(),
            config: Vec::new(),
        };
        leads.propose(create).await.expect("applied");
    }
    let term = leads.current_term();
    // From here on the random losses are the same in every run.
    net.set_all(Link {
        lost_ppm: lost * 1000,
        ..link
    });
    let took = load(&leads, bytes, time).await;
    let rate = took.len() as f64 / time.as_secs_f64();
    let at = |share: usize| took[took.len() * share / 100];
    println!(
        "{bytes} B, {lost} of 1000 lost, {way:?}: {rate:.0} commits/s, p50 {:.1?}, p99 {:.1?}",
        at(50),
        at(99)
    );
    assert!(net.lost() > 0, "nothing was lost");
    for node in &nodes {
        assert_eq!(node.current_term(), term, "{way:?}: an election");
        assert_eq!(node.leader_id(), Some(leads.id()), "{way:?}");
    }
    net.set_all(link);
    for node in &nodes {
        node.shutdown().await;
    }
    rate
}

/// `CONVEYOR_LOSSY_SECS`: how long each run lasts, 1 s without it, and then also over bare connections, apart
/// and together.
async fn runs(runs: &[(u64, usize)]) {
    let set = std::env::var("CONVEYOR_LOSSY_SECS").ok();
    let ways: &[Way] = match set {
        Some(_) => &[Way::Transport, Way::Apart, Way::Together],
        None => &[Way::Transport],
    };
    let secs = set.map_or(1, |secs| secs.parse().expect("seconds"));
    for &(lost, bytes) in runs {
        for &way in ways {
            let rate = commits(way, lost, bytes, Duration::from_secs(secs)).await;
            // Each caller waits for a round trip, 40 ms, now and then for a repair, and with large
            // commands for those of the others.
            let least = CALLERS as f64 / if bytes < 1024 { 1.0 } else { 16.0 };
            assert!(rate > least, "{way:?}: {rate} commits/s");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn loss_and_delay_cause_no_election() {
    let _turn = common::real_time_turn();
    runs(&[(10, 128), (50, 128)]).await;
}

/// What 64 callers have under way takes seconds over such a link, longer than every timeout. Appends were
/// sent again behind themselves without end, and nothing was committed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_slower_than_every_timeout_are_committed() {
    let _turn = common::waiting_turn();
    runs(&[(50, 4096)]).await;
}
