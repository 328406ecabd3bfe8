//! The map on this crate.

use std::sync::Arc;
use std::time::Duration;

use conveyor_raft::quic::CredentialFiles;
use conveyor_raft::snapshot::SnapshotOptions;
use conveyor_raft::wal::LogOptions;
use conveyor_raft::{
    Change, ChangeOptions, Cluster, Credentials, OnDisk, ProposeOptions, RaftConfig, RaftNode,
    ReadConsistency,
};

use crate::example::{Map, Put};
use crate::orders::{FOUNDERS, PAUSE, Progress, Replica, SYNC_EVERY, Setup, View};

pub(crate) type Node = RaftNode<OnDisk<Map>>;

fn healthy(node: &Node) -> conveyor_raft::NodeStatus {
    let status = node.status();
    assert_eq!(status.failure, None);
    status
}

impl Replica for Node {
    async fn start(setup: Setup) -> Self {
        let (id, addresses) = (setup.id, setup.addresses);
        let credentials = Credentials::load(&CredentialFiles::in_dir(setup.certs, id));
        let credentials = credentials.expect("credentials");
        let listen = addresses[id as usize - 1].parse().expect("an address");
        let (log, founders) = (setup.data.join("log"), (1..=FOUNDERS).zip(addresses));
        let cluster = match id > FOUNDERS {
            true => Cluster::joining(log, credentials, listen, founders),
            false => Cluster::new(log, credentials, listen, founders),
        };
        // A process at its memory limit stalls for longer than the default timeouts.
        let config = RaftConfig {
            node_id: id,
            election_timeout_min_ms: 1500,
            election_timeout_max_ms: 3000,
            heartbeat_interval_ms: 100,
        };
        // However small the state, a new member needs a snapshot.
        let mut snapshots = SnapshotOptions::default();
        snapshots.keep_tail_entries = snapshots.keep_tail_entries.min(setup.keys / 2);
        snapshots.every_entries = SYNC_EVERY;
        let map = Map::open(&setup.data.join("map.redb")).and_then(OnDisk::new);
        // The log's newest segments take memory that the store needs more.
        let log = LogOptions {
            segment_bytes: 16 << 20,
            hot_bytes: 16 << 20,
            ..LogOptions::default()
        };
        let builder = RaftNode::builder(config).snapshots(snapshots).log(log);
        let node = builder.start(map.expect("the store opens"), cluster).await;
        node.expect("the node starts")
    }

    async fn leader(&self) -> u64 {
        self.wait_for_leader().await.expect("it runs")
    }

    async fn put(&self, put: Put) -> bool {
        let options = ProposeOptions {
            forward: true,
            ..ProposeOptions::default()
        };
        let answer = self.propose_with(put, options).await;
        answer.inspect_err(|_| drop(healthy(self))).is_ok()
    }

    async fn view(&self) -> Option<View> {
        let read = self.read(ReadConsistency::Linearizable).await;
        let applied = read.inspect_err(|_| drop(healthy(self))).ok()?;
        Some(Arc::clone(&applied.view))
    }

    async fn sync(&self) {
        let synced = self.take_snapshot(Duration::from_secs(600)).await;
        synced.expect("synced");
    }

    async fn add_member(self) {
        let added = || {
            self.committed_membership()
                .is_some_and(|it| it.1.member(FOUNDERS + 1).is_some())
        };
        while !added() {
            if let Some(new) = self.waiting_nodes().pop().filter(|_| self.is_leader()) {
                let changes = vec![Change::AddVoter(new)];
                let _ = self.change_members(changes, ChangeOptions::default()).await;
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    fn progress(&self) -> Progress {
        let status = healthy(self);
        let members = self.committed_membership();
        let joined = members.filter(|(_, members)| members.is_voter(status.id));
        Progress {
            applied: status.applied_index,
            votes: joined.is_some_and(|(index, _)| index <= status.applied_index),
            snapshots_installed: status.snapshots.installed,
        }
    }
}
