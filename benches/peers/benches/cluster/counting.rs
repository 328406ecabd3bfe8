//! Our cluster with a state machine that does what openraft's does in its benchmark: it counts. So what
//! the router's state machine takes is not in this side's figures.

use std::io::{Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use conveyor_raft::quic::{RaftTransport, certs};
use conveyor_raft::state_machine::{ApplyContext, CommandError, Frozen, RestoreError};
use conveyor_raft::{Cluster, NodeId, RaftConfig, RaftNode, StateMachine};
use tempfile::TempDir;

use crate::closed::Propose;
use crate::common::BenchCluster;
use crate::common::medium::Medium;
use crate::grpc::TIMEOUT;
use crate::namespace::Host;


/// Bytes of a command.
pub(crate) const PAYLOAD: usize = 128;

/// How many commands were applied.
#[derive(Clone, Default)]
struct Count(u64);

impl StateMachine for Count {
    type Command = Bytes;
    type Response = u64;
    type View = u64;

    fn encode(command: &Bytes, out: &mut Vec<u8>) -> Result<(), CommandError> {
        out.extend_from_slice(command);
        Ok(())
    }

    fn decode(payload: &[u8]) -> Result<Bytes, CommandError> {
        Ok(Bytes::copy_from_slice(payload))
    }

    fn apply(&mut self, _: &ApplyContext, _: Bytes) -> u64 {
        self.0 += 1;
        self.0
    }

    fn view(&self) -> Arc<u64> {
        Arc::new(self.0)
    }

    fn freeze(&self) -> Box<dyn Frozen> {
        Box::new(self.clone())
    }

    fn restore(&mut self, reader: &mut dyn Read) -> Result<(), RestoreError> {
        let mut bytes = [0; 8];
        let read = reader.read_exact(&mut bytes);
        read.map_err(|error| RestoreError::Invalid(error.to_string()))?;
        self.0 = u64::from_le_bytes(bytes);
        Ok(())
    }

    fn digest(&self) -> u128 {
        self.0.into()
    }
}

impl Frozen for Count {
    fn write(self: Box<Self>, out: &mut dyn Write) -> std::io::Result<()> {
        out.write_all(&self.0.to_le_bytes())
    }
}

enum Nodes {
    Loopback(Box<BenchCluster<Count>>),
    OnHosts {
        nodes: Vec<RaftNode<Count>>,
        _folder: TempDir,
    },
}

/// The cluster, and how many proposals it answered.
pub(crate) struct Counting {
    nodes: Nodes,
    leader: RaftNode<Count>,
    command: Bytes,
    answered: AtomicU64,
}

impl Counting {
    fn new(leader: RaftNode<Count>, nodes: Nodes) -> Self {
        Self {
            nodes,
            leader,
            command: Bytes::from(vec![0x5a; PAYLOAD]),
            answered: AtomicU64::new(0),
        }
    }

    pub(crate) async fn start(medium: &Medium) -> Self {
        let cluster = BenchCluster::start_with(&medium.folder(), 3, Count::default).await;
        Self::new(cluster.leader().await, Nodes::Loopback(Box::new(cluster)))
    }

    /// With a node on each host, and the timeouts of [`BenchCluster`].
    pub(crate) async fn start_on(medium: &Medium, hosts: &[Host]) -> Self {
        let folder = tempfile::tempdir_in(medium.folder()).expect("a folder");
        let ids: Vec<NodeId> = (1..=hosts.len() as u64).collect();
        let certificates = certs::generate("bench", &ids, &[]).expect("certificates");
        let address = |host: &Host| host.address(50052);
        let mut nodes = Vec::new();
        for (id, host) in (1..).zip(hosts.iter().cloned()) {
            let members = (1..).zip(hosts.iter().map(|it| address(it).to_string()));
            let credentials = certificates.credentials(id).expect("credentials");
            let data = folder.path().join(format!("node-{id}"));
            let cluster = Cluster::new(data, credentials, address(&host), members);
            let builder = RaftNode::builder(RaftConfig {
                node_id: id,
                election_timeout_min_ms: 1000,
                election_timeout_max_ms: 2000,
                heartbeat_interval_ms: 100,
            });
            let node = builder.start_over(Count::default(), cluster, move |options, sink| {
                let transport = host.inside(|| RaftTransport::bind(options, sink))?;
                let (address, observer) = (transport.local_addr(), transport.observer());
                Ok((transport, address, observer))
            });
            nodes.push(node.await.expect("the node starts"));
        }
        let leader = nodes[0].wait_for_leader().await.expect("it runs");
        let leader = nodes[leader as usize - 1].clone();
        Self::new(
            leader,
            Nodes::OnHosts {
                nodes,
                _folder: folder,
            },
        )
    }

    /// Fails unless every node has counted every answer.
    pub(crate) async fn finish(self) {
        let answered = self.answered.into_inner();
        let last = self.leader.applied_index();
        let check = |count: &u64| assert_eq!(*count, answered);
        match self.nodes {
            Nodes::Loopback(cluster) => cluster.verify_with_and_stop(last, check).await,
            Nodes::OnHosts { ref nodes, .. } => {
                for node in nodes {
                    let applied = node.wait_applied(last, TIMEOUT).await;
                    check(&applied.expect("every node applies everything").view);
                }
                for node in nodes {
                    node.shutdown().await;
                }
            }
        }
    }
}

impl Propose for Counting {
    async fn propose(&self, _: usize) {
        let answer = self.leader.propose(self.command.clone()).await;
        answer.expect("the leader keeps leading and takes every command");
        self.answered.fetch_add(1, Ordering::Relaxed);
    }
}
