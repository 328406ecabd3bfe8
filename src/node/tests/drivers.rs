//! Three drivers in one thread and in virtual time, over memory disks whose syncs happen when the
//! test says so.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak, mpsc};

use bytes::Bytes;
use tokio::sync::oneshot;

use super::link::Link;
use crate::core::{FEATURES, Message, RaftRole};
use crate::entry::EntryBatch;
use crate::error::ProposeError;
use crate::in_use::Resting;
use crate::network::{
    Forward, Held, InProcessHub, InProcessNetwork, LocalFacts, NetworkEvent, PeerAddress, RaftNetwork, SendOutcome,
};
use crate::node::apply::replica_state::ReplicaState;
use crate::node::apply::snapshotter::{SnapshotEvent, SnapshotJob, Snapshotter};
use crate::node::clock::Now;
use crate::node::driver::SnapshotSink;
use crate::node::driver::invariants::DriverObserver;
use crate::node::inbox::{Inbox, Queues, Request};
use crate::node::proposal::envelope::{InSession, encode};
use crate::node::proposal::pending::{PendingProposal, Reply};
use crate::node::proposal::system_entry::SystemEntry;
use crate::node::start::one_thread::{OneThread, identity, log_sink};
use crate::node::start::restore::restore_replica;
use crate::snapshot::{Export, SnapshotFolder, SnapshotOptions};
use crate::state_machine::{ApplyContext, CommandError, Frozen, RestoreError, StateMachine};
use crate::types::{EntryKind, LogId, LogIndex, Micros, NodeId, ReplicaId};
use crate::wal::{Crash, Lane, LogOptions, LogStorage, Medium, Memory, MemoryDisk, Stepper, SyncPolicy};

/// Whether "held" is being applied, and whether it may end. For one test.
pub(super) static BEGUN: AtomicBool = AtomicBool::new(false);
pub(super) static LET_GO: AtomicBool = AtomicBool::new(false);

/// Remembers every command, for "nap N" only after N milliseconds. Refuses none; panics at "panic", having changed
/// nothing, at "half" half way, and at "blind" only when it is looked at.
/// After "due" another such command is always due.
#[derive(Clone, Default)]
pub(super) struct Journal(Vec<String>);

impl StateMachine for Journal {
    type Command = String;
    type Response = usize;
    type View = Vec<String>;

    fn encode(command: &String, out: &mut Vec<u8>) -> Result<(), CommandError> {
        out.extend_from_slice(command.as_bytes());
        Ok(())
    }

    fn decode(payload: &[u8]) -> Result<String, CommandError> {
        let text = std::str::from_utf8(payload);
        let error = |_| CommandError { field: "command".into(), why: "not UTF-8".into() };
        text.map(str::to_owned).map_err(error)
    }

    fn apply(&mut self, _: &ApplyContext, command: String) -> usize {
        assert_ne!(command, "panic", "told to");
        if command == "held" {
            BEGUN.store(true, Ordering::SeqCst);
            while !LET_GO.load(Ordering::SeqCst) {
                std::thread::sleep(std::time::Duration::from_millis(1));
            }
        }
        if let Some(ms) = command.strip_prefix("nap ") {
            let ms = ms.parse().expect("milliseconds");
            std::thread::sleep(std::time::Duration::from_millis(ms));
        }
        let half = command == "half";
        self.0.push(command);
        assert!(!half, "told to, half way");
        self.0.len()
    }

    fn encode_response(response: &usize) -> Option<Vec<u8>> {
        Some(response.to_le_bytes().into())
    }

    fn decode_response(bytes: &[u8]) -> Option<usize> {
        bytes.try_into().ok().map(usize::from_le_bytes)
    }

    fn view(&self) -> Arc<Vec<String>> {
        assert!(!self.0.contains(&"blind".to_owned()), "told not to look");
        Arc::new(self.0.clone())
    }

    fn due(&self, time_us: Micros) -> Option<String> {
        let last = self.0.last()?;
        last.starts_with("due").then(|| format!("due {time_us}"))
    }

    fn freeze(&self) -> Box<dyn Frozen> {
        Box::new(self.clone())
    }

