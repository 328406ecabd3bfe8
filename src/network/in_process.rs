//! A network between nodes of one process, without sockets or encryption, for tests and embedding.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;

use super::{
    EventSink, Forward, Held, LocalFacts, NetworkEvent, PeerAddress, PeerFacts, RaftNetwork, SendOutcome, Unsent,
};
use crate::concurrency::lock;
use crate::config::limits;
use crate::core::{Class, Message, Versions};
use crate::entry::EntryBatch;
use crate::types::{LogId, NodeId, ReplicaId};

const CLASSES: [Class; 3] = [Class::Control, Class::Data, Class::Bulk];

/// Connects the nodes of one process. Cheap to clone.
#[derive(Clone, Default)]
pub struct InProcessHub(Arc<Mutex<Hub>>);

#[derive(Default)]
struct Hub {
    ports: BTreeMap<NodeId, Port>,
    isolated: BTreeSet<NodeId>,
    /// The side of each node that is partitioned from the rest.
    sides: BTreeMap<NodeId, u64>,
    next_epoch: u64,
}

struct Port {
    replica: ReplicaId,
    facts: LocalFacts,
    sink: EventSink,
    dials: BTreeSet<NodeId>,
    /// The epochs of dialled streams, by peer.
    up: BTreeMap<NodeId, u64>,
}

impl InProcessHub {
    fn hub(&self) -> MutexGuard<'_, Hub> {
        lock(&self.0)
    }

    /// Connects a node.
    pub fn attach(&self, replica: ReplicaId, facts: LocalFacts, sink: EventSink) -> InProcessNetwork {
        let port = Port { replica, facts, sink, dials: BTreeSet::new(), up: BTreeMap::new() };
        let mut hub = self.hub();
        hub.hang_up(replica.node);
        hub.ports.insert(replica.node, port);
        hub.connect();
        InProcessNetwork { hub: self.clone(), me: replica }
    }

    /// Partitions a node from all others, or reconnects it.
    pub fn isolate(&self, node: NodeId, isolated: bool) {
        let mut hub = self.hub();
        if isolated {
            hub.isolated.insert(node);
            hub.hang_up(node);
        } else {
            hub.isolated.remove(&node);
            hub.connect();
        }
    }

    /// Partitions these nodes from all others until [`heal`](Self::heal).
    pub fn partition(&self, side: &[NodeId]) {
        let hub = &mut *self.hub();
        let number = hub.sides.values().max().map_or(0, |last| last + 1);
        hub.sides.extend(side.iter().map(|node| (*node, number)));
        for (node, port) in &mut hub.ports {
            port.hang_up(|peer| hub.sides.get(node) != hub.sides.get(&peer));
        }
        hub.connect();
    }

    /// Ends what [`partition`](Self::partition) began.
    pub fn heal(&self) {
        let mut hub = self.hub();
        hub.sides.clear();
        hub.connect();
    }

    /// Whether no partition separates two nodes.
    pub fn reaches(&self, from: NodeId, to: NodeId) -> bool {
        self.hub().reaches(from, to)
    }

    /// The nodes without a configuration that are connected to `node`.
    pub(crate) fn blank_nodes(&self, node: NodeId) -> Vec<(ReplicaId, LocalFacts)> {
        let hub = self.hub();
        let connected = |port: &&Port| port.facts.blank && port.up.contains_key(&node);
        hub.ports.values().filter(connected).map(|port| (port.replica, port.facts.clone())).collect()
    }
}

impl Hub {
    fn reaches(&self, from: NodeId, to: NodeId) -> bool {
        !self.isolated.contains(&from) && !self.isolated.contains(&to) && self.sides.get(&from) == self.sides.get(&to)
    }

