//! The map on openraft.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use conveyor_raft::snapshot::SnapshotOptions;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::impls::EmptyNode;
use openraft::{Config, LogIdOptionExt, Raft, RaftMetrics, SnapshotPolicy};
use tokio::net::{TcpListener, TcpSocket};

use crate::example::Put;
use crate::log::Log;
use crate::machine::Machine;
use crate::openraft_serve::{call, serve};
use crate::openraft_store::Types;
use crate::openraft_tcp::{Answer, Ask, Call, Link, Tcp};
use crate::orders::{FOUNDERS, PAUSE, Progress, Replica, SYNC_EVERY, Setup, View};
use crate::snapshot::Snapshot;
use crate::store::command;

const PURGE_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone)]
pub(crate) struct Node(Arc<Parts>);

struct Parts {
    id: u64,
    raft: Raft<Types, Machine>,
    machine: Machine,
    /// Entries that the log keeps before the last sync.
    keep: u64,
    network: Tcp<Snapshot>,
    /// Unused connections for forwarded calls, by node.
    idle: Mutex<BTreeMap<u64, Vec<Link<Snapshot>>>>,
}

fn config() -> Arc<Config> {
    let config = Config {
        election_timeout_min: 1500,
        election_timeout_max: 3000,
        heartbeat_interval: 100,
        max_payload_entries: 1024,
        broadcast_submitted_on_append: Some(true),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(SYNC_EVERY),
        // openraft would also purge what the receiver of a snapshot needs next, so `Node::purge` decides.
        max_in_snapshot_log_to_keep: u64::MAX,
        ..Config::default()
    };
    Arc::new(config.validate().expect("a valid configuration"))
}

impl Node {
    fn metrics<T>(&self, read: impl FnOnce(&RaftMetrics<Types>) -> T) -> T {
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow_watched();
        assert_eq!(metrics.running_state, Ok(()));
        read(&metrics)
    }

    /// Purges the log up to its tail, except what a peer still needs.
    async fn purge(&self) {
        let end = self.metrics(|metrics| {
            let peers = metrics.replication.iter().flat_map(BTreeMap::values);
            let tail = metrics.snapshot.next_index().saturating_sub(self.0.keep);
            let end = peers.map(|it| it.next_index()).fold(tail, u64::min);
            (end > metrics.purged.next_index() + self.0.keep / 8).then_some(end)
        });
        if let Some(end) = end {
            let trigger = self.0.raft.trigger();
            trigger.purge_log(end - 1).await.expect("it runs");
        }
    }

    /// Runs the call on the leader, and returns its log index.
    async fn call(&self, it: Call) -> Option<u64> {
        let leader = self.metrics(|metrics| metrics.current_leader)?;
        if leader == self.0.id {
            return call(&self.0.raft, it).await;
        }
        let idle = || self.0.idle.lock().expect("no panic");
        let link = idle().entry(leader).or_default().pop();
        let mut link = link.unwrap_or_else(|| self.0.network.link(leader));
        let Ok(Answer::Call(index)) = link.ask(Ask::Call(it)).await else {
            return None;
        };
        idle().entry(leader).or_default().push(link);
        index
    }

    /// Whether the applied membership has this voter in each of its configurations.
    fn votes(&self, id: u64) -> bool {
        let state = self.0.machine.state.borrow();
        let configs = state.meta.last_membership.membership().get_joint_config();
        !configs.is_empty() && configs.iter().all(|voters| voters.contains(&id))
    }
}

impl Replica for Node {
    async fn start(setup: Setup) -> Self {
        let (id, ours) = (setup.id, SnapshotOptions::default());
        let addresses = setup
            .addresses
            .iter()
            .map(|it| it.parse().expect("an address"));
        let addresses: BTreeMap<u64, SocketAddr> = (1..).zip(addresses).collect();
        let network = || Tcp::new(addresses.clone(), TcpSocket::new_v4);
        let log = Log::open(&setup.data.join("log")).expect("the log opens");
        let machine = Machine::open(&setup.data.join("map.redb")).expect("the store opens");
        let raft = Raft::new(id, config(), network(), log, machine.clone()).await;
        let raft = raft.expect("the node starts");
        let listener = TcpListener::bind(addresses[&id]).await.expect("a TCP port");
        tokio::spawn(serve(listener, raft.clone(), setup.data));
        if id == 1 && !raft.is_initialized().await.expect("it runs") {
            let founders: BTreeSet<u64> = (1..=FOUNDERS).collect();
            raft.initialize(founders).await.expect("a new cluster");
        }
        let node = Self(Arc::new(Parts {
            id,
            raft,
            machine,
            // However small the state, a new member needs a snapshot.
            keep: ours.keep_tail_entries.min(setup.keys / 2),
            network: network(),
            idle: Mutex::default(),
        }));
        let purger = node.clone();
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(PURGE_INTERVAL).await;
                purger.purge().await;
            }
        });
        node
    }

    async fn leader(&self) -> u64 {
        loop {
            match self.metrics(|metrics| metrics.current_leader) {
                Some(leader) => return leader,
                None => tokio::time::sleep(PAUSE).await,
            }
        }
    }

    async fn put(&self, put: Put) -> bool {
        let command = command(&put).expect("a valid command");
        self.call(Call::Write(command)).await.is_some()
    }

    async fn view(&self) -> Option<View> {
        let index = self.call(Call::ReadIndex).await?;
        let mut state = self.0.machine.state.clone();
        let state = state.wait_for(|state| state.applied() >= index).await;
        Some(Arc::clone(&state.expect("the store works").view))
    }

    async fn sync(&self) {
        let applied = self.0.machine.state.borrow().meta.last_log_id;
        // A trigger is ignored while an earlier snapshot is being built.
        while self.metrics(|metrics| metrics.snapshot < applied) {
            self.0.raft.trigger().snapshot().await.expect("it runs");
            tokio::time::sleep(PAUSE).await;
        }
        self.purge().await;
    }

    async fn add_member(self) {
        let (raft, new) = (&self.0.raft, FOUNDERS + 1);
        while !self.votes(new) {
            // Only the leader succeeds, once the learner has nearly caught up.
            if raft.is_leader() && raft.add_learner(new, EmptyNode {}, true).await.is_ok() {
                let voters: BTreeSet<u64> = (1..=new).collect();
                let _ = raft.change_membership(voters, false).await;
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    fn progress(&self) -> Progress {
        let votes = self.votes(self.0.id);
        let state = self.0.machine.state.borrow();
        Progress {
            applied: state.applied(),
            votes,
            snapshots_installed: state.snapshots_installed,
        }
    }
}
