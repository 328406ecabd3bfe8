//! [`NodeBuilder`]: the options of a node.

use super::launch::{self, Bound};
use crate::config::{Budgets, Cluster, RaftConfig};
use crate::error::StartError;
use crate::network::{EventSink, RaftNetwork};
use crate::node::DefaultStateMachine;
use crate::node::handle::{AnyNode, RaftNode};
use crate::node::options::NodeOptions;
use crate::node::untyped::replica::any_replica;
use crate::quic::{TransportError, TransportOptions};
use crate::snapshot::SnapshotOptions;
use crate::state_machine::StateMachine;
use crate::types::Term;
use crate::wal::LogOptions;

/// Sets the options of a node beyond [`RaftConfig`], and starts it with any state machine.
///
/// ```no_run
/// # use conveyor_raft::{Cluster, NodeBuilder, RaftConfig, StartError, StateMachine};
/// # async fn start(machine: impl StateMachine, cluster: Cluster) -> Result<(), StartError> {
/// use conveyor_raft::snapshot::SnapshotOptions;
///
/// let node = NodeBuilder::new(RaftConfig { node_id: 2, ..Default::default() })
///     .snapshots(SnapshotOptions { every_entries: 100_000, ..Default::default() })
///     .start(machine, cluster)
///     .await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct NodeBuilder {
    pub(crate) options: NodeOptions,
}

impl NodeBuilder {
    /// Returns a builder with the default options.
    pub fn new(config: RaftConfig) -> Self {
        Self { options: NodeOptions { raft: config, ..NodeOptions::default() } }
    }

    /// Sets the options of the log, such as the segment size.
    pub fn log(mut self, options: LogOptions) -> Self {
        self.options.log = options;
        self
    }

    /// Writes batches of 64 KiB or more past the page cache (`O_DIRECT`), which saves processor time under a heavy load
    /// of large commands. Off by default, since a restart and a lagging follower then read the log from the disk.
    ///
    /// Direct writing needs [`WriteMode::Through`](crate::wal::WriteMode::Through), which is the default on a disk, ext4 or
    /// XFS, and pages of 4 KiB. Elsewhere the node warns once, and writes through the cache. The files and their syncs
    /// are the same either way, so it may differ between members and between starts.
    ///
    /// The log's memory then asks for transparent huge pages, since a direct write from scattered pages is slower.
    /// So direct writes are slower if those pages are set to `never`.
    ///
    /// Entries that wait for `apply` pin about 8 MiB of the log's pages at most. A store on disk is exempt, since that
    /// would limit its rate. Its transaction may pin a page for each small command.
    pub fn direct_writes(mut self, wanted: bool) -> Self {
        self.options.direct_writes = wanted;
        self
    }

    /// Sets when snapshots are taken, how much of the log is kept before them, and the rates at which they are written
    /// and sent.
    pub fn snapshots(mut self, options: SnapshotOptions) -> Self {
        self.options.snapshots = options;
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
        self.options.lease_drift_ppm = Some(drift_ppm);
        self
    }

    /// Members compare digests of their states every `entries` entries (65,536 by default, at least 1), and after
    /// writes have paused for a second. A member whose state differs from the majority's stops.
    ///
    /// Set it to the same value on every member, since only digests at the same index are compared.
    pub fn digest_every(mut self, entries: u64) -> Self {
        self.options.digest_every = Some(entries.max(1));
        self
    }

    /// Decodes each new snapshot of a [`SerdeStateMachine`](crate::SerdeStateMachine) before it replaces the log. On by
    /// default. If decoding fails or gives another state, the log stays and the status names the field. The pauses
    /// between further attempts grow to ten minutes.
    ///
    /// This needs a second copy of the state for a moment. If memory lacks the room, the check is skipped with advice.
    pub fn read_back_snapshots(mut self, wanted: bool) -> Self {
        self.options.skips_read_back = !wanted;
        self
    }

    /// Compares a hash of a [`SerdeStateMachine`](crate::SerdeStateMachine)'s whole state with those of the voters when
    /// writes pause. On by default. If a quorum of voters has one other hash, the state machine stops as after a panic.
    /// Any other difference is advice in the status, and so is every difference until an upgrade is final.
    ///
    /// The order of maps and sequences does not count. Turn it off if equal states serialise
    /// differently in another way. Only nodes whose programs have the same newest version are compared.
    ///
    /// Empty fields do not count either. So a field may become an `Option`, a newtype or a wider integer, and a struct
    /// may gain a field that stays empty. Any other change of the stored form needs a new version.
    pub fn compare_fingerprints(mut self, wanted: bool) -> Self {
        self.options.skips_fingerprints = !wanted;
        self
    }

    /// While it leads, this node adds waiting nodes ([`RaftNode::waiting_nodes`]) as learners: at most one a second,
    /// and none during a change of members. Off by default.
    /// The leader's setting counts, so set it to the same value on every member.
    ///
    /// Any holder of a peer certificate of this cluster then gets a copy of the state. No member is replaced, no voter
    /// is added, and a removed node is not added again.
    pub fn auto_join(mut self, wanted: bool) -> Self {
        self.options.auto_join = wanted;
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
        self.options.hand_over_when_slow = wanted;
        self
    }

