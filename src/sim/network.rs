//! The simulated network: streams with epochs between nodes. Each link has its own rates of faults.

mod forwarding;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;

use super::faults::{FaultCounts, FaultKind};
use super::plan::LinkRates;
use crate::concurrency::lock;
use crate::core::{Class, Message};
use crate::network::{Forward, Held, LocalFacts, NetworkEvent, PeerAddress, PeerFacts, RaftNetwork, SendOutcome};
use crate::types::random::Random;
use crate::types::{Micros, NodeId, ReplicaId};
use crate::wire::{FrameLimits, Received, carry};
pub(crate) use forwarding::ForwardEvent;
use forwarding::Forwarding;

const CLASSES: [Class; 3] = [Class::Control, Class::Data, Class::Bulk];
/// Messages kept for replays.
const ARCHIVE: usize = 2_000;

/// The additional delay of a slow stream.
const SLOW_DELAY: Range<Micros> = 20_000..250_000;

/// A stream: the dialler, the peer, and the class.
pub(crate) type StreamKey = (NodeId, NodeId, Class);

/// An event on its way to a node.
#[derive(Debug)]
pub(crate) struct Packet {
    pub(crate) to: NodeId,
    /// The life of the receiving process.
    pub(crate) life: u64,
    /// The packet's stream and epoch. The packet is lost when they end.
    stream: Option<(StreamKey, u64)>,
    pub(crate) event: NetworkEvent,
}

/// A running process on the network.
#[derive(Debug)]
struct Port {
    replica: ReplicaId,
    life: u64,
    facts: LocalFacts,
    /// The peers that the driver last set.
    peers: Vec<PeerAddress>,
    dials: BTreeSet<NodeId>,
    /// Peers that need a bulk stream.
    bulk: BTreeSet<NodeId>,
}

#[derive(Debug)]
struct Stream {
    epoch: u64,
    dialler: u64,
    peer: u64,
    /// Arrival of the last message in each direction: streams keep their order.
    arrives: [Micros; 2],
}

/// A message that was sent before, with its sender and receiver.
struct Archived {
    from: ReplicaId,
    to: ReplicaId,
    received: Received,
}

struct Link {
    random: Random,
    /// Multiplies the rates of faults: links differ.
    factor: u64,
    /// When the cut of each class ends.
    cut_until: [Micros; CLASSES.len()],
    slow_until: [Micros; CLASSES.len()],
    clogged_until: Micros,
}

struct Links {
    seed: u64,
    now: Micros,
    rates: LinkRates,
    ports: BTreeMap<NodeId, Port>,
    streams: BTreeMap<StreamKey, Stream>,
    links: BTreeMap<(NodeId, NodeId), Link>,
    forwarding: Forwarding,
    next_epoch: u64,
    archive: VecDeque<Archived>,
    out: Vec<(Micros, Packet)>,
    sent: Vec<(NodeId, Message)>,
    faults: FaultCounts,
    broken: Option<String>,
}

/// The whole network. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Network(Arc<Mutex<Links>>);

impl Network {
    pub(crate) fn new(seed: u64, rates: LinkRates) -> Self {
        Self(Arc::new(Mutex::new(Links {
            seed,
            now: 0,
            rates,
            ports: BTreeMap::new(),
            streams: BTreeMap::new(),
            links: BTreeMap::new(),
            forwarding: Forwarding::new(seed),
            next_epoch: 0,
            archive: VecDeque::new(),
            out: Vec::new(),
            sent: Vec::new(),
            faults: FaultCounts::default(),
            broken: None,
        })))
    }

