//! The messages between peers. Module `wire` encodes them; entries travel next to a message, not in it.

use crate::types::{Incarnation, LogId, LogIndex, Micros, Term};

/// The state of a replica, as reported in its replies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(u8)]
pub enum ReplicaState {
    /// A working member.
    #[default]
    Member = 0,
    /// The replica has no configuration.
    Blank = 1,
    /// The replica's log is under repair, so the replica counts towards no quorum.
    Repairing = 2,
    /// The replica's state machine has stopped: its log counts, but it should not lead.
    Quarantined = 3,
}

/// Requests that a follower appends the entries that come with it (Raft paper, figure 2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AppendEntries {
    /// The leader's term.
    pub term: Term,
    /// Epoch of the data stream.
    pub epoch: u64,
    /// Number of the append in its epoch.
    pub seq: u64,
    /// The entry before the first one sent.
    pub prev: LogId,
    /// The leader's commit index.
    pub commit: LogIndex,
    /// The sender's monotonic clock, returned in the answer.
    pub sent_at: Micros,
    /// Number of entries; 0 in a probe.
    pub count: u32,
}

/// The result of an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum AppendStatus {
    /// The log equals the leader's up to `match_index`, durably.
    Matched = 0,
    /// `prev` is not in the log; `conflict` is where to try next.
    Conflict = 1,
    /// The sender's term is old; the header has the newer one.
    StaleTerm = 2,
    /// No room, or the disk stalls; try again later.
    Busy = 3,
}

/// The answer to [`AppendEntries`], sent once the acknowledged entries are durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AppendAck {
    /// The follower's term.
    pub term: Term,
    /// The follower's incarnation.
    pub incarnation: Incarnation,
    /// Epoch of the append.
    pub epoch: u64,
    /// Number of the append.
    pub seq: u64,
    /// Up to here the log durably equals the leader's.
    pub match_index: LogIndex,
    /// With `Conflict`: the follower's last entry below `prev` that may match.
    pub conflict: LogId,
    /// `sent_at` of the append.
    pub sent_at: Micros,
    /// The result.
    pub status: AppendStatus,
    /// The follower's state.
    pub state: ReplicaState,
}

/// Requests a vote or a pre-vote (thesis, section 9.6).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VoteRequest {
    /// The candidate's term; in a pre-vote, the next one.
    pub term: Term,
    /// The candidate's incarnation.
    pub incarnation: Incarnation,
    /// The candidate's round of requests; replies to an earlier one are void.
    pub round: u64,
    /// The candidate's last entry.
    pub last: LogId,
    /// Part of a leadership transfer: voters answer although they hear a leader.
    pub transfer: bool,
}

/// Why a vote was not given.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(u8)]
pub enum VoteReason {
    /// The vote was given.
    #[default]
    Granted = 0,
    /// The candidate's term is old.
    StaleTerm = 1,
    /// The voter voted for another candidate in this term.
    AlreadyVoted = 2,
    /// The candidate's log is behind.
    LogBehind = 3,
    /// The voter hears a leader, or has just started.
    Sticky = 4,
    /// The candidate was removed from the cluster, or the voter's log is under repair.
    NoVoter = 5,
}

/// The answer to [`VoteRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VoteReply {
    /// The voter's term, which a rejected candidate adopts; in a granted pre-vote, the term of
    /// the request.
    pub term: Term,
    /// The voter's incarnation.
    pub incarnation: Incarnation,
    /// `round` of the request.
    pub round: u64,
    /// Whether the vote is given.
    pub granted: bool,
    /// Why it is not given.
    pub reason: VoteReason,
    /// The voter's state.
    pub state: ReplicaState,
}

/// Keeps followers from campaigning, and carries the commit index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Heartbeat {
    /// The leader's term.
    pub term: Term,
    /// Epoch of the control stream.
    pub epoch: u64,
    /// Number of the heartbeat in its epoch.
    pub seq: u64,
    /// The commit index, at most the receiver's match index: heartbeats may overtake appends.
    pub commit: LogIndex,
    /// The sender's monotonic clock, returned in the answer.
    pub sent_at: Micros,
    /// The round of reads that a reply confirms.
    pub read_id: u64,
    /// The newest index at which a quorum has the same state digest; 0 if none.
    pub digest_index: LogIndex,
    /// The digest at that index.
    pub digest: u128,
}

