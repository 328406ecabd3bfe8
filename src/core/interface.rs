//! The core's inputs, outputs and settings.

use std::sync::Arc;

use super::change::Change;
use super::configuration::{Configuration, FEATURES};
use super::message::{AppendEntries, Class, Message, SnapshotChunk, SnapshotOffer, SnapshotStatus};
use crate::types::{AdviceKind, HardState, Incarnation, LogId, LogIndex, Micros, NodeId, ReplicaId, Term, WriteId};

/// The settings of a replica. All times in microseconds.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The shortest time after which a follower without a leader campaigns.
    pub election_timeout_min: Micros,
    /// The longest such time (exclusive). Each timeout is drawn from this range.
    pub election_timeout_max: Micros,
    /// The interval of a leader's heartbeats.
    pub heartbeat_interval: Micros,
    /// Limit on unacknowledged entry bytes per peer.
    pub max_inflight_bytes: usize,
    /// Limit on unacknowledged appends per peer.
    pub max_inflight_appends: usize,
    /// Limit on entry bytes in one append.
    pub max_append_bytes: usize,
    /// Enables lease reads. The value is how many millionths one node's clock may run faster than
    /// another's. Clocks must count the time that a process, or its virtual machine, is
    /// paused.
    pub lease_drift_ppm: Option<u32>,
    /// Seed of the election timeouts. It must differ between nodes, or votes split.
    pub seed: u64,
    /// The lowest feature level of this release, and the newest versions of this node, packed as in its hello.
    pub features: (u32, u32),
    /// The bits of a digest that name the program which made it.
    pub digest_tag: u128,
    /// Whether a leader hands over once its [`Slowness`] delays commands.
    pub hand_over_when_slow: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            election_timeout_min: 150_000,
            election_timeout_max: 300_000,
            heartbeat_interval: 50_000,
            max_inflight_bytes: 1 << 20,
            max_inflight_appends: 64,
            max_append_bytes: 1 << 18,
            lease_drift_ppm: None,
            seed: 1,
            features: FEATURES,
            digest_tag: 0,
            hand_over_when_slow: false,
        }
    }
}

/// The content of the log when the node opened it.
#[derive(Clone, Debug, Default)]
pub struct Recovered {
    /// Term and vote.
    pub hard_state: HardState,
    /// The longest election timeout that this replica ever promised to a leader.
    pub told_election_timeout: Micros,
    /// The incarnation that created the cluster; none while blank.
    pub genesis: Incarnation,
    /// The log starts after this entry.
    pub snapshot: LogId,
    /// The last entry.
    pub last: LogId,
    /// Runs of equal terms: term and first index.
    pub terms: Vec<LogId>,
    /// Configurations in the log, by index; the first may be the snapshot's.
    pub configurations: Vec<(LogIndex, Arc<Configuration>)>,
    /// Set after a repair that lost entries: the entry that the log must reach before this replica
    /// counts again, of index 0 while it is unknown.
    pub repairing: Option<LogId>,
    /// The snapshot that the state machine started from.
    pub stored: Option<SnapshotMark>,
}

/// The first members of a new cluster. Ignored once a configuration exists.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BootstrapMembers {
    /// Ids of the *other* first members.
    pub others: Vec<NodeId>,
    /// Confirms that the cluster is to have this one member only.
    pub single: bool,
    /// The address of this node for peers.
    pub peer_address: String,
    /// The address of this node for clients.
    pub client_endpoint: String,
}

/// Facts from a peer's hello.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerHello {
    /// The peer holds no configuration.
    pub blank: bool,
    /// The peer is blank and takes part in no founding.
    pub abstains: bool,
    /// The peer's log is under repair.
    pub repairing: bool,
    /// The incarnation that created its cluster.
    pub genesis: Incarnation,
    /// The newest versions that it supports, packed as in its hello.
    pub knows_level: u32,
    /// The address at which peers reach the node.
    pub peer_address: String,
    /// The endpoint at which clients reach the node.
    pub client_endpoint: String,
}

/// A summary of the entries that come with a message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EntrySummary {
    /// Index of the first entry.
    pub first: LogIndex,
    /// Number of entries.
    pub count: u32,
    /// Runs of equal terms: term and first index.
    pub terms: Vec<LogId>,
    /// Configurations among them.
    pub configurations: Vec<(LogIndex, Arc<Configuration>)>,
    /// Whether the log has room for them now.
    pub fits: bool,
}