    fn restore(&mut self, from: &mut dyn std::io::Read) -> Result<(), RestoreError> {
        let mut text = String::new();
        from.read_to_string(&mut text)?;
        self.0 = text.lines().map(str::to_owned).collect();
        Ok(())
    }

    fn digest(&self) -> u128 {
        self.0.iter().map(|command| u128::from(crc32fast::hash(command.as_bytes()))).sum()
    }
}

impl Frozen for Journal {
    fn write(self: Box<Self>, out: &mut dyn std::io::Write) -> std::io::Result<()> {
        out.write_all(self.0.join("\n").as_bytes())
    }
}

/// What a node sent, in order.
pub(super) type Sent = Arc<Mutex<Vec<(NodeId, Message)>>>;

/// What a node said of itself, in order.
pub(super) type Told = Arc<Mutex<Vec<LocalFacts>>>;

/// The peers to which a node wants a bulk connection.
type Bulk = Arc<Mutex<BTreeSet<NodeId>>>;

/// The peers that a node dials now.
pub(super) type Dialled = Arc<Mutex<Vec<PeerAddress>>>;

/// Peers that leaders find at new addresses, each once.
pub(super) type Moved = Arc<Mutex<Vec<(ReplicaId, LocalFacts)>>>;

/// A network that records the calls that it passes on.
pub(super) struct Recording {
    inner: InProcessNetwork,
    moved: Moved,
    sent: Sent,
    told: Told,
    bulk: Bulk,
    dialled: Dialled,
    alternatives: Dialled,
}

impl RaftNetwork for Recording {
    fn send(&mut self, to: NodeId, message: &Message, body: &[Bytes]) -> SendOutcome {
        self.sent.lock().expect("sent").push((to, *message));
        self.inner.send(to, message, body)
    }

    fn blank_nodes(&self) -> Vec<(ReplicaId, LocalFacts)> {
        self.inner.blank_nodes()
    }

    fn moved_peers(&self) -> Vec<(ReplicaId, LocalFacts)> {
        std::mem::take(&mut self.moved.lock().expect("moved"))
    }

    fn set_peers(&mut self, peers: &[PeerAddress]) {
        let nodes: BTreeSet<_> = peers.iter().map(|peer| peer.node).collect();
        assert_eq!(nodes.len(), peers.len(), "one address for each node");
        *self.dialled.lock().expect("dialled") = peers.to_vec();
        self.inner.set_peers(peers);
    }

    fn set_other_addresses(&mut self, others: &[PeerAddress]) {
        *self.alternatives.lock().expect("alternatives") = others.to_vec();
    }

    fn set_local(&mut self, facts: &LocalFacts) {
        self.told.lock().expect("told").push(facts.clone());
        self.inner.set_local(facts);
    }

    fn want_bulk(&mut self, to: NodeId, wanted: bool) {
        let mut bulk = self.bulk.lock().expect("bulk");
        if wanted {
            bulk.insert(to)
        } else {
            bulk.remove(&to)
        };
        self.inner.want_bulk(to, wanted);
    }

    fn reopen(&mut self, to: NodeId) {
        self.inner.reopen(to);
    }

    fn forward(&mut self, to: NodeId, forward: Forward) {
        self.inner.forward(to, forward);
    }
}

/// How long a proposer waits.
const TIMEOUT: Micros = 5_000_000;
/// Every request is answered or has expired after this time.
const REST: Micros = 60_000_000;

pub(super) type Answer = oneshot::Receiver<Result<usize, ProposeError>>;

