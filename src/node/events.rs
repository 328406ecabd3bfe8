//! Events at a node: what listeners receive, and the line of the log for each.

use std::sync::{Arc, Mutex};

use tokio::sync::broadcast;
use tokio::sync::broadcast::error::RecvError;

use crate::concurrency::lock;
use crate::core::Configuration;
use crate::error::{ChangeError, TransferError};
use crate::types::{AdviceKind, LogId, LogIndex, NodeId, ReplicaId, Term};

/// Events that are kept for a slow listener.
pub(crate) const KEPT: usize = 256;

/// Something that happened at a node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum NodeEvent {
    /// This node became the leader.
    BecameLeader {
        /// The term.
        term: Term,
    },
    /// This leader has applied the first entry of its term, and so all entries of earlier leaders. See
    /// [`RaftNode::wait_until_leading`](super::RaftNode::wait_until_leading).
    Leading {
        /// The term.
        term: Term,
    },
    /// This node stopped leading.
    SteppedDown {
        /// The term it led.
        term: Term,
        /// Why it stepped down.
        why: &'static str,
    },
    /// Leadership was transferred, on request or by this node's own decision.
    HandedOver {
        /// The new leader.
        to: NodeId,
    },
    /// Leadership was not transferred.
    HandOverFailed {
        /// Why the transfer failed.
        why: TransferError,
    },
    /// Another configuration is in force.
    Configured {
        /// The index of the configuration's entry.
        index: LogIndex,
        /// The configuration.
        configuration: Arc<Configuration>,
    },
    /// A change of the members was refused.
    ChangeRefused {
        /// Why the change was refused.
        why: ChangeError,
    },
    /// This leader adds a waiting node
    /// ([`NodeBuilder::auto_join`](super::NodeBuilder::auto_join)).
    LearnerAutoAdded {
        /// The node.
        who: ReplicaId,
        /// The address at which the node says that peers reach it.
        address: String,
    },
    /// This leader adds waiting nodes, but not this one.
    LeftOut {
        /// The node.
        who: ReplicaId,
        /// Why the node is not added.
        why: &'static str,
    },
    /// Entries were dropped from the log, since they conflict with the leader's.
    Truncated {
        /// The first index dropped.
        from: LogIndex,
    },
    /// This node took a snapshot.
    SnapshotTaken {
        /// The last entry that the snapshot covers.
        last: LogId,
    },
    /// A snapshot could not be written; it is tried again.
    SnapshotFailed {
        /// Why the snapshot could not be written.
        why: String,
    },
    /// The leader's snapshot replaced this node's state and log.
    SnapshotInstalled {
        /// The last entry that the snapshot covers.
        last: LogId,
    },
    /// Writes wait, and the disk has completed none for an election timeout.
    DiskStalls,
    /// The disk answers again.
    DiskAnswers,
    /// This node became the leader, and its clock is over an hour from log time.
    LogTimeJumps {
        /// How far ahead the clock is, in seconds: log time jumps by that. If negative, log time continues from where
        /// it was.
        seconds: i64,
    },
    /// [Advice](super::NodeStatus::advice_by_kind) has begun, changed or ended. The running figures in the texts of
    /// `Behind` and `FollowerStalls` do not count as changes.
    AdviceChanged {
        /// What the advice is about.
        kind: AdviceKind,
        /// What an operator has to do, or `None` if the cause has ended.
        text: Option<String>,
    },
    /// The state machine has stopped, because it cannot apply an entry or its state differs from a quorum's. The node
    /// still replicates.
    StateMachineStopped {
        /// The first entry that it does not apply.
        index: LogIndex,
        /// Why it has stopped.
        why: String,
    },
    /// The replica has failed and takes no part any more.
    Failed(String),
    /// This node has connected to a peer, for the first time or after [`PeerDown`](Self::PeerDown).
    PeerUp {
        /// The peer.
        node: NodeId,
    },
    /// This node has lost its connection to a peer. If the peer fell silent, this comes when the connection times out.
    PeerDown {
        /// The peer.
        node: NodeId,
    },
}

