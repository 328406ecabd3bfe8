//! Transports on loopback with certificates in memory.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use conveyor_raft::core::{AppendEntries, Class, Message};
use conveyor_raft::entry::frame;
use conveyor_raft::network::{EventSink, NetworkEvent, PeerAddress, RaftNetwork, SendOutcome};
use conveyor_raft::quic::certs::{GeneratedCerts, generate};
use conveyor_raft::quic::{RaftTransport, TransportError, TransportObserver, TransportOptions};
use conveyor_raft::types::{EntryKind, Incarnation, LogId, NodeId};
use quinn::AsyncUdpSocket;

use crate::common::clusters;
use crate::common::random::Random;
use crate::common::rest::Rest;

pub(crate) mod cluster;
pub(crate) mod forwards;
pub(crate) mod logs;
#[path = "../../../src/quic/tests/memnet.rs"]
pub(crate) mod memnet;
pub(crate) mod messages;
mod no_resets;
pub(crate) mod raw;

pub(crate) use raw::{ack, loopback};

pub(crate) const WAIT: Duration = Duration::from_secs(10);

#[track_caller]
pub(crate) fn until(what: &str, mut holds: impl FnMut() -> bool) {
    crate::common::wait::retry(WAIT, || holds().then_some(()).ok_or(what));
}

pub(crate) fn certs(nodes: &[NodeId]) -> GeneratedCerts {
    generate("test", nodes, &[]).expect("certificates")
}

thread_local! {
    /// The nodes of the test that this thread runs.
    static NODES: RefCell<Vec<Weak<TransportObserver>>> = const { RefCell::new(Vec::new()) };
}

/// The end of a connection resets its queues, so those of all nodes are checked before any node goes.
fn queued_by_all() -> (&'static str, usize) {
    let nodes: Vec<_> = NODES.with_borrow(|all| all.iter().filter_map(Weak::upgrade).collect());
    let queued = nodes.iter().map(|node| {
        let mut in_use = node.in_use().into_iter();
        let queued = in_use.find(|(what, _)| *what == "frames and bytes queued for peers");
        queued.expect("declared").1
    });
    ("frames and bytes queued by any node", queued.sum())
}

pub(crate) struct Node {
    pub(crate) id: NodeId,
    pub(crate) incarnation: Incarnation,
    /// Dropped before it is looked whether all is given back: what came in takes up room.
    pub(crate) events: Receiver<NetworkEvent>,
    rest: Rest,
    pub(crate) transport: RaftTransport,
    pub(crate) address: SocketAddr,
}

pub(crate) fn options(certs: &GeneratedCerts, id: NodeId) -> TransportOptions {
    let incarnation = Incarnation([id as u8; 16]);
    let credentials = certs.credentials(id).expect("credentials");
    TransportOptions {
        reset_key: [id as u8; 32],
        idle_timeout: Duration::from_millis(900),
        seed: id,
        ..TransportOptions::new(loopback(), credentials, incarnation)
    }
}

impl Node {
    pub(crate) fn start(certs: &GeneratedCerts, id: NodeId) -> Self {
        Self::with(options(certs, id))
    }

    /// For tests in which a busy machine must not end a connection.
    pub(crate) fn patient(certs: &GeneratedCerts, id: NodeId) -> Self {
        Self::with(TransportOptions { idle_timeout: WAIT / 2, ..options(certs, id) })
    }

    pub(crate) fn with(options: TransportOptions) -> Self {
        Self::made(options, clusters::bind)
    }

    pub(crate) fn on_one_thread(options: TransportOptions) -> Self {
        Self::made(options, |options, sink| RaftTransport::bind_on_threads(options, Default::default(), 1, sink))
    }

    /// Over a network in memory.
    pub(crate) fn over(options: TransportOptions, socket: Arc<dyn AsyncUdpSocket>) -> Self {
        Self::made(options, |options, sink| RaftTransport::bind_over(options, sink, socket))
    }

