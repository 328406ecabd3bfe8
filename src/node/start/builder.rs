//! [`NodeBuilder`]: options of a node, and its start.

use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::mpsc;
use std::time::Duration;

use super::abstention::{self, Backups};
use super::foreign_files::warn_of_foreign_files;
use super::founding::{check_start, raise_term};
use super::lines::{log_opened, log_start};
use super::restore::{Restored, mark_state_in_memory, restore_replica};
use super::threads::{start_applier, start_snapshotters};
use crate::config::{Budgets, Cluster, ConfigError, RaftConfig, limits, validate_network_threads};
use crate::core::{BootstrapMembers, Configuration, RaftCore, Settings, Support};
use crate::error::StartError;
use crate::network::{EventSink, InProcessHub, LocalFacts, NetworkEvent, PeerAddress, RaftNetwork};
use crate::node::DefaultStateMachine;
use crate::node::addresses::{Addresses, advertise_listed};
use crate::node::clock::Clock;
use crate::node::context::NodeContext;
use crate::node::driver::{Driver, Parts, SnapshotParts};
use crate::node::event_loop;
use crate::node::findings::SerdeChecks;
use crate::node::footprint::Footprint;
use crate::node::handle::{AnyNode, RaftNode};
use crate::node::inbox::{Inbox, Request};
use crate::node::panics::panic_text;
use crate::node::untyped::replica::{AnyReplica, any_replica};
use crate::quic::{RaftTransport, TransportError, TransportObserver, TransportOptions, default_threads};
use crate::snapshot::{SnapshotFolder, SnapshotOptions};
use crate::state_machine::StateMachine;
use crate::types::{Incarnation, LogIndex, MAX_TERM, ReplicaId, Term};
use crate::wal::{self, LogIdentity, LogOptions, LogStorage, MappedDir, Medium, OpenError};

/// A network, its listening address, and the observer of its statistics.
type Bound<N> = (N, SocketAddr, TransportObserver);

/// A node that is being started.
pub(crate) type Starting = Pin<Box<dyn Future<Output = Result<AnyNode, StartError>> + Send>>;

/// A node's network, and what handles may ask about its connections.
pub(super) struct Attached<N> {
    pub(crate) network: N,
    pub(crate) listening: SocketAddr,
    pub(crate) transport: Option<TransportObserver>,
    pub(crate) hub: Option<InProcessHub>,
}

/// How often a start checks whether the log is applied.
const REPLAY_POLL: Duration = Duration::from_millis(1);

/// Options of a node beyond [`RaftConfig`]. [`RaftNode::builder`] creates one.
#[derive(Clone, Debug)]
pub struct NodeBuilder {
    config: RaftConfig,
    log: LogOptions,
    direct_writes: bool,
    lease_drift_ppm: Option<u32>,
    snapshots: SnapshotOptions,
    digest_every: u64,
    serde_checks: SerdeChecks,
    auto_join: bool,
    hand_over_when_slow: bool,
    hold_upgrades: bool,
    pub(super) large_commands: bool,
    separate_driver: bool,
    network_threads: Option<usize>,
    start_above_term: Option<Term>,
    budgets: Budgets,
    /// How far a test has advanced the log time of its cluster.
    #[cfg(feature = "testing")]
    pub(crate) advanced_us: u64,
    /// A server logs the first line itself, since it opens the store before it starts the node.
    pub(crate) is_start_logged: bool,
    /// Where a blank node looks for backups of its cluster before it takes part in a founding.
    pub(crate) backups: Option<Backups>,
}

impl NodeBuilder {
    /// Sets the options of the log, such as the segment size.
    pub fn log(mut self, options: LogOptions) -> Self {
        self.log = options;
        self
    }

    #[cfg(feature = "server")]
    pub(crate) fn log_options(&mut self) -> &mut LogOptions {
        &mut self.log
    }

