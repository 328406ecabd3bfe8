//! Real cores under a driver that keeps the contract, in virtual time.

use std::collections::{BTreeMap, VecDeque};

use super::cores_harness::ENTRY_BYTES;
use super::disk::{Disk, Envelope, Image, mix};
use super::driver::send_deferred;
use super::net::{Faults, Net};
use super::observer::Observer;
use crate::core::{BootstrapMembers, Class, Input, PeerHello, RaftCore, Settings};
use crate::core::{ChangeError, TransferError};
use crate::types::random::Random;
use crate::types::{Incarnation, LogIndex, Micros, NodeId, ReplicaId, WriteId};

pub(crate) const MS: Micros = 1_000;
pub(crate) const T_MIN: Micros = 150 * MS;
pub(crate) const T_MAX: Micros = 300 * MS;
pub(crate) const HEARTBEAT: Micros = 50 * MS;
/// All clocks here run at the same rate.
pub(crate) const LEASE_DRIFT_PPM: u32 = 1_000;

/// One node: a core, its log and what its driver keeps.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) id: ReplicaId,
    /// `None` while it is down.
    pub(crate) core: Option<RaftCore>,
    pub(crate) disk: Disk,
    pub(crate) life: u64,
    pub(crate) frozen_until: Micros,
    /// Added to every write.
    pub(crate) disk_lag: Micros,
    pub(crate) advice: Vec<String>,
    /// Reads that were answered: attempt and index.
    pub(crate) reads: Vec<(u64, LogIndex)>,
    /// Why members were not changed.
    pub(crate) changes_refused: Vec<ChangeError>,
    /// Why leadership transfers failed.
    pub(crate) transfers_failed: Vec<TransferError>,
}

/// An event. With a `life` it only happens in that life of the process.
#[derive(Clone, Debug)]
pub(crate) enum What {
    Deliver(Envelope),
    Durable(NodeId, u64, WriteId),
    Connect(NodeId, NodeId, Class),
    Up(NodeId, u64, ReplicaId, Class, u64, PeerHello),
    Down(NodeId, u64, NodeId, Class, u64),
    Writable(NodeId, u64, NodeId, u64),
    Settle(NodeId, u64),
    Restored(u64, Envelope),
}

/// N cores, their logs, links and time.
pub(crate) struct Cores {
    pub(crate) now: Micros,
    pub(crate) rng: Random,
    pub(crate) seed: u64,
    pub(crate) nodes: Vec<Node>,
    pub(crate) net: Net,
    pub(crate) observer: Observer,
    pub(crate) faults: Faults,
    /// Folds what happened, to compare runs.
    pub(crate) trace: u64,
    pub(crate) events: u64,
    pub(crate) installs: u64,
    /// Whether a node has to import each snapshot that it installs, as one with a store on disk does.
    pub(crate) has_stores: bool,
    /// Messages that were sent, the newest ones, for replays.
    pub(crate) archive: VecDeque<Envelope>,
    queue: BTreeMap<(Micros, u64), What>,
    next_event: u64,
    pub(crate) next_payload: u64,
    pub(crate) verbose: bool,
    /// Whether every step is audited, which doubles the time of a run.
    pub(crate) audited: bool,
}

pub(crate) fn incarnation(node: NodeId, number: u64) -> Incarnation {
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&node.to_le_bytes());
    bytes[8..].copy_from_slice(&number.to_le_bytes());
    Incarnation(bytes)
}

pub(crate) fn settings(seed: u64) -> Settings {
    Settings {
        election_timeout_min: T_MIN,
        election_timeout_max: T_MAX,
        heartbeat_interval: HEARTBEAT,
        max_inflight_bytes: 10 * ENTRY_BYTES,
        max_inflight_appends: 4,
        max_append_bytes: 4 * ENTRY_BYTES,
        lease_drift_ppm: Some(LEASE_DRIFT_PPM),
        seed,
        ..Settings::default()
    }
}

