//! Errors, one enum for each kind of public operation.

use crate::config::ConfigError;
pub use crate::core::{ChangeError, TransferError};
use crate::network::ForwardOutcome;
use crate::proto;
use crate::state_machine::CommandError;
use crate::types::{Limit, LogIndex, NodeId, Term};
use crate::wire::{decode_overload, encode_overload};

/// Why a node did not start. Nothing on disk was damaged.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// A setting is wrong.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The data directory cannot be used; the message says what to do.
    #[error("{0}")]
    Storage(String),
    /// The peer listener or its credentials cannot be used; the message says what to do.
    #[error("{0}")]
    Transport(String),
    /// The state machine of a sole voter has stopped at an entry of its log, so its state is incomplete.
    #[error("{why}; a sole voter starts without its whole state only with `NodeBuilder::allow_stopped_replay`")]
    #[non_exhaustive]
    ReplayStopped {
        /// The entry.
        index: LogIndex,
        /// The cause, and what to do about it.
        why: String,
    },
    /// A thread could not be started.
    #[error("cannot start a thread: {0}")]
    Thread(std::io::Error),
}

/// Whether a proposal may have taken effect.
///
/// The errors of gRPC calls and of the Rust client have a [`proto::Certainty`], which compares with this type and
/// converts into it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Certainty {
    /// The proposal has not taken effect and never will.
    NotApplied,
    /// The proposal may have taken effect, or still may.
    Unknown,
    /// The proposal took effect exactly once; only its response is not available.
    Applied,
}

impl From<proto::Certainty> for Certainty {
    /// A command that the router has rejected has not taken effect.
    fn from(certainty: proto::Certainty) -> Self {
        match certainty {
            proto::Certainty::NotApplied | proto::Certainty::NoEffect => Self::NotApplied,
            proto::Certainty::Unknown | proto::Certainty::Unspecified => Self::Unknown,
            proto::Certainty::Applied => Self::Applied,
        }
    }
}

impl PartialEq<Certainty> for proto::Certainty {
    fn eq(&self, other: &Certainty) -> bool {
        Certainty::from(*self) == *other
    }
}

/// The leader, as far as a node knows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LeaderHint {
    /// The leader's ID, if one is known.
    pub node: Option<NodeId>,
    /// The endpoint at which clients reach the leader, or empty if it is not known.
    pub endpoint: String,
    /// The term.
    pub term: Term,
}

/// Why a proposal has no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ProposeError {
    /// This node does not lead; nothing entered the log.
    #[error("not the leader{}", leader_text(.0))]
    NotLeader(LeaderHint),
    /// A limit is reached; nothing entered the log. Retry later.
    #[error("overloaded: {limit}; try again in {retry_after_ms} ms")]
    Overloaded {
        /// The limit.
        limit: Limit,
        /// When to retry, milliseconds.
        retry_after_ms: u64,
    },
    /// The command is malformed or too large; nothing entered the log.
    #[error("invalid command: {0}")]
    Invalid(#[from] CommandError),
    /// The command may have entered the log, but leadership or time ran out before its outcome was known.
    #[error("outcome unknown: {}; it may still be applied", unknown_text(*.index, *.term))]
    Unknown {
        /// The index of the command's entry; 0 if no answer has named one, as when a forwarded command was lost.
        index: LogIndex,
        /// The term of the command's entry; 0 if the index is.
        term: Term,
    },
    /// The deadline passed before the command entered the log.
    #[error("the deadline passed before the command entered the log")]
    Deadline,
    /// The node is shutting down; nothing entered the log.
    #[error("the node is shutting down")]
    ShuttingDown,
    /// The replica failed (disk, log, state machine) and takes nothing more until it is restarted.
    #[error("the replica has failed: {0}")]
    Failed(String),
    /// An earlier command of the same pipeline did not enter the log, or its outcome is unknown. Nothing entered the
    /// log.
    #[error(
        "an earlier command of the same batch or stream did not enter the log, or its outcome is \
         unknown"
    )]
    Overtaking,
    /// The command's session refuses it.
    #[error(transparent)]
    Session(#[from] SessionRefusal),
    /// The command was applied, exactly once. Either it was repeated in a session that has not kept its response, or it
    /// was forwarded, and this node has not applied it in time.
    #[error("the command was applied, but this node does not have its response")]
    AnswerNotKept,
}

impl Limit {
    /// The refusal of a proposal at this limit.
    pub(crate) const fn reached(self) -> ProposeError {
        ProposeError::Overloaded { limit: self, retry_after_ms: self.retry_after_ms() }
    }
}

/// Why a session refuses a command. The replicated state decides that, so every node gives the same answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SessionRefusal {
    /// The session has expired, was closed, or never existed. The outcomes of its earlier commands are not known any
    /// more.
    #[error("the session has expired, was closed or never existed: open another")]
    Expired,
    /// The client has acknowledged all commands below `floor`, so it is not known whether this one was applied before.
    #[error("stale sequence number: this session accepts {floor} and above")]
    Stale {
        /// The lowest number that the session accepts.
        floor: u64,
    },
    /// Too many commands of the session are in flight.
    #[error(
        "too many commands of the session are in flight: it accepts {window} sequence numbers from \
         {floor} on; wait for the response to the first"
    )]
    TooFarAhead {
        /// The lowest number that the session accepts.
        floor: u64,
        /// How many numbers it accepts from there on.
        window: u64,
    },
}

