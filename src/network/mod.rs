//! The interface between a node and its transport, [`RaftNetwork`].
//!
//! Sending never blocks. A full queue refuses messages, and the core repeats refused and lost ones. The
//! transport reports everything as a [`NetworkEvent`].

mod forward;
mod in_process;
mod quality;

pub use forward::{Forward, ForwardOutcome, ForwardReply, Forwarded, InLine, Unsent};
pub(crate) use forward::{Recipient, is_question};
pub use in_process::{InProcessHub, InProcessNetwork};
pub(crate) use quality::{LinkQualities, LinkQuality};

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use bytes::Bytes;
use tokio::runtime::Handle;

use crate::core::{Class, Message};
use crate::entry::EntryBatch;
use crate::types::{Incarnation, NodeId, ReplicaId};

/// The result of [`RaftNetwork::send`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SendOutcome {
    /// Queued: it will be sent, or the stream's epoch ends.
    Sent,
    /// The queue is full; [`NetworkEvent::Writable`] follows.
    Full,
    /// There is no stream to that peer, or it has another epoch.
    Down,
}

/// The class of a connection. Each class has its own connection, so that none delays another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[repr(u8)]
pub enum LinkClass {
    /// Votes, heartbeats, reads.
    Control = 0,
    /// Appends.
    Data = 1,
    /// Snapshots.
    Bulk = 2,
    /// Proposals forwarded to the leader.
    Forward = 3,
}

impl LinkClass {
    /// All classes.
    pub const ALL: [Self; 4] = [Self::Control, Self::Data, Self::Bulk, Self::Forward];

    /// The class of the core's messages that it carries; none for forwarded proposals.
    pub const fn messages(self) -> Option<Class> {
        match self {
            Self::Control => Some(Class::Control),
            Self::Data => Some(Class::Data),
            Self::Bulk => Some(Class::Bulk),
            Self::Forward => None,
        }
    }

    /// The name in metrics and `status`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Control => "control",
            Self::Data => "data",
            Self::Bulk => "bulk",
            Self::Forward => "forward",
        }
    }
}

impl From<Class> for LinkClass {
    fn from(class: Class) -> Self {
        match class {
            Class::Control => Self::Control,
            Class::Data => Self::Data,
            Class::Bulk => Self::Bulk,
        }
    }
}

/// A peer to dial.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerAddress {
    /// The node expected there.
    pub node: NodeId,
    /// The peer's incarnation, once the configuration names one.
    pub incarnation: Option<Incarnation>,
    /// `host:port`; a name is resolved at each attempt.
    pub address: String,
}

/// Whether an address that a node advertises can be dialled: `HOST:PORT`, and no wildcard or multicast address.
pub(crate) fn can_be_dialled(address: &str) -> bool {
    let Some((host, port)) = address.rsplit_once(':') else {
        return false;
    };
    let port = port.parse::<u16>().unwrap_or_default();
    let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let ip: Option<IpAddr> = bare.unwrap_or(host).parse().ok();
    let unreachable = |ip: IpAddr| ip.is_unspecified() || ip.is_multicast();
    port != 0 && !host.is_empty() && !ip.is_some_and(unreachable)
}

/// As [`can_be_dialled`], for text that no settings file has checked: it may be a URL or have spaces.
pub(crate) fn is_peer_address(address: &str) -> bool {
    let is_allowed = |char: char| char.is_ascii_alphanumeric() || "-._[]:%".contains(char);
    can_be_dialled(address) && address.chars().all(is_allowed)
}

/// The facts that a node states in its hello.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalFacts {
    /// Whether it has no configuration yet.
    pub blank: bool,
    /// Whether it is blank and takes part in no founding.
    pub abstains: bool,
    /// Whether its log lost entries; it does not count towards majorities until it has them again.
    pub repairing: bool,
    /// Incarnation of the cluster's founder; none while blank.
    pub genesis: Incarnation,
    /// The newest feature level and state machine version that it supports, and whether it holds upgrades.
    pub knows_level: u32,
    /// The cluster's feature level and state machine version, which a peer must support; 0 while blank.
    pub needs_level: u32,
    /// The update counter of META; if it falls, the directory was restored from an old copy.
    pub meta_seq: u64,
    /// The address for peers.
    pub peer_address: String,
    /// The endpoint for clients.
    pub client_endpoint: String,
}

/// The facts of a peer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerFacts {
    /// The facts stated in its hello.
    pub facts: LocalFacts,
    /// The remote address of the connection.
    pub remote: Option<SocketAddr>,
}