/// The answer to [`Heartbeat`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeartbeatReply {
    /// The follower's term.
    pub term: Term,
    /// The follower's incarnation.
    pub incarnation: Incarnation,
    /// `epoch` of the heartbeat.
    pub epoch: u64,
    /// `seq` of the heartbeat.
    pub seq: u64,
    /// `sent_at` of the heartbeat.
    pub sent_at: Micros,
    /// `read_id` of the heartbeat.
    pub read_id: u64,
    /// The follower's applied index. If its state machine has stopped at an entry, the index before that one.
    pub applied: LogIndex,
    /// Index of the follower's newest state digest; 0 if none.
    pub digest_index: LogIndex,
    /// The digest at that index.
    pub digest: u128,
    /// The follower's shortest election timeout, for leases.
    pub election_timeout_min_ms: u32,
    /// The follower's state.
    pub state: ReplicaState,
}

/// Sends the cluster's first entry, which comes with it, to a blank node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Found {
    /// Term of entry 1.
    pub term: Term,
    /// The founder's incarnation, which identifies the cluster.
    pub founder: Incarnation,
}

/// The result of [`Found`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum FoundStatus {
    /// Entry 1 is durable.
    Stored = 0,
    /// The node belongs to another cluster.
    Refused = 1,
}

/// The answer to [`Found`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FoundReply {
    /// The sender's term.
    pub term: Term,
    /// The sender's incarnation.
    pub incarnation: Incarnation,
    /// The result.
    pub status: FoundStatus,
}

/// Requests the index that a linearizable read must reflect (thesis, section 6.4).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadIndex {
    /// The sender's term.
    pub term: Term,
    /// The sender's incarnation.
    pub incarnation: Incarnation,
    /// Number of the read, never used twice.
    pub id: u64,
}

/// The answer to [`ReadIndex`], once a quorum has confirmed the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadIndexReply {
    /// The sender's term.
    pub term: Term,
    /// `id` of the request.
    pub id: u64,
    /// The index to apply before the read; none if the sender is not the leader of that term.
    pub index: Option<LogIndex>,
}

/// Tells a follower to campaign at once, for a leadership transfer (thesis, section 3.10).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeoutNow {
    /// The leader's term.
    pub term: Term,
    /// The target's incarnation.
    pub target: Incarnation,
    /// The leader's last entry, which the target must hold.
    pub last: LogId,
}

/// The answer to [`TimeoutNow`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeoutNowReply {
    /// The target's term, the new one if it campaigns.
    pub term: Term,
    /// The target's incarnation.
    pub incarnation: Incarnation,
    /// Whether it campaigns.
    pub accepted: bool,
}

/// Offers a snapshot to a follower that is empty, or whose next entry was compacted away (Raft paper, section 7).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotOffer {
    /// The leader's term.
    pub term: Term,
    /// The snapshot's id: half of its hash.
    pub id: u128,
    /// The last entry that it covers.
    pub last: LogId,
    /// Length of its file in bytes.
    pub len: u64,
    /// SHA-256 of its file.
    pub hash: [u8; 32],
    /// Length of each chunk but the last, in bytes.
    pub chunk: u32,
    /// Format of the file.
    pub format: u32,
}

/// Describes a chunk of a snapshot; its bytes come with the message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotChunk {
    /// The leader's term.
    pub term: Term,
    /// The snapshot's id.
    pub id: u128,
    /// Offset in the file.
    pub offset: u64,
    /// CRC-32 of the bytes.
    pub crc: u32,
}

/// The progress of a follower with a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum SnapshotStatus {
    /// Continue at `next_offset`.
    Receiving = 0,
    /// The whole snapshot was received and is being installed.
    Installing = 1,
    /// The follower's log and state durably cover it.
    Installed = 2,
    /// The follower cannot receive it now; try again later.
    Busy = 3,
    /// The received file had another hash than offered, and was deleted.
    Damaged = 4,
    /// The follower cannot use it, for example because a newer release wrote it.
    Refused = 5,
    /// The sender's term is old; the header has the newer one.
    StaleTerm = 6,
}

