//! Writes what a release derives from a secret, and the log and the store of a state machine on disk.
//!
//! `make` builds this as an example of that release, with its `examples/disk.rs` as the module `disk`.

use std::fs;
use std::path::Path;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use conveyor_raft::quic::Secret;
use conveyor_raft::quic::certs::ClusterCa;
use conveyor_raft::snapshot::SnapshotOptions;
use conveyor_raft::state_machine::StoreError;
use conveyor_raft::wal::LogOptions;
use conveyor_raft::{Cluster, Credentials, InSession, OnDisk, ProposeOptions, RaftConfig, RaftNode};

use crate::disk::{Map, Put};

type Done<T = ()> = Result<T, StoreError>;

const CLUSTER: &str = "released";
/// Commands in the session. The store was synced after half of them, so the rest is in the log only.
pub(crate) const COMMANDS: u64 = 100;

pub(crate) fn main() -> Done {
    let args: Vec<String> = std::env::args().skip(1).collect();
    match &args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["derived"] => {
            print!("{}", derived()?);
            Ok(())
        }
        ["store", dir] => tokio::runtime::Runtime::new()?.block_on(store(Path::new(dir))),
        _ => Err("derived, or store DIR".into()),
    }
}

/// The secret whose bytes are all zero, in the text of format 1. It protects nothing.
pub(crate) fn secret() -> Done<Secret> {
    let bytes = [&[0; 32][..], &crc32fast::hash(&[0; 32]).to_le_bytes()].concat();
    Ok(format!("crsecret1_{}", URL_SAFE_NO_PAD.encode(bytes)).parse()?)
}

/// The cluster's id and the certificates of its CAs, on which nodes and clients of all releases must agree.
pub(crate) fn derived() -> Done<String> {
    let ca = ClusterCa::from_secret(&secret()?, CLUSTER)?;
    let (peer, client) = (&ca.peer_ca().cert, &ca.client_ca().cert);
    Ok(format!("{}\n{peer}{client}", ca.cluster()))
}

/// The credentials of node 1.
pub(crate) fn credentials() -> Done<Credentials> {
    Ok(Credentials::from_secret(&secret()?, CLUSTER, 1)?)
}

/// Starts the only member of a cluster, with its log and its store in `dir`.
pub(crate) async fn start(dir: &Path) -> Done<RaftNode<OnDisk<Map>>> {
    let log =
        LogOptions { segment_bytes: 8 << 20, pool_segments: 0, allow_unsupported_fs: true, ..LogOptions::default() };
    let snapshots = SnapshotOptions { keep_tail_entries: 10, ..SnapshotOptions::default() };
    let map = OnDisk::new(Map::open(&dir.join("map.redb"))?)?;
    let cluster = Cluster::single(dir.join("log"), credentials()?);
    let builder = RaftNode::builder(RaftConfig::default()).log(log);
    let node = builder.snapshots(snapshots).start(map, cluster).await?;
    node.wait_until_leading().await?;
    Ok(node)
}

/// Sends command `seq` of the session. The response says whether its key was new.
pub(crate) async fn put(node: &RaftNode<OnDisk<Map>>, session: u64, seq: u64) -> Done<bool> {
    let at = InSession { session, seq, floor: 1 };
    let put = Put(format!("key-{seq}").into(), format!("value-{seq}").into());
    Ok(node.propose_in(at, put, ProposeOptions::default()).await?)
}

/// Leaves the log and the store of a node that was killed, and in `session` the id of its open session.
async fn store(dir: &Path) -> Done {
    fs::create_dir_all(dir)?;
    let node = start(dir).await?;
    let session = node.open_session(ProposeOptions::default()).await?;
    for seq in 1..=COMMANDS {
        put(&node, session, seq).await?;
        if seq == COMMANDS / 2 {
            node.take_snapshot(Duration::from_secs(30)).await?;
        }
    }
    fs::write(dir.join("session"), session.to_string())?;
    std::process::abort()
}
