//! A node in a process of its own. It answers each line of its input with one line.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use conveyor_raft::quic::CredentialFiles;
use conveyor_raft::snapshot::SnapshotOptions;
use conveyor_raft::{
    Change, ChangeOptions, Cluster, Credentials, NodeId, OnDisk, ProposeOptions, RaftConfig,
    RaftNode, ReadConsistency,
};
use redb::{ReadableTable, ReadableTableMetadata};
use xxhash_rust::xxh3::xxh3_64;

use crate::example::{Map, Put};

pub(crate) const FOUNDERS: NodeId = 3;
/// Bytes of a key and its value.
pub(crate) const PAIR: u64 = 1000;
/// Tasks that write, and as many that read, each one call at a time.
pub(crate) const CALLERS: u64 = 32;
const LOADERS: u64 = 1024;
const PAUSE: Duration = Duration::from_millis(10);

type Node = RaftNode<OnDisk<Map>>;
/// Microseconds that each write and each read took, with its retries.
type Latencies = Arc<[Mutex<Vec<u128>>; 2]>;

async fn start(id: NodeId, keys: u64, certs: &str, dir: &Path, addresses: &[String]) -> Node {
    let credentials = Credentials::load(&CredentialFiles::in_dir(certs, id)).expect("credentials");
    let listen = addresses[id as usize - 1].parse().expect("an address");
    let (log, founders) = (dir.join("log"), (1..=FOUNDERS).zip(addresses.to_vec()));
    let cluster = match id > FOUNDERS {
        true => Cluster::joining(log, credentials, listen, founders),
        false => Cluster::new(log, credentials, listen, founders),
    };
    // A process at its memory limit stalls for longer than the default timeouts.
    let config = RaftConfig {
        node_id: id,
        election_timeout_min_ms: 1500,
        election_timeout_max_ms: 3000,
        heartbeat_interval_ms: 100,
    };
    // However small the state, a new member needs a snapshot.
    let mut snapshots = SnapshotOptions::default();
    snapshots.keep_tail_entries = snapshots.keep_tail_entries.min(keys / 2);
    let map = Map::open(&dir.join("map.redb")).and_then(OnDisk::new);
    let builder = RaftNode::builder(config).snapshots(snapshots);
    let node = builder.start(map.expect("the store opens"), cluster).await;
    node.expect("the node starts")
}

/// `task`: its ID, the number of keys, the folders of certificates and data, and all addresses.
#[tokio::main]
pub(crate) async fn run(task: &[String]) {
    let [id, keys] = [0, 1].map(|nth| task[nth].parse().expect("a number"));
    let mut orders = std::io::stdin().lines().map_while(Result::ok);
    // The first line comes once the memory limit is in force.
    orders.next();
    let node = start(id, keys, &task[2], Path::new(&task[3]), &task[4..]).await;
    println!();
    let latencies = Latencies::default();
    for order in orders {
        let mut answer = Vec::new();
        match order.as_str() {
            "leader" => answer.push(node.wait_for_leader().await.expect("runs").into()),
            "load" => load(&node, keys).await,
            "catch up" => {
                assert_eq!(view(&node).await.len().expect("readable"), keys);
            }
            "sync" => drop(
                node.take_snapshot(Duration::from_secs(600))
                    .await
                    .expect("synced"),
            ),
            "call" => (0..2 * CALLERS).for_each(|caller| {
                tokio::spawn(call(node.clone(), keys, caller, Arc::clone(&latencies)));
            }),
            "writes" | "reads" => {
                let taken = &latencies[usize::from(order == "reads")];
                answer.append(&mut taken.lock().expect("no panic"));
            }
            "add" => drop(tokio::spawn(add(node.clone()))),
            "joined" => {
                let status = healthy(&node);
                let members = node.committed_membership();
                let joined = members.filter(|(_, members)| members.is_voter(status.id));
                let joined = joined.is_some_and(|(index, _)| index <= status.applied_index);
                answer.extend([u128::from(joined), status.snapshots.installed.into()]);
            }
            _ => panic!("unknown order {order}"),
        }
        let words: Vec<_> = answer.iter().map(u128::to_string).collect();
        println!("{}", words.join(" "));
    }
    std::process::exit(0);
}

fn healthy(node: &Node) -> conveyor_raft::NodeStatus {
    let status = node.status();
    assert_eq!(status.failure, None);
    status
}

async fn pause(node: &Node) {
    healthy(node);
    tokio::time::sleep(PAUSE).await;
}

async fn write(node: &Node, key: u64) {
    let options = ProposeOptions {
        forward: true,
        ..ProposeOptions::default()
    };
    let key = key.to_be_bytes();
    let put = || Put(key.into(), key.repeat(PAIR as usize / 8 - 1));
    while node.propose_with(put(), options).await.is_err() {
        pause(node).await;
    }
}

async fn view(node: &Node) -> Arc<<Map as conveyor_raft::DiskStateMachine>::View> {
    loop {
        match node.read(ReadConsistency::Linearizable).await {
            Ok(applied) => return Arc::clone(&applied.view),
            Err(_) => pause(node).await,
        }
    }
}

async fn load(node: &Node, keys: u64) {
    let next = Arc::new(Mutex::new(0..keys));
    let mut loaders = tokio::task::JoinSet::new();
    for _ in 0..LOADERS {
        let (node, next) = (node.clone(), Arc::clone(&next));
        loaders.spawn(async move {
            for key in std::iter::from_fn(|| next.lock().expect("no panic").next()) {
                write(&node, key).await;
            }
        });
    }
    loaders.join_all().await;
}

/// Writes or reads uniformly random keys.
async fn call(node: Node, keys: u64, caller: u64, latencies: Latencies) {
    let (mut random, reads) = (caller, caller >= CALLERS);
    loop {
        random = xxh3_64(&random.to_le_bytes());
        let (key, begun) = (random % keys, Instant::now());
        if reads {
            let (view, key) = (view(&node).await, key.to_be_bytes());
            let get = move || {
                let value = view.get(key.as_slice()).expect("readable");
                assert!(value.expect("loaded").value().starts_with(&key));
            };
            tokio::task::spawn_blocking(get).await.expect("no panic");
        } else {
            write(&node, key).await;
        }
        let mut latencies = latencies[usize::from(reads)].lock().expect("no panic");
        latencies.push(begun.elapsed().as_micros());
    }
}

/// Runs on each founder, since any may lead.
async fn add(node: Node) {
    let added = || {
        node.committed_membership()
            .is_some_and(|it| it.1.member(FOUNDERS + 1).is_some())
    };
    while !added() {
        if let Some(new) = node.waiting_nodes().pop().filter(|_| node.is_leader()) {
            let changes = vec![Change::AddVoter(new)];
            let _ = node.change_members(changes, ChangeOptions::default()).await;
        }
        pause(&node).await;
    }
}