    fn state(&self) -> MutexGuard<'_, Links> {
        lock(&self.0)
    }

    pub(crate) fn set_now(&self, now: Micros) {
        self.state().now = now;
    }

    pub(crate) fn set_rates(&self, rates: LinkRates) {
        let mut state = self.state();
        state.rates = rates;
        for link in state.links.values_mut() {
            (link.cut_until, link.slow_until) = Default::default();
            link.clogged_until = 0;
        }
    }

    /// Connects a new process.
    pub(crate) fn attach(&self, replica: ReplicaId, life: u64, facts: LocalFacts) -> Endpoint {
        let port = Port { replica, life, facts, peers: Vec::new(), dials: BTreeSet::new(), bulk: BTreeSet::new() };
        self.state().ports.insert(replica.node, port);
        Endpoint { network: self.clone(), me: replica }
    }

    /// Removes a process. Its peers notice at the next `dial`.
    pub(crate) fn detach(&self, node: NodeId) {
        let state = &mut *self.state();
        state.ports.remove(&node);
        state.forwarding.disconnect(state.now, &[node]);
    }

    /// Packets sent since the last call, with their times of arrival.
    pub(crate) fn take_packets(&self) -> Vec<(Micros, Packet)> {
        std::mem::take(&mut self.state().out)
    }

    /// Messages sent since the last call, lost or not.
    pub(crate) fn take_sent(&self) -> Result<Vec<(NodeId, Message)>, String> {
        let mut state = self.state();
        match state.broken.take() {
            Some(broken) => Err(broken),
            None => Ok(std::mem::take(&mut state.sent)),
        }
    }

    pub(crate) fn faults(&self) -> FaultCounts {
        self.state().faults.clone()
    }

    /// What a node's driver last set: the peers to dial, and the facts for hellos.
    pub(crate) fn settings_of<R>(
        &self,
        node: NodeId,
        look: impl FnOnce(&[PeerAddress], &LocalFacts) -> R,
    ) -> Option<R> {
        let state = self.state();
        let port = state.ports.get(&node)?;
        Some(look(&port.peers, &port.facts))
    }

    /// Whether the stream of a packet still exists, or the packet arrives all the same.
    pub(crate) fn is_deliverable(&self, packet: &Packet) -> bool {
        let mut state = self.state();
        let Some((key, epoch)) = packet.stream else {
            return true;
        };
        if state.streams.get(&key).is_some_and(|stream| stream.epoch == epoch) {
            return true;
        }
        let message = matches!(packet.event, NetworkEvent::Message { .. });
        let rate = state.rates.stale_epoch;
        let stale = message && state.link(key.0, key.1).happens(rate);
        if stale {
            state.faults.count(FaultKind::StaleEpoch);
        }
        stale
    }

    /// Drops everything from one node to the other until then.
    pub(crate) fn cut(&self, from: NodeId, to: NodeId, until: Micros) {
        for class in CLASSES {
            self.cut_class(from, to, class, until);
        }
    }

    /// Drops the messages of one class of streams.
    pub(crate) fn cut_class(&self, from: NodeId, to: NodeId, class: Class, until: Micros) {
        let mut state = self.state();
        let cut = &mut state.link(from, to).cut_until[class as usize];
        *cut = (*cut).max(until);
    }

    /// Delays the messages of one class of streams.
    pub(crate) fn slow_class(&self, from: NodeId, to: NodeId, class: Class, until: Micros) {
        let mut state = self.state();
        let slow = &mut state.link(from, to).slow_until[class as usize];
        *slow = (*slow).max(until);
    }

    /// Holds back everything from one node to the other, and delivers it then.
    pub(crate) fn clog(&self, from: NodeId, to: NodeId, until: Micros) {
        let mut state = self.state();
        let link = state.link(from, to);
        link.clogged_until = link.clogged_until.max(until);
    }

    /// Closes a stream, and the connections on which the two nodes forward. They are dialled again.
    pub(crate) fn reset(&self, dialler: NodeId, peer: NodeId, class: Class) {
        let state = &mut *self.state();
        state.close((dialler, peer, class));
        state.forwarding.disconnect(state.now, &[dialler, peer]);
    }

    /// Opens all missing streams that can be opened, and closes those of dead processes.
    pub(crate) fn dial(&self) {
        let mut state = self.state();
        state.close_dead_streams();
        let mut wanted = Vec::new();
        for (node, port) in &state.ports {
            let targets = port.dials.iter().filter(|peer| state.ports.contains_key(peer));
            for peer in targets {
                let wants = |class: &Class| *class != Class::Bulk || port.bulk.contains(peer);
                let classes = CLASSES.into_iter().filter(wants);
                wanted.extend(classes.map(|class| (*node, *peer, class)));
            }
        }
        wanted.retain(|key| !state.streams.contains_key(key) && !state.is_cut(*key));
        wanted.into_iter().for_each(|key| state.open(key));
    }
}