/// An event that the driver reports to the core.
#[derive(Clone, Debug)]
pub enum Input {
    /// Time passed; due whenever [`RaftCore::deadline`](super::RaftCore::deadline) says so.
    Tick,
    /// A message arrived.
    Message {
        /// The sender, as the connection authenticated it.
        from: ReplicaId,
        /// The message.
        message: Message,
        /// The entries that came with it.
        entries: EntrySummary,
    },
    /// A stream to a peer is open.
    PeerUp {
        /// The peer.
        peer: ReplicaId,
        /// The stream's class.
        class: Class,
        /// The stream's epoch.
        epoch: u64,
        /// Facts from the peer's hello.
        hello: PeerHello,
    },
    /// A stream to a peer was closed.
    PeerDown {
        /// The peer.
        node: NodeId,
        /// The stream's class.
        class: Class,
        /// The stream's epoch.
        epoch: u64,
    },
    /// The send queue to a peer has room again after it refused a message.
    Writable {
        /// The peer.
        node: NodeId,
        /// The stream's epoch.
        epoch: u64,
    },
    /// The transport makes progress on the data stream to a peer, although no reply has come for a while.
    GetsThrough {
        /// The peer.
        node: NodeId,
        /// The stream's epoch.
        epoch: u64,
    },
    /// Clients propose commands. Only a leader appends them, see
    /// [`RaftCore::is_leader`](super::RaftCore::is_leader).
    Propose {
        /// Number of commands.
        count: u32,
    },
    /// The result of an [`Output::Replicate`].
    Replicated {
        /// The peer.
        to: NodeId,
        /// `seq` of the append.
        seq: u64,
        /// The last index sent and the number of entry bytes; `None` if the queue refused the append.
        sent: Option<(LogIndex, usize)>,
    },
    /// This write and all before it are durable.
    Durable {
        /// The newest durable write.
        id: WriteId,
    },
    /// Requests a linearizable read. Answered by [`Output::ReadReady`], or not at all: then request it
    /// again with another number.
    Read {
        /// Number of the request, never used before, not even by an earlier process.
        id: u64,
    },
    /// Transfers leadership to this member, or to the voter that is furthest along.
    HandOver {
        /// The target.
        to: Option<NodeId>,
    },
    /// Change the members.
    Change {
        /// Fails unless the configuration in force is the one at this index.
        expected: Option<LogIndex>,
        /// The changes, made in one step.
        changes: Vec<Change>,
    },
    /// Whether writes wait and the disk has completed none for an election timeout.
    DiskStalls(bool),
    /// Whether the log lacks room even for the entries that the core itself appends: the disk is full, or
    /// the next segment is not ready. Report it before the input that it matters to.
    NoRoom(bool),
    /// Whether the log cannot take the commands of clients. Such a replica still campaigns if there is no leader, so
    /// that reads go on while all disks are full.
    OutOfRoom(bool),
    /// The driver has measured this node's speed.
    Slowness(Slowness),
    /// This voter has said whether its log has room.
    RoomOf(NodeId, bool),
    /// This voter has said how fit it is to lead.
    FitnessOf(NodeId, Fitness),
    /// Keeps this node out of every founding for this reason, or lets it take part.
    Abstain(Option<String>),
    /// Events about snapshots.
    Snapshot(SnapshotInput),
    /// The state machine has applied this far.
    Applied {
        /// Index.
        index: LogIndex,
    },
    /// The digest of the state machine after it applied this index.
    Digest {
        /// Index.
        index: LogIndex,
        /// The digest.
        digest: u128,
    },
    /// The end of a burst of inputs: commit and replicate.
    Settle,
    /// The state machine cannot apply this entry. The log is sound.
    Quarantine {
        /// Index.
        index: LogIndex,
    },
    /// The log or the state machine failed: the replica makes no further promises.
    Fail {
        /// The reason.
        reason: String,
    },
}

/// What the driver has measured of this node's speed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Slowness {
    /// There is no sign of slowness.
    #[default]
    None,
    /// There are signs, but too few or too old for a warning.
    Suspected,
    /// The signs are enough for a warning.
    Slow,
    /// The node is slow, and has been so while it led and commands arrived.
    DelaysCommands,
}

/// What a voter says about itself as a future leader. Elections and requested transfers ignore it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Fitness {
    /// The node's priority is not to bring it the lead at present.
    pub(crate) declines: bool,
    pub(crate) is_slow: bool,
}

