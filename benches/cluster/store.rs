//! A store on disk: the rate at which commands fill the redb map of `examples/disk.rs`, and the time to add a member.

#[path = "../../examples/disk.rs"]
#[allow(dead_code, reason = "its `main`")]
mod example;

use std::path::Path;
use std::time::{Duration, Instant};

use conveyor_raft::snapshot::SnapshotOptions;
use conveyor_raft::{Change, ChangeOptions, NodeBuilder, OnDisk, PeerCompression, RaftNode};
use example::{Map, Put};
use redb::ReadableTableMetadata;
use tokio::task::JoinSet;

use crate::common::harness::ARGS;
use crate::common::medium::Medium;
use crate::common::{BenchCluster, eventually};
use crate::map::{RECORDS, slot};

const VALUE_BYTES: usize = 1000;
const CLIENTS: u64 = 256;
/// An import takes minutes on a slow disk.
const TIMEOUT: Duration = Duration::from_secs(1800);

type Node = RaftNode<OnDisk<Map>>;

fn megabytes() -> u64 {
    match std::env::var("CONVEYOR_BENCH_STORE_MB") {
        Ok(set) => set.parse().expect("a number"),
        Err(_) if ARGS.is_brief() => 1,
        Err(_) => 250,
    }
}

fn open(dir: &Path, node: u64) -> OnDisk<Map> {
    let map = Map::open(&dir.join(format!("{node}.redb"))).expect("a store");
    OnDisk::new(map).expect("a view")
}

/// Syncs as often as the manual advises. Without a tail, even a small store is sent as an export.
fn configure(builder: NodeBuilder) -> NodeBuilder {
    builder.snapshots(SnapshotOptions { every_entries: 1000, keep_tail_entries: 0, ..SnapshotOptions::default() })
}

/// Inserts the keys in a scattered order, and returns the time until every node has them.
async fn fill(cluster: &BenchCluster<OnDisk<Map>>, keys: u64) -> Duration {
    let leader = cluster.leader().await;
    let start = Instant::now();
    let clients = (0..CLIENTS).map(|client| {
        let leader = leader.clone();
        async move {
            for nth in (client..keys).step_by(CLIENTS as usize) {
                let offset = nth as usize * VALUE_BYTES % (RECORDS.len() - VALUE_BYTES);
                let value = &RECORDS.as_bytes()[offset..][..VALUE_BYTES];
                let put = Put(slot(nth, keys).to_be_bytes().into(), value.into());
                let is_new = leader.propose_once_within(put, TIMEOUT).await;
                assert!(is_new.expect("it is applied"));
            }
        }
    });
    clients.collect::<JoinSet<_>>().join_all().await;
    for node in &cluster.nodes {
        wait_for_keys(node, leader.applied_index(), keys).await;
    }
    start.elapsed()
}

async fn wait_for_keys(node: &Node, index: u64, keys: u64) {
    let state = node.wait_applied(index, TIMEOUT).await;
    let count = state.expect("it catches up").view.len();
    assert_eq!(count.expect("readable"), keys);
}

/// Returns the time from the request until the member has the whole state.
async fn add(leader: &Node, member: &Node, keys: u64) -> Duration {
    leader.take_snapshot(TIMEOUT).await.expect("synced");
    eventually("compaction", || (leader.status().log_start.index > 0).then_some(())).await;
    let waiting = eventually("the new node", || leader.waiting_nodes().pop()).await;
    let start = Instant::now();
    let added = leader.change_members(vec![Change::AddVoter(waiting)], ChangeOptions::default());
    wait_for_keys(member, added.await.expect("it is added"), keys).await;
    start.elapsed()
}

pub(crate) async fn print_table(disk: &Medium) {
    let dir = tempfile::tempdir_in(disk.folder()).expect("a folder");
    let stores = [1, 2, 3].map(|node| open(dir.path(), node));
    let cluster = BenchCluster::start_with(stores, dir.path(), PeerCompression::None, configure).await;
    let megabytes = megabytes();
    let keys = megabytes * 1_000_000 / VALUE_BYTES as u64;
    let rate = keys as f64 / fill(&cluster, keys).await.as_secs_f64();
    let member = cluster.start_fourth(open(dir.path(), 4), configure).await;
    let seconds = add(&cluster.leader().await, &member, keys).await.as_secs_f64();
    cluster.verify_and_stop().await;
    member.shutdown().await;
    disk.print_floor();
    println!(
        "| store | values, MB | commands a second | time to add a member, s |\n|---|---|---|---|\n\
         | redb | {megabytes} | {rate:.0} | {seconds:.1} |"
    );
}