    /// Keeps the cluster at its feature level and at its [version](StateMachine::VERSIONS) of the state machine until
    /// [`RaftNode::finalize_upgrade`], so that every node can go back to the previous program. Off by default: the
    /// cluster then rises as soon as its last member is upgraded.
    ///
    /// One member with this option holds the whole cluster, but set it on all. A new cluster still starts at the newest
    /// versions, and one at feature level 1 still rises to 2.
    pub fn hold_upgrades(mut self, wanted: bool) -> Self {
        self.options.hold_upgrades = wanted;
        self
    }

    /// Allows commands whose encoding has up to 16 MiB instead of 2 MiB. Off by default, since it takes about 52 MiB of
    /// memory. Other commands wait behind a large one, and those from timers keep the lower limit.
    ///
    /// Large commands are invalid until all members have this option and the cluster has risen to feature level 6.
    /// **There is no way back:** from then on, a node without it can neither start nor join.
    ///
    /// If a leader fails while it raises the level, its log may be the only one at level 6. Members that you then
    /// restart without the option refuse that node. Give them the option again, or replace the node to stay at level 5.
    ///
    /// The start fails if [`LogOptions::segment_bytes`] or [`Budgets::uncommitted_bytes`] cannot hold two such
    /// commands, if [`LogOptions::max_entry_bytes`] was changed and is too low for one, and for Conveyor's router.
    pub fn large_commands(mut self, wanted: bool) -> Self {
        self.options.large_commands = wanted;
        self
    }

    /// Makes a seeded, restored or recovered cluster lead in terms above `term`, which may be at most 2^47.
    ///
    /// A seeded cluster begins at term 1, and the others at the milliseconds of the wall clock. If other systems have
    /// seen higher [terms](crate::Leadership::term) as fencing tokens, pass the highest. Set it on the first node,
    /// before that has other voters. It does nothing once the term is higher, so it can stay.
    pub fn start_above_term(mut self, term: Term) -> Self {
        self.options.start_above_term = Some(term);
        self
    }

    /// Lets a sole voter start although its state machine stops at an entry of its log, so that you can call
    /// [`RaftNode::skip_entry`]. Off by default, since **its state then lacks that command and all later ones**.
    /// [`RaftNode::status`] names the entry.
    ///
    /// A node with other voters always starts, because they may need its vote.
    pub fn allow_stopped_replay(mut self, wanted: bool) -> Self {
        self.options.allows_stopped_replay = wanted;
        self
    }

    /// Runs the driver on a thread of its own instead of the network's first. Off by default, since each command then
    /// changes threads four times. It may help on machines with many cores if one thread is busy all the time.
    pub fn separate_driver(mut self, wanted: bool) -> Self {
        self.options.separate_driver = wanted;
        self
    }

    /// Sets the number of threads for the connections to peers, from 1 to 32. By default a node has one for each core
    /// that it may use, up to 8, but only one if it has fewer than 4 cores.
    ///
    /// The first thread reads the socket and runs the driver. The others decrypt, encrypt and compress, so a leader is
    /// fastest with two, and one more for each follower. At a light load they cost processor time and gain nothing.
    pub fn network_threads(mut self, count: usize) -> Self {
        self.options.network_threads = Some(count);
        self
    }

    /// Sets how much may wait in memory before more is refused as overload.
    pub fn budgets(mut self, budgets: Budgets) -> Self {
        self.options.budgets = budgets;
        self
    }

    /// Names the version of your program in the node's status, its first log line and the metric `build_info`, so that
    /// a rollout can be followed. It is only shown, and has nothing to do with [`StateMachine::VERSIONS`].
    pub fn host_version(mut self, version: impl Into<String>) -> Self {
        self.options.host_version = Some(version.into());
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
    /// If a setting, the directory, the credentials or the listener cannot be used, or if a sole voter cannot apply its
    /// log. The message says what to do, and nothing on disk was damaged.
    pub async fn start<S: StateMachine>(self, state_machine: S, cluster: Cluster) -> Result<RaftNode<S>, StartError> {
        launch::over_quic(self.options, any_replica(state_machine), cluster).await.map(AnyNode::into_typed)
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
        launch::on_disk(self.options, any_replica(state_machine), cluster, bind).await.map(AnyNode::into_typed)
    }
}

/// # Starting
impl RaftNode<DefaultStateMachine> {
    /// Returns a builder for a node with any state machine, as [`NodeBuilder::new`] does.
    pub fn builder(config: RaftConfig) -> NodeBuilder {
        NodeBuilder::new(config)
    }
}

impl<S: StateMachine> RaftNode<S> {
    /// Opens the data directory and starts a node with the default options. The [front page](crate) has an example.
    ///
    /// # Errors
    /// As [`NodeBuilder::start`].
    pub async fn new(config: RaftConfig, state_machine: S, peers: Cluster) -> Result<Self, StartError> {
        NodeBuilder::new(config).start(state_machine, peers).await
    }
}
