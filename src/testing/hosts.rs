//! The hosts of a test cluster. During an upgrade their nodes have different types of state machine.

use std::any::Any;
use std::collections::BTreeMap;
use std::ops::Deref;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::concurrency::lock;
use crate::node::handle::{AnyNode, RaftNode};
use crate::state_machine::{StateMachine, StoreError};
use crate::types::{LogIndex, Micros, NodeId};
use crate::wal::MemoryDisk;

/// How long a call waits before it panics. A busy machine needs a fraction of it.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);
pub(crate) const POLL: Duration = Duration::from_millis(2);

type Call<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The calls of a test cluster that depend on a node's state machine.
pub(super) trait TypedCalls: Any + Send + Sync {
    /// The applied index, and the digest there.
    fn digest(&self) -> Call<'_, (LogIndex, u128)>;
    fn apply_due(&self, time_us: Micros) -> Call<'_, Result<bool, StoreError>>;
}

impl<S: StateMachine> TypedCalls for RaftNode<S> {
    fn digest(&self) -> Call<'_, (LogIndex, u128)> {
        Box::pin(async {
            let state = self.applied_within(TIMEOUT).await.expect("the state machine runs");
            (state.id.index, state.digest)
        })
    }

    fn apply_due(&self, time_us: Micros) -> Call<'_, Result<bool, StoreError>> {
        Box::pin(self.apply_due(time_us))
    }
}

/// A node of any state machine.
#[derive(Clone)]
pub(super) struct Node {
    untyped: AnyNode,
    pub(super) calls: Arc<dyn TypedCalls>,
}

impl Node {
    pub(super) fn new<S: StateMachine>(node: RaftNode<S>) -> Self {
        Self { untyped: node.untyped(), calls: Arc::new(node) }
    }

    /// Its handle, if it runs this state machine.
    pub(super) fn typed<S: StateMachine>(&self) -> Option<RaftNode<S>> {
        (&*self.calls as &dyn Any).downcast_ref().cloned()
    }
}

impl Deref for Node {
    type Target = AnyNode;

    fn deref(&self) -> &AnyNode {
        &self.untyped
    }
}

/// The log of a node, which outlives it, and the node unless it was killed.
#[derive(Clone)]
pub(super) struct Host {
    pub(super) disk: MemoryDisk,
    pub(super) node: Option<Node>,
    /// The node got its disk after the cluster was founded.
    pub(super) joins: bool,
}

#[derive(Default)]
pub(super) struct Hosts(Mutex<BTreeMap<NodeId, Host>>);

impl Hosts {
    pub(super) fn all(&self) -> BTreeMap<NodeId, Host> {
        lock(&self.0).clone()
    }

    /// Replaces the node of a host, which is created if it is new. Returns its disk.
    pub(super) fn set(&self, id: NodeId, node: Option<Node>) -> MemoryDisk {
        let mut hosts = lock(&self.0);
        let host = hosts.entry(id).or_insert_with(|| Host { disk: MemoryDisk::new(), node: None, joins: false });
        host.node = node;
        host.disk.clone()
    }

    /// Gives a host an empty disk, with which its node joins the cluster.
    pub(super) fn wipe(&self, id: NodeId) {
        let host = Host { disk: MemoryDisk::new(), node: None, joins: true };
        lock(&self.0).insert(id, host);
    }

    /// The nodes that are running, ordered by ID.
    pub(super) fn running(&self) -> Vec<Node> {
        self.all().into_values().filter_map(|host| host.node).filter(|node| !node.status().stopping).collect()
    }
}

impl Drop for Hosts {
    /// Waits for the nodes' threads, so that the test can remove the files of their stores.
    fn drop(&mut self) {
        let hosts = lock(&self.0);
        let nodes = hosts.values().filter_map(|host| host.node.as_ref());
        nodes.clone().for_each(|node| node.kill());
        let begun = Instant::now();
        while !nodes.clone().all(|node| node.has_stopped()) && begun.elapsed() < TIMEOUT {
            std::thread::sleep(POLL);
        }
    }
}