/// Identifies a snapshot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SnapshotMark {
    /// The last entry that it covers.
    pub last: LogId,
    /// The id by which peers name the snapshot.
    pub id: u128,
}

/// Events about snapshots.
#[derive(Clone, Debug)]
pub enum SnapshotInput {
    /// The newest durable snapshot of this replica, which can be sent to peers. `None` also ends the transfers of the
    /// previous one.
    Stored(Option<SnapshotMark>),
    /// A store on disk was synced, which counts as a snapshot. It can be sent once its export is `Stored`.
    StoreSynced,
    /// The log was compacted and begins after this entry.
    Compacted(LogId),
    /// The result of an offer or a chunk.
    Took {
        /// The sender of the snapshot.
        from: ReplicaId,
        /// The snapshot.
        id: u128,
        /// Offset of the next missing byte.
        next_offset: u64,
        /// The result.
        status: SnapshotStatus,
    },
    /// A whole snapshot was received and is durable.
    Received {
        /// The sender of the snapshot.
        from: ReplicaId,
        /// The snapshot.
        mark: SnapshotMark,
        /// The incarnation that created its cluster.
        genesis: Incarnation,
        /// The configuration at its last entry, with its index.
        configuration: (LogIndex, Arc<Configuration>),
    },
    /// The state machine was restored from a snapshot, or refused it and is unchanged.
    Restored {
        /// The snapshot.
        mark: SnapshotMark,
        /// Whether it was restored.
        done: bool,
    },
}

/// The entries of a [`Persist`].
#[derive(Clone, Debug)]
pub enum AppendSource {
    /// No entries.
    None,
    /// The commands of the current [`Input::Propose`].
    Proposals {
        /// Index of the first.
        first: LogIndex,
        /// Number of commands.
        count: u32,
    },
    /// The entries of the current message, from this index on.
    Message {
        /// First index to append.
        from: LogIndex,
    },
    /// The empty entry that opens a term (Raft paper, section 8).
    Noop {
        /// The index of the entry.
        index: LogIndex,
    },
    /// A configuration.
    Configuration {
        /// The index of the entry.
        index: LogIndex,
        /// The configuration.
        configuration: Arc<Configuration>,
    },
}

/// A write to the log, in this order: hard state and genesis, truncation, entries.
#[derive(Clone, Debug)]
pub struct Persist {
    /// The number of the write, which rises by one.
    pub id: WriteId,
    /// Term and vote, if they changed.
    pub hard_state: Option<HardState>,
    /// The incarnation that created the cluster, when it becomes known.
    pub genesis: Option<Incarnation>,
    /// Drop the entries from this index on.
    pub truncate_from: Option<LogIndex>,
    /// The term of entries that this node creates.
    pub term: Term,
    /// Entries to append.
    pub append: AppendSource,
}

/// An action for the driver. Carry outputs out in order.
#[derive(Clone, Debug)]
pub enum Output {
    /// Write to the log.
    Persist(Persist),
    /// Send a message without entries, once the write `after` is durable.
    Send {
        /// The receiver.
        to: NodeId,
        /// The message.
        message: Message,
        /// The message must not leave before this write is durable.
        after: Option<WriteId>,
    },
    /// Send the entries `prev + 1 ..= last`, as many as fit `max_bytes` but at least one if there is one,
    /// and report it with [`Input::Replicated`] before any other input.
    Replicate {
        /// The receiver.
        to: NodeId,
        /// The message; the driver fills in `count`.
        append: AppendEntries,
        /// Last entry to send.
        last: LogIndex,
        /// Limit on entry bytes.
        max_bytes: usize,
    },
    /// Send entry 1 with a [`Message::Found`].
    SendFirstEntry {
        /// The receiver.
        to: NodeId,
        /// The message.
        message: Message,
    },
    /// Entries up to here are committed and may be applied.
    Commit {
        /// Index.
        index: LogIndex,
    },
    /// This read, and all that were requested before it, may be served once `index` is applied.
    ReadReady {
        /// Number of the [`Input::Read`].
        id: u64,
        /// The index to apply first.
        index: LogIndex,
    },
    /// Offer this snapshot to a peer, over its bulk connection.
    OfferSnapshot {
        /// The receiver.
        to: NodeId,
        /// The snapshot.
        mark: SnapshotMark,
    },
    /// A peer has received a snapshot up to `offset`: send the next chunks.
    SendChunks {
        /// The receiver.
        to: NodeId,
        /// The snapshot.
        id: u128,
        /// Offset of the next chunk.
        offset: u64,
    },
    /// A peer received this snapshot with a wrong hash: check the file here.
    CheckSnapshot {
        /// The snapshot.
        mark: SnapshotMark,
    },
    /// Handle an offer and report the result with [`SnapshotInput::Took`].
    TakeOffer {
        /// The sender.
        from: ReplicaId,
        /// The offer.
        offer: SnapshotOffer,
    },
    /// Store the chunk that came with the current message and report the result with
    /// [`SnapshotInput::Took`].
    TakeChunk {
        /// The sender.
        from: ReplicaId,
        /// The chunk.
        chunk: SnapshotChunk,
    },
    /// Restore the state machine from a received snapshot. Apply nothing else until
    /// [`SnapshotInput::Restored`] reports the result.
    Restore {
        /// The snapshot.
        mark: SnapshotMark,
    },
    /// The state machine was restored from a snapshot: let the log begin after it, as write `id`.
    Install {
        /// Number of the write.
        id: WriteId,
        /// The snapshot's last entry.
        last: LogId,
    },
    /// Store the floor of the current repair, or its end, as write `id`. A floor of index 0 begins a repair.
    Repair {
        /// Number of the write.
        id: WriteId,
        /// The floor; none if the log is complete again.
        floor: Option<LogId>,
    },
    /// A change that the driver reports to others.
    Event(Event),
}