// ---- set-up and faults ----
impl Cores {
    /// Nodes 1..=images.len() with these logs, started and about to connect.
    pub(crate) fn with_images(seed: u64, images: Vec<Image>) -> Self {
        let mut cores = Self::holding(seed, images);
        for node in cores.ids() {
            cores.register(node);
            cores.start(node);
        }
        cores
    }

    fn holding(seed: u64, images: Vec<Image>) -> Self {
        let nodes = images.into_iter().zip(1..).map(|(image, node)| Node {
            id: ReplicaId::new(node, incarnation(node, 1)),
            core: None,
            disk: Disk::holding(image),
            life: 0,
            frozen_until: 0,
            disk_lag: 0,
            advice: Vec::new(),
            reads: Vec::new(),
            changes_refused: Vec::new(),
            transfers_failed: Vec::new(),
        });

        Self {
            now: 0,
            rng: Random::new(mix(seed, 1)),
            seed,
            nodes: nodes.collect(),
            net: Net::default(),
            observer: Observer::default(),
            faults: Faults::NONE,
            trace: 0,
            events: 0,
            installs: 0,
            has_stores: false,
            archive: VecDeque::new(),
            queue: BTreeMap::new(),
            next_event: 0,
            next_payload: 1,
            audited: seed.is_multiple_of(16),
            verbose: std::env::var_os("CONVEYOR_SIM_TRACE").is_some(),
        }
    }

    /// As many blank nodes, which will found a cluster.
    pub(crate) fn blank(seed: u64, count: usize) -> Self {
        Self::with_images(seed, vec![Image::default(); count])
    }

    /// The same, none of them started.
    pub(crate) fn dormant(seed: u64, count: usize) -> Self {
        Self::holding(seed, vec![Image::default(); count])
    }

    /// Registers the entries that a log held before the run.
    fn register(&mut self, node: NodeId) {
        let state = &self.nodes[node as usize - 1];
        for (item, index) in state.disk.live.items.iter().zip(1..) {
            self.observer.appended(state.id, index, *item);
        }
    }

    pub(crate) fn node(&self, node: NodeId) -> &Node {
        &self.nodes[node as usize - 1]
    }

    pub(crate) fn node_mut(&mut self, node: NodeId) -> &mut Node {
        &mut self.nodes[node as usize - 1]
    }

    pub(crate) fn core(&self, node: NodeId) -> &RaftCore {
        self.node(node).core.as_ref().expect("the node is up")
    }

    pub(crate) fn ids(&self) -> std::ops::RangeInclusive<NodeId> {
        1..=self.nodes.len() as NodeId
    }

    pub(crate) fn is_up(&self, node: NodeId) -> bool {
        self.node(node).core.is_some()
    }

    pub(crate) fn chance(&mut self, of_1000: u64) -> bool {
        of_1000 > 0 && self.rng.between(0, 1000) < of_1000
    }

    pub(crate) fn start(&mut self, node: NodeId) {
        let (now, seed) = (self.now, self.seed);
        let others: Vec<_> = self.ids().filter(|other| *other != node).collect();
        let state = self.node_mut(node);
        if state.core.is_some() {
            return;
        }

        state.life += 1;
        state.frozen_until = 0;
        let list =
            BootstrapMembers { single: others.is_empty(), others: others.clone(), ..BootstrapMembers::default() };
        let settings = settings(mix(mix(seed, node), state.life));
        let recovered = state.disk.live.recovered();
        state.core = Some(RaftCore::new(state.id, settings, recovered, list, now));

        for other in others {
            self.connect_soon(node, other);
        }
    }

    pub(crate) fn connect_soon(&mut self, a: NodeId, b: NodeId) {
        for class in [Class::Control, Class::Data] {
            let at = self.now + self.rng.between(0, 5 * MS);
            self.schedule(at, What::Connect(a, b, class));
        }
    }

    /// Power cut: of the writes under way a random number had made it.
    pub(crate) fn crash(&mut self, node: NodeId) {
        let pending = self.node(node).disk.pending() as u64;
        let kept = self.rng.between(0, pending + 1);
        let state = self.node_mut(node);
        state.core = None;
        state.disk.crash(kept as usize);
        let (id, image) = (state.id, state.disk.durable.clone());
        let checked = self.observer.became_durable(id, &image);
        self.insist(checked);
        for other in self.ids() {
            self.hang_up(node, other);
        }
    }

