//! Three openraft nodes in one process, over TCP and with logs that sync.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::impls::EmptyNode;
use openraft::{Config, Raft};
use tempfile::TempDir;
use tokio::net::TcpSocket;

use crate::clients::Propose;
use crate::cluster::until;
use crate::namespace::Host;
use crate::openraft_serve::serve;
use crate::openraft_store::{Command, Machine, Types};
use crate::openraft_synced::SyncedLog;
use crate::openraft_tcp::Tcp;

const TIMEOUT: Option<Duration> = Some(Duration::from_secs(60));

pub(crate) struct OpenraftCluster {
    /// The first one leads.
    nodes: Vec<(Raft<Types, Machine>, Machine)>,
    command: Command,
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

impl OpenraftCluster {
    /// For commands of `bytes`. Each node is on its host, or on loopback if there are none.
    pub(crate) async fn start(bytes: usize, folder: TempDir, hosts: Vec<Host>, tls: bool) -> Self {
        let (connector, acceptor) = tls.then(|| crate::tls::ends().expect("TLS")).unzip();
        let sockets = |id: u64| {
            let host = hosts.get(id as usize).cloned();
            move || match &host {
                Some(host) => host.inside(TcpSocket::new_v4),
                None => TcpSocket::new_v4(),
            }
        };
        let (mut listeners, mut addresses) = (Vec::new(), BTreeMap::new());
        for id in 0..3 {
            let ip = hosts
                .get(id as usize)
                .map_or(Ipv4Addr::LOCALHOST, |it| it.ip);
            let socket = sockets(id)().expect("a socket");
            socket.bind((ip, 0).into()).expect("a TCP port");
            addresses.insert(id, socket.local_addr().expect("its address"));
            listeners.push(socket.listen(128).expect("it listens"));
        }
        let mut nodes = Vec::new();
        for (id, listener) in (0..).zip(listeners) {
            let network = Tcp {
                addresses: addresses.clone(),
                socket: Arc::new(sockets(id)),
                tls: connector.clone(),
            };
            let log = SyncedLog::create(folder.path(), id).expect("a log");
            let machine = Machine::default();
            let node = Raft::new(id, config(), network, log, machine.clone()).await;
            let node = node.expect("the node starts");
            tokio::spawn(serve(listener, node.clone(), acceptor.clone()));
            nodes.push((node, machine));
        }
        let members: BTreeMap<u64, EmptyNode> = (0..3).map(|id| (id, EmptyNode {})).collect();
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
            command: Command(vec![0x5a; bytes].into()),
            answered: AtomicU64::new(0),
            _folder: folder,
        }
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
        let answer = self.nodes[0].0.client_write(self.command.clone()).await;
        answer.expect("the leader keeps leading and takes every command");
        self.answered.fetch_add(1, Ordering::Relaxed);
    }
}