    /// Writes batches of 64 KiB or more past the page cache (`O_DIRECT`), which saves processor time under a heavy load
    /// of large commands. Off by default, since a restart and a lagging follower then read the log from the disk.
    ///
    /// Direct writing needs [`WriteMode::Through`](wal::WriteMode::Through), which is the default on a disk, ext4 or
    /// XFS, and pages of 4 KiB. Elsewhere the node warns once, and writes through the cache. The files and their syncs
    /// are the same either way, so it may differ between members and between starts.
    ///
    /// The log's memory then asks for transparent huge pages, since a direct write from scattered pages is slower.
    /// So direct writes are slower if those pages are set to `never`.
    ///
    /// Entries that wait for `apply` pin about 8 MiB of the log's pages at most. A store on disk is exempt, since that
    /// would limit its rate. Its transaction may pin a page for each small command.
    pub fn direct_writes(mut self, wanted: bool) -> Self {
        self.direct_writes = wanted;
        self
    }

    /// Sets when snapshots are taken, how much of the log is kept before them, and the rates at which they are written
    /// and sent.
    pub fn snapshots(mut self, options: SnapshotOptions) -> Self {
        self.snapshots = options;
        self
    }

    /// Enables leases for [`ReadConsistency::Lease`](crate::node::ReadConsistency::Lease) (off by default): a leader
    /// that heard from a quorum within an election timeout reads without contacting it. `drift_ppm` is the most, in
    /// millionths, by which one member's clock may run faster than another's; that includes corrections of the time.
    /// chrony slews a clock by up to 83,333 ppm either way, so give 200,000 unless you have lowered its `maxslewrate`.
    /// If clocks drift more, lease reads can be stale; nothing else depends on it.
    ///
    /// The clock has to count the time that a machine is suspended. After a virtual machine was paused or migrated it
    /// may not, and lease reads can then be stale until the wall clock is corrected:
    /// a leader that sees it jump ends its lease.
    ///
    /// Set it on every member or on none: each tells the others how long it refuses votes.
    pub fn lease_reads(mut self, drift_ppm: u32) -> Self {
        self.lease_drift_ppm = Some(drift_ppm);
        self
    }

    /// Members compare digests of their states every `entries` entries (65,536 by default, at least 1), and after
    /// writes have paused for a second. A member whose state differs from the majority's stops.
    ///
    /// Set it to the same value on every member, since only digests at the same index are compared.
    pub fn digest_every(mut self, entries: u64) -> Self {
        self.digest_every = entries.max(1);
        self
    }

    /// Decodes each new snapshot of a [`SerdeStateMachine`](crate::SerdeStateMachine) before it replaces the log. On by
    /// default. If decoding fails or gives another state, the log stays and the status names the field. The pauses
    /// between further attempts grow to ten minutes.
    ///
    /// This needs a second copy of the state for a moment. If memory lacks the room, the check is skipped with advice.
    ///
    /// ```
    /// # use conveyor_raft::{RaftConfig, RaftNode};
    /// let builder = RaftNode::builder(RaftConfig::default()).read_back_snapshots(false);
    /// ```
    pub fn read_back_snapshots(mut self, wanted: bool) -> Self {
        self.serde_checks.read_back = wanted;
        self
    }

    /// Compares a hash of a [`SerdeStateMachine`](crate::SerdeStateMachine)'s whole state with those of the voters when
    /// writes pause. On by default. If a quorum of voters has one other hash, the state machine stops as after a panic.
    /// Any other difference is advice in the status, and so is every difference until an upgrade is final.
    ///
    /// The order of maps and sequences does not count. Turn it off if equal states serialise
    /// differently in another way. Only nodes whose programs have the same newest version are compared.
    ///
    /// ```
    /// # use conveyor_raft::{RaftConfig, RaftNode};
    /// let builder = RaftNode::builder(RaftConfig::default()).compare_fingerprints(false);
    /// ```
    pub fn compare_fingerprints(mut self, wanted: bool) -> Self {
        self.serde_checks.fingerprints = wanted;
        self
    }

    /// While it leads, this node adds waiting nodes ([`RaftNode::waiting_nodes`]) as learners: at most one a second,
    /// and none during a change of members. Off by default.
    /// The leader's setting counts, so set it to the same value on every member.
    ///
    /// Any holder of a peer certificate of this cluster then gets a copy of the state. No member is replaced, no voter
    /// is added, and a removed node is not added again.
    pub fn auto_join(mut self, wanted: bool) -> Self {
        self.auto_join = wanted;
        self
    }

