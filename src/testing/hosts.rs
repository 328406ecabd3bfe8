//! The hosts of a test cluster. During an upgrade their nodes have different types of state machine.

use std::any::Any;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::concurrency::lock;
use crate::core::Configuration;
use crate::node::{NodeStatus, RaftNode};
use crate::state_machine::{StateMachine, StoreError};
use crate::types::{LogIndex, Micros, NodeId, Term};
use crate::wal::MemoryDisk;

/// How long a call waits before it panics. A busy machine needs a fraction of it.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);
pub(crate) const POLL: Duration = Duration::from_millis(2);

type Call<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A [`RaftNode`] of any state machine.
pub(super) trait AnyNode: Any + Send + Sync {
    fn status(&self) -> NodeStatus;
    fn members(&self) -> Option<Arc<Configuration>>;
    /// The applied index, and the digest there.
    fn digest(&self) -> Call<'_, (LogIndex, u128)>;
    /// Makes one attempt to transfer leadership.
    fn hand_over(&self, to: NodeId) -> Call<'_, ()>;
    fn leading_term(&self) -> Option<Term>;
    fn advance_time_to(&self, total: Micros) -> Call<'_, Option<Micros>>;
    fn apply_due(&self, time_us: Micros) -> Call<'_, Result<bool, StoreError>>;
    fn shutdown(&self) -> Call<'_, ()>;
    fn kill(&self);
    fn has_stopped(&self) -> bool;
}

impl<S: StateMachine> AnyNode for RaftNode<S> {
    fn status(&self) -> NodeStatus {
        self.status()
    }

    fn members(&self) -> Option<Arc<Configuration>> {
        self.membership().map(|(_, members)| members)
    }

    fn digest(&self) -> Call<'_, (LogIndex, u128)> {
        Box::pin(async {
            let state = self.applied_within(TIMEOUT).await.expect("the state machine runs");
            (state.id.index, state.digest)
        })
    }

    fn hand_over(&self, to: NodeId) -> Call<'_, ()> {
        Box::pin(async move { _ = self.transfer_leadership(Some(to)).await })
    }

    fn leading_term(&self) -> Option<Term> {
        self.leading_term()
    }

    fn advance_time_to(&self, total: Micros) -> Call<'_, Option<Micros>> {
        Box::pin(self.advance_time_to(total))
    }

    fn apply_due(&self, time_us: Micros) -> Call<'_, Result<bool, StoreError>> {
        Box::pin(self.apply_due(time_us))
    }

    fn shutdown(&self) -> Call<'_, ()> {
        Box::pin(self.shutdown())
    }

    fn kill(&self) {
        self.kill();
    }

    fn has_stopped(&self) -> bool {
        self.has_stopped()
    }
}

/// The handle of a node, if it runs this state machine.
pub(super) fn typed<S: StateMachine>(node: &Arc<dyn AnyNode>) -> Option<RaftNode<S>> {
    (&**node as &dyn Any).downcast_ref().cloned()
}

/// The log of a node, which outlives it, and the node unless it was killed.
#[derive(Clone)]
pub(super) struct Host {
    pub(super) disk: MemoryDisk,
    pub(super) node: Option<Arc<dyn AnyNode>>,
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
    pub(super) fn set(&self, id: NodeId, node: Option<Arc<dyn AnyNode>>) -> MemoryDisk {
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
    pub(super) fn running(&self) -> Vec<Arc<dyn AnyNode>> {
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
