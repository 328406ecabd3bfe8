//! The driver as a task of the network's runtime and on a thread of its own, also when it or a network thread
//! panics.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use conveyor_raft::core::{Class, Message};
use conveyor_raft::network::{EventSink, LocalFacts, NetworkEvent, PeerAddress, RaftNetwork, SendOutcome};
use conveyor_raft::quic::RaftTransport;
use conveyor_raft::types::{NodeId, ReplicaId};
use conveyor_raft::{Certainty, ProposeError, RaftNode, RouterCommand, RouterStateMachine};
use tokio::runtime::Handle;

use crate::common;
use crate::common::clusters::{self, Places, config, leader, until};

/// A transport that panics in the driver's face once it is told to.
struct Brittle {
    inner: RaftTransport,
    broken: Arc<AtomicBool>,
}

impl RaftNetwork for Brittle {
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
        assert!(!self.broken.load(Ordering::Relaxed), "on purpose");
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

/// A node that leads, and what breaks its network.
async fn start(places: &Places, separate: bool) -> (RaftNode, Arc<AtomicBool>) {
    let broken = Arc::new(AtomicBool::new(false));
    let breaks = Arc::clone(&broken);
    let builder = clusters::builder(config(1)).separate_driver(separate);
    let node = builder.auto_join(true).start_over(RouterStateMachine::new(), places.cluster(1), |options, sink| {
        let inner = clusters::bind(options, sink)?;
        let (address, observer) = (inner.local_addr(), inner.observer());
        let broken = breaks;
        Ok((Brittle { inner, broken }, address, observer))
    });
    let node = common::rest::watched(node.await.expect("starts"));
    (leader(&[node]).await, broken)
}

fn service(id: &str) -> RouterCommand {
    RouterCommand::register_service(id, "transform", "10.0.1.5:8081")
}

/// How many threads of this process are for a driver.
fn driver_threads() -> usize {
    let tasks = std::fs::read_dir("/proc/self/task").expect("Linux");
    let names = tasks.filter_map(|task| std::fs::read_to_string(task.ok()?.path().join("comm")).ok());
    names.filter(|name| name.trim() == "raft-1-driver").count()
}

#[tokio::test]
async fn a_driver_works_on_the_network_thread_and_on_its_own() {
    if !common::own_process::in_own_process() {
        return;
    }
    let _guard = common::waiting_guard();
    until("no driver's thread", || driver_threads() == 0).await;
    let places = Places::new(1);
    for (nth, separate) in [false, true, false].into_iter().enumerate() {
        let (node, _) = start(&places, separate).await;
        let id = format!("mask-{nth}");
        let response = node.propose(service(&id)).await.expect("applied");
        assert!(node.applied_index() >= response.index);
        assert_eq!(node.state().await.services.len(), nth + 1);
        assert_eq!(driver_threads(), 1);
        node.shutdown().await;
        until("no driver's thread", || driver_threads() == 0).await;
        let late = node.propose(service(&id)).await.expect_err("too late");
        assert_eq!(late, ProposeError::ShuttingDown);
    }
}

#[tokio::test]
async fn a_panicking_driver_answers_all_callers_and_frees_its_directory() {
    let _guard = common::waiting_guard();
    let places = Places::new(1);
    let mut kept = 0;
    for (nth, separate) in [false, true].into_iter().enumerate() {
        let (node, broken) = start(&places, separate).await;
        let response = node.propose(service("kept")).await;
        kept = response.expect("answered").index;
        broken.store(true, Ordering::Relaxed);
        let begun = Instant::now();
        let error = loop {
            let id = format!("late-{nth}");
            match node.propose(service(&id)).await {
                Ok(_) => assert!(begun.elapsed() < Duration::from_secs(10), "it goes on"),
                Err(error) => break error,
            }
        };
        assert_ne!(error.certainty(), Certainty::Applied, "{error}");
        let status = node.status();
        assert!(status.failure.is_some_and(|why| why.contains("panicked")));
        assert!(!node.is_leader());
        let again = node.propose(service("later")).await.expect_err("gone");
        assert_eq!(again.certainty(), Certainty::NotApplied, "{again}");
        assert!(node.state().await.services.contains_key("kept"), "reads go on");
        node.shutdown().await;
        drop(node);
    }
    let (node, _) = start(&places, false).await;
    let applied = node.wait_applied(kept, Duration::from_secs(10)).await;
    let view = &applied.expect("applied again").view;
    assert!(view.services.contains_key("kept"));
    node.shutdown().await;
}

/// Node 1 would otherwise answer heartbeats and never send an entry to node 2.
#[tokio::test]
async fn a_panic_on_a_network_thread_fails_the_node() {
    let _guard = common::waiting_guard();
    let places = Places::new(2);
    let other = places.start(config(2)).await.expect("starts");
    let bind = |options, sink: EventSink| {
        let brittle = move |events: &mut Vec<NetworkEvent>| {
            let is_data = |event: &NetworkEvent| matches!(event, NetworkEvent::Up { class: Class::Data, .. });
            assert!(!events.iter().any(is_data), "on purpose");
            sink(events);
        };
        let transport = clusters::bind(options, Arc::new(brittle))?;
        let (address, observer) = (transport.local_addr(), transport.observer());
        Ok((transport, address, observer))
    };
    let builder = clusters::builder(config(1));
    let node = builder.start_over(RouterStateMachine::new(), places.cluster(1), bind);
    let node = common::rest::watched(node.await.expect("starts"));
    until("the failure", || node.status().failure.is_some()).await;
    let why = node.status().failure.unwrap_or_default();
    assert!(why.contains("a network thread panicked"), "{why}");
    node.shutdown().await;
    other.shutdown().await;
}
