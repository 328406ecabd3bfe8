//! A cluster with an entry that its state machine cannot decode.

use std::time::Duration;

use conveyor_raft::quic::CredentialFiles;
use conveyor_raft::wal::LogOptions;
use conveyor_raft::{Certainty, Cluster, Credentials, ProposeOptions, RaftConfig, RaftNode};

use crate::common::any_bytes::AnyBytes;
use crate::common::processes::Site;

async fn start(site: &Site, id: u64) -> RaftNode<AnyBytes> {
    let certs = site.path("certs");
    let credentials = Credentials::load(&CredentialFiles {
        ca: certs.join("peer-ca.pem"),
        cert: certs.join(format!("node-{id}/peer.pem")),
        key: certs.join(format!("node-{id}/peer.key")),
        crl: certs.join("peer-ca.crl"),
    });
    let address = |node: u64| format!("127.0.0.1:{}", site.ports[node as usize - 1].0);
    let listen = address(id).parse().expect("an address");
    let others = (1..=site.ports.len() as u64).filter(|node| *node != id);
    let members = others.map(|node| (node, address(node)));
    let dir = site.path(&format!("data-{id}"));
    let cluster = Cluster::new(dir, credentials.expect("credentials"), listen, members);
    let log = LogOptions { segment_bytes: 8 << 20, allow_unsupported_fs: true, ..LogOptions::default() };
    let config = RaftConfig { node_id: id, ..RaftConfig::default() };
    let node = RaftNode::builder(config).log(log);
    let cluster = cluster.client_endpoint(site.endpoint(id));
    node.start(AnyBytes, cluster).await.expect("starts")
}

/// Founds the cluster of `site`, commits such an entry on all nodes, and stops them. Its index.
pub(crate) async fn commit(site: &Site) -> u64 {
    let mut nodes = Vec::new();
    for id in 1..=site.ports.len() as u64 {
        nodes.push(start(site, id).await);
    }
    let forward = ProposeOptions { forward: true, deadline: None };
    let index = loop {
        match nodes[0].propose_with(vec![0xff; 9], forward).await {
            Ok(index) => break index,
            Err(error) => assert_eq!(error.certainty(), Certainty::NotApplied, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    for node in &nodes {
        let applied = node.wait_applied(index, Duration::from_secs(20)).await;
        applied.expect("applied everywhere");
    }
    for node in &nodes {
        node.shutdown().await;
    }
    index
}