    /// Lets this node transfer leadership to a faster voter when it is slow: for most of 10 s, it has lacked processor
    /// time or has applied entries much later than the other voters. Off by default, so that a slow leader only warns.
    ///
    /// A node hands over at most once in ten minutes, and that time doubles with each handover, up to about ten
    /// hours. If all voters have the option, the node's priority does not bring leadership back during that time, or
    /// while it is slow. An election and [`RaftNode::transfer_leadership`] always can. Set it to the same value on
    /// every member.
    pub fn hand_over_when_slow(mut self, wanted: bool) -> Self {
        self.hand_over_when_slow = wanted;
        self
    }

    /// Keeps the cluster at its feature level and at its [version](StateMachine::VERSIONS) of the state machine until
    /// [`RaftNode::finalize_upgrade`], so that every node can go back to the previous program. Off by default: the
    /// cluster then rises as soon as its last member is upgraded.
    ///
    /// One member with this option holds the whole cluster, but set it on all. A new cluster still starts at the newest
    /// versions, and one at feature level 1 still rises to 2.
    pub fn hold_upgrades(mut self, wanted: bool) -> Self {
        self.hold_upgrades = wanted;
        self
    }

    /// Allows commands whose encoding has up to 16 MiB instead of 2 MiB. Off by default, since it takes about 52 MiB of
    /// memory. Other commands wait behind a large one, and those from timers keep the lower limit.
    ///
    /// Large commands are invalid until all members have this option and the cluster has risen to feature level 4.
    /// **There is no way back:** from then on, a node without it can neither start nor join.
    ///
    /// If a leader fails while it raises the level, its log may be the only one at level 4. Members that you then
    /// restart without the option refuse that node. Give them the option again, or replace the node to stay at level 3.
    ///
    /// The start fails if [`LogOptions::segment_bytes`] or [`Budgets::uncommitted_bytes`] cannot hold two such
    /// commands, if [`LogOptions::max_entry_bytes`] was changed and is too low for one, and for Conveyor's router.
    ///
    /// ```
    /// # use conveyor_raft::{RaftConfig, RaftNode};
    /// let builder = RaftNode::builder(RaftConfig::default()).large_commands(true);
    /// ```
    pub fn large_commands(mut self, wanted: bool) -> Self {
        self.large_commands = wanted;
        self
    }

    /// Makes a seeded, restored or recovered cluster lead in terms above `term`, which may be at most 2^47.
    ///
    /// A seeded cluster begins at term 1, and the others at the milliseconds of the wall clock. If other systems have
    /// seen higher [terms](crate::Leadership::term) as fencing tokens, pass the highest. Set it on the first node,
    /// before that has other voters. It does nothing once the term is higher, so it can stay.
    ///
    /// ```
    /// # use conveyor_raft::{RaftConfig, RaftNode};
    /// let builder = RaftNode::builder(RaftConfig::default()).start_above_term(5_000);
    /// ```
    pub fn start_above_term(mut self, term: Term) -> Self {
        self.start_above_term = Some(term);
        self
    }

    /// Checks the options that do not depend on the cluster.
    pub(crate) fn validate(&self) -> Result<(), ConfigError> {
        self.config.validate()?;
        self.snapshots.validate()?;
        self.budgets.validate()?;
        validate_network_threads(self.network_threads)?;
        // Half of the terms are left for elections.
        let most = MAX_TERM.div_ceil(2);
        if self.start_above_term.is_some_and(|term| term > most) {
            let why = format!("must be at most {most}");
            return Err(ConfigError::new("start_above_term", why));
        }
        Ok(())
    }

    /// Runs the driver on a thread of its own instead of the network's first. Off by default, since each command then
    /// changes threads four times. It may help on machines with many cores if one thread is busy all the time.
    pub fn separate_driver(mut self, wanted: bool) -> Self {
        self.separate_driver = wanted;
        self
    }

    /// Sets the number of threads for the connections to peers, from 1 to 32. By default a node has one for each core
    /// that it may use, up to 8, but only one if it has fewer than 4 cores.
    ///
    /// The first thread reads the socket and runs the driver. The others decrypt, encrypt and compress, so a leader is
    /// fastest with two, and one more for each follower. At a light load they cost processor time and gain nothing.
    ///
    /// ```
    /// # use conveyor_raft::{RaftConfig, RaftNode};
    /// let builder = RaftNode::builder(RaftConfig::default()).network_threads(1);
    /// ```
    pub fn network_threads(mut self, count: usize) -> Self {
        self.network_threads = Some(count);
        self
    }