impl Port {
    /// Like the real transport: each side must know the other's feature level.
    fn accepts(&self, peer: &Self) -> bool {
        let knows = |one: &Self, other: &Self| one.facts.knows_level >= other.facts.needs_level;
        knows(self, peer) && knows(peer, self)
    }
}

impl Link {
    fn happens(&mut self, per_mille: u64) -> bool {
        self.random.chance(per_mille * self.factor)
    }
}

impl Links {
    fn link(&mut self, from: NodeId, to: NodeId) -> &mut Link {
        let seed = self.seed;
        self.links.entry((from, to)).or_insert_with(|| {
            let mut random = Random::named(seed, "link", from << 32 | to);
            Link {
                factor: random.pick(&[0, 1, 1, 3]).unwrap_or(1),
                random,
                cut_until: Default::default(),
                slow_until: Default::default(),
                clogged_until: 0,
            }
        })
    }

    fn frame_limits(&self, node: NodeId) -> FrameLimits {
        FrameLimits::at_level(self.ports.get(&node).map_or(0, |port| port.facts.knows_level))
    }

    /// Delivers an event to a process, unless the stream that carries it ends before.
    fn deliver(
        &mut self,
        at: Micros,
        (to, life): (NodeId, u64),
        stream: Option<(StreamKey, u64)>,
        event: NetworkEvent,
    ) {
        let packet = Packet { to, life, stream, event };
        self.out.push((at, packet));
    }

    /// Whether a handshake fails: it needs both directions.
    fn is_cut(&self, (one, other, class): StreamKey) -> bool {
        let cut = |pair| {
            let link = self.links.get(&pair);
            link.is_some_and(|link| link.cut_until[class as usize].max(link.clogged_until) > self.now)
        };
        cut((one, other)) || cut((other, one))
    }

    fn open(&mut self, key: StreamKey) {
        let (dialler, peer, class) = key;
        let (Some(from), Some(to)) = (self.ports.get(&dialler), self.ports.get(&peer)) else {
            return;
        };
        if !from.accepts(to) {
            return;
        }

        self.next_epoch += 1;
        let epoch = self.next_epoch;
        let life = from.life;
        let replica = to.replica;
        let facts = PeerFacts { facts: to.facts.clone(), remote: None };

        let latency = self.rates.latency.clone();
        let now = self.now;
        let at = now + 1 + self.link(dialler, peer).random.within(&latency);
        let peer_life = self.ports.get(&peer).map_or(0, |port| port.life);

        let stream = Stream { epoch, dialler: life, peer: peer_life, arrives: [at, at] };
        self.streams.insert(key, stream);
        let event = NetworkEvent::Up { peer: replica, class, epoch, facts };
        self.deliver(at, (dialler, life), Some((key, epoch)), event);
    }

    /// Closes the streams of dead processes, and after a while those over links that are cut.
    fn close_dead_streams(&mut self) {
        let keys: Vec<_> = self.streams.keys().copied().collect();
        for key in keys {
            let alive = |node: NodeId, life: u64| self.ports.get(&node).is_some_and(|port| port.life == life);
            let stream = self.streams.get(&key);
            let dead = stream.is_some_and(|stream| !alive(key.0, stream.dialler) || !alive(key.1, stream.peer));
            let idle = self.is_cut(key) && self.link(key.0, key.1).random.chance(100);
            if dead || idle {
                self.close(key);
            }
        }
    }