pub(super) struct Node<S: StateMachine = Journal> {
    node: OneThread<S, Memory, Recording>,
    pub(super) sent: Sent,
    pub(super) told: Told,
    bulk: Bulk,
    pub(super) dialled: Dialled,
    /// Other addresses at which it tries them.
    pub(super) alternatives: Dialled,
    observer: DriverObserver,
    pub(super) stepper: Stepper,
    snapshotter: Snapshotter<<Memory as Medium>::Files>,
    snapshot_jobs: mpsc::Receiver<SnapshotJob>,
    /// The exports of its store, in order.
    pub(super) exports: Vec<Weak<Export>>,
    deadline: Micros,
    /// Syncs do not happen while set.
    pub(super) disk_stalls: bool,
    /// The time that each sync reports, in place of its real one.
    pub(super) sync_time: Option<std::time::Duration>,
    /// The log prepares no new room while this is set.
    pub(super) room_stalls: bool,
    prepared_at: Micros,
    /// The node's own snapshot waits in `stalled` while this is set.
    pub(super) writing_stalls: bool,
    stalled: Option<SnapshotJob>,
    /// Writing a snapshot fails while this is set.
    pub(super) writing_fails: bool,
    /// The time between two turns of the driver, and between two syncs.
    pub(super) pace: Micros,
    pub(super) next_turn: Micros,
    /// The time between two steps of the applier.
    pub(super) apply_pace: Micros,
    /// The earliest time of the applier's next step.
    pub(super) next_work: Micros,
    /// Delays what this node receives.
    pub(super) link: Option<Link>,
}

impl<S: StateMachine> Deref for Node<S> {
    type Target = OneThread<S, Memory, Recording>;

    fn deref(&self) -> &Self::Target {
        &self.node
    }
}

impl<S: StateMachine> DerefMut for Node<S> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.node
    }
}

impl<S: StateMachine> Node<S> {
    /// Makes the node behave as a release that knows these feature levels.
    pub(super) fn upgrade(&mut self, features: (u32, u32)) {
        self.driver.core_mut().settings_mut().features = features;
    }

    /// When something is to be done, at the latest.
    fn next_at(&self, now: Micros) -> Micros {
        let works = self.has_work();
        let work = if works { self.next_work } else { Micros::MAX };
        let turn = if self.next_turn > now { self.next_turn } else { Micros::MAX };
        self.deadline.max(self.next_turn).min(work).min(turn)
    }

    /// Files of snapshots that the state has reached, other than the newest.
    fn replaced_snapshots(&self) -> usize {
        let files = SnapshotFolder::new(self.driver.log().files()).list();
        let (newest, applied) = (self.context.published().snapshot, self.context.applied_index());
        let replaced = |last: &LogId| last.index <= applied && Some(*last) != newest;
        files.into_iter().flatten().filter(replaced).count()
    }

    /// Writes, reads and receives snapshots.
    fn work_on_snapshots(&mut self) {
        while let Ok(job) = self.snapshot_jobs.try_recv() {
            match job {
                SnapshotJob::Write(_) if self.writing_fails => {
                    let event = SnapshotEvent::Written(Err(std::io::Error::other("told to")));
                    self.context.inbox.enqueue(|queues| queues.snapshots.push(event));
                }
                SnapshotJob::Write(_) => self.stalled = Some(job),
                _ => self.snapshotter.push(job),
            }
        }
        if !self.writing_stalls
            && let Some(job) = self.stalled.take()
        {
            self.snapshotter.push(job);
        }

        while !self.snapshotter.is_idle() {
            if let Some(event) = self.snapshotter.step() {
                if let SnapshotEvent::Exported(export) = &event {
                    self.exports.push(Arc::downgrade(export));
                }
                self.context.inbox.enqueue(|queues| queues.snapshots.push(event));
            }
        }
    }

    /// Does the work that is due. Whether there was any.
    fn work_at(&mut self, now: Micros) -> bool {
        let (mut busy, before) = (false, self.context.applied_index());
        while now >= self.next_work && self.work() {
            busy = true;
            self.next_work = now + self.apply_pace;
            if self.apply_pace > 0 {
                self.deadline = now; // as the wake-up of a driver that holds entries back
            }
        }
        if self.context.applied_index() > before && self.driver.awaits_applier() {
            let woken = self.context.inbox.enqueue(|queues| queues.turn);
            assert!(woken, "the driver waits for the applier and sleeps on");
        }
        busy
    }
}

pub(super) struct Drivers<S: StateMachine = Journal> {
    pub(super) now: Micros,
    /// The clock on the wall when `now` was 0.
    pub(super) wall: Micros,
    pub(super) hub: InProcessHub,
    pub(super) moved: Moved,
    pub(super) nodes: Vec<Option<Node<S>>>,
    pub(super) disks: Vec<MemoryDisk>,
    /// Nodes 1 to this one found the cluster; each knows the others from its settings.
    founders: NodeId,
    pub(super) options: LogOptions,
    machine: fn() -> S,
    /// For nodes that start from now on.
    pub(super) snapshots: SnapshotOptions,
}