    fn made(
        options: TransportOptions,
        bind: impl FnOnce(TransportOptions, EventSink) -> Result<RaftTransport, TransportError>,
    ) -> Self {
        let (sender, events) = channel();
        let sender = Mutex::new(sender);
        let (id, incarnation) = (options.credentials.node(), options.incarnation);
        let sink = move |batch: &mut Vec<NetworkEvent>| {
            let sender = sender.lock().expect("lock");
            for event in batch.drain(..) {
                let _ = sender.send(event);
            }
        };
        let transport = bind(options, Arc::new(sink)).expect("bound");
        let observer = Arc::new(transport.observer());
        NODES.with_borrow_mut(|all| all.push(Arc::downgrade(&observer)));
        let mut rest = Rest::by(move || [observer.in_use(), vec![queued_by_all()]].concat());
        // There is no core here that answers.
        rest.but(&["messages without an answer"]);
        Self { rest, id, incarnation, address: transport.local_addr(), transport, events }
    }

    /// Drops the node, and allows the resources `held` to be still in use.
    pub(crate) fn drop_but(mut self, held: &[&'static str]) {
        self.rest.but(held);
    }

    pub(crate) fn peer(&self) -> PeerAddress {
        PeerAddress { node: self.id, incarnation: None, address: self.address.to_string() }
    }

    /// The next event that `pick` wants, dropping others.
    pub(crate) fn wait<T>(&self, mut pick: impl FnMut(NetworkEvent) -> Option<T>) -> T {
        self.wait_for(WAIT, &mut pick).expect("the event came in time")
    }

    pub(crate) fn wait_for<T>(&self, time: Duration, mut pick: impl FnMut(NetworkEvent) -> Option<T>) -> Option<T> {
        let end = Instant::now() + time;
        loop {
            match self.events.recv_timeout(end.saturating_duration_since(Instant::now())) {
                Ok(event) => {
                    if let Some(found) = pick(event) {
                        return Some(found);
                    }
                }
                Err(RecvTimeoutError::Timeout) => return None,
                Err(RecvTimeoutError::Disconnected) => panic!("the transport ended"),
            }
        }
    }

    /// Waits for the stream of `class` to `node` and gives its epoch.
    pub(crate) fn up(&self, node: NodeId, wanted: Class) -> u64 {
        self.wait(|event| match event {
            NetworkEvent::Up { peer, class, epoch, .. } if peer.node == node && class == wanted => Some(epoch),
            _ => None,
        })
    }

    /// Waits for both classes.
    pub(crate) fn both_up(&self, node: NodeId) -> (u64, u64) {
        let (mut control, mut data) = (None, None);
        self.wait(|event| {
            if let NetworkEvent::Up { peer, class, epoch, .. } = event
                && peer.node == node
            {
                match class {
                    Class::Control => control = Some(epoch),
                    Class::Data => data = Some(epoch),
                    Class::Bulk => {}
                }
            }
            Some((control?, data?))
        })
    }

    pub(crate) fn down(&self, node: NodeId, wanted: Class) -> (u64, String) {
        self.wait(|event| match event {
            NetworkEvent::Down { node: from, class, epoch, reason } if from == node && class == wanted => {
                Some((epoch, reason))
            }
            _ => None,
        })
    }

    /// Sends, trying again while there is no room.
    pub(crate) fn send(&mut self, to: NodeId, message: &Message, body: &[Bytes]) {
        let end = Instant::now() + WAIT;
        while self.transport.send(to, message, body) != SendOutcome::Sent {
            assert!(Instant::now() < end, "no room in time");
            std::thread::sleep(Duration::from_micros(200));
        }
    }
}

/// Starts nodes that dial each other, and waits until all is up.
pub(crate) fn mesh(certs: &GeneratedCerts, ids: &[NodeId]) -> Vec<Node> {
    let mut nodes: Vec<Node> = ids.iter().map(|&id| Node::start(certs, id)).collect();
    let peers: Vec<_> = nodes.iter().map(Node::peer).collect();
    for node in &mut nodes {
        node.transport.set_peers(&peers);
    }
    nodes
}

/// Entries of `size` bytes each, as one run.
pub(crate) fn run_of(prev: LogId, count: u32, size: usize) -> Bytes {
    let mut all = Vec::new();
    for nth in 1..=u64::from(count) {
        let id = LogId::new(prev.term.max(1), prev.index + nth);
        let payload = vec![nth as u8; size];
        all.extend_from_slice(&frame(id, EntryKind::Command, 1, &payload));
    }
    all.into()
}

pub(crate) fn append(epoch: u64, seq: u64, prev: LogId, count: u32) -> Message {
    Message::Append(AppendEntries { term: prev.term.max(1), epoch, seq, prev, commit: 0, sent_at: seq, count })
}