impl NodeEvent {
    /// Writes the event to the log.
    pub(super) fn log(&self, node: NodeId) {
        match self {
            Self::BecameLeader { term } => tracing::info!(node, term, "became leader"),
            Self::Leading { term } => tracing::debug!(node, term, "the leader has caught up"),
            Self::SteppedDown { term, why } => tracing::info!(node, term, why, "stepped down"),
            Self::HandedOver { to } => tracing::info!(node, to, "leadership transferred"),
            // Ordinary at a stop: it does not lead any more, or is the last one.
            Self::HandOverFailed { why: why @ (TransferError::NotLeader | TransferError::NoTarget) } => {
                tracing::info!(node, %why, "leadership not transferred")
            }
            Self::HandOverFailed { why } => {
                tracing::warn!(node, %why, "leadership not transferred");
            }
            Self::Configured { index, configuration } => {
                let members = configuration.members().count();
                tracing::info!(node, index, members, "configuration");
            }
            Self::ChangeRefused { why } => tracing::warn!(node, %why, "change of members refused"),
            Self::LearnerAutoAdded { who, address } => {
                tracing::info!(node, %who, address, "a node that waited is added as a learner");
            }
            Self::LeftOut { who, why } => {
                tracing::warn!(node, %who, why, "a waiting node is not added automatically");
            }
            Self::Truncated { from } => tracing::info!(node, from, "dropped conflicting entries"),
            Self::SnapshotTaken { last } => tracing::info!(node, %last, "snapshot taken"),
            Self::SnapshotFailed { why } => tracing::warn!(node, why, "snapshot failed"),
            Self::SnapshotInstalled { last } => tracing::info!(node, %last, "snapshot installed"),
            Self::DiskStalls => {
                tracing::warn!(node, "the disk has not answered for an election timeout");
            }
            Self::DiskAnswers => tracing::info!(node, "the disk answers again"),
            Self::LogTimeJumps { seconds } => tracing::warn!(
                node,
                seconds,
                "the new leader's clock is far from log time: the cluster was down for that long, or a \
                 clock is or was wrong"
            ),
            Self::PeerUp { node: peer } => tracing::debug!(node, peer, "a peer is up"),
            Self::PeerDown { node: peer } => tracing::debug!(node, peer, "a peer is down"),
            Self::AdviceChanged { kind, text: Some(text) } if kind.is_warning() => tracing::warn!(node, "{text}"),
            Self::AdviceChanged { .. } => {}
            Self::StateMachineStopped { index, why } => {
                tracing::error!(node, index, why, "the state machine has stopped");
            }
            Self::Failed(why) => tracing::error!(node, why, "the replica has failed"),
        }
    }
}

/// Why there is no event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EventsError {
    /// The listener was slow and missed this many events. The next call returns the oldest one kept;
    /// [`RaftNode::status`](super::RaftNode::status) has the present state.
    #[error("{0} events were missed")]
    Missed(u64),
    /// The node has stopped.
    #[error("the node has stopped")]
    Stopped,
}

/// Receives the events of a node. See [`RaftNode::events`](super::RaftNode::events).
#[derive(Debug)]
pub struct NodeEvents(broadcast::Receiver<NodeEvent>);

impl NodeEvents {
    /// Waits for the next event.
    ///
    /// It is cancel safe: if the future is dropped, as in `tokio::select!`, no event is lost.
    ///
    /// # Errors
    /// See [`EventsError`].
    pub async fn next(&mut self) -> Result<NodeEvent, EventsError> {
        self.0.recv().await.map_err(|error| match error {
            RecvError::Lagged(missed) => EventsError::Missed(missed),
            RecvError::Closed => EventsError::Stopped,
        })
    }
}

/// Sends events to all listeners until the node has stopped.
#[derive(Debug)]
pub(crate) struct EventSink(Mutex<Option<broadcast::Sender<NodeEvent>>>);

impl Default for EventSink {
    fn default() -> Self {
        Self(Mutex::new(Some(broadcast::Sender::new(KEPT))))
    }
}

impl EventSink {
    pub(crate) fn send(&self, event: NodeEvent) {
        if let Some(sender) = &*lock(&self.0) {
            // An error says that there are no listeners.
            let _ = sender.send(event);
        }
    }

    pub(crate) fn listen(&self) -> NodeEvents {
        NodeEvents(match &*lock(&self.0) {
            Some(sender) => sender.subscribe(),
            None => broadcast::channel(1).1,
        })
    }

    /// Listeners receive what was sent so far, then [`EventsError::Stopped`].
    pub(crate) fn close(&self) {
        *lock(&self.0) = None;
    }
}
