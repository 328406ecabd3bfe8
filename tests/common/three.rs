//! A cluster of three over real QUIC, and client edges of its nodes behind TLS.

use conveyor_raft::grpc::{Edge, EdgeBuilder, EdgeIdentity, EdgeOptions, EdgeSecurity, connect};
use conveyor_raft::quic::ClientRole;
use conveyor_raft::quic::certs::{GeneratedCerts, PemPair};
use conveyor_raft::{Cluster, NodeId, RaftConfig, RaftNode, RouterStateMachine};
use tokio::net::TcpListener;
use tonic::transport::Channel;

use super::clusters::{Places, builder, until};
use super::rest::watched;

pub(crate) struct Three {
    pub(crate) nodes: Vec<RaftNode>,
    pub(crate) places: Places,
}

/// What the nodes say about where clients find them; nothing listens there.
pub(crate) fn told_endpoint(node: u64) -> String {
    format!("https://node-{node}.example:50051")
}

/// The cluster settings of node `id`.
pub(crate) fn cluster(places: &Places, id: NodeId) -> Cluster {
    places.cluster(id).client_endpoint(told_endpoint(id))
}

fn identity(certs: &GeneratedCerts, pair: &PemPair) -> EdgeIdentity {
    let ca = &certs.ca;
    EdgeIdentity::from_pem(&ca.client_ca().cert, &pair.cert, &pair.key, ca.client_crl()).expect("identity")
}

impl Three {
    pub(crate) async fn start() -> Self {
        Self::start_with(RaftConfig::default()).await
    }

    /// Starts the nodes with the timeouts of `config`.
    pub(crate) async fn start_with(config: RaftConfig) -> Self {
        let places = Places::new(3);
        let mut nodes = Vec::new();
        for node_id in 1..=3 {
            let config = RaftConfig { node_id, ..config.clone() };
            let cluster = cluster(&places, node_id);
            let node = builder(config).start(RouterStateMachine::new(), cluster);
            nodes.push(watched(node.await.expect("starts")));
        }
        let three = Self { nodes, places };
        three.settle().await;
        three
    }

    /// Waits until all know the same leader.
    pub(crate) async fn settle(&self) -> &RaftNode {
        let mut found = None;
        until("one leader for all", || {
            let leader = self.nodes.iter().find(|node| node.is_leader());
            let known = |id| self.nodes.iter().all(|node| node.leader_id() == Some(id));
            found = leader.filter(|leader| known(leader.id()));
            found.is_some()
        })
        .await;
        found.expect("a leader")
    }

    pub(crate) async fn followers(&self) -> Vec<&RaftNode> {
        let leader = self.settle().await.id();
        let others = self.nodes.iter().filter(|node| node.id() != leader);
        others.collect()
    }

    /// An edge of `node`, and a caller of it.
    pub(crate) async fn edge_of(&self, node: &RaftNode, role: ClientRole) -> (Edge, Channel) {
        edge_of(&self.places.certs, node, role).await
    }

    pub(crate) async fn stop(&self) {
        for node in &self.nodes {
            node.shutdown().await;
        }
    }
}

/// An edge of `node`, and a caller of it.
pub(crate) async fn edge_of(certs: &GeneratedCerts, node: &RaftNode, role: ClientRole) -> (Edge, Channel) {
    let server = identity(certs, &certs.nodes[node.id() as usize - 1].edge);
    let options = EdgeOptions::new(EdgeSecurity::Tls(server));
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("listener");
    let edge = EdgeBuilder::new(options).serve(node.clone(), listener).expect("edge");
    let caller = certs.ca.issue_client(role, "caller");
    let caller = identity(certs, &caller.expect("client"));
    let endpoint = format!("https://{}", edge.address());
    let channel = connect(&endpoint, Some(&caller)).await.expect("channel");
    (edge, channel)
}