    fn close(&mut self, key: StreamKey) {
        let Some(stream) = self.streams.remove(&key) else {
            return;
        };
        let (to, node, class) = key;
        let event = NetworkEvent::Down { node, class, epoch: stream.epoch, reason: "simulated".to_owned() };
        self.deliver(self.now, (to, stream.dialler), None, event);
    }

    /// Sends over an open stream.
    fn carry(&mut self, key: StreamKey, from: ReplicaId, to: NodeId, received: &Received) {
        let now = self.now;
        let rates = self.rates.clone();
        self.archive(from, to, received);

        let link = self.link(from.node, to);
        let class = key.2 as usize;
        let cut = link.cut_until[class] > now;
        let clogged = link.clogged_until;
        let slow = link.slow_until[class] > now;
        let lost = link.happens(rates.drop);
        let long = link.happens(rates.delay);
        let twice = link.happens(rates.duplicate);
        let unordered = link.happens(rates.reorder);

        let random = &mut link.random;
        let mut at = now + 1 + random.within(&rates.latency);
        at += if long { random.below(300_000) } else { 0 };
        at += if slow { random.within(&SLOW_DELAY) } else { 0 };
        let again = at + random.below(50_000);

        for (fault, happened) in [
            (FaultKind::Drop, lost),
            (FaultKind::Delay, long),
            (FaultKind::Duplicate, twice),
            (FaultKind::Reorder, unordered),
        ] {
            if happened {
                self.faults.count(fault);
            }
        }

        if lost || cut {
            return;
        }
        at = at.max(clogged);

        let Some(stream) = self.streams.get_mut(&key) else {
            return;
        };
        if let Some(arrives) = stream.arrives.get_mut(usize::from(key.0 != from.node))
            && !unordered
        {
            at = at.max(*arrives);
            *arrives = at;
        }

        let epoch = stream.epoch;
        let life = if key.0 == to { stream.dialler } else { stream.peer };
        for at in std::iter::once(at).chain(twice.then_some(again)) {
            let event = message_event(from, received);
            self.deliver(at, (to, life), Some((key, epoch)), event);
        }
    }

    /// Keeps the message, and sometimes replays an old one to the same replica. No connection would
    /// deliver it, but the core must not depend on that.
    fn archive(&mut self, from: ReplicaId, to: NodeId, received: &Received) {
        let Some(replica) = self.ports.get(&to).map(|port| port.replica) else {
            return;
        };
        if self.rates.replay == 0 {
            return;
        }

        if self.archive.len() == ARCHIVE {
            self.archive.pop_front();
        }
        self.archive.push_back(Archived { from, to: replica, received: received.clone() });

        let rate = self.rates.replay;
        let many = self.archive.len() as u64;
        let link = self.link(from.node, to);
        if !link.happens(rate) {
            return;
        }

        let nth = link.random.below(many);
        let wait = link.random.below(50_000);
        let Some(old) = self.archive.get(nth as usize) else {
            return;
        };
        let port = self.ports.get(&old.to.node);
        let Some(port) = port.filter(|port| port.replica == old.to) else {
            return;
        };

        let to = old.to.node;
        let event = message_event(old.from, &old.received);
        self.deliver(self.now + 1 + wait, (to, port.life), None, event);
        self.faults.count(FaultKind::Replay);
    }

    /// Whether the queue to a peer is reported as full; `Writable` follows.
    fn refuses(&mut self, key: StreamKey, epoch: u64) -> bool {
        let rate = self.rates.full;
        let link = self.link(key.0, key.1);
        if !link.happens(rate) {
            return false;
        }
        let wait = 1 + link.random.below(30_000);
        let node = key.1;
        let event = NetworkEvent::Writable { node, epoch };
        let life = self.ports.get(&key.0).map_or(0, |port| port.life);
        self.deliver(self.now + wait, (key.0, life), None, event);
        self.faults.count(FaultKind::Full);
        true
    }
}