    /// Deletes the data directory: the node starts as another replica.
    pub(crate) fn wipe(&mut self, node: NodeId) {
        if self.is_up(node) {
            self.crash(node);
        }
        let (id, image) = (self.node(node).id, self.node(node).disk.durable.clone());
        self.observer.bury(id, &image);
        let state = self.node_mut(node);
        state.id.incarnation = incarnation(node, state.life + 2);
        state.disk = Disk::default();
    }

    /// Both connections of a pair end; each side learns it in its own time.
    pub(crate) fn hang_up(&mut self, a: NodeId, b: NodeId) {
        for class in [Class::Control, Class::Data] {
            let Some(epoch) = self.net.disconnect(a, b, class) else {
                continue;
            };
            for (node, other) in [(a, b), (b, a)] {
                let (at, life) = (self.now + self.rng.between(0, 20 * MS), self.node(node).life);
                self.schedule(at, What::Down(node, life, other, class, epoch));
            }
        }
    }

    /// Cuts both directions between the nodes of `side` and the rest.
    pub(crate) fn partition(&mut self, side: &[NodeId]) {
        for a in self.ids() {
            for b in self.ids() {
                if side.contains(&a) != side.contains(&b) {
                    self.net.cut(a, b);
                }
            }
        }
    }

    pub(crate) fn schedule(&mut self, at: Micros, what: What) {
        self.next_event += 1;
        self.queue.insert((at, self.next_event), what);
    }
}

// ---- time ----
impl Cores {
    /// The next thing that happens: queued, or a node's timer.
    pub(crate) fn next_at(&self) -> Micros {
        let queued = self.queue.first_key_value().map(|((at, _), _)| *at);
        let timer = self.next_timer().map(|(at, _)| at);
        [queued, timer].into_iter().flatten().min().unwrap_or(Micros::MAX).max(self.now)
    }

    fn next_timer(&self) -> Option<(Micros, NodeId)> {
        let due = |node: &Node| {
            let core = node.core.as_ref()?;
            Some((core.deadline().max(node.frozen_until), node.id.node))
        };
        self.nodes.iter().filter_map(due).min()
    }

    pub(crate) fn run_until(&mut self, end: Micros) {
        while self.next_at() <= end {
            self.happen();
        }
        self.now = self.now.max(end);
    }

    pub(crate) fn run_for(&mut self, time: Micros) {
        self.run_until(self.now + time);
    }

    /// Runs until `done`, at most for `time`. Whether it was.
    pub(crate) fn run_while(&mut self, time: Micros, done: impl Fn(&Self) -> bool) -> bool {
        let end = self.now + time;
        while !done(self) {
            if self.next_at() > end {
                self.now = end;
                return done(self);
            }
            self.happen();
        }
        true
    }

    fn happen(&mut self) {
        self.now = self.next_at();
        self.events += 1;
        let queued = self.queue.first_key_value().map(|(key, _)| *key);
        // What a frozen process finds first when it wakes, its timer or its messages.
        let before = self.seed % 2;
        match (queued, self.next_timer()) {
            (Some(key), timer) if timer.is_none_or(|(at, _)| key.0 < at + before) => {
                let what = self.queue.remove(&key).expect("just seen");
                self.occur(what);
            }
            (_, Some((_, node))) => self.tick(node),
            _ => {}
        }
    }

    fn tick(&mut self, node: NodeId) {
        self.feed(node, Input::Tick, None);
        self.settle(node);
        let deadline = self.core(node).deadline();
        assert!(deadline > self.now, "node {node}: the timer fires for ever at {deadline}");
    }