    /// Sets how much may wait in memory before more is refused as overload.
    pub fn budgets(mut self, budgets: Budgets) -> Self {
        self.budgets = budgets;
        self
    }

    /// Opens the log, binds the peer listener and starts the node.
    ///
    /// Recovery reads the log on another thread, and applies everything that the log proves committed. For a sole
    /// voter, that includes all that it has acknowledged. The node then connects to its peers in the background;
    /// [`RaftNode::status`] shows the progress.
    ///
    /// With glibc, the node returns freed memory by `malloc_trim` when the process has grown. Your other threads may
    /// wait for that call, so the node makes it only for a state of at least 16 MiB that is a notable part of the heap.
    /// Returned memory still counts for `ulimit -d` and `ulimit -v`.
    ///
    /// On Linux, the node briefly takes a file lease before it reuses or frees a file. If that file is opened just
    /// then, your process gets a SIGURG, which is ignored unless you handle it.
    ///
    /// # Errors
    /// If a setting, the directory, the credentials or the listener cannot be used. The message says what to do, and
    /// nothing on disk was damaged.
    pub async fn start<S: StateMachine>(self, state_machine: S, cluster: Cluster) -> Result<RaftNode<S>, StartError> {
        self.start_untyped(any_replica(state_machine), cluster).await.map(AnyNode::into_typed)
    }

    /// As [`start`](Self::start), for any state machine.
    pub(crate) fn start_untyped(self, replica: AnyReplica, cluster: Cluster) -> Starting {
        let congestion = cluster.congestion_control;
        let threads = self.network_threads.unwrap_or_else(default_threads);
        Box::pin(self.start_bound(replica, cluster, move |options, sink| {
            let transport = RaftTransport::bind_on_threads(options, congestion, threads, sink)?;
            let address = transport.local_addr();
            let observer = transport.observer();
            Ok((transport, address, observer))
        }))
    }

    /// As [`start`](Self::start), with another network, for tests. `bind` gets the options of the node's transport,
    /// and chooses its threads.
    #[doc(hidden)]
    pub async fn start_over<S: StateMachine, N: RaftNetwork>(
        self,
        state_machine: S,
        cluster: Cluster,
        bind: impl FnOnce(TransportOptions, EventSink) -> Result<Bound<N>, TransportError> + Send + 'static,
    ) -> Result<RaftNode<S>, StartError> {
        self.start_bound(any_replica(state_machine), cluster, bind).await.map(AnyNode::into_typed)
    }

    async fn start_bound<N: RaftNetwork>(
        self,
        mut replica: AnyReplica,
        cluster: Cluster,
        bind: impl FnOnce(TransportOptions, EventSink) -> Result<Bound<N>, TransportError> + Send + 'static,
    ) -> Result<AnyNode, StartError> {
        let compression = cluster.compression;
        let attach = move |options, sink| {
            let (network, listening, observer) = bind(options, sink)?;
            observer.set_compression(compression);
            Ok(Attached { network, listening, transport: Some(observer), hub: None })
        };

        let dir = cluster.data_dir.clone();
        let direct = self.direct_writes;
        let node = self.config.node_id;
        let has_store = replica.state().machine.info().on_disk;
        let is_start_logged = self.is_start_logged;
        let open = move |sink, options: &LogOptions| {
            if !is_start_logged {
                log_start(node, &dir);
            }
            let medium = MappedDir::open(&dir, sink, options)?;
            warn_of_foreign_files(node, &dir, has_store);
            Ok(medium.with_direct_writes(direct))
        };

        self.start_on(replica, cluster, open, attach).await
    }

