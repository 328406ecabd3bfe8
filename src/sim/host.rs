//! A simulated machine and its process: the real driver, log, core and state machine of one node.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use super::faults::NodeState;
use super::invariants::disk_image::{HashChain, Image, read_disk};
use super::invariants::{Invariants, SESSION_LIMITS};
use super::limits::Limits;
use super::network::{Endpoint, Network};
use super::plan::Rates;
use crate::concurrency::lock;
use crate::core::{BootstrapMembers, RaftRole, Settings, Versions};
use crate::network::{LocalFacts, PeerAddress};
use crate::node::SnapshotCounters;
use crate::node::apply::applier::{Applier, ApplyJob};
use crate::node::apply::replica_state::ReplicaState;
use crate::node::apply::snapshotter::{SnapshotJob, Snapshotter};
use crate::node::clock::Now;
use crate::node::context::{ContextParts, NodeContext};
use crate::node::driver::invariants::DriverObserver;
use crate::node::driver::{ApplySink, Driver, Parts, SnapshotParts, SnapshotSink};
use crate::node::inbox::{Inbox, Queues, Request};
use crate::node::options::NodeOptions;
use crate::node::start::launch::settings;
use crate::node::start::one_thread::{identity, log_sink, simulated_context};
use crate::node::start::restore::{Restored, restore_replica};
use crate::snapshot::{SnapshotFolder, SnapshotOptions};
use crate::state_machine::StateMachine;
use crate::types::random::Random;
use crate::types::{Incarnation, LogId, LogIndex, Micros, NodeId, ReplicaId, Term};
use crate::wal::{Crash, Lane, LogStorage, Medium, Memory, MemoryDisk, OpenError, Stepper};

pub(crate) const ELECTION_MIN: Micros = 150_000;
pub(crate) const ELECTION_MAX: Micros = 300_000;
const MILLION: u128 = 1_000_000;
/// The drift between the fastest and the slowest clock of a plan.
const LEASE_DRIFT_PPM: u32 = 45_000;
/// The lowest feature level that every release supports.
pub(crate) const LOWEST_LEVEL: u32 = 1;
/// Part of the failure reason of a release that is too old for the cluster.
pub(crate) const TOO_OLD: &str = "the cluster is at feature level";
/// Often, so that a diverged state is found soon.
const DIGEST_EVERY: u64 = 16;
/// The wall clock at the start of the simulation.
const EPOCH: Micros = 1_700_000_000_000_000;

type Jobs = Queue<ApplyJob>;
type Queue<T> = Arc<Mutex<VecDeque<T>>>;

fn into_queue<T: Send + 'static>(queue: &Queue<T>) -> Box<dyn FnMut(T) + Send> {
    let queue = Arc::clone(queue);
    Box::new(move |job| lock(&queue).push_back(job))
}

/// A running process.
pub(crate) struct Process<S: StateMachine> {
    pub(crate) me: ReplicaId,
    pub(crate) context: Arc<NodeContext>,
    pub(crate) driver: Driver<Memory, Endpoint>,
    observer: DriverObserver,
    applier: Applier<S>,
    /// The replica's state was corrupted on purpose.
    pub(crate) diverged: bool,
    jobs: Jobs,
    /// The jobs whose cost was reported to the driver.
    pub(super) reported_jobs: u64,
    snapshots: Queue<SnapshotJob>,
    /// One writes states, one transfers them.
    snapshotters: [Snapshotter<<Memory as Medium>::Files>; 2],
    stepper: Stepper,
    /// The content of its log, as of the last check.
    pub(crate) chain: HashChain,
    /// When the driver is due, by the process' own clock.
    pub(crate) deadline: Micros,
    pub(crate) wake_at: Micros,
    /// The tasks under way.
    pub(crate) busy: Vec<Task>,
    pub(crate) paused_until: Micros,
    /// A change of members was requested that it will see only then.
    pub(crate) change_pending_until: Micros,
    /// When its driver last ran, by its own clock.
    pub(crate) last_burst: Micros,
    pub(crate) seen: Seen,
    started: Micros,
    /// The rate of its clock in millionths.
    clock: u128,
}

/// The figures of a process at the last check.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Seen {
    pub(crate) term: Term,
    pub(crate) commit: LogIndex,
    pub(crate) applied: LogIndex,
    pub(crate) led: Term,
    /// Index of its newest configuration when it was last seen leading.
    pub(crate) configured_at: LogIndex,
    pub(crate) log_start: LogId,
    pub(crate) snapshots: SnapshotCounters,
}