    /// Opens every stream that a node dials and can reach.
    fn connect(&mut self) {
        let mut wanted = Vec::new();
        for (node, port) in &self.ports {
            let reachable = |peer: &&NodeId| {
                self.reaches(*node, **peer) && self.ports.contains_key(peer) && !port.up.contains_key(peer)
            };
            wanted.extend(port.dials.iter().filter(reachable).map(|peer| (*node, *peer)));
        }

        for (from, to) in wanted {
            self.next_epoch += 1;
            let epoch = self.next_epoch;
            let answer = &self.ports[&to];
            let peer = answer.replica;
            let facts = answer.facts.clone();
            let Some(port) = self.ports.get_mut(&from) else {
                continue;
            };

            port.up.insert(to, epoch);
            for class in CLASSES {
                let facts = PeerFacts { facts: facts.clone(), remote: None };
                (port.sink)(&mut vec![NetworkEvent::Up { peer, class, epoch, facts }]);
            }
        }
    }

    /// Ends every stream from and to a node.
    fn hang_up(&mut self, gone: NodeId) {
        for (node, port) in &mut self.ports {
            port.hang_up(|peer| *node == gone || peer == gone);
        }
    }
}

impl Port {
    /// Ends the streams that this node dialled to those peers.
    fn hang_up(&mut self, ends: impl Fn(NodeId) -> bool) {
        let sink = &self.sink;
        self.up.retain(|peer, epoch| {
            let ends = ends(*peer);
            for class in CLASSES.into_iter().filter(|_| ends) {
                let reason = "hung up".to_owned();
                sink(&mut vec![NetworkEvent::Down { node: *peer, class, epoch: *epoch, reason }]);
            }
            !ends
        });
    }
}

/// One node's connection to an [`InProcessHub`].
pub struct InProcessNetwork {
    hub: InProcessHub,
    me: ReplicaId,
}

impl RaftNetwork for InProcessNetwork {
    fn send(&mut self, to: NodeId, message: &Message, body: &[Bytes]) -> SendOutcome {
        let hub = self.hub.hub();
        // A reply uses the stream that the peer dialled.
        let (dialler, peer) = if message.is_reply() { (to, self.me.node) } else { (self.me.node, to) };
        let stream = hub.ports.get(&dialler).and_then(|port| port.up.get(&peer));
        let (Some(_), Some(target)) = (stream, hub.ports.get(&to)) else {
            return SendOutcome::Down;
        };
        let Some(entries) = batch(message, body, &target.facts) else {
            return SendOutcome::Down;
        };

        let chunk = match message {
            Message::SnapshotChunk(_) => body.to_vec(),
            _ => Vec::new(),
        };
        let held = Held::default();
        let from = self.me;
        let message = *message;
        (target.sink)(&mut vec![NetworkEvent::Message { from, message, entries, chunk, held }]);
        SendOutcome::Sent
    }

    fn set_peers(&mut self, peers: &[PeerAddress]) {
        let mut hub = self.hub.hub();
        if let Some(port) = hub.ports.get_mut(&self.me.node) {
            let dials: BTreeSet<_> = peers.iter().map(|peer| peer.node).collect();
            port.hang_up(|peer| !dials.contains(&peer));
            port.dials = dials;
        }
        hub.connect();
    }

    fn set_local(&mut self, facts: &LocalFacts) {
        if let Some(port) = self.hub.hub().ports.get_mut(&self.me.node) {
            port.facts = facts.clone();
        }
    }

    fn blank_nodes(&self) -> Vec<(ReplicaId, LocalFacts)> {
        self.hub.blank_nodes(self.me.node)
    }

    // Bulk streams always exist here.
    fn want_bulk(&mut self, _: NodeId, _: bool) {}

    fn reopen(&mut self, to: NodeId) {
        let mut hub = self.hub.hub();
        let ended = hub.ports.get_mut(&self.me.node).and_then(|port| port.up.remove(&to));
        if ended.is_some() {
            hub.connect();
        }
    }

    // The answer returns through the callback, even from a node that is isolated by then.
    fn forward(&mut self, to: NodeId, forward: Forward) {
        let hub = self.hub.hub();
        let mine = hub.ports.get(&self.me.node);
        let up = mine.is_some_and(|port| port.up.contains_key(&to));
        let Some(target) = hub.ports.get(&to).filter(|_| up) else {
            drop(hub);
            return forward.reply.answer(Err(Unsent));
        };
        let from = self.me;
        let sink = Arc::clone(&target.sink);
        drop(hub);
        sink(&mut vec![NetworkEvent::Forward { from, forward }]);
    }
}