    /// Starts a node with its log on the medium that `open` returns, and on the network that `attach` returns.
    pub(super) async fn start_on<M: Medium, N: RaftNetwork>(
        mut self,
        mut replica: AnyReplica,
        cluster: Cluster,
        open: impl FnOnce(wal::EventSink, &LogOptions) -> Result<M, OpenError> + Send + 'static,
        attach: impl FnOnce(TransportOptions, EventSink) -> Result<Attached<N>, TransportError> + Send + 'static,
    ) -> Result<AnyNode, StartError> {
        self.validate()?;
        if self.large_commands {
            if !replica.state().machine.info().allows_large_commands {
                return Err(ConfigError::large_commands_for_router().into());
            }
            self.log = self.log.for_large_commands()?;
            self.budgets = self.budgets.for_large_commands()?;
        }
        cluster.validate(self.config.node_id)?;

        let (done, result) = tokio::sync::oneshot::channel();
        let start = move || {
            let _cluster = crate::labels::cluster_span(cluster.credentials.cluster()).entered();
            let start = || start_blocking(self, replica, cluster, open, attach);
            let _ = done.send(catch_unwind(AssertUnwindSafe(start)).unwrap_or_else(|panic| {
                let why = format!("opening the node failed: {}", panic_text(&panic));
                Err(StartError::Storage(why))
            }));
        };

        let name = "raft-start".to_owned();
        std::thread::Builder::new().name(name).spawn(start).map_err(StartError::Thread)?;
        result.await.unwrap_or_else(|_| Err(StartError::Storage("opening the node ended without a result".to_owned())))
    }
}

/// # Starting
impl RaftNode<DefaultStateMachine> {
    /// Returns a builder for a node with options beyond [`RaftConfig`]. The node can run any state machine.
    ///
    /// ```no_run
    /// # use conveyor_raft::{Cluster, RaftConfig, RaftNode, StartError, StateMachine};
    /// # async fn start(machine: impl StateMachine, cluster: Cluster) -> Result<(), StartError> {
    /// use conveyor_raft::snapshot::SnapshotOptions;
    ///
    /// let node = RaftNode::builder(RaftConfig { node_id: 2, ..Default::default() })
    ///     .snapshots(SnapshotOptions { every_entries: 100_000, ..Default::default() })
    ///     .start(machine, cluster)
    ///     .await?;
    /// # Ok(()) }
    /// ```
    pub fn builder(config: RaftConfig) -> NodeBuilder {
        NodeBuilder {
            config,
            log: LogOptions::default(),
            direct_writes: false,
            lease_drift_ppm: None,
            snapshots: SnapshotOptions::default(),
            digest_every: limits::DIGEST_EVERY,
            serde_checks: SerdeChecks::ALL,
            auto_join: false,
            hand_over_when_slow: false,
            hold_upgrades: false,
            large_commands: false,
            separate_driver: false,
            network_threads: None,
            start_above_term: None,
            budgets: Budgets::default(),
            #[cfg(feature = "testing")]
            advanced_us: 0,
            is_start_logged: false,
            backups: None,
        }
    }
}

impl<S: StateMachine> RaftNode<S> {
    /// Opens the data directory and starts a node with the default options. The [front page](crate) has an example.
    ///
    /// # Errors
    /// As [`NodeBuilder::start`].
    pub async fn new(config: RaftConfig, state_machine: S, peers: Cluster) -> Result<Self, StartError> {
        RaftNode::builder(config).start(state_machine, peers).await
    }
}