/// Ends all faults after a test, and checks that the nodes release their resources.
impl<S: StateMachine> Drop for Drivers<S> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            return;
        }
        // One that has failed keeps what it had, for its operator to see, and answers no peer: it is taken down.
        let failed = |node: &mut Node<S>| node.context.published().failure.is_some();
        for node in &mut self.nodes {
            drop(node.take_if(failed));
        }

        for node in self.nodes.iter_mut().flatten() {
            self.hub.isolate(node.context.me.node, false);
            (node.disk_stalls, node.room_stalls) = (false, false);
            (node.pace, node.apply_pace, node.next_work) = (0, 0, 0);
        }

        let mut resting: BTreeMap<NodeId, Resting> = BTreeMap::new();
        let rested = self.run(REST, |drivers| {
            let looked = drivers.nodes.iter().flatten().map(|node| {
                let resting = resting.entry(node.context.me.node).or_default();
                let bulk = node.bulk.lock().expect("bulk").len();
                let mut in_use = node.driver.in_use();
                in_use.push(("bulk connections that are wanted", bulk));
                in_use.push(("replaced snapshots", node.replaced_snapshots()));
                resting.look(in_use)
            });
            // Each has to be looked at.
            looked.filter(|rests| !rests).count() == 0
        });
        assert!(rested, "something is not given back: {resting:?}");
    }
}

/// The event by which the transport hands a peer's message to a node.
pub(super) fn arrival(from: ReplicaId, message: Message, entries: EntryBatch) -> NetworkEvent {
    NetworkEvent::Message { from, message, entries, chunk: Vec::new(), held: Held::default() }
}

/// Three nodes and their leader, whose term has begun.
pub(super) fn led() -> (Drivers, NodeId) {
    with_leader(Drivers::new(3, SyncPolicy::Sync))
}

/// Runs until there is a leader whose term has begun.
pub(super) fn with_leader(mut drivers: Drivers) -> (Drivers, NodeId) {
    assert!(drivers.run(5_000_000, |drivers| drivers.leader().is_some()));
    drivers.run(1_000_000, |_| false);
    let leader = drivers.leader().expect("a leader");
    (drivers, leader)
}

impl Drivers {
    pub(super) fn new(nodes: usize, sync: SyncPolicy) -> Self {
        let options = LogOptions { segment_bytes: 8 << 20, sync, ..LogOptions::default() };
        Self::with_options(nodes, options)
    }

    pub(super) fn with_options(nodes: usize, options: LogOptions) -> Self {
        Self::of(Journal::default, nodes, options, |_| ())
    }

    /// Whether this release can start with what is on a disk.
    pub(super) fn begins(&self, id: NodeId) -> Result<(), String> {
        let (log, _) = self.open_log(id, &Arc::default());
        restore_replica(&log, &mut ReplicaState::new(Journal::default()), identity(id), FEATURES.1)
            .map(|_| ())
            .map_err(|why| why.to_string())
    }

    pub(super) fn propose(&self, to: NodeId, command: &str) -> Answer {
        let (reply, answer) = oneshot::channel();
        self.propose_with(to, command, reply, TIMEOUT);
        answer
    }

    pub(super) fn propose_in(&self, to: NodeId, at: InSession, command: &str) -> Answer {
        let (reply, answer) = oneshot::channel();
        let payload = encode::<Journal>(Some(at), &command.to_owned()).expect("a command");
        self.submit(to, self.proposal(EntryKind::Command, payload, reply));
        answer
    }

    pub(super) fn propose_with(&self, to: NodeId, command: &str, reply: impl Into<Reply>, timeout: Micros) {
        let payload = encode::<Journal>(None, &command.to_owned()).expect("a command");
        let mut proposal = self.proposal(EntryKind::Command, payload, reply);
        proposal.deadline = self.now + timeout;
        self.submit(to, proposal);
    }