impl ProposeError {
    /// Whether the command certainly entered the log, so that later commands of its pipeline may follow it.
    pub(crate) fn keeps_order(&self) -> bool {
        matches!(self, Self::Session(_) | Self::AnswerNotKept)
    }

    /// Whether the command may have taken effect.
    ///
    /// A session that has expired, or has passed the command's number, no longer knows whether an earlier attempt was
    /// applied, so that is `Unknown`, and stays so however often the command is sent. If you repeat a command with
    /// [`propose_in`](crate::RaftNode::propose_in), any other refusal leaves an unknown outcome unknown.
    pub fn certainty(&self) -> Certainty {
        match self {
            Self::Session(SessionRefusal::Expired | SessionRefusal::Stale { .. }) => Certainty::Unknown,
            _ => self.certainty_of_attempt(),
        }
    }

    /// Whether the attempt that failed may have taken effect, for a caller that knows of all earlier ones.
    pub(crate) fn certainty_of_attempt(&self) -> Certainty {
        match self {
            Self::Unknown { .. } => Certainty::Unknown,
            Self::AnswerNotKept => Certainty::Applied,
            _ => Certainty::NotApplied,
        }
    }
}

/// What is known of a command whose outcome is not.
pub(crate) fn unknown_text(index: LogIndex, term: Term) -> String {
    match index {
        0 => "the command was forwarded, and no answer came".to_owned(),
        _ => format!("appended at index {index} in term {term}"),
    }
}

fn leader_text(hint: &LeaderHint) -> String {
    match hint.node {
        Some(node) if !hint.endpoint.is_empty() => format!(": node {node} at {}", hint.endpoint),
        Some(node) => format!(": node {node}"),
        None => "; none is known at the moment".to_owned(),
    }
}

/// Why a read failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// A quorum did not confirm the leader in time, or this node did not apply the entries in time.
    #[error("the deadline passed before a leader confirmed that the state is up to date")]
    Deadline,
    /// Too many reads wait. Retry later.
    #[error("overloaded: {}; try again in {retry_after_ms} ms", Limit::Reads)]
    Overloaded {
        /// When to retry, milliseconds.
        retry_after_ms: u64,
    },
    /// The node has stopped.
    #[error("the node has stopped")]
    Stopped,
    /// The replica failed (disk, log, state machine) and confirms nothing until it is restarted.
    #[error("the replica has failed: {0}")]
    Failed(String),
}

/// Why [`RaftNode::confirm_leadership`](crate::RaftNode::confirm_leadership) has failed. The call is safe to repeat.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LeadershipError {
    /// This node had no [leading term](crate::RaftNode::leading_term), or lost it during the call. The hint names this
    /// node itself if it was elected a moment ago.
    #[error("this node does not lead, or has not applied the entries of earlier leaders yet")]
    NotLeading(LeaderHint),
    /// The read failed, for example because no quorum answered in time. Another node may lead.
    #[error(transparent)]
    Read(#[from] ReadError),
}

/// Why the members are not as [`RaftNode::set_voters`](crate::RaftNode::set_voters) or a related call was to make them.
///
/// The call may have made some of its steps. It is always safe to repeat it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MembersError {
    /// The node of the call is no voter.
    #[error("this node is not a voter, so it cannot change the members: make the call at a voter")]
    NotVoter,
    /// No node with this ID was waiting by the deadline.
    #[error(
        "node {0} does not wait to be added: start it with an empty data directory and `Cluster::joining`, with a \
         member in its list; if it runs, see the advice in its status"
    )]
    NotWaiting(NodeId),
    /// Several data directories still claimed this ID at the deadline. One that has stopped may count for 10 s more.
    #[error("several nodes run as node {0}: stop all but one, or give each its own id")]
    SeveralWaiting(NodeId),
    /// The waiting node advertises an address that cannot be dialled.
    #[error("node {0} advertises no address that can be dialled: restart it with `Cluster::advertise`")]
    NoAddress(NodeId),
    /// A member has this ID, but the node runs with another data directory.
    #[error(
        "node {0} is a member, but now waits with an empty data directory: call `replace_member` for a voter, or \
         `remove_member` for a learner, and repeat the call"
    )]
    LostDirectory(NodeId),
    /// This ID no longer stands for the data directory that the call first saw.
    #[error("node {0} was removed or got another data directory during the call: check the members")]
    Changed(NodeId),
    /// This voter is being replaced.
    #[error("node {0} is being replaced: wait until its successor votes, or call `remove_member`")]
    ReplacementPending(NodeId),
    /// This learner is about to become a voter, and the call does not name it.
    #[error("node {0} is about to become a voter: name it too, wait until it votes, or call `remove_member`")]
    PromotionPending(NodeId),
    /// This learner had not caught up by the deadline. The leader promotes it once it has.
    #[error(
        "node {0} votes only once it has stored the leader's log: check that the leader reaches its address and \
         that its link and disk keep up with the writes, and repeat the call"
    )]
    CatchingUp(NodeId),
    /// The new node has the vote, but had not answered by the deadline.
    #[error("node {0} has taken over the vote, but does not answer: check that it runs")]
    Silent(NodeId),
    /// No majority of the named voters could serve by the deadline, and this is one that could not. The other voters
    /// have kept their votes.
    #[error(
        "node {0} does not answer, has failed or has not applied the log, so no voter was demoted. Any new nodes vote \
         already: before you stop them, call `set_voters` with the old voters"
    )]
    NotServing(NodeId),
    /// The change is not possible, for example because its quorum would need a voter that is lost.
    #[error(transparent)]
    Refused(ChangeError),
    /// The deadline passed before a leader had confirmed the members.
    #[error("no leader has confirmed the members in time: this node is cut off or was removed, or there is no quorum")]
    Unconfirmed,
    /// The deadline passed during a step, which may still be committed.
    #[error("outcome unknown: the change may still be committed; repeat the call at a voter")]
    Unknown,
    /// The node of the call has stopped or failed. A step may still be committed.
    #[error("this node has stopped or failed: repeat the call at another voter")]
    Stopped,
}