impl Drop for InProcessNetwork {
    fn drop(&mut self) {
        let mut hub = self.hub.hub();
        let mine = hub.ports.get(&self.me.node).is_some_and(|port| port.replica == self.me);
        if mine {
            hub.hang_up(self.me.node);
            hub.ports.remove(&self.me.node);
        }
    }
}

/// Verifies the entries as a receiving transport would.
fn batch(message: &Message, body: &[Bytes], receiver: &LocalFacts) -> Option<EntryBatch> {
    let (prev, count) = match message {
        Message::Append(append) => (append.prev, append.count),
        Message::Found(_) => (LogId::default(), 1),
        _ => return Some(EntryBatch::default()),
    };
    if count > limits::MAX_FRAME_ENTRIES {
        return None;
    }
    let limit = if Versions::unpack(receiver.knows_level).has_large_commands() {
        limits::MAX_LARGE_ENTRY
    } else {
        limits::MAX_ENTRY
    };
    EntryBatch::verify(body.to_vec(), prev, count, limit).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Incarnation;

    #[test]
    fn a_peer_that_is_dialled_no_more_is_hung_up_on() {
        let hub = InProcessHub::default();
        let events = Arc::new(Mutex::new(Vec::new()));
        let plug = |node: NodeId| {
            let replica = ReplicaId::new(node, Incarnation([node as u8; 16]));
            let events = Arc::clone(&events);
            let sink: EventSink = Arc::new(move |new| {
                let mut events = events.lock().expect("no test panics with it");
                events.extend(new.drain(..).map(|event| match event {
                    NetworkEvent::Up { peer, .. } => (node, "up", peer.node),
                    NetworkEvent::Down { node: peer, .. } => (node, "down", peer),
                    other => panic!("{other:?}"),
                }));
            });
            hub.attach(replica, LocalFacts::default(), sink)
        };

        let mut nodes = [1, 2, 3].map(plug);
        let peer = |node| PeerAddress { node, incarnation: None, address: String::new() };
        nodes[0].set_peers(&[peer(2), peer(3)]);
        nodes[0].set_peers(&[peer(3)]);

        let mut events = events.lock().expect("no test panics with it").clone();
        events.dedup();
        assert_eq!(events, [(1, "up", 2), (1, "up", 3), (1, "down", 2)]);
    }

    #[test]
    fn every_stream_has_a_new_epoch_and_the_current_facts_of_its_peer() {
        let (hub, (sender, events)) = (InProcessHub::default(), std::sync::mpsc::channel());
        let sink: EventSink = Arc::new(move |new| new.drain(..).for_each(|event| drop(sender.send(event))));
        let seen = || -> Vec<_> {
            let told = events.try_iter().map(|event| match event {
                NetworkEvent::Up { epoch, facts, .. } => (epoch, Some(facts.facts.blank)),
                NetworkEvent::Down { epoch, .. } => (epoch, None),
                other => panic!("{other:?}"),
            });
            told.step_by(CLASSES.len()).collect()
        };
        let facts = |blank| LocalFacts { blank, ..LocalFacts::default() };
        let plug = |node, life, blank| {
            let replica = ReplicaId::new(node, Incarnation([life; 16]));
            hub.attach(replica, facts(blank), Arc::clone(&sink))
        };
        let peer = |node| PeerAddress { node, incarnation: None, address: String::new() };

        let mut one = plug(1, 1, false);
        one.set_peers(&[peer(2)]);
        let mut two = plug(2, 1, false);
        assert_eq!(seen(), [(1, Some(false))]);

        two.set_local(&facts(true));
        one.reopen(2);
        assert_eq!(seen(), [(2, Some(true))]);

        let mut again = plug(2, 2, true);
        drop(two);
        assert_eq!(seen(), [(2, None), (3, Some(true))]);
        assert_eq!(one.blank_nodes(), [], "it has not dialled");
        again.set_peers(&[peer(1)]);
        assert_eq!(one.blank_nodes(), [(again.me, facts(true))]);

        drop(again);
        one.set_peers(&[peer(2)]);
        assert_eq!(seen(), [(4, Some(false)), (3, None), (4, None)]);
    }
}
