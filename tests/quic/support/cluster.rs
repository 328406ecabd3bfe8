//! Three nodes over a [network in memory](super::memnet).

use std::net::SocketAddr;
use std::path::Path;

use conveyor_raft::quic::RaftTransport;
use conveyor_raft::snapshot::SnapshotOptions;
use conveyor_raft::{Cluster, NodeId, RaftConfig, RaftNode, RouterStateMachine};

use super::certs;
use super::memnet::MemNet;
use crate::common::clusters;
use crate::common::rest::watched;

/// The address of a node in that network.
pub(crate) fn place(id: NodeId) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, id as u8], 7000))
}

/// What each of three nodes is started with.
fn clusters(dir: &Path) -> impl Iterator<Item = (NodeId, Cluster)> {
    let certs = certs(&[1, 2, 3]);
    (1..=3).map(move |id| {
        let others = (1..=3).map(|other| (other, place(other).to_string()));
        let credentials = certs.credentials(id).expect("credentials");
        let dir = dir.join(id.to_string());
        (id, Cluster::new(dir, credentials, place(id), others))
    })
}

/// Starts them, all at once: over a slow network one of them would otherwise be late for the first election.
pub(crate) async fn start(
    dir: &Path,
    net: &MemNet,
    config: impl Fn(NodeId) -> RaftConfig,
    snapshots: &SnapshotOptions,
) -> Vec<RaftNode> {
    let starting = clusters(dir).map(|(id, cluster)| {
        let socket = net.socket(place(id));
        let bind = move |options, sink| {
            let transport = RaftTransport::bind_over(options, sink, socket)?;
            let observer = transport.observer();
            Ok((transport, place(id), observer))
        };
        let builder = clusters::builder(config(id)).snapshots(snapshots.clone());
        tokio::spawn(builder.start_over(RouterStateMachine::new(), cluster, bind))
    });
    let mut nodes = Vec::new();
    for node in starting.collect::<Vec<_>>() {
        nodes.push(watched(node.await.expect("no panic").expect("starts")));
    }
    nodes
}