/// An event that the network reports to the node.
#[derive(Debug)]
pub enum NetworkEvent {
    /// A dialled stream is ready for requests.
    Up {
        /// The peer, by certificate and hello.
        peer: ReplicaId,
        /// The class of the connection.
        class: Class,
        /// The stream's epoch.
        epoch: u64,
        /// The facts in its hello.
        facts: PeerFacts,
    },
    /// A dialled stream has ended.
    Down {
        /// The peer's number.
        node: NodeId,
        /// The class of the connection.
        class: Class,
        /// The epoch that ended.
        epoch: u64,
        /// Why, for the log.
        reason: String,
    },
    /// A queue has room again after [`SendOutcome::Full`].
    Writable {
        /// The peer's number.
        node: NodeId,
        /// The stream's epoch.
        epoch: u64,
    },
    /// Data still reaches a peer that has not answered for a while: the link is slow.
    GetsThrough {
        /// The peer's number.
        node: NodeId,
        /// The stream's epoch.
        epoch: u64,
    },
    /// A message arrived.
    Message {
        /// The sender: its TLS identity and the incarnation in its hello.
        from: ReplicaId,
        /// The message.
        message: Message,
        /// The verified entries of an `Append` or `Found`.
        entries: EntryBatch,
        /// The bytes of a `SnapshotChunk`.
        chunk: Vec<Bytes>,
        /// The message's share of the receive limit until it is processed.
        held: Held,
    },
    /// A peer forwards a proposal, which this node answers and never forwards again.
    Forward {
        /// The sender: its TLS identity and the incarnation in its hello.
        from: ReplicaId,
        /// The proposal.
        forward: Forward,
    },
}

/// A message's share of the receive limit, returned when it is dropped: with the event, or when the
/// entries are in the log. At the limit the network stops reading from that peer. The default holds
/// nothing.
#[derive(Clone, Default)]
pub struct Held(Option<Arc<dyn Send + Sync>>);

impl Held {
    /// Holds `room` until the last clone is dropped.
    pub fn new(room: impl Send + Sync + 'static) -> Self {
        Self(Some(Arc::new(room)))
    }
}

impl fmt::Debug for Held {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Held").field(&self.0.is_some()).finish()
    }
}

/// Receives a network's events in order. The vector holds those of one wake-up; events left in it are
/// dropped. Called from the network's threads; must not block.
pub type EventSink = Arc<dyn Fn(&mut Vec<NetworkEvent>) + Send + Sync>;

/// The interface of a node's transport to its peers, which most applications do not need.
///
/// A [`RaftNode`](crate::RaftNode) starts its own QUIC transport, which its driver owns.
pub trait RaftNetwork: Send + 'static {
    /// Tries to send `message`, followed by `body` (entry frames or a chunk of a snapshot), to node `to`.
    ///
    /// A request uses the dialled stream of its class, and must carry that stream's epoch if it has one. A
    /// reply uses the stream that the peer dialled.
    fn send(&mut self, to: NodeId, message: &Message, body: &[Bytes]) -> SendOutcome;

    /// Dials exactly these peers from now on, and closes the dialled connections to others.
    fn set_peers(&mut self, peers: &[PeerAddress]);

    /// Sets further addresses of these peers, to try when the one of [`set_peers`](Self::set_peers) fails. By
    /// default they are ignored.
    fn set_other_addresses(&mut self, others: &[PeerAddress]) {
        let _ = others;
    }

    /// Sets the facts for later hellos.
    fn set_local(&mut self, facts: &LocalFacts);

    /// Connected nodes without a configuration, which wait to be added, with the facts in their hellos.
    fn blank_nodes(&self) -> Vec<(ReplicaId, LocalFacts)> {
        Vec::new()
    }

    /// Peers that were found at the address that they advertise while nothing answered at that of
    /// [`set_peers`](Self::set_peers), with the facts in their hellos.
    fn moved_peers(&self) -> Vec<(ReplicaId, LocalFacts)> {
        Vec::new()
    }

    /// Opens or closes the bulk connection to a dialled peer, which only snapshots need.
    fn want_bulk(&mut self, to: NodeId, wanted: bool);

    /// Ends the current data epoch to a peer and begins the next.
    fn reopen(&mut self, to: NodeId);

    /// The network's runtime, if it has one thread and may run the driver as a task, which saves a switch of
    /// threads per message. It must run until this is dropped, on another thread.
    fn runtime(&self) -> Option<Handle> {
        None
    }

    /// Names a new leader, which may be this node. Proposals that were forwarded to another node should end soon if
    /// that one is silent. By default they wait until their deadline.
    fn set_leader(&mut self, leader: NodeId) {
        let _ = leader;
    }

    /// Forwards a proposal to node `to`, at most once. By default it is reported as unsent.
    fn forward(&mut self, to: NodeId, forward: Forward) {
        let _ = to;
        forward.reply.answer(Err(Unsent));
    }

    /// Forwards the proposals of one turn in their order, each as by [`forward`](Self::forward).
    fn forward_all(&mut self, to: NodeId, forwards: Vec<Forward>) {
        for forward in forwards {
            self.forward(to, forward);
        }
    }
}