fn start_blocking<M: Medium, N: RaftNetwork>(
    builder: NodeBuilder,
    mut replica: AnyReplica,
    mut cluster: Cluster,
    open: impl FnOnce(wal::EventSink, &LogOptions) -> Result<M, OpenError>,
    attach: impl FnOnce(TransportOptions, EventSink) -> Result<Attached<N>, TransportError>,
) -> Result<AnyNode, StartError> {
    let config = &builder.config;
    let inbox = Arc::new(Inbox::default());
    let options = LogOptions { election_timeout_min_ms: config.election_timeout_min_ms as u32, ..builder.log.clone() };
    let identity = LogIdentity { cluster: cluster.credentials.cluster(), node: config.node_id };
    let log = open_log(identity, open, options, Arc::clone(&inbox))?;

    let support = Support {
        newest: replica.state().machine.info().offered(builder.large_commands),
        holds: builder.hold_upgrades,
    };
    let restored = restore_replica(&log, replica.state(), identity, support.pack());
    let mut restored = restored.map_err(|why| StartError::Storage(why.to_string()))?;
    log_opened(config.node_id, &log, &restored);
    if restored.is_blank() {
        restored.abstention = abstention::reason(&cluster, builder.backups.clone(), &inbox)?;
    }

    let me = ReplicaId::new(config.node_id, log.incarnation());
    advertise_listed(&mut cluster, me, stored_members(&restored));
    let transport = TransportOptions {
        listen: cluster.listen,
        credentials: cluster.credentials.clone(),
        incarnation: log.incarnation(),
        facts: cluster.facts(&log, &restored),
        reset_key: log.reset_key(),
        idle_timeout: idle_timeout(config),
        election_timeout_min_ms: config.election_timeout_min_ms,
        heartbeat_interval_ms: config.heartbeat_interval_ms,
        seed: seed(me),
        mtu: None,
        strict_expiry: cluster.strict_expiry,
    };

    let sink = {
        let inbox = Arc::clone(&inbox);
        Arc::new(move |events: &mut Vec<NetworkEvent>| inbox.deliver(events))
    };
    let network = attach(transport, sink).map_err(|error| StartError::Transport(error.to_string()))?;

    let files = &**log.files();
    let transport = network.transport.as_ref();
    if let Some(transport) = transport {
        let inbox = Arc::clone(&inbox);
        transport.on_failure(move |why| inbox.request(Request::Fail(why)));
    }

    check_start(&cluster, me, &restored.recovered, files, transport)?;
    mark_state_in_memory(files, !replica.state().machine.info().on_disk);
    if let Some(term) = builder.start_above_term {
        raise_term(&cluster, me, &mut restored.recovered, term);
    }

    launch(builder, &cluster, restored, replica, log, network, inbox)
}

fn stored_members(restored: &Restored) -> Option<&Configuration> {
    restored.recovered.configurations.last().map(|(_, members)| &**members)
}

/// A dead connection is closed after three election timeouts. Elections do not depend on that.
fn idle_timeout(config: &RaftConfig) -> Duration {
    Duration::from_millis(3 * config.election_timeout_max_ms).clamp(Duration::from_millis(500), Duration::from_secs(10))
}

fn open_log<M: Medium>(
    identity: LogIdentity,
    open: impl FnOnce(wal::EventSink, &LogOptions) -> Result<M, OpenError>,
    options: LogOptions,
    inbox: Arc<Inbox>,
) -> Result<LogStorage<M>, StartError> {
    let storage = |error: OpenError| StartError::Storage(error.to_string());
    let sink = Arc::new(move |event| inbox.enqueue(|queues| queues.log.push(event)));
    let medium = open(sink, &options).map_err(storage)?;
    LogStorage::open(medium, identity, options).map_err(storage)
}