    pub(super) fn open_session(&self, to: NodeId) -> oneshot::Receiver<Result<LogIndex, ProposeError>> {
        let (reply, answer) = oneshot::channel();
        let payload = SystemEntry::OpenSession.encode();
        self.submit(to, self.proposal(EntryKind::System, payload, Reply::System(reply)));
        answer
    }

    pub(super) fn proposal(&self, kind: EntryKind, payload: Bytes, reply: impl Into<Reply>) -> PendingProposal {
        PendingProposal::new(kind, payload, reply, self.now + TIMEOUT)
    }

    /// Proposes what the node forwards if it does not lead.
    pub(super) fn pass_on(&self, to: NodeId, kind: EntryKind, payload: Bytes, reply: impl Into<Reply>) {
        let mut proposal = self.proposal(kind, payload, reply);
        proposal.forward = true;
        self.submit(to, proposal);
    }

    pub(super) fn applied(&self, id: NodeId) -> Vec<String> {
        self.node(id).applied().view.to_vec()
    }
}

impl<S: StateMachine> Drivers<S> {
    /// Each start of a node takes a new `machine`. `edit` changes the options for snapshots.
    pub(super) fn of(
        machine: fn() -> S,
        nodes: usize,
        options: LogOptions,
        edit: impl FnOnce(&mut SnapshotOptions),
    ) -> Self {
        let mut drivers = Self {
            now: 1,
            wall: 1_000_000_000,
            hub: InProcessHub::default(),
            moved: Moved::default(),
            nodes: (0..nodes).map(|_| None).collect(),
            disks: (0..nodes).map(|_| MemoryDisk::new()).collect(),
            founders: nodes as NodeId,
            options,
            machine,
            snapshots: SnapshotOptions {
                keep_tail_entries: 0,
                keep_for_peers_entries: 0,
                ..SnapshotOptions::default()
            },
        };

        edit(&mut drivers.snapshots);
        (1..=nodes as NodeId).for_each(|node| drivers.start(node));
        drivers
    }

    pub(super) fn start(&mut self, id: NodeId) {
        let inbox: Arc<Inbox> = Arc::default();
        let (log, stepper) = self.open_log(id, &inbox);
        let (sent, told, bulk) = (Sent::default(), Told::default(), Bulk::default());
        let (dialled, alternatives) = (Dialled::default(), Dialled::default());
        let plug_in = |me, facts: &LocalFacts, sink| Recording {
            inner: self.hub.attach(me, facts.clone(), sink),
            moved: Arc::clone(&self.moved),
            sent: Arc::clone(&sent),
            told: Arc::clone(&told),
            bulk: Arc::clone(&bulk),
            dialled: Arc::clone(&dialled),
            alternatives: Arc::clone(&alternatives),
        };

        let setup = (id, self.founders, self.now);
        let (jobs, snapshot_jobs) = mpsc::channel();
        let folder = SnapshotFolder::new(log.files());
        let sink = Box::new(move |job| drop(jobs.send(job)));
        let snapshots = (self.snapshots.clone(), sink as SnapshotSink);
        let node = OneThread::start(log, (self.machine)(), inbox, setup, snapshots, plug_in).expect("a state");

        self.nodes[id as usize - 1] = Some(Node {
            observer: DriverObserver::new(&node.driver),
            node,
            sent,
            told,
            bulk,
            dialled,
            alternatives,
            stepper,
            snapshotter: Snapshotter::new(folder, Box::new(|_| Ok(()))),
            snapshot_jobs,
            exports: Vec::new(),
            deadline: self.now,
            disk_stalls: false,
            sync_time: None,
            room_stalls: false,
            prepared_at: 0,
            writing_stalls: false,
            stalled: None,
            writing_fails: false,
            pace: 0,
            next_turn: 0,
            apply_pace: 0,
            next_work: 0,
            link: None,
        });
    }

    /// Starts one more node, which founds nothing.
    pub(super) fn start_another(&mut self) -> NodeId {
        self.nodes.push(None);
        self.disks.push(MemoryDisk::new());
        let id = self.nodes.len() as NodeId;
        self.start(id);
        id
    }