/// A machine with its disk.
pub(crate) struct Host<S: StateMachine> {
    pub(crate) node: NodeId,
    pub(crate) disk: MemoryDisk,
    /// The files of a state machine on disk.
    pub(crate) store: MemoryDisk,
    pub(crate) random: Random,
    /// Counts the processes that ran on it.
    pub(crate) life: u64,
    /// The incarnation of its data directory, once there is one.
    pub(crate) incarnation: Option<Incarnation>,
    pub(crate) process: Option<Box<Process<S>>>,
    /// A disk fault was injected in this life: the replica may fail.
    pub(crate) disk_faults: bool,
    pub(crate) damage: Damage,
    /// The host's log was repaired and still lacks entries.
    pub(crate) repairing: bool,
    /// Set from when it was given an old copy of its directory until the repair ends.
    pub(crate) loss: Option<Loss>,
    /// What it took for durable when it stopped, if bits may have flipped since.
    pub(crate) promised: Option<Arc<Image>>,
    pub(crate) stalled_until: Micros,
    pub(crate) full_until: Micros,
    pub(crate) slow_until: Micros,
    pub(crate) throttled_until: Micros,
    /// How long its applier waits before each job.
    pub(crate) apply_delay: Micros,
    /// The host's directory was lost; it takes no part until it is replaced as a member.
    pub(crate) wiped: bool,
    /// Index of the newest configuration that is in its log, or may be there again after a crash.
    pub(crate) configured: LogIndex,
    pub(crate) failed_starts: u32,
    /// The highest feature level that the release on it knows.
    pub(crate) knows_level: u32,
    pub(crate) limits: Limits,
    /// The durable content of the disk, and after how many syncs it was read.
    image: Option<(u64, Arc<Image>)>,
    /// How far its wall clock is ahead.
    pub(crate) skew: Micros,
}

/// The durable content of a node's disks at an earlier time.
#[derive(Debug)]
pub(crate) struct OldCopy {
    pub(crate) of: ReplicaId,
    pub(crate) last: LogIndex,
    pub(crate) disk: MemoryDisk,
    pub(crate) store: MemoryDisk,
}

/// A background task of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Task {
    /// The oldest task of a lane of the disk.
    Disk(Lane),
    /// The oldest job of the applier.
    Apply,
    /// The next step of a snapshotter: the one that writes, or the one that transfers.
    Snapshot(usize),
}

/// How far a node has come that runs on an old copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Loss {
    Unnoticed,
    UnderRepair,
}

/// Damage to a directory that only another replica can repair.
#[derive(Clone, Debug, Default)]
pub(crate) enum Damage {
    #[default]
    None,
    /// A sync reported success wrongly. The lost pages are in the page cache only, and recovery cannot
    /// always detect it. With what had been promised, once the process is down.
    LostSync(Option<Arc<Image>>),
    /// Bits flipped where the log can prove that they had been durable: it must refuse to open, or lack
    /// nothing of what was durable before (known if the process was down).
    BitRot(Option<Arc<Image>>),
    /// Bits flipped anywhere, while the process was down and this was durable.
    BitRotAnywhere(Arc<Image>),
}

impl Damage {
    pub(crate) fn is_some(&self) -> bool {
        !matches!(self, Self::None)
    }
}

impl<S: StateMachine> Host<S> {
    pub(crate) fn new(seed: u64, node: NodeId, limits: Limits, knows_level: u32) -> Self {
        let mut random = Random::named(seed, "host", node);
        Self {
            node,
            disk: MemoryDisk::seeded(random.next()),
            store: MemoryDisk::new(),
            life: 0,
            incarnation: None,
            process: None,
            disk_faults: false,
            damage: Damage::None,
            repairing: false,
            loss: None,
            promised: None,
            stalled_until: 0,
            full_until: 0,
            slow_until: 0,
            throttled_until: 0,
            apply_delay: 0,
            wiped: false,
            configured: 0,
            failed_starts: 0,
            knows_level,
            limits,
            image: None,
            skew: random.below(10_000_000),
            random,
        }
    }

