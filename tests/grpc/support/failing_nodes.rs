//! Nodes that refuse calls: with an unreadable entry, or a driver that is held up or panics.

use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::task::{Context, Waker};

use bytes::Bytes;
use conveyor_raft::core::Message;
use conveyor_raft::network::{LocalFacts, PeerAddress, RaftNetwork, SendOutcome};
use conveyor_raft::node::ReadConsistency;
use conveyor_raft::quic::RaftTransport;
use conveyor_raft::quic::certs::GeneratedCerts;
use conveyor_raft::types::{NodeId, ReplicaId};
use conveyor_raft::{Cluster, RaftConfig, RaftNode, RouterStateMachine};
use tokio::runtime::Handle;

use crate::common::any_bytes::AnyBytes;
use crate::common::clusters::until;

fn cluster(certs: &GeneratedCerts, dir: &tempfile::TempDir) -> Cluster {
    let credentials = certs.credentials(1).expect("node 1");
    Cluster::single(dir.path().join("data"), credentials)
}

/// A node with a committed entry that its state machine cannot read.
pub(crate) async fn quarantined(certs: &GeneratedCerts, dir: &tempfile::TempDir) -> RaftNode {
    let config = RaftConfig::default;
    let foreign = RaftNode::new(config(), AnyBytes, cluster(certs, dir)).await;
    let foreign = foreign.expect("starts");
    until("a leader", || foreign.is_leader()).await;
    foreign.propose(vec![0xff; 9]).await.expect("applied");
    foreign.shutdown().await;
    drop(foreign);
    let builder = RaftNode::builder(config()).allow_stopped_replay(true);
    let node = builder.start(RouterStateMachine::new(), cluster(certs, dir)).await.expect("starts");
    until("it stops there", || node.status().failure.is_some()).await;
    node
}

/// Holds a node's driver up for as long as it is told to, or has it panic.
#[derive(Clone, Default)]
pub(crate) struct Held(Arc<Shared>);

#[derive(Default)]
struct Shared {
    wanted: Mutex<bool>,
    changed: Condvar,
    stands: AtomicBool,
    breaks: AtomicBool,
}

impl Held {
    /// Returns once the driver does nothing any more.
    pub(crate) async fn hold(&self) {
        *self.0.wanted.lock().expect("no panic") = true;
        until("it is held up", || self.0.stands.load(Ordering::Relaxed)).await;
    }

    /// Returns once `node` has failed.
    pub(crate) async fn break_down(&self, node: &RaftNode) {
        self.0.breaks.store(true, Ordering::Relaxed);
        until("it fails", || node.status().failure.is_some()).await;
    }

    pub(crate) fn let_go(&self) {
        *self.0.wanted.lock().expect("no panic") = false;
        self.0.changed.notify_all();
    }

    /// Called by the driver.
    fn pass(&self) {
        assert!(!self.0.breaks.load(Ordering::Relaxed), "on purpose");
        let mut held = self.0.wanted.lock().expect("no panic");
        while *held {
            self.0.stands.store(true, Ordering::Relaxed);
            held = self.0.changed.wait(held).expect("no panic");
        }
    }
}

struct Network {
    inner: RaftTransport,
    held: Held,
}

impl RaftNetwork for Network {
    fn send(&mut self, to: NodeId, message: &Message, body: &[Bytes]) -> SendOutcome {
        self.inner.send(to, message, body)
    }

    fn set_peers(&mut self, peers: &[PeerAddress]) {
        self.inner.set_peers(peers);
    }

    fn set_local(&mut self, facts: &LocalFacts) {
        self.inner.set_local(facts);
    }

    /// Asked by a leader every second.
    fn blank_nodes(&self) -> Vec<(ReplicaId, LocalFacts)> {
        self.held.pass();
        self.inner.blank_nodes()
    }

    fn want_bulk(&mut self, to: NodeId, wanted: bool) {
        self.inner.want_bulk(to, wanted);
    }

    fn reopen(&mut self, to: NodeId) {
        self.inner.reopen(to);
    }

    fn runtime(&self) -> Option<Handle> {
        self.inner.runtime()
    }
}

/// A node that leads, and what holds it up.
pub(crate) async fn held_up(certs: &GeneratedCerts, dir: &tempfile::TempDir) -> (RaftNode, Held) {
    let held = Held::default();
    let own = held.clone();
    // On a thread of its own the blocked driver does not block the transport.
    let builder = RaftNode::builder(RaftConfig::default()).separate_driver(true);
    let node =
        builder.auto_join(true).start_over(RouterStateMachine::new(), cluster(certs, dir), move |options, sink| {
            let inner = RaftTransport::bind(options, sink)?;
            let (address, observer) = (inner.local_addr(), inner.observer());
            Ok((Network { inner, held: own }, address, observer))
        });
    let node = node.await.expect("starts");
    until("a leader", || node.is_leader()).await;
    (node, held)
}

/// As many reads as may wait for the driver, asked for and not waited for.
pub(crate) fn fill_with_reads(node: &RaftNode) -> Vec<Pin<Box<dyn Future<Output = ()> + Send>>> {
    let mut context = Context::from_waker(Waker::noop());
    let mut waiting = Vec::new();
    loop {
        let node = node.clone();
        let mut read: Pin<Box<dyn Future<Output = ()> + Send>> = Box::pin(async move {
            let _ = node.read(ReadConsistency::Linearizable).await;
        });
        if read.as_mut().poll(&mut context).is_ready() {
            // Refused: there is no room any more.
            return waiting;
        }
        waiting.push(read);
    }
}