/// Starts the threads of a node.
fn launch<M: Medium, N: RaftNetwork>(
    builder: NodeBuilder,
    cluster: &Cluster,
    restored: Restored,
    replica: AnyReplica,
    log: LogStorage<M>,
    attached: Attached<N>,
    inbox: Arc<Inbox>,
) -> Result<AnyNode, StartError> {
    let network = attached.network;
    let listening = attached.listening;
    let mut facts = cluster.facts(&log, &restored);
    if facts.peer_address.is_empty() {
        facts.peer_address = listening.to_string();
    }

    let me = ReplicaId::new(builder.config.node_id, log.incarnation());
    let clock = Clock::start();
    let applied = restored.applied;
    let cluster_id = cluster.credentials.cluster();
    let (view, new_applier) = replica.into_view(applied);
    let mut context = NodeContext::new(me, cluster_id, listening, clock, inbox, view, applied);

    let addresses = Addresses::new(cluster, me, &facts.peer_address);
    for mistake in addresses.mistakes(stored_members(&restored)) {
        tracing::warn!(node = me.node, "{mistake}");
    }
    context.addresses = Some(addresses);
    context.digests.every = builder.digest_every;
    context.serde_checks = builder.serde_checks;
    context.max_entry_bytes = log.max_entry_bytes();
    context.large_commands = builder.large_commands;
    context.limit(builder.budgets, applied);
    let on_disk = context.machine.on_disk;
    context.footprint = Footprint::new(cluster, &builder.log, &builder.snapshots, on_disk);
    context.links = attached.transport.as_ref().map(TransportObserver::qualities).unwrap_or_default();
    context.transport = attached.transport;
    context.hub = attached.hub;
    #[cfg(feature = "testing")]
    {
        context.advanced_at_start = builder.advanced_us;
    }

    // After a crash or a repair the log may not prove all that was committed and answered. An empty log may be that of
    // a member that has lost its volume.
    let is_intact = log.repairing().is_none();
    context.began_empty = is_intact && log.last().index == 0;
    context.confirmed = AtomicBool::new(is_intact && log.closed_cleanly() && !context.began_empty);
    context.may_found.send_replace(context.began_empty && !cluster.joins && !facts.abstains);
    let context = Arc::new(context);

    let (jobs, queue) = mpsc::channel();
    start_applier(Arc::clone(&context), new_applier, queue).map_err(StartError::Thread)?;
    let folder = SnapshotFolder::new(log.files());
    let snapshot_bytes = restored.stored.map_or(0, |stored| stored.sum.len);
    let (snapshot_jobs, snapshotters) =
        start_snapshotters(&folder, &builder.snapshots, snapshot_bytes, &context).map_err(StartError::Thread)?;

    let runtime = network.runtime().filter(|_| !builder.separate_driver);
    let settings = Settings { lease_drift_ppm: builder.lease_drift_ppm, ..settings(&builder.config, me) };
    let listed = cluster.listed();
    let founding = cluster.founding(&listed, &facts);
    let mut core = restored.core(me, settings, founding, clock.now());
    core.set_hand_over_when_slow(builder.hand_over_when_slow);
    let replayed = replay_end(&core);

    let to_applier = jobs.clone();
    let parts = Parts {
        core,
        log,
        network,
        // The applier outlives the driver.
        apply: Box::new(move |job| drop(to_applier.send(job))),
        context: Arc::clone(&context),
        local_facts: facts,
        has_fixed_address: !cluster.advertised().is_empty(),
        listed,
        snapshots: SnapshotParts {
            options: builder.snapshots,
            stored: restored.stored,
            unused: restored.unused,
            jobs: snapshot_jobs,
        },
        auto_join: builder.auto_join,
    };

    let driver = move || Driver::new(parts);
    let started = event_loop::start(driver, Arc::clone(&context), jobs.clone(), snapshotters, runtime);
    started.map_err(StartError::Thread)?;
    replay(&context, replayed);
    Ok(RaftNode::from_parts(context, jobs))
}

/// The last entry that can be applied without a leader. One whose skip is not known to be committed has to wait, and
/// the other members may start only after this one.
fn replay_end(core: &RaftCore) -> LogIndex {
    let committed = core.committed_configuration();
    let known = committed.map(|(_, committed)| committed.skipped.as_slice());
    core.last_applicable(known.unwrap_or_default())
}

/// Waits until everything up to `last` is applied, so that reads reflect what an earlier process answered. Ends early
/// if the replica fails.
fn replay(context: &NodeContext, last: LogIndex) {
    let ended = || *context.stopped.borrow() || context.published().failure.is_some();
    while context.applied_index() < last && !ended() {
        std::thread::sleep(REPLAY_POLL);
    }
}

/// Differs for every node, so that their random timeouts do.
fn seed(me: ReplicaId) -> u64 {
    let Incarnation(bytes) = me.incarnation;
    bytes.iter().fold(me.node, |seed, byte| seed.rotate_left(8) ^ u64::from(*byte))
}

pub(crate) fn settings(config: &RaftConfig, me: ReplicaId) -> Settings {
    Settings {
        election_timeout_min: config.election_timeout_min_ms * 1000,
        election_timeout_max: config.election_timeout_max_ms * 1000,
        heartbeat_interval: config.heartbeat_interval_ms * 1000,
        max_inflight_bytes: limits::MAX_INFLIGHT,
        max_inflight_appends: limits::MAX_INFLIGHT_APPENDS,
        max_append_bytes: limits::MAX_APPEND,
        lease_drift_ppm: None,
        seed: seed(me),
    }
}

impl Cluster {
    /// The other members in the settings.
    fn listed(&self) -> Vec<PeerAddress> {
        let me = self.credentials.node();
        let others = self.members.iter().filter(|member| member.node != me);
        let address =
            others.map(|member| PeerAddress { node: member.node, incarnation: None, address: member.address.clone() });
        address.collect()
    }