    /// Starts a process.
    pub(crate) fn start(
        &mut self,
        now: Micros,
        nodes: usize,
        machine: S,
        network: &Network,
        rates: &Rates,
    ) -> Result<(), StartFailure> {
        let id = self.node;
        let life = self.life + 1;
        let inbox: Arc<Inbox> = Arc::default();
        let medium = Memory::stepped(&self.disk, log_sink(&inbox));
        let stepper = medium.stepper();
        let log =
            LogStorage::open_checked(medium, identity(id), self.limits.log_options()).map_err(StartFailure::Log)?;

        let mut state = ReplicaState::with_limits(machine, SESSION_LIMITS);
        let restored = restore_replica(&log, &mut state, identity(id), self.knows_level);
        let restored = restored
            .map_err(|why| why.to_string())
            .map_err(|why| if why.contains(TOO_OLD) { StartFailure::TooOld(why) } else { StartFailure::State(why) })?;

        self.life = life;
        self.disk_faults = false;
        self.failed_starts = 0;
        let me = ReplicaId::new(id, log.incarnation());
        self.incarnation = Some(me.incarnation);

        let facts = restored.facts(log.meta_seq(), format!("node-{id}"), String::new());
        let network = network.attach(me, life, facts.clone());
        let made = NodeParts { me, nodes, log, network, facts, restored, knows_level: self.knows_level };
        let context = made.context(inbox, state, rates);
        let jobs = Jobs::default();
        let snapshots = Queue::default();
        let folder = SnapshotFolder::new(made.log.files());
        let mut driver = made.driver(&context, into_queue(&jobs), into_queue(&snapshots));
        driver.set_job_entries(rates.job_entries);

        self.process = Some(Box::new(Process {
            me,
            applier: Applier::alone(Arc::clone(&context)),
            observer: DriverObserver::new(&driver),
            driver,
            context,
            diverged: false,
            reported_jobs: 0,
            jobs,
            snapshots,
            snapshotters: [(); 2].map(|()| Snapshotter::new(folder.clone(), Box::new(|_| Ok(())))),
            stepper,
            chain: HashChain::default(),
            deadline: 0,
            wake_at: Micros::MAX,
            busy: Vec::new(),
            paused_until: 0,
            change_pending_until: 0,
            last_burst: 0,
            seen: Seen::default(),
            started: now,
            clock: MILLION - u128::from(rates.clock_ppm) + u128::from(self.random.below(2 * rates.clock_ppm + 1)),
        }));
        Ok(())
    }

    /// Kills the process, and perhaps the machine with it.
    pub(crate) fn crash(&mut self, crash: Crash, network: &Network) {
        if let (Some(process), Damage::LostSync(before)) = (&self.process, &mut self.damage) {
            *before = Some(Arc::new(process.promised()));
        }
        if let (Some(process), Damage::BitRot(None)) = (&self.process, &self.damage) {
            self.promised = Some(Arc::new(process.promised()));
        }
        self.process = None;
        network.detach(self.node);
        self.disk.crash(crash);
        self.store.crash(crash);
        self.image = None;
    }

    /// The durable content of the disk, and whether it was read just now.
    pub(crate) fn durable(&mut self, invariants: &Invariants) -> Result<(Arc<Image>, bool), String> {
        let syncs = self.disk.syncs();
        if let Some((at, image)) = &self.image
            && *at == syncs
        {
            return Ok((Arc::clone(image), false));
        }
        let image = Arc::new(read_disk::<S>(&self.disk, self.node, self.limits, invariants)?);
        self.image = Some((syncs, Arc::clone(&image)));
        Ok((image, true))
    }

    /// Follows the newest configuration of a log that ends at `last`. One that was dropped stays on the disk until the
    /// entries that replace it are durable.
    pub(crate) fn note_configuration(&mut self, newest: LogIndex, durable: LogIndex, last: LogIndex) {
        if newest > self.configured || durable >= self.configured.min(last) {
            self.configured = newest;
        }
    }

    /// The state of the node.
    pub(crate) fn state(&self) -> NodeState {
        let Some(process) = self.process.as_deref() else {
            return NodeState::Down;
        };
        match process.driver.core().role() {
            RaftRole::Leader => NodeState::Leader,
            RaftRole::Candidate => NodeState::Candidate,
            RaftRole::PreCandidate => NodeState::PreCandidate,
            RaftRole::Follower if process.driver.core().is_blank() => NodeState::Blank,
            RaftRole::Follower => NodeState::Follower,
        }
    }

    /// The replica in its data directory.
    pub(crate) fn replica(&self) -> Option<ReplicaId> {
        Some(ReplicaId::new(self.node, self.incarnation?))
    }

    /// Whether promises of its replica may be lost.
    pub(crate) fn is_damaged(&self) -> bool {
        self.wiped || self.repairing || self.damage.is_some()
    }

    /// Whether its state was corrupted and it still runs.
    pub(crate) fn is_diverged(&self) -> bool {
        self.process.as_deref().is_some_and(|process| process.diverged)
    }

