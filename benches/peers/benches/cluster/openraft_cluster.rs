//! openraft nodes in one process, over TCP and with logs that sync.

use std::collections::BTreeMap;
use std::error::Error;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use conveyor_raft::quic::certs::GeneratedCerts;
use openraft::impls::EmptyNode;
use openraft::{Config, Raft};
use tempfile::TempDir;
use tokio::net::TcpListener;

use crate::cases::Case;
use crate::clients::Propose;
use crate::cluster::until;
use crate::commands::Commands;
use crate::namespace::Host;
use crate::openraft_durable::DurableLog;
use crate::openraft_grpc::{self, Client};
use crate::openraft_network::{Node, Peers, Route, socket};
use crate::openraft_store::{Command, Machine};
use crate::openraft_synced::SyncedLog;
use crate::openraft_tcp::Link;
use crate::{openraft_serve, tls};

const TIMEOUT: Option<Duration> = Some(Duration::from_secs(60));

pub(crate) struct OpenraftCluster {
    /// The first one leads.
    nodes: Vec<(Node, Machine)>,
    commands: Commands,
    answered: AtomicU64,
    _folder: TempDir,
}

fn config() -> Arc<Config> {
    let config = Config {
        // openraft also uses this interval as the timeout of calls, and a full window takes seconds on a lossy link.
        heartbeat_interval: 5_000,
        election_timeout_min: 20_000,
        election_timeout_max: 21_000,
        purge_batch_size: 1024,
        max_payload_entries: 1024,
        // Followers are sent entries while the leader syncs them.
        broadcast_submitted_on_append: Some(true),
        ..Config::default()
    };
    Arc::new(config.validate().expect("a valid configuration"))
}

/// The transport and the log of the nodes.
#[derive(Clone, Copy)]
pub(crate) enum Parts {
    /// Made for this bench, to do as little as they can.
    Minimal,
    /// tonic and raft-log, as in a deployment.
    Deployed,
}

/// Starts a node that reaches the others by `route`.
async fn start_node(
    (id, listener): (u64, TcpListener),
    route: impl Fn(u64) -> Route + Send + Sync + 'static,
    (parts, clients): (Parts, usize),
    folder: &Path,
    certificates: &GeneratedCerts,
) -> Result<(Node, Machine), Box<dyn Error>> {
    let machine = Machine::default();
    let node = match parts {
        Parts::Minimal => {
            let (connector, acceptor) = tls::ends(certificates)?;
            let peers = Peers(Box::new(move |to| Link::new(route(to), connector.clone())));
            let log = SyncedLog::create(folder, id)?;
            let node = Raft::new(id, config(), peers, log, machine.clone()).await?;
            tokio::spawn(openraft_serve::serve(listener, node.clone(), acceptor));
            node
        }
        Parts::Deployed => {
            let (client, server) = tls::for_tonic(certificates);
            let peers = Peers(Box::new(move |to| Client::new(route(to), client.clone())));
            let log = DurableLog::open(&folder.join(id.to_string()), clients)?;
            let node = Raft::new(id, config(), peers, log, machine.clone()).await?;
            tokio::spawn(openraft_grpc::serve(listener, node.clone(), server));
            node
        }
    };
    Ok((node, machine))
}

impl OpenraftCluster {
    /// Each node is on its host, or on loopback if there are none.
    pub(crate) async fn start(case: Case, parts: Parts, folder: TempDir, hosts: Vec<Host>) -> Self {
        let (mut listeners, mut addresses) = (Vec::new(), Vec::new());
        for id in 0..usize::from(case.nodes) {
            let ip = hosts.get(id).map_or(Ipv4Addr::LOCALHOST, |it| it.ip);
            let socket = socket(hosts.get(id)).expect("a socket");
            socket.bind((ip, 0).into()).expect("a TCP port");
            addresses.push(socket.local_addr().expect("its address"));
            listeners.push(socket.listen(128).expect("it listens"));
        }
        let (mut nodes, certificates) = (Vec::new(), tls::certificates());
        for (id, listener) in (0..).zip(listeners) {
            let (from, addresses) = (hosts.get(id as usize).cloned(), addresses.clone());
            let route = move |to| Route {
                from: from.clone(),
                to: addresses[to as usize],
            };
            let node = start_node(
                (id, listener),
                route,
                (parts, case.clients),
                folder.path(),
                &certificates,
            );
            nodes.push(node.await.expect("the node starts"));
        }
        let members: BTreeMap<u64, EmptyNode> = (0..case.nodes)
            .map(|id| (id.into(), EmptyNode {}))
            .collect();
        nodes[0].0.initialize(members).await.expect("a new cluster");
        for (node, _) in &nodes {
            let led = node.wait(TIMEOUT).current_leader(0, "it leads").await;
            led.expect("the first node leads");
        }
        // It refuses commands until a quorum has answered it.
        let leader = nodes[0].0.wait(TIMEOUT);
        let applied = leader.applied_index_at_least(Some(1), "it commits").await;
        applied.expect("the leader commits its first entry");
        Self {
            nodes,
            commands: Commands::of(case.bytes),
            answered: AtomicU64::new(0),
            _folder: folder,
        }
    }

    /// The commands that the slowest node and the fastest have applied.
    pub(crate) fn progress(&self) -> [u64; 2] {
        let applied = || self.nodes.iter().map(|(_, it)| it.commands());
        [applied().min(), applied().max()].map(Option::unwrap_or_default)
    }

    /// Fails unless every node has applied every command that was answered.
    pub(crate) async fn finish(&self) {
        let answered = self.answered.load(Ordering::Relaxed);
        until(|| self.nodes.iter().all(|(_, it)| it.commands() == answered)).await;
        for (node, _) in &self.nodes {
            node.shutdown().await.expect("the node stops");
        }
    }
}

impl Propose for OpenraftCluster {
    async fn propose(&self) {
        let answer = self.nodes[0]
            .0
            .client_write(Command(self.commands.next()))
            .await;
        answer.expect("the leader keeps leading and takes every command");
        self.answered.fetch_add(1, Ordering::Relaxed);
    }
}