    fn founding(&self, listed: &[PeerAddress], facts: &LocalFacts) -> BootstrapMembers {
        BootstrapMembers {
            // A node that joins never founds a cluster.
            others: if self.joins { Vec::new() } else { listed.iter().map(|peer| peer.node).collect() },
            single: self.single,
            peer_address: facts.peer_address.clone(),
            client_endpoint: facts.client_endpoint.clone(),
        }
    }

    /// The facts for the first hello to the peers.
    fn facts<M: Medium>(&self, log: &LogStorage<M>, restored: &Restored) -> LocalFacts {
        restored.facts(log.meta_seq(), self.advertised(), self.client_endpoint.clone())
    }

    /// The address that others dial; empty if it is known only once the listener is bound.
    fn advertised(&self) -> String {
        match &self.advertise {
            Some(address) => address.clone(),
            None if self.listen.port() == 0 || self.listen.ip().is_unspecified() => String::new(),
            None => self.listen.to_string(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::Recovered;
    use crate::types::LogId;

    /// The first member to start would wait for a quorum.
    #[test]
    fn a_start_does_not_wait_for_an_entry_with_an_uncommitted_skip() {
        let skips = Configuration { skipped: vec![5], ..Configuration::default() };
        let recovered = Recovered {
            last: LogId::new(1, 9),
            terms: vec![LogId::new(1, 1)],
            configurations: vec![(1, Arc::default()), (9, Arc::new(skips))],
            ..Recovered::default()
        };
        let me = ReplicaId::default();
        let settings = settings(&RaftConfig::default(), me);
        let mut core = RaftCore::new(me, settings, recovered, BootstrapMembers::default(), 0);
        core.recover_commit(8);
        assert_eq!(replay_end(&core), 4);
        core.recover_commit(9);
        assert_eq!(replay_end(&core), 9);
    }

    #[tokio::test]
    async fn options_are_checked_and_reach_the_node() {
        let certs = crate::quic::certs::generate("test", &[1], &[]).expect("certificates");
        let dir = tempfile::tempdir().expect("a directory");
        let cluster = Cluster::single(dir.path(), certs.credentials(1).expect("credentials"));
        let mut valid = RaftNode::builder(RaftConfig::default());

        let mut wrong = [valid.clone(), valid.clone(), valid.clone(), valid.clone()];
        wrong[0].config.heartbeat_interval_ms = 0;
        wrong[1].snapshots.chunk_bytes = 0;
        wrong[2].config.node_id = 2;
        wrong[3].large_commands = true; // The router refuses it.
        let threads = [0, 33].map(|count| valid.clone().network_threads(count));
        for builder in wrong.into_iter().chain(threads) {
            let refused = builder.start(DefaultStateMachine::new(), cluster.clone());
            assert!(matches!(refused.await, Err(StartError::Config(_))));
        }

        for (listen, advertised) in [("127.0.0.1:0", ""), ("0.0.0.0:7", ""), ("127.0.0.1:7", "127.0.0.1:7")] {
            let cluster = cluster.clone().listen(listen.parse().expect("an address"));
            assert_eq!(cluster.advertised(), advertised);
            assert_eq!(cluster.advertise("a:1").advertised(), "a:1");
        }

        valid = valid.log(LogOptions { segment_bytes: 9 << 20, allow_unsupported_fs: true, ..LogOptions::default() });
        let builder = valid.digest_every(0).lease_reads(1000);
        let node = builder.start(DefaultStateMachine::new(), cluster).await.expect("starts");
        let leased = async {
            while node.context().lease_index(|| 0).is_none() {
                tokio::time::sleep(REPLAY_POLL).await;
            }
        };
        let leased = tokio::time::timeout(Duration::from_secs(30), leased).await;
        leased.expect("it leads, with a lease");

        assert_eq!(node.context().digests.every, 1);
        assert!(!node.status().certificates.is_empty());

        node.shutdown().await;
        let segment = dir.path().join("seg-0000000000000001.wal").metadata();
        assert_eq!(segment.expect("a segment").len(), 9 << 20);
    }
}