/// The answer to [`SnapshotOffer`] and [`SnapshotChunk`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotAck {
    /// The follower's term.
    pub term: Term,
    /// The follower's incarnation.
    pub incarnation: Incarnation,
    /// The snapshot's id.
    pub id: u128,
    /// The offset of the next missing byte, if the status is `Receiving`.
    pub next_offset: u64,
    /// The progress.
    pub status: SnapshotStatus,
}

/// A message between peers. [`Message::class`] is the class of connection that carries it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Message {
    /// The leader sends entries.
    Append(AppendEntries),
    /// A follower answers an append.
    AppendAck(AppendAck),
    /// A replica asks whether it could win an election.
    PreVote(VoteRequest),
    /// A voter answers a pre-vote.
    PreVoteReply(VoteReply),
    /// A candidate asks for a vote.
    Vote(VoteRequest),
    /// A voter grants or refuses its vote.
    VoteReply(VoteReply),
    /// The leader shows that it is alive.
    Heartbeat(Heartbeat),
    /// A follower answers a heartbeat.
    HeartbeatReply(HeartbeatReply),
    /// A follower asks for the index that a linearizable read has to reflect.
    ReadIndex(ReadIndex),
    /// The leader answers with that index.
    ReadIndexReply(ReadIndexReply),
    /// The leader asks a voter to campaign at once.
    TimeoutNow(TimeoutNow),
    /// The voter answers that request.
    TimeoutNowReply(TimeoutNowReply),
    /// A founder offers the first entry of a cluster.
    Found(Found),
    /// A first member answers the founder.
    FoundReply(FoundReply),
    /// The leader offers a snapshot.
    SnapshotOffer(SnapshotOffer),
    /// The leader sends a part of a snapshot.
    SnapshotChunk(SnapshotChunk),
    /// A follower answers an offer or a chunk.
    SnapshotAck(SnapshotAck),
}

/// A class of connections. Each class has its own QUIC connection, so that none delays another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[repr(u8)]
pub enum Class {
    /// Votes, heartbeats, reads, leadership transfers, bootstrap.
    Control = 0,
    /// Entries and their acknowledgements.
    Data = 1,
    /// Snapshots. Connected only during a transfer.
    Bulk = 2,
}

impl Message {
    /// The class of connection that carries it.
    pub const fn class(&self) -> Class {
        match self {
            Self::Append(_) | Self::AppendAck(_) => Class::Data,
            Self::SnapshotOffer(_) | Self::SnapshotChunk(_) | Self::SnapshotAck(_) => Class::Bulk,
            _ => Class::Control,
        }
    }

    /// Whether it is a reply. Replies are sent on the stream of their request.
    pub const fn is_reply(&self) -> bool {
        matches!(
            self,
            Self::AppendAck(_)
                | Self::PreVoteReply(_)
                | Self::VoteReply(_)
                | Self::HeartbeatReply(_)
                | Self::ReadIndexReply(_)
                | Self::TimeoutNowReply(_)
                | Self::FoundReply(_)
                | Self::SnapshotAck(_)
        )
    }

    /// The term in the message's header.
    pub const fn term(&self) -> Term {
        match self {
            Self::Append(m) => m.term,
            Self::AppendAck(m) => m.term,
            Self::PreVote(m) | Self::Vote(m) => m.term,
            Self::PreVoteReply(m) | Self::VoteReply(m) => m.term,
            Self::Heartbeat(m) => m.term,
            Self::HeartbeatReply(m) => m.term,
            Self::ReadIndex(m) => m.term,
            Self::ReadIndexReply(m) => m.term,
            Self::TimeoutNow(m) => m.term,
            Self::TimeoutNowReply(m) => m.term,
            Self::Found(m) => m.term,
            Self::FoundReply(m) => m.term,
            Self::SnapshotOffer(m) => m.term,
            Self::SnapshotChunk(m) => m.term,
            Self::SnapshotAck(m) => m.term,
        }
    }
}