/// Why an index was not reached.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WaitError {
    /// The deadline passed.
    #[error("index {wanted} was not applied in time; this node is at {applied}")]
    Deadline {
        /// The index that was waited for.
        wanted: LogIndex,
        /// The highest index that the node has applied.
        applied: LogIndex,
    },
    /// The node has stopped.
    #[error("the node has stopped")]
    Stopped,
}

/// Why [`RaftNode::take_snapshot`](crate::RaftNode::take_snapshot) has failed. The call is safe to repeat.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SnapshotError {
    /// The deadline passed.
    #[error("the snapshot was not written in time; it may still be: see the node's status")]
    Deadline,
    /// The node has stopped or failed.
    #[error("the node has stopped")]
    Stopped,
}

impl From<ProposeError> for ForwardOutcome {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::NotLeader(hint) => {
                Self::NotLeader { leader: hint.node.unwrap_or_default(), term: hint.term, endpoint: hint.endpoint }
            }
            ProposeError::Overloaded { limit, retry_after_ms } => encode_overload(limit, retry_after_ms),
            ProposeError::Invalid(CommandError { field, why }) => Self::Invalid { field, why },
            ProposeError::Unknown { index, term } => Self::Unknown { index, term },
            ProposeError::Deadline => Self::Deadline,
            ProposeError::Overtaking => Self::Overtaking,
            ProposeError::ShuttingDown => Self::ShuttingDown,
            ProposeError::Failed(why) => Self::Failed(why),
            ProposeError::Session(SessionRefusal::Expired) => Self::SessionExpired,
            ProposeError::Session(SessionRefusal::Stale { floor }) => Self::SessionStale { floor },
            ProposeError::Session(SessionRefusal::TooFarAhead { floor, window }) => Self::SessionFull { floor, window },
            ProposeError::AnswerNotKept => Self::AnswerNotKept,
        }
    }
}

impl From<ForwardOutcome> for ProposeError {
    fn from(outcome: ForwardOutcome) -> Self {
        use ForwardOutcome as Of;
        match outcome {
            // A response is an error only for a caller that expects none.
            Of::Applied { .. } | Of::AnswerNotKept => Self::AnswerNotKept,
            Of::NotLeader { leader, term, endpoint } => {
                Self::NotLeader(LeaderHint { node: (leader != 0).then_some(leader), endpoint, term })
            }
            Of::Overloaded { retry_after_ms } => {
                Self::Overloaded { limit: decode_overload(retry_after_ms), retry_after_ms }
            }
            Of::Invalid { field, why } => Self::Invalid(CommandError { field, why }),
            Of::Unknown { index, term } => Self::Unknown { index, term },
            Of::Deadline => Self::Deadline,
            Of::Overtaking => Self::Overtaking,
            Of::ShuttingDown => Self::ShuttingDown,
            Of::Failed(why) => Self::Failed(why),
            Of::SessionExpired => Self::Session(SessionRefusal::Expired),
            Of::SessionStale { floor } => Self::Session(SessionRefusal::Stale { floor }),
            Of::SessionFull { floor, window } => Self::Session(SessionRefusal::TooFarAhead { floor, window }),
        }
    }
}

/// Why [`RaftNode::finalize_upgrade`](crate::RaftNode::finalize_upgrade) has failed. The call is safe to repeat.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum UpgradeError {
    /// Members run an older program, are not connected, or have a state machine that is stopped or still catching up.
    /// The text names them. Nothing has changed.
    #[error("the upgrade cannot be finalised: {0}")]
    NotReady(String),
    /// No leader has committed the upgrade in time. It may still take effect.
    #[error("the upgrade was not committed in time, but may still be: try again")]
    Unknown,
}