    pub(crate) fn is_installing(&self) -> bool {
        self.process.as_deref().is_some_and(|process| process.driver.core().is_installing())
    }

    pub(crate) fn leads(&self) -> Option<Term> {
        let core = self.process.as_ref()?.driver.core();
        core.is_leader().then(|| core.term())
    }
}

struct NodeParts {
    me: ReplicaId,
    nodes: usize,
    log: LogStorage<Memory>,
    network: Endpoint,
    facts: LocalFacts,
    restored: Restored,
    knows_level: u32,
}

impl NodeParts {
    fn context<S: StateMachine>(&self, inbox: Arc<Inbox>, state: ReplicaState<S>, rates: &Rates) -> Arc<NodeContext> {
        let options = NodeOptions {
            snapshots: snapshot_options(rates),
            digest_every: Some(DIGEST_EVERY),
            hand_over_when_slow: rates.hand_over_when_slow > 0,
            large_commands: Versions::unpack(self.knows_level).has_large_commands(),
            // Members may differ in this.
            packs_runs: self.me.node.is_multiple_of(2),
            ..NodeOptions::default()
        };
        let parts = ContextParts { inbox, ..ContextParts::default() };
        Arc::new(simulated_context(self.me, state, self.restored.applied, options, parts))
    }

    fn driver(self, context: &Arc<NodeContext>, apply: ApplySink, jobs: SnapshotSink) -> Driver<Memory, Endpoint> {
        let others: Vec<_> = (1..=self.nodes as NodeId).filter(|other| *other != self.me.node).collect();
        let founding = BootstrapMembers {
            single: others.is_empty(),
            peer_address: self.facts.peer_address.clone(),
            others: others.clone(),
            ..BootstrapMembers::default()
        };
        let listed =
            others.iter().map(|&node| PeerAddress { node, incarnation: None, address: format!("node-{node}") });
        let listed = listed.collect();

        let settings = simulated(settings(context, &self.restored));
        let core = self.restored.core(self.me, settings, founding, 1);

        Driver::new(Parts {
            core,
            log: self.log,
            network: self.network,
            apply,
            context: Arc::clone(context),
            local_facts: self.facts,
            has_fixed_address: true,
            listed,
            snapshots: SnapshotParts { stored: self.restored.stored, unused: self.restored.unused, jobs },
        })
    }
}

impl<S: StateMachine> Process<S> {
    /// The process' own clock: it starts with the process, and may run fast or slow.
    pub(crate) fn local(&self, now: Micros) -> Micros {
        let since = u128::from(now - self.started);
        1 + (since * self.clock / MILLION) as Micros
    }

    /// The virtual time at which the process' clock shows `local`.
    pub(crate) fn global(&self, local: Micros) -> Micros {
        if local == Micros::MAX {
            return Micros::MAX;
        }
        let since = u128::from(local.saturating_sub(1)) * MILLION;
        self.started + since.div_ceil(self.clock) as Micros
    }

    pub(crate) fn clock_is_off(&self) -> bool {
        self.clock.abs_diff(MILLION) > 1_000
    }

    /// The number of sessions in its state.
    pub(crate) fn sessions(&self) -> usize {
        self.context.view.sessions().open
    }

    /// Runs the driver on everything in its inbox.
    pub(crate) fn burst(&mut self, now: Micros, skew: Micros) {
        let mut queues = Queues::default();
        self.context.inbox.take(&mut queues);
        let mono = self.local(now);
        self.last_burst = mono;
        let wall = EPOCH + now + skew;
        self.deadline = self.driver.turn(Now { mono, wall }, &mut queues);
    }

    /// `status_consistency`: the status, the events, the log and the driver's memory agree with the core
    /// after the last burst.
    pub(crate) fn check_driver(&mut self) -> Result<(), String> {
        let checked = self.observer.check(&self.driver, self.last_burst, self.deadline);
        checked.map_err(|what| format!("status_consistency: {} {what}", self.me))
    }

    /// Runs a background task.
    pub(crate) fn run(&mut self, task: Task) {
        self.busy.retain(|other| *other != task);
        match task {
            Task::Disk(lane) => {
                self.stepper.run(lane);
            }
            Task::Apply => self.apply(),
            Task::Snapshot(nth) => {
                if let Some(event) = self.snapshotters[nth].step() {
                    self.context.inbox.enqueue(|queues| queues.snapshots.push(event));
                }
            }
        }
    }