    fn occur(&mut self, what: What) {
        if self.verbose {
            eprintln!("{:>9} {what:?}", self.now);
        }

        match what {
            What::Deliver(envelope) => self.deliver(envelope),
            What::Durable(node, life, id) => self.durable(node, life, id),
            What::Connect(a, b, class) => self.connect(a, b, class),
            What::Up(node, life, peer, class, epoch, hello) => {
                if self.net.epoch(node, peer.node, class) == Some(epoch) {
                    let input = Input::PeerUp { peer, class, epoch, hello };
                    self.feed_life(node, life, input);
                }
            }
            What::Down(node, life, peer, class, epoch) => {
                let input = Input::PeerDown { node: peer, class, epoch };
                self.feed_life(node, life, input);
            }
            What::Writable(node, life, to, epoch) => {
                self.feed_life(node, life, Input::Writable { node: to, epoch });
            }
            What::Settle(node, life) if self.lives(node, life) => self.settle(node),
            What::Restored(life, offer) if self.lives(offer.to, life) => self.restored(&offer),
            What::Settle(..) | What::Restored(..) => {}
        }
    }

    fn lives(&self, node: NodeId, life: u64) -> bool {
        self.is_up(node) && self.node(node).life == life
    }

    /// Puts off what a frozen process does not see yet.
    fn thaws(&mut self, node: NodeId, what: impl FnOnce() -> What) -> bool {
        let until = self.node(node).frozen_until;
        if until > self.now {
            self.schedule(until, what());
        }
        until <= self.now
    }

    fn feed_life(&mut self, node: NodeId, life: u64, input: Input) {
        if self.lives(node, life) {
            self.feed(node, input, None);
            self.settle_or_burst(node);
        }
    }

    fn deliver(&mut self, envelope: Envelope) {
        let to = envelope.to;
        if !self.is_up(to) || !self.thaws(to, || What::Deliver(envelope.clone())) {
            return;
        }
        let input = Input::Message { from: envelope.from, message: envelope.message, entries: envelope.summary() };
        self.feed(to, input, Some(&envelope));
        self.settle_or_burst(to);
    }

    /// Sometimes more inputs come before the burst ends.
    pub(crate) fn settle_or_burst(&mut self, node: NodeId) {
        if self.chance(250) {
            let (at, life) = (self.now + self.rng.between(0, MS), self.node(node).life);
            self.schedule(at, What::Settle(node, life));
        } else {
            self.settle(node);
        }
    }

    fn durable(&mut self, node: NodeId, life: u64, id: WriteId) {
        if !self.lives(node, life) || !self.thaws(node, || What::Durable(node, life, id)) {
            return;
        }
        let state = self.node_mut(node);
        state.disk.complete(id);
        let who = state.id;
        let image = &self.nodes[node as usize - 1].disk.durable;
        let checked = self.observer.became_durable(who, image);
        self.insist(checked);
        self.feed(node, Input::Durable { id }, None);
        let sent = send_deferred(self, node, id);
        self.insist(sent);
        self.settle_or_burst(node);
    }

    fn connect(&mut self, a: NodeId, b: NodeId, class: Class) {
        let (Some(first), Some(second)) = (&self.node(a).core, &self.node(b).core) else {
            return;
        };

        let (left, right) = (first.genesis(), second.genesis());
        let other_cluster = left != right && !left.is_none() && !right.is_none();
        let ends = [(a, hello(second)), (b, hello(first))];
        if other_cluster {
            return;
        }

        let Some(epoch) = self.net.connect(a, b, class) else {
            return;
        };
        for (node, (peer, hello)) in ends {
            let (at, life) = (self.now + self.rng.between(0, 3 * MS), self.node(node).life);
            self.schedule(at, What::Up(node, life, peer, class, epoch, hello));
        }
    }
}

fn hello(core: &RaftCore) -> (ReplicaId, PeerHello) {
    let hello = PeerHello { blank: core.is_blank(), genesis: core.genesis(), ..PeerHello::default() };
    (core.me(), hello)
}

impl RaftCore {
    /// How far the leader counts a peer's log as equal to its own.
    pub(crate) fn match_of(&self, node: NodeId) -> LogIndex {
        self.peers.get(&node).map_or(0, |peer| peer.match_index)
    }
}
