//! openraft nodes in one process, over TCP and with logs that sync.

use std::collections::BTreeMap;
use std::error::Error;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use conveyor_raft::quic::certs::GeneratedCerts;
use conveyor_raft::snapshot::SnapshotOptions;
use futures_util::TryStreamExt;
use openraft::impls::EmptyNode;
use openraft::raft::WriteOption;
use openraft::{Config, Raft, ReadPolicy, SnapshotPolicy};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::sync::Mutex;

use crate::cases::Case;
use crate::clients::Propose;
use crate::cluster::until;
use crate::commands::Commands;
use crate::map::{self, KEYS, Keys, Tree};
use crate::namespace::Host;
use crate::openraft_durable::DurableLog;
use crate::openraft_grpc::{self, Client};
use crate::openraft_machine::{Machine, pack, put};
use crate::openraft_network::{Node, Peers, Route, linearize, socket};
use crate::openraft_store::Command;
use crate::openraft_synced::SyncedLog;
use crate::openraft_tcp::Link;
use crate::{openraft_serve, tls};

const TIMEOUT: Option<Duration> = Some(Duration::from_secs(60));

/// What the nodes replicate.
#[derive(Clone, Copy)]
pub(crate) enum State {
    Counter,
    /// A counter that gets each batch as one entry.
    PackedCounter,
    /// With the entries from one snapshot to the next.
    Map(u64),
}

/// A follower's connection for its reads, which is made by the first one.
enum ToLeader {
    Minimal(Link),
    Deployed(Client),
}

struct Member {
    node: Node,
    machine: Machine,
    to_leader: Mutex<ToLeader>,
    /// Counts the syncs of its log.
    syncs: Box<dyn Fn() -> u64 + Send + Sync>,
}

pub(crate) struct OpenraftCluster {
    /// The first one leads.
    members: Vec<Member>,
    commands: Commands,
    /// The commands of a proposal.
    batch: usize,
    packs: bool,
    answered: AtomicU64,
    _folder: TempDir,
}

