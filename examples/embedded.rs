//! Three nodes in one program: they form a cluster, and elect another leader when the first one stops.
//!
//! In production each node has its own process, with certificates from files and its own data directory.

use std::error::Error;
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use conveyor_raft::{Cluster, RaftConfig, RaftNode, RouterCommand, RouterStateMachine};

const NODES: [u64; 3] = [1, 2, 3];
const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    let certs = conveyor_raft::quic::certs::generate("embedded", &NODES, &[])?;
    let addresses = free_addresses()?;

    let mut nodes = Vec::new();
    for (node_id, listen) in NODES.into_iter().zip(addresses) {
        let others = NODES.into_iter().zip(addresses.map(|address| address.to_string()));
        let data = dir.path().join(format!("node-{node_id}"));
        let cluster = Cluster::new(data, certs.credentials(node_id)?, listen, others);
        let config = RaftConfig { node_id, ..RaftConfig::default() };
        let builder = RaftNode::builder(config);
        nodes.push(builder.start(RouterStateMachine::new(), cluster).await?);
    }

    // A cluster is founded once all its nodes have met.
    tokio::time::timeout(TIMEOUT, nodes[0].wait_for_leader()).await??;
    let index = register(&nodes[0], "mask-0").await?;
    for node in &nodes {
        // Any node can be read once it has applied the index.
        let state = node.wait_applied(index, TIMEOUT).await?;
        assert!(state.view.services.contains_key("mask-0"));
        println!("node {} has it at index {}", node.id(), state.id.index);
    }

    let leader = nodes[0].wait_for_leader().await?;
    let stopped = nodes.remove(leader as usize - 1);
    println!("node {} leads and is stopped", stopped.id());
    stopped.shutdown().await;

    let index = register(&nodes[0], "mask-1").await?;
    for node in &nodes {
        node.wait_applied(index, TIMEOUT).await?;
    }
    let digests = [nodes[0].digest().await, nodes[1].digest().await];
    println!("the others continue: {digests:?}");

    for node in &nodes {
        node.shutdown().await;
    }
    Ok(())
}

/// Registers a service through any node, exactly once even if the leader changes, and returns the index of its entry.
async fn register(node: &RaftNode, service: &str) -> Result<u64, Box<dyn Error>> {
    let command = RouterCommand::register_service(service, "transform", "10.0.1.5:8081");
    Ok(node.propose_once(command).await?.index)
}

/// Free ports, below those that the system hands out by itself and so could give to the first node's own sockets.
fn free_addresses() -> Result<[SocketAddr; 3], Box<dyn Error>> {
    let addresses = (17_001..18_000).map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
    let mut free = addresses.filter(|address| UdpSocket::bind(address).is_ok());
    let mut next = || free.next().ok_or("no UDP port is free");
    Ok([next()?, next()?, next()?])
}
