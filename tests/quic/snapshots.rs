//! A snapshot transfer over a connection that is cut again and again, under load.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use conveyor_raft::network::LinkClass;
use conveyor_raft::snapshot::SnapshotOptions;
use conveyor_raft::{NodeId, RaftConfig, RaftNode, RouterCommand};

use crate::common;
use crate::common::clusters::{agree, leader};
use crate::common::test_tier::by_tier;
use crate::common::wait::eventually;
use crate::support::cluster::{place, start};
use crate::support::memnet::{Link, MemNet};

const MIB: usize = 1 << 20;
const CALLERS: usize = 64;
/// Bytes of each record that makes the state large.
const RECORD: usize = 64 << 10;
/// How long commits are measured without a transfer.
const QUIET: Duration = Duration::from_secs(1);
/// The rest of each caller between its commands in the quick tier, without which they use up the processors.
const QUICK_PAUSE: Duration = Duration::from_millis(200);
const TIMEOUT: Duration = Duration::from_secs(60);

fn cuts() -> u64 {
    by_tier(2, 10)
}

/// `CONVEYOR_SNAPSHOT_MIB`: how large the state is, 16 MiB without it.
fn state_bytes() -> usize {
    let set = std::env::var("CONVEYOR_SNAPSHOT_MIB").ok();
    set.map_or(16, |mib| mib.parse::<usize>().expect("MiB")) * MIB
}

/// Of hundreds of chunks, since each cut may cost a window of them.
fn options() -> SnapshotOptions {
    SnapshotOptions {
        every_entries: 0,
        every_bytes: 0,
        keep_tail_entries: 0,
        keep_tail_bytes: 0,
        keep_for_peers_entries: 0,
        chunk_bytes: if state_bytes() < 256 * MIB { 32 << 10 } else { 256 << 10 },
        ..SnapshotOptions::default()
    }
}

/// A connection is given up after three of the longest election timeouts, at each cut.
fn config(node_id: NodeId) -> RaftConfig {
    RaftConfig { node_id, election_timeout_min_ms: 800, election_timeout_max_ms: 850, ..RaftConfig::default() }
}

fn create(name: String, bytes: usize) -> RouterCommand {
    RouterCommand::CreatePipeline { pipeline_id: name, name: String::new(), config: vec![7; bytes] }
}

/// Callers that each send the next command when the last one is applied.
struct Load {
    stop: Arc<AtomicBool>,
    callers: Vec<tokio::task::JoinHandle<Vec<Duration>>>,
}

impl Load {
    fn start(leads: &RaftNode) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let callers = (0..CALLERS).map(|caller| {
            let (leads, stop) = (leads.clone(), Arc::clone(&stop));
            tokio::spawn(async move {
                let mut took = Vec::new();
                while !stop.load(Ordering::Relaxed) {
                    let begun = Instant::now();
                    let update =
                        RouterCommand::register_service(format!("mask-{caller}"), "transform", "10.0.1.5:8081");
                    leads.propose(update).await.expect("applied");
                    took.push(begun.elapsed());
                    if by_tier(true, false) {
                        tokio::time::sleep(QUICK_PAUSE).await;
                    }
                }
                took
            })
        });
        Self { callers: callers.collect(), stop }
    }

    /// Of all commands: how many, the middle and the slowest hundredth.
    async fn end(self) -> (usize, Duration, Duration) {
        self.stop.store(true, Ordering::Relaxed);
        let mut all = Vec::new();
        for caller in self.callers {
            all.extend(caller.await.expect("no proposal failed"));
        }
        all.sort_unstable();
        (all.len(), all[all.len() / 2], all[all.len() * 99 / 100])
    }
}

fn cut(net: &MemNet, one: NodeId, other: NodeId, cut: bool) {
    let link = Link { cut, ..Link::default() };
    net.set(place(one), place(other), link);
    net.set(place(other), place(one), link);
}

/// Cuts the leader's way to the follower at even steps of the transfer, each time until the leader's
/// connection for snapshots is gone.
async fn cut_again_and_again(net: &MemNet, leads: &RaftNode, behind: &RaftNode, chunks: u64) {
    let bulk = || {
        let links = leads.transport_stats();
        let mut to = links.iter().filter(|link| link.peer.node == behind.id());
        to.any(|link| link.class == LinkClass::Bulk && link.dialled)
    };
    for nth in 1..=cuts() {
        let due = chunks * nth / (cuts() + 4);
        eventually(TIMEOUT, "the transfer goes on", async || leads.status().snapshots.chunks_sent >= due && bulk())
            .await;
        cut(net, leads.id(), behind.id(), true);
        eventually(TIMEOUT, "the connection is given up", async || !bulk()).await;
        assert_eq!(behind.status().snapshots.installed, 0, "cut {nth} is on the way");
        cut(net, leads.id(), behind.id(), false);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_transfer_resumes_after_disconnections_under_load() {
    let _guard = common::real_time_guard();
    let dir = common::clusters::folder();
    let net = MemNet::new(1, Link::default());
    let nodes = start(dir.path(), &net, config, &options()).await;
    let leads = leader(&nodes).await;
    leads.propose(RouterCommand::Noop).await.expect("applied");
    let behind = nodes.iter().find(|node| node.id() != leads.id()).expect("one");
    (1..=3).for_each(|other| cut(&net, behind.id(), other, true));
    for record in 0..state_bytes() / RECORD {
        let command = create(format!("record-{record:06}"), RECORD);
        leads.propose(command).await.expect("applied");
    }
    let load = Load::start(&leads);
    tokio::time::sleep(QUIET).await;
    let without = load.end().await;
    let taken = leads.take_snapshot(TIMEOUT).await.expect("taken");
    eventually(TIMEOUT, "the log is compacted", async || leads.status().log_start >= taken).await;

    let chunk = options().chunk_bytes as usize;
    let chunks = (state_bytes() / chunk) as u64;
    let load = Load::start(&leads);
    let begun = Instant::now();
    (1..=3).for_each(|other| cut(&net, behind.id(), other, false));
    cut_again_and_again(&net, &leads, behind, chunks).await;
    eventually(TIMEOUT, "it is installed", async || behind.status().snapshots.installed == 1).await;
    let took = begun.elapsed();
    let with = load.end().await;
    let sent = leads.status().snapshots.chunks_sent;
    println!(
        "{} MiB in {took:.1?}, {} cuts, {sent} chunks sent for {chunks}; commands, p50, p99 without it \
         {without:.1?}, meanwhile {with:.1?}",
        state_bytes() / MIB,
        cuts()
    );
    // What has arrived before a cut is not sent again, only a window of at most 64 chunks.
    assert!(sent <= chunks + (cuts() + 1) * 64, "{sent} chunks of {chunks}");
    agree(&nodes).await;
    for node in &nodes {
        node.shutdown().await;
    }
}