fn config(state: State) -> Arc<Config> {
    let mut config = Config {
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
    if let State::Map(entries) = state {
        // By default it would encode the whole map every 5,000 entries, and soon send it to a follower that lags.
        config.snapshot_policy = SnapshotPolicy::LogsSinceLast(entries);
        config.max_in_snapshot_log_to_keep = SnapshotOptions::default().keep_tail_entries;
    }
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
    (parts, state, clients): (Parts, State, usize),
    folder: &Path,
    certificates: &GeneratedCerts,
) -> Result<Member, Box<dyn Error>> {
    let machine = match state {
        State::Counter => Machine::default(),
        State::PackedCounter => Machine::unpacking(),
        State::Map(_) => Machine::with_map(Tree::full(KEYS), folder.join(format!("node-{id}.snapshot"))),
    };
    let config = config(state);
    let (node, to_leader, syncs): (_, _, Box<dyn Fn() -> u64 + Send + Sync>) = match parts {
        Parts::Minimal => {
            let (connector, acceptor) = tls::ends(certificates)?;
            let to_leader = Link::new(route(0), connector.clone());
            let peers = Peers(Box::new(move |to| Link::new(route(to), connector.clone())));
            let log = SyncedLog::create(folder, id)?;
            let node = Raft::new(id, config, peers, log.clone(), machine.clone()).await?;
            tokio::spawn(openraft_serve::serve(listener, node.clone(), acceptor));
            (node, ToLeader::Minimal(to_leader), Box::new(move || log.syncs()))
        }
        Parts::Deployed => {
            let (client, server) = tls::for_tonic(certificates);
            let to_leader = Client::new(route(0), client.clone());
            let peers = Peers(Box::new(move |to| Client::new(route(to), client.clone())));
            let log = DurableLog::open(&folder.join(id.to_string()), clients)?;
            let node = Raft::new(id, config, peers, log.clone(), machine.clone()).await?;
            tokio::spawn(openraft_grpc::serve(listener, node.clone(), server));
            (node, ToLeader::Deployed(to_leader), Box::new(move || log.syncs()))
        }
    };
    Ok(Member { node, machine, to_leader: Mutex::new(to_leader), syncs })
}

impl OpenraftCluster {
    /// Each node is on its host, or on loopback if there are none.
    pub(crate) async fn start(case: Case, (parts, state): (Parts, State), folder: TempDir, hosts: Vec<Host>) -> Self {
        let mut listeners = Vec::new();
        let mut addresses = Vec::new();
        for id in 0..usize::from(case.nodes) {
            let ip = hosts.get(id).map_or(Ipv4Addr::LOCALHOST, |host| host.ip);
            let socket = socket(hosts.get(id)).expect("a socket");
            socket.bind((ip, 0).into()).expect("a TCP port");
            addresses.push(socket.local_addr().expect("its address"));
            listeners.push(socket.listen(128).expect("it listens"));
        }
        let mut members = Vec::new();
        let certificates = tls::certificates();
        for (id, listener) in (0..).zip(listeners) {
            let from = hosts.get(id as usize).cloned();
            let addresses = addresses.clone();
            let route = move |to| Route { from: from.clone(), to: addresses[to as usize] };
            let node = start_node((id, listener), route, (parts, state, case.clients), folder.path(), &certificates);
            members.push(node.await.expect("the node starts"));
        }
        let voters: BTreeMap<u64, EmptyNode> = (0..case.nodes).map(|id| (id.into(), EmptyNode {})).collect();
        members[0].node.initialize(voters).await.expect("a new cluster");
        for Member { node, .. } in &members {
            let led = node.wait(TIMEOUT).current_leader(0, "it leads").await;
            led.expect("the first node leads");
        }
        // The leader refuses commands until a quorum has answered it.
        let leader = members[0].node.wait(TIMEOUT);
        let applied = leader.applied_index_at_least(Some(1), "it commits").await;
        applied.expect("the leader commits its first entry");
        Self {
            members,
            commands: Commands::of(case.bytes),
            batch: case.batch,
            packs: matches!(state, State::PackedCounter),
            answered: AtomicU64::new(0),
            _folder: folder,
        }
    }

    /// The commands that the slowest node and the fastest have applied.
    pub(crate) fn progress(&self) -> [u64; 2] {
        let applied = || self.members.iter().map(|member| member.machine.commands());
        [applied().min(), applied().max()].map(Option::unwrap_or_default)
    }

    /// The syncs of all nodes' logs together.
    pub(crate) fn syncs(&self) -> u64 {
        self.members.iter().map(|member| (member.syncs)()).sum()
    }

    /// The snapshots that all nodes have built together.
    pub(crate) fn snapshots(&self) -> u64 {
        self.members.iter().map(|member| member.machine.snapshots()).sum()
    }

    async fn commit(&self, command: Command) -> Option<String> {
        let answer = self.members[0].node.client_write(command).await;
        let answer = answer.expect("the leader keeps leading and takes every command");
        self.answered.fetch_add(1, Ordering::Relaxed);
        answer.data
    }

    async fn commit_batch(&self) {
        let commands = self.commands.next_batch(self.batch).map(Command);
        let results = self.members[0].node.client_write_many(commands, WriteOption::default()).await;
        let mut results = results.expect("the leader runs");
        let mut responses = 0;
        while let Some(result) = results.try_next().await.expect("the leader runs") {
            result.expect("the leader keeps leading and takes every command");
            responses += 1;
        }

        assert_eq!(responses, self.batch, "every command has a response");
        self.answered.fetch_add(responses as u64, Ordering::Relaxed);
    }

    async fn commit_packed(&self) {
        let packed = pack(self.commands.next_batch(self.batch));
        let answer = self.members[0].node.client_write(packed).await;
        answer.expect("the leader keeps leading and takes every command");
        self.answered.fetch_add(self.batch as u64, Ordering::Relaxed);
    }

    /// Fails unless every node has applied every command that was answered.
    pub(crate) async fn finish(&self) {
        let answered = self.answered.load(Ordering::Relaxed);
        until(|| self.progress() == [answered; 2]).await;
        for Member { machine, .. } in &self.members[1..] {
            assert!(machine.has_the_map_of(&self.members[0].machine).await);
        }
        for Member { node, .. } in &self.members {
            node.shutdown().await.expect("the node stops");
        }
    }
}

impl Propose for OpenraftCluster {
    async fn propose(&self) {
        if self.packs {
            self.commit_packed().await;
        } else if self.batch > 1 {
            self.commit_batch().await;
        } else {
            self.commit(Command(self.commands.next())).await;
        }
    }
}

impl Keys for OpenraftCluster {
    async fn write(&self, nth: u64) {
        let (key, value) = map::pair(nth, KEYS);
        assert!(self.commit(put(&key, &value)).await.is_some());
    }

    async fn read(&self, id: usize, nth: u64) {
        let Member { node, machine, to_leader, .. } = &self.members[id];
        if id == 0 {
            let confirmed = node.ensure_linearizable(ReadPolicy::ReadIndex).await;
            confirmed.expect("the leader keeps leading");
        } else {
            let ready = match &mut *to_leader.lock().await {
                ToLeader::Minimal(link) => linearize(node, link).await,
                ToLeader::Deployed(client) => linearize(node, client).await,
            };
            ready.expect("the leader answers");
        }
        assert!(machine.has(&map::key(nth, KEYS)).await);
    }
}
