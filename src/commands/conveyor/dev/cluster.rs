//! The nodes of a trial cluster.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::net::TcpListener;

use super::folder::{Folder, Ports};
use crate::commands::output::note;
use crate::commands::ports;
use crate::config::{Budgets, Cluster, RaftConfig};
use crate::grpc::{Edge, EdgeBuilder, EdgeOptions, EdgeSecurity, Role};
use crate::node::{Applied, RaftNode};
use crate::router::{RouterState, RouterStateMachine};
use crate::server::failure::{Context, Failure};
use crate::snapshot::SnapshotOptions;
use crate::wal::{LogIdentity, LogOptions, OpenError, check_directory};

/// Small, to save disk space.
const SEGMENT_BYTES: u64 = 8 << 20;
const POLL: Duration = Duration::from_millis(10);

/// The state of a node at one index.
pub(super) type State = Arc<Applied<RouterState>>;

pub(super) struct DevCluster {
    nodes: Vec<RaftNode>,
    edges: Vec<Edge>,
}

impl DevCluster {
    pub(super) async fn start(folder: &mut Folder, budgets: Budgets) -> Result<Self, Failure> {
        warn_of_file_system(folder)?;
        let mut retries = 0..ports::RETRIES;
        loop {
            let mut cluster = Self { nodes: Vec::new(), edges: Vec::new() };
            let Err(failure) = cluster.start_nodes(folder, budgets).await else {
                return Ok(cluster);
            };
            cluster.shutdown().await;
            if !ports::is_at_port(&failure, &folder.new_ports()) || retries.next().is_none() {
                return Err(failure);
            }
            folder.choose_other_ports()?;
        }
    }

    async fn start_nodes(&mut self, folder: &Folder, budgets: Budgets) -> Result<(), Failure> {
        for (id, ports) in (1..).zip(&folder.ports) {
            let (node, edge) = start_node(folder, id, *ports, budgets).await.context(format!("node {id}"))?;
            self.nodes.push(node);
            self.edges.push(edge);
        }
        Ok(())
    }

    pub(super) fn nodes(&self) -> &[RaftNode] {
        &self.nodes
    }

    /// The client endpoints of the nodes, in order.
    pub(super) fn endpoints(&self) -> Vec<String> {
        self.edges.iter().map(|edge| format!("http://{}", edge.address())).collect()
    }

    pub(super) fn leader(&self) -> Option<&RaftNode> {
        let serves = |node: &&RaftNode| node.is_leader() && !node.status().stopping;
        self.nodes.iter().find(serves)
    }

    pub(super) fn commit_index(&self) -> u64 {
        self.nodes.iter().map(|node| node.status().commit_index).max().unwrap_or_default()
    }

    /// Waits for a leader that has applied an entry of its own term, and with it everything committed before
    /// (Raft paper, section 8).
    pub(super) async fn wait_until_ready(&self, timeout: Duration) -> Result<(), Failure> {
        let ready = |leader: &&RaftNode| leader.applied().id.term == leader.current_term();
        self.wait_for(timeout, || self.leader().filter(ready)).await.map(drop)
    }

    pub(super) async fn wait_for_leader(&self, timeout: Duration) -> Result<&RaftNode, Failure> {
        self.wait_for(timeout, || self.leader()).await
    }

    async fn wait_for<'a>(
        &'a self,
        timeout: Duration,
        leader: impl Fn() -> Option<&'a RaftNode>,
    ) -> Result<&'a RaftNode, Failure> {
        let give_up = Instant::now() + timeout;
        loop {
            if let Some(leader) = leader() {
                return Ok(leader);
            }
            if Instant::now() > give_up {
                return Err(self.why_no_leader(timeout));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    fn why_no_leader(&self, timeout: Duration) -> Failure {
        let notes = self.nodes.iter().filter_map(|node| {
            let status = node.status();
            let note = status.failure.or(status.advice)?;
            Some(format!("node {}: {note}", status.id.node))
        });
        let notes = notes.collect::<Vec<_>>().join("; ");
        Failure::new(format!("no leader within {} s {notes}", timeout.as_secs()))
    }

    /// Waits until all nodes have applied `index` and reached the same index. Returns their states.
    pub(super) async fn agree(&self, index: u64, timeout: Duration) -> Result<Vec<State>, Failure> {
        for node in &self.nodes {
            node.wait_applied(index, timeout).await.context(format!("node {}", node.id()))?;
        }

        let give_up = Instant::now() + timeout;
        loop {
            let states: Vec<_> = self.nodes.iter().map(RaftNode::applied).collect();
            let first = states.first().map(|state| state.id);
            if states.iter().all(|state| Some(state.id) == first) {
                return Ok(states);
            }
            if Instant::now() > give_up {
                return Err(Failure::new(format!(
                    "the nodes did not reach the same index within {} s",
                    timeout.as_secs()
                )));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Closes all nodes at once; one by one, the others would hold elections.
    pub(super) async fn shutdown(self) {
        let closing: Vec<_> = self
            .edges
            .into_iter()
            .zip(self.nodes)
            .map(|(edge, node)| {
                tokio::spawn(async move {
                    edge.shutdown().await;
                    node.shutdown().await;
                })
            })
            .collect();

        for one in closing {
            if let Err(error) = one.await {
                tracing::error!(%error, "a node did not close");
            }
        }
    }
}

/// The library's own warning is below the level that `dev` logs.
fn warn_of_file_system(folder: &Folder) -> Result<(), Failure> {
    let cluster = folder.credentials(1).context("node 1")?.cluster();
    let identity = LogIdentity { cluster, node: 1 };
    let checked = check_directory(&folder.data(1), identity, &LogOptions::default());
    if let Err(refusal @ OpenError::UnsupportedFileSystem { .. }) = checked {
        note!("warning: `serve` would refuse this directory: {refusal}");
    }
    Ok(())
}

async fn start_node(folder: &Folder, id: u64, ports: Ports, budgets: Budgets) -> Result<(RaftNode, Edge), Failure> {
    let credentials = folder.credentials(id)?;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, ports.clients)).await;
    let listener = listener.context(format!("cannot listen on 127.0.0.1:{}", ports.clients))?;
    let endpoint = format!("http://{}", listener.local_addr()?);

    let cluster = match folder.ports.len() {
        1 => Cluster::single(folder.data(id), credentials),
        _ => {
            let others = (1..).zip(&folder.ports).filter(|(other, _)| *other != id);
            let members = others.map(|(other, ports)| (other, format!("127.0.0.1:{}", ports.peers)));
            let listen = SocketAddr::from((Ipv4Addr::LOCALHOST, ports.peers));
            Cluster::new(folder.data(id), credentials, listen, members)
        }
    };

    let config = RaftConfig { node_id: id, ..RaftConfig::default() };
    let log = LogOptions {
        segment_bytes: SEGMENT_BYTES,
        // The data of a trial does not need a reliable file system.
        allow_unsupported_fs: true,
        ..LogOptions::default()
    };
    let node = RaftNode::builder(config)
        .log(log)
        .snapshots(SnapshotOptions { history_bytes: 0, ..SnapshotOptions::default() })
        .budgets(budgets)
        .start(RouterStateMachine::new(), cluster.client_endpoint(endpoint))
        .await?;

    let security = EdgeSecurity::PlainLoopback { role: Role::Writer };
    let edge = EdgeBuilder::new(EdgeOptions::new(security)).serve(node.clone(), listener)?;
    Ok((node, edge))
}