    fn open_log(&self, id: NodeId, inbox: &Arc<Inbox>) -> (LogStorage<Memory>, Stepper) {
        let medium = Memory::stepped(&self.disks[id as usize - 1], log_sink(inbox));
        let stepper = medium.stepper();
        let log = LogStorage::open_checked(medium, identity(id), self.options.clone());
        (log.expect("the log opens"), stepper)
    }

    /// One node shuts down cleanly.
    pub(super) fn stop(&mut self, id: NodeId) {
        let node = self.nodes[id as usize - 1].take().expect("running");
        node.node.close().expect("the log closes");
    }

    /// Crashes one node.
    pub(super) fn crash(&mut self, id: NodeId, crash: Crash) {
        self.nodes[id as usize - 1] = None;
        self.disks[id as usize - 1].crash(crash);
    }

    pub(super) fn node(&self, id: NodeId) -> &Node<S> {
        self.nodes[id as usize - 1].as_ref().expect("running")
    }

    pub(super) fn node_mut(&mut self, id: NodeId) -> &mut Node<S> {
        self.nodes[id as usize - 1].as_mut().expect("running")
    }

    pub(super) fn leader(&self) -> Option<NodeId> {
        let leads = |node: &&Node<S>| node.context.published().role == RaftRole::Leader;
        let leaders = self.nodes.iter().flatten().filter(leads);
        leaders.max_by_key(|node| node.context.published().term).map(|node| node.context.me.node)
    }

    /// Cuts all but the leader of three off, or lets them back.
    pub(super) fn isolate_others(&mut self, leader: NodeId, isolated: bool) {
        (1..=3).filter(|node| *node != leader).for_each(|node| self.hub.isolate(node, isolated));
    }

    pub(super) fn submit(&self, to: NodeId, proposal: PendingProposal) {
        self.node(to).context.inbox.propose(proposal);
    }

    /// Asks a leader to transfer leadership.
    pub(super) fn transfer(&self, leader: NodeId, to: Option<NodeId>) {
        let (reply, _) = oneshot::channel();
        self.node(leader).context.inbox.enqueue(|queues| queues.requests.push(Request::Transfer { to, reply }));
    }

    /// Runs until `done`, at most `limit` of virtual time. Whether it was done.
    pub(super) fn run(&mut self, limit: Micros, mut done: impl FnMut(&Self) -> bool) -> bool {
        let end = self.now + limit;
        while self.now < end {
            let mut rounds = 0;
            while self.round() {
                if done(self) {
                    return true;
                }
                rounds += 1;
                assert!(rounds < 10_000, "this never comes to rest");
            }
            let next = self.nodes.iter().flatten().map(|node| node.next_at(self.now)).min();
            self.now = next.unwrap_or(end).clamp(self.now + 1, end);
        }
        done(self)
    }

    /// Whether anything happened.
    fn round(&mut self) -> bool {
        let now = Now { mono: self.now, wall: self.wall + self.now };
        let mut busy = false;
        for node in self.nodes.iter_mut().flatten() {
            busy |= node.work_at(self.now);
            if self.now < node.next_turn {
                continue;
            }

            if !node.disk_stalls {
                while node.stepper.run(Lane::Sync) {}
                node.work_on_snapshots();
            }
            // After a shortage the log tries again and again, which here takes no time.
            let retried = node.driver.log().has_shortage() && node.prepared_at == self.now;
            if !node.room_stalls && !retried {
                node.prepared_at = self.now;
                while node.stepper.run(Lane::Prepare) || node.stepper.run(Lane::Warm) {}
            }

            let mut queues = Queues::default();
            node.context.inbox.take(&mut queues);
            if let Some(link) = &mut node.link {
                link.carry(self.now, &mut queues.network);
            }
            if queues.is_empty() && self.now < node.deadline {
                continue;
            }

            if let Some(time) = node.sync_time {
                queues.log.iter_mut().for_each(|event| event.set_sync_time(time));
            }
            busy = true;
            node.deadline = node.driver.turn(now, &mut queues);
            let checked = (node.observer).check(&node.node.driver, self.now, node.deadline);
            assert_eq!(checked, Ok(()), "node {}", node.context.me.node);
            node.next_turn = self.now + node.pace;
            node.work_at(self.now);
        }
        busy
    }
}