    fn apply(&mut self) {
        let Some(job) = lock(&self.jobs).pop_front() else {
            return;
        };
        if let Err(reason) = self.applier.run(job) {
            self.context.inbox.request(Request::Fail(reason.to_string()));
        }
    }

    /// Corrupts the state, if `spoil` can do that.
    pub(crate) fn diverge(&mut self, spoil: impl FnOnce(&mut S) -> bool) -> bool {
        let diverges = spoil(&mut self.context.typed_view::<S>().current().state.machine);
        self.diverged |= diverges;
        diverges
    }

    /// What it takes for durable.
    fn promised(&self) -> Image {
        let core = self.driver.core();
        let mut chain = self.chain.clone();
        chain.0.truncate(core.durable() as usize);
        let hard = core.hard_state();
        Image { hard, chain, repairing: core.is_repairing() }
    }

    /// Whether it has written the cluster's first entry, which is not durable and was not sent yet.
    pub(crate) fn bootstrap_is_private(&self) -> bool {
        let core = self.driver.core();
        core.genesis() == self.me.incarnation && core.last().index == 1 && core.durable() == 0
    }

    /// Whether there is such a task.
    pub(crate) fn has(&mut self, task: Task) -> bool {
        while let Some(job) = lock(&self.snapshots).pop_front() {
            self.snapshotters[usize::from(job.is_transfer())].push(job);
        }
        match task {
            Task::Disk(lane) => self.stepper.pending(lane) > 0,
            Task::Apply => !lock(&self.jobs).is_empty(),
            Task::Snapshot(nth) => !self.snapshotters[nth].is_idle(),
        }
    }

    /// The number of entries in the applier's oldest job.
    pub(super) fn next_entries(&self) -> u64 {
        match lock(&self.jobs).front() {
            Some(ApplyJob::Entries { last, .. }) => last.saturating_sub(self.context.applied_index()),
            _ => 0,
        }
    }

    /// Whether the applier's oldest job handles the whole state.
    pub(crate) fn has_large_work(&self) -> bool {
        let jobs = lock(&self.jobs);
        jobs.front().is_some_and(|job| matches!(job, ApplyJob::Freeze(_) | ApplyJob::Sync | ApplyJob::Restore(_)))
    }

    /// Queued snapshots to write and to remove.
    pub(crate) fn writes_and_removes(&self) -> (Vec<LogId>, Vec<LogId>) {
        let jobs = lock(&self.snapshots);
        let written = jobs.iter().filter_map(|job| match job {
            SnapshotJob::Write(cut) => Some(cut.1.last),
            _ => None,
        });
        let removed = jobs.iter().filter_map(|job| match job {
            SnapshotJob::Remove(last) => Some(*last),
            _ => None,
        });
        (written.collect(), removed.collect())
    }

    /// The reason why the replica has failed, if it has.
    pub(crate) fn failure(&self) -> Option<String> {
        if !self.driver.core().failed() {
            return None;
        }
        let published = self.context.published();
        Some(published.failure.clone().unwrap_or_else(|| "no reason".to_owned()))
    }
}

/// Why a node does not start.
#[derive(Debug)]
pub(crate) enum StartFailure {
    Log(OpenError),
    /// The log is sound, but the snapshot is not.
    State(String),
    /// The cluster's feature level is above what its release knows.
    TooOld(String),
}

impl StartFailure {
    /// Whether the directory itself is damaged.
    pub(crate) fn is_damage(&self) -> bool {
        match self {
            Self::Log(error) => {
                matches!(error, OpenError::Corrupt(_) | OpenError::MetaDamaged { .. })
            }
            Self::State(_) => true,
            Self::TooOld(_) => false,
        }
    }
}

impl std::fmt::Display for StartFailure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Log(error) => error.fmt(f),
            Self::State(why) | Self::TooOld(why) => f.write_str(why),
        }
    }
}

/// Small chunks and short tails, so that transfers are interrupted and alternate with appends.
fn snapshot_options(rates: &Rates) -> SnapshotOptions {
    SnapshotOptions {
        every_entries: rates.snapshot_every,
        every_bytes: 0,
        times_last: 0,
        keep_tail_entries: rates.snapshot_every / 4,
        keep_for_peers_entries: 2 * rates.snapshot_every,
        chunk_bytes: 512,
        ..SnapshotOptions::default()
    }
}

/// Appends that fit the small logs of a simulation, and leases.
fn simulated(settings: Settings) -> Settings {
    let features = (LOWEST_LEVEL, settings.features.1);
    Settings { max_append_bytes: 16 << 10, lease_drift_ppm: Some(LEASE_DRIFT_PPM), features, ..settings }
}
