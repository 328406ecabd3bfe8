//! Three nodes over links of some dozen KiB/s: large entries take long without an election or a new stream.

use std::time::{Duration, Instant};

use conveyor_raft::network::LinkClass;
use conveyor_raft::snapshot::SnapshotOptions;
use conveyor_raft::{NodeId, ProposeOptions, RaftConfig, RaftNode, RouterCommand};

use crate::common;
use crate::common::clusters::leader;
use crate::common::test_tier::by_tier;
use crate::support::cluster::start;
use crate::support::memnet::{Link, MemNet};

const KIB: u64 = 1 << 10;
/// Longer than anything takes.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Before and after.
const FAST: Link = Link {
    lost_ppm: 0,
    twice: 0,
    delay: Duration::from_millis(10),
    jitter: Duration::ZERO,
    rate: 0,
    queue: Duration::ZERO,
    mtu: usize::MAX,
    cut: false,
};

/// As for nodes in several places.
fn config(node_id: NodeId) -> RaftConfig {
    RaftConfig { node_id, election_timeout_min_ms: 1000, election_timeout_max_ms: 1500, heartbeat_interval_ms: 100 }
}

/// A full queue can lose heartbeats and their retransmissions for more than a second. An entry of the test still takes
/// several of these timeouts.
fn patient(node_id: NodeId) -> RaftConfig {
    RaftConfig { election_timeout_min_ms: 2500, election_timeout_max_ms: 3000, ..config(node_id) }
}

/// The streams that carry its appends, by epoch: another number is another stream.
fn streams(node: &RaftNode) -> Vec<(NodeId, u64)> {
    let links = node.transport_stats().into_iter();
    let data = links.filter(|link| link.class == LinkClass::Data && link.dialled);
    let mut streams: Vec<_> = data.map(|link| (link.peer.node, link.epoch)).collect();
    streams.sort_unstable();
    streams
}

fn update(caller: usize, bytes: usize) -> RouterCommand {
    RouterCommand::UpdatePipeline {
        pipeline_id: format!("pipeline-{caller}"),
        config: vec![caller as u8; bytes],
        expected_version: None,
    }
}

/// Sends this many commands of this many bytes at once over links of `rate` bytes a second. The links stay slow for
/// `time` and until a command is applied, and are then as fast as before.
async fn carry(config: fn(NodeId) -> RaftConfig, rate: u64, bytes: usize, commands: usize, time: Duration) {
    let _guard = common::waiting_guard();
    let dir = common::clusters::folder();
    let net = MemNet::new(7, FAST);
    let nodes = start(dir.path(), &net, config, &SnapshotOptions::default()).await;
    let leads = leader(&nodes).await;
    for caller in 0..commands {
        let create = RouterCommand::CreatePipeline {
            pipeline_id: format!("pipeline-{caller}"),
            name: String::new(),
            config: Vec::new(),
        };
        leads.propose(create).await.expect("applied");
    }
    let (term, before) = (leads.current_term(), streams(&leads));
    assert_eq!(before.len(), 2);
    let applied = leads.applied_index();
    net.set_all(Link { rate, queue: Duration::from_millis(200), ..FAST });
    let begun = Instant::now();
    let proposals: Vec<_> = (0..commands)
        .map(|caller| {
            let leads = leads.clone();
            tokio::spawn(async move {
                let options = ProposeOptions { deadline: Some(TIMEOUT), ..ProposeOptions::default() };
                leads.propose_with(update(caller, bytes), options).await
            })
        })
        .collect();
    tokio::time::sleep(time).await;
    let first = leads.wait_applied(applied + 1, TIMEOUT).await;
    first.expect("a command is applied over the slow links");
    let slowly = leads.applied_index() - applied;
    let after = streams(&leads);
    println!(
        "{commands} x {bytes} B at {rate} B/s: {slowly} applied in {:.1?}, {} datagrams lost, term {term} then {}, \
         streams {before:?} then {after:?}",
        begun.elapsed(),
        net.lost(),
        leads.current_term(),
    );
    net.set_all(FAST);
    for proposal in proposals {
        proposal.await.expect("no panic").expect("applied");
    }
    assert_eq!(after, before, "no stream was given up");
    for node in &nodes {
        assert_eq!(node.current_term(), term, "an election");
    }
    for node in &nodes {
        node.shutdown().await;
    }
}

/// The leader keeps leading while the entry is under way for several of the longest election timeouts.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_entry_in_transit_for_longer_than_the_election_timeout_is_committed() {
    carry(patient, 64 * KIB, by_tier(1 << 18, 1 << 20), 1, Duration::ZERO).await;
}

/// The stream stays while bytes get through, even if the peer opens its window less often than the stall timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_peer_is_not_treated_as_stalled() {
    carry(config, 128 * KIB, 1 << 20, 6, Duration::from_secs(by_tier(8, 15))).await;
}