/// A change of the replica's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// This node became the leader.
    BecameLeader {
        /// The term.
        term: Term,
    },
    /// This node is no longer the leader: uncommitted proposals have an unknown outcome.
    SteppedDown {
        /// The term it led.
        term: Term,
        /// The reason.
        why: &'static str,
    },
    /// Leadership was not transferred.
    HandOverFailed {
        /// The reason.
        why: TransferError,
    },
    /// A change of members was refused.
    ChangeRefused {
        /// The reason.
        why: ChangeError,
    },
    /// Entries from here on were dropped from the log.
    Truncated {
        /// First index dropped.
        from: LogIndex,
    },
    /// A configuration took effect, from the log or from an installed snapshot.
    Configured {
        /// The index of the configuration's entry.
        index: LogIndex,
        /// The configuration.
        configuration: Arc<Configuration>,
    },
    /// The state digest of this replica differs from a quorum's: the replica fails.
    Diverged {
        /// Index of the digests.
        index: LogIndex,
        /// Digest of this replica.
        own: u128,
        /// Digest of the quorum.
        agreed: u128,
    },
    /// The members' state digests differ, and no quorum has the same one.
    StatesDiffer {
        /// Index of the digests.
        index: LogIndex,
        /// The known digests.
        digests: Vec<(NodeId, u128)>,
    },
    /// A condition that an operator should know of; the text says what to do.
    Advice(AdviceKind, String),
    /// The replica failed and must stop.
    Fatal(String),
}

/// Why the members were not changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ChangeError {
    /// This node is not the leader.
    #[error("this node is not the leader")]
    NotLeader,
    /// Another change is in progress, or the leader has not committed an entry of its term yet.
    #[error("another change is in progress, or the leader is new; try again in a moment")]
    Busy,
    /// The leader's log has no room for the configuration.
    #[error("the leader's log has no room; check whether its disk is full, then try again")]
    NoRoom,
    /// The configuration is not the expected one.
    #[error("the members have changed meanwhile, at index {now}")]
    Changed {
        /// Index of the configuration in force.
        now: LogIndex,
    },
    /// The change is not possible.
    #[error("{0}")]
    Invalid(&'static str),
    /// Leadership was lost or the deadline passed first: the change may still be committed.
    #[error("outcome unknown: the change may still be committed; check the members")]
    Unknown,
    /// The node stopped.
    #[error("the node has stopped")]
    Stopped,
}

/// Why leadership was not transferred.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TransferError {
    /// This node is not the leader.
    #[error("this node is not the leader")]
    NotLeader,
    /// Another transfer is in progress.
    #[error("a leadership transfer is already in progress")]
    UnderWay,
    /// The target is this node or no voter, or no other voter is reachable.
    #[error("no reachable voter to transfer leadership to")]
    NoTarget,
    /// The target refused: its log is behind, its disk stalls or is full, or its state machine has stopped or imports.
    #[error("the target refused to take over leadership")]
    Refused,
    /// The target did not take over within an election timeout. This node may still be the leader.
    #[error("the target did not take over within an election timeout")]
    TimedOut,
    /// The node stopped.
    #[error("the node has stopped")]
    Stopped,
}