fn message_event(from: ReplicaId, received: &Received) -> NetworkEvent {
    NetworkEvent::Message {
        from,
        message: received.message,
        entries: received.entries.clone(),
        chunk: received.chunk.clone(),
        held: Held::default(),
    }
}

/// The network as one process sees it.
pub(crate) struct Endpoint {
    network: Network,
    me: ReplicaId,
}

impl RaftNetwork for Endpoint {
    fn send(&mut self, to: NodeId, message: &Message, body: &[Bytes]) -> SendOutcome {
        let mut state = self.network.state();
        state.sent.push((to, *message));

        let class = message.class();
        let request = !message.is_reply();
        let key = if request { (self.me.node, to, class) } else { (to, self.me.node, class) };
        let Some(epoch) = state.streams.get(&key).map(|stream| stream.epoch) else {
            return SendOutcome::Down;
        };
        let of_epoch = match message {
            Message::Append(append) => append.epoch == epoch,
            Message::Heartbeat(heartbeat) => heartbeat.epoch == epoch,
            _ => true,
        };
        if !of_epoch {
            return SendOutcome::Down;
        }
        if request && class == Class::Data && state.refuses(key, epoch) {
            return SendOutcome::Full;
        }

        let own = state.frame_limits(self.me.node);
        let theirs = state.frame_limits(to);
        match through_the_codec(message, body, own) {
            // A node without large commands closes a stream that brings one.
            Ok(_) if theirs != own && carry(message, body, theirs).is_err() => {
                state.close(key);
                SendOutcome::Sent
            }
            Ok(received) => {
                state.carry(key, self.me, to, &received);
                SendOutcome::Sent
            }
            Err(error) => {
                state.broken = Some(format!("{} sent a bad frame: {error}", self.me));
                SendOutcome::Down
            }
        }
    }

    fn set_peers(&mut self, peers: &[PeerAddress]) {
        let mut state = self.network.state();
        let dials: BTreeSet<_> = peers.iter().map(|peer| peer.node).collect();
        let me = self.me.node;
        let streams = state.streams.keys().copied();
        let unwanted: Vec<_> = streams.filter(|(dialler, peer, _)| *dialler == me && !dials.contains(peer)).collect();
        unwanted.into_iter().for_each(|key| state.close(key));
        if let Some(port) = state.ports.get_mut(&me) {
            port.dials = dials;
            port.peers = peers.to_vec();
        }
    }

    fn set_local(&mut self, facts: &LocalFacts) {
        if let Some(port) = self.network.state().ports.get_mut(&self.me.node) {
            port.facts = facts.clone();
        }
    }

    fn want_bulk(&mut self, to: NodeId, wanted: bool) {
        let me = self.me.node;
        let mut state = self.network.state();
        let Some(port) = state.ports.get_mut(&me) else {
            return;
        };
        if wanted {
            port.bulk.insert(to);
        } else if port.bulk.remove(&to) {
            state.close((me, to, Class::Bulk));
        }
    }

    // Queries use `forward`, whose default reports them as unsent.
    fn forward_all(&mut self, to: NodeId, forwards: Vec<Forward>) {
        self.network.state().forward(self.me, to, forwards);
    }

    fn reopen(&mut self, to: NodeId) {
        let key = (self.me.node, to, Class::Data);
        let mut state = self.network.state();
        if state.streams.remove(&key).is_some() {
            state.open(key);
        }
    }
}

/// Encodes a message and decodes it again, as two transports do.
fn through_the_codec(message: &Message, body: &[Bytes], limits: FrameLimits) -> Result<Received, String> {
    let received = carry(message, body, limits).map_err(|error| format!("{message:?}: {error}"))?;
    if received.message == *message {
        Ok(received)
    } else {
        Err(format!("{message:?} arrived as {:?}", received.message))
    }
}
