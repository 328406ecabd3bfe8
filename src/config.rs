//! Settings: [`RaftConfig`] for the protocol's timing, [`Budgets`] for memory, [`Cluster`] for identity and
//! addresses, and the fixed [`limits`].

use std::net::SocketAddr;
use std::path::PathBuf;

use crate::quic::{CongestionControl, Credentials, PeerCompression};
use crate::types::NodeId;

/// Identity and timing of the protocol.
///
/// For members in different zones, with round trips of about 20 ms, start from 1000 / 2000 / 100 ms.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftConfig {
    /// Id of this node, at least 1.
    pub node_id: NodeId,
    /// A follower without a leader campaigns after a random time in
    /// `election_timeout_min_ms..=election_timeout_max_ms`, in milliseconds.
    pub election_timeout_min_ms: u64,
    /// The longest election timeout in milliseconds. It must be above `election_timeout_min_ms`.
    pub election_timeout_max_ms: u64,
    /// Interval of a leader's heartbeats in milliseconds; at most a third of `election_timeout_min_ms`.
    pub heartbeat_interval_ms: u64,
}

impl Default for RaftConfig {
    fn default() -> Self {
        Self { node_id: 1, election_timeout_min_ms: 150, election_timeout_max_ms: 300, heartbeat_interval_ms: 50 }
    }
}

/// A setting that is out of range or contradicts another one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{key}: {why}")]
pub struct ConfigError {
    /// Name of the setting.
    pub key: &'static str,
    /// What is wrong, and which values are valid.
    pub why: String,
}

impl ConfigError {
    pub(crate) fn new(key: &'static str, why: impl Into<String>) -> Self {
        Self { key, why: why.into() }
    }

    pub(crate) fn below_two_large_entries(key: &'static str) -> Self {
        let least = limits::TWO_LARGE_FRAMES >> 20;
        let why = format!("must hold two entries of `large_commands`: set {least} MiB or more");
        Self::new(key, why)
    }

    pub(crate) fn no_large_commands() -> Self {
        let why = "this state machine has no commands above 2 MiB: remove the setting";
        Self::new("large_commands", why)
    }
}

impl RaftConfig {
    /// Checks the settings against each other.
    ///
    /// # Errors
    /// If a setting cannot work.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let err = |key, why: String| Err(ConfigError::new(key, why));
        if self.node_id == 0 {
            return err("node_id", "must be at least 1".into());
        }

        if self.heartbeat_interval_ms == 0 {
            return err("heartbeat_interval_ms", "must be at least 1 ms".into());
        }
        let least = self.heartbeat_interval_ms.saturating_mul(3);
        if self.election_timeout_min_ms < least {
            return err("election_timeout_min_ms", format!("must be at least three heartbeats, {least} ms"));
        }

        if self.election_timeout_max_ms <= self.election_timeout_min_ms {
            return err(
                "election_timeout_max_ms",
                "must be above election_timeout_min_ms, or votes would keep splitting".into(),
            );
        }
        if self.election_timeout_max_ms > 600_000 {
            return err("election_timeout_max_ms", "must be at most 600000 ms".into());
        }
        Ok(())
    }
}

/// Memory budgets of a node. Requests beyond a budget are refused as overload, and a watcher that falls behind
/// its budget is ended.
///
/// Members may have different budgets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budgets {
    /// Proposals waiting to be appended, and as many linearizable reads waiting for their index. 1 to
    /// 1,048,576, by default 65,536.
    pub queued: usize,
    /// Bytes appended as leader and not yet committed. 256 KiB to 1 GiB, by default 64 MiB. A larger command is
    /// appended when nothing else is uncommitted.
    pub uncommitted_bytes: usize,
    /// Bytes of changes kept for watchers that resume. At least `watch_behind_bytes`, by default 64 MiB.
    pub watch_history_bytes: usize,
    /// Bytes of changes queued for one watcher. At least 4 MiB, the default: the largest command must fit.
    pub watch_behind_bytes: usize,
}

impl Default for Budgets {
    fn default() -> Self {
        Self {
            queued: limits::MAX_SUBMITTED,
            uncommitted_bytes: limits::MAX_UNCOMMITTED,
            watch_history_bytes: limits::WATCH_HISTORY,
            watch_behind_bytes: limits::WATCH_BEHIND,
        }
    }
}

impl Budgets {
    /// Checks the budgets.
    ///
    /// # Errors
    /// If a budget is out of range.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let within = |key, value: usize, least: usize, most: usize| match value {
            _ if value < least => Err(ConfigError::new(key, format!("must be at least {least}"))),
            _ if value > most => Err(ConfigError::new(key, format!("must be at most {most}"))),
            _ => Ok(()),
        };
        let behind = self.watch_behind_bytes;
        within("queued", self.queued, 1, 1 << 20)?;
        let uncommitted = self.uncommitted_bytes;
        within("uncommitted_bytes", uncommitted, limits::MIN_UNCOMMITTED, 1 << 30)?;
        within("watch_behind_bytes", behind, 4 << 20, usize::MAX)?;
        let history = self.watch_history_bytes;
        within("watch_history_bytes", history, behind, usize::MAX)
    }

    /// The budgets of a node with large commands, whose watchers have room for one large change on top of their queue.
    pub(crate) fn for_large_commands(mut self) -> Result<Self, ConfigError> {
        if self.uncommitted_bytes < 2 * limits::MAX_LARGE_FRAME {
            return Err(ConfigError::below_two_large_entries("uncommitted_bytes"));
        }
        self.watch_behind_bytes = self.watch_behind_bytes.saturating_add(limits::MAX_LARGE_ENTRY);
        // The queue of a watcher refers to the history.
        self.watch_history_bytes = self.watch_history_bytes.max(self.watch_behind_bytes);
        Ok(self)
    }
}

/// Another member, for the first contact. Afterwards the addresses in the replicated configuration count.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The member's node ID.
    pub node: NodeId,
    /// `host:port` of its peer listener.
    pub address: String,
}

/// The cluster that a node belongs to: its data directory, credentials, addresses and first members.
#[derive(Clone, Debug)]
pub struct Cluster {
    pub(crate) data_dir: PathBuf,
    pub(crate) credentials: Credentials,
    pub(crate) listen: SocketAddr,
    pub(crate) advertise: Option<String>,
    /// The start has taken `advertise` from `members`.
    pub(crate) advertises_listed: bool,
    pub(crate) client_endpoint: String,
    pub(crate) members: Vec<Member>,
    pub(crate) single: bool,
    pub(crate) joins: bool,
    pub(crate) strict_expiry: bool,
    pub(crate) congestion_control: CongestionControl,
    pub(crate) compression: PeerCompression,
}

impl Cluster {
    /// Describes one of the first members of a cluster of several. The cluster is founded once all of them run.
    ///
    /// `members` lists the other first members by node id and peer address; it may include this node. `listen`
    /// is the UDP address of the peer listener.
    ///
    /// ```
    /// # use conveyor_raft::{Cluster, Credentials, Secret};
    /// # let secret = Secret::generate()?;
    /// // On the second of three machines, which share `secret`:
    /// let credentials = Credentials::from_secret(&secret, "shop", 2)?;
    /// let members = [1, 2, 3].map(|id| (id, format!("shop-{id}.internal:7000")));
    /// let cluster = Cluster::new("/var/lib/shop", credentials, "0.0.0.0:7000".parse()?, members)
    ///     .advertise("shop-2.internal:7000");
    /// # cluster.validate(2)?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn new(
        data_dir: impl Into<PathBuf>,
        credentials: Credentials,
        listen: SocketAddr,
        members: impl IntoIterator<Item = (NodeId, String)>,
    ) -> Self {
        Self {
            data_dir: data_dir.into(),
            credentials,
            listen,
            advertise: None,
            advertises_listed: false,
            client_endpoint: String::new(),
            members: members.into_iter().map(|(node, address)| Member { node, address }).collect(),
            single: false,
            joins: false,
            strict_expiry: false,
            congestion_control: CongestionControl::default(),
            compression: PeerCompression::default(),
        }
    }

    /// A node that joins an existing cluster: with an empty directory it waits until the members add it
    /// ([`RaftNode::set_voters`](crate::RaftNode::set_voters)), and never founds a cluster.
    ///
    /// `members` lists members that it announces itself to. If it is empty, the node cannot be added by its ID
    /// alone. With the directory of a member this is the same as [`Cluster::new`].
    ///
    /// ```
    /// # use conveyor_raft::{Cluster, Credentials, Secret};
    /// # let secret = Secret::generate()?;
    /// let credentials = Credentials::from_secret(&secret, "shop", 4)?;
    /// let members = [1, 2, 3].map(|id| (id, format!("shop-{id}.internal:7000")));
    /// let cluster = Cluster::joining("/var/lib/shop", credentials, "0.0.0.0:7000".parse()?, members)
    ///     .advertise("shop-4.internal:7000");
    /// # cluster.validate(4)?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn joining(
        data_dir: impl Into<PathBuf>,
        credentials: Credentials,
        listen: SocketAddr,
        members: impl IntoIterator<Item = (NodeId, String)>,
    ) -> Self {
        Self { joins: true, ..Self::new(data_dir, credentials, listen, members) }
    }

    /// A cluster of one, which is never derived from an empty list of members. Its peer listener is on a free
    /// loopback port; [`listen`](Self::listen) sets an address that others can reach.
    ///
    /// With a fixed port and an empty directory, the start first listens for 3 s, and fails if members of an existing
    /// cluster dial this node. Once the cluster has grown, use [`Cluster::joining`] instead.
    pub fn single(data_dir: impl Into<PathBuf>, credentials: Credentials) -> Self {
        let listen = SocketAddr::from(([127, 0, 0, 1], 0));
        Self { single: true, ..Self::new(data_dir, credentials, listen, []) }
    }

    /// The UDP address of the peer listener.
    pub fn listen(mut self, address: SocketAddr) -> Self {
        self.listen = address;
        self
    }

    /// The address that others dial, if it differs from the listener's.
    ///
    /// Without it, a node that listens on `0.0.0.0` or `[::]` takes its own address in the list of members, unless the
    /// cluster has stored another one. A loopback address counts only if the list has no other kind. A node behind NAT
    /// needs this call, or a list without its own entry.
    ///
    /// [`NodeStatus::advice`](crate::NodeStatus::advice) reports addresses that cannot work.
    pub fn advertise(mut self, address: impl Into<String>) -> Self {
        self.advertise = Some(address.into());
        self
    }

    /// Whether a connection to another node is closed when the certificate of that node expires. Off by
    /// default: an expired certificate then only prevents new connections.
    pub fn strict_expiry(mut self, strict: bool) -> Self {
        self.strict_expiry = strict;
        self
    }

    /// How this node adapts its sending rate to the network. The default tolerates stray loss.
    pub fn congestion_control(mut self, control: CongestionControl) -> Self {
        self.congestion_control = control;
        self
    }

    /// How this node compresses what it sends to other nodes. By default it does not, since compression takes processor
    /// time and lets the lengths of packets reveal something of their content. Nothing changes on disk.
    ///
    /// ```
    /// use conveyor_raft::{Cluster, PeerCompression};
    ///
    /// fn across_regions(cluster: Cluster) -> Cluster {
    ///     cluster.compression(PeerCompression::Lz4)
    /// }
    /// ```
    pub fn compression(mut self, compression: PeerCompression) -> Self {
        self.compression = compression;
        self
    }

    /// The endpoint of this node for clients; followers give it to clients that ask for the leader.
    /// It is stored when the node becomes a member. To change it later, use [`Change::Update`](crate::Change::Update).
    pub fn client_endpoint(mut self, endpoint: impl Into<String>) -> Self {
        self.client_endpoint = endpoint.into();
        self
    }

    /// Checks the cluster for node `node`.
    ///
    /// # Errors
    /// If the credentials are for another node, or the members cannot work.
    pub fn validate(&self, node: NodeId) -> Result<(), ConfigError> {
        let err = |key, why: &str| Err(ConfigError::new(key, why));
        let certified = self.credentials.node();
        if certified != node {
            let why = format!("the certificate is for node {certified}, not {node}: use that node's certificate");
            return err("node_id", &why);
        }

        let others = self.members.iter().any(|member| member.node != node);
        if self.single && others {
            return err("peers", "a cluster of one has no other members: drop them or single");
        }
        if !self.single && !self.joins && !others {
            return err(
                "peers",
                "no other member is named; to found a cluster of one use Cluster::single, or single = true under \
                 [peers]; to join a cluster use Cluster::joining, or join = true",
            );
        }

        let mut nodes: Vec<_> = self.members.iter().map(|member| member.node).collect();
        nodes.sort_unstable();
        nodes.dedup();
        if nodes.len() != self.members.len() || nodes.first() == Some(&0) {
            return err("peers", "a node id is 0 or named twice");
        }

        if self.data_dir.as_os_str().is_empty() {
            return err("data_dir", "must name a directory");
        }
        Ok(())
    }
}

/// Fixed limits. Sizes form a chain: command < entry < frame body < in flight. See `docs/guide/limits.md`.
pub mod limits {
    /// Proposals that a transport holds for one peer before it refuses those that do not wait for room. A node's own
    /// always wait.
    pub(crate) const MAX_FORWARDS: usize = 256;
    /// Payload bytes in flight that one node forwards to the leader, and that a leader accepts from one node. A single
    /// proposal may be larger.
    pub(crate) const MAX_FORWARD_BYTES: usize = 4 << 20;
    /// The number of those proposals, since each takes memory besides its payload. Pipelines wait at the same number.
    pub(crate) const MAX_FORWARDS_IN_FLIGHT: usize = MAX_FORWARD_BYTES / 256;
    /// Bytes of responses that a leader holds for one follower until they are sent, and that a follower holds until it
    /// has applied their entries. Further responses are dropped, and the follower takes its own.
    pub(crate) const MAX_FORWARD_RESPONSE_BYTES: usize = 4 << 20;
    /// Status requests of one peer that a node answers at a time, and requests per second for the status of all
    /// members at a client edge.
    pub const MAX_QUESTIONS: usize = 32;
    /// Largest encoded command by default, bytes.
    pub const MAX_COMMAND: usize = 2 << 20;
    /// Largest encoded command with [`large_commands`](crate::NodeBuilder::large_commands), bytes, without its
    /// envelope.
    pub const MAX_LARGE_COMMAND: usize = 16 << 20;
    /// What takes the place of [`MAX_ENTRY`] then.
    pub(crate) const MAX_LARGE_ENTRY: usize = MAX_LARGE_COMMAND + (64 << 10);
    /// Such an entry as it is stored and sent. It travels alone, so it may exceed the bytes in flight.
    pub(crate) const MAX_LARGE_FRAME: usize = crate::entry::frame_len(MAX_LARGE_ENTRY);
    /// The whole MiB that hold two of them.
    pub(crate) const TWO_LARGE_FRAMES: usize = (2 * MAX_LARGE_FRAME).next_multiple_of(1 << 20);
    /// Largest entry payload, bytes: a command and its envelope.
    pub const MAX_ENTRY: usize = MAX_COMMAND + (64 << 10);
    /// Largest encoded configuration, bytes, also during a joint change.
    pub(crate) const MAX_CONFIGURATION: usize = crate::types::MAX_CONFIGURATION;
    /// Largest body of a peer frame, bytes.
    pub const MAX_FRAME_BODY: usize = 3 << 20;
    /// Largest body this node sends; one entry may exceed it.
    pub(crate) const MAX_APPEND: usize = 1 << 20;
    /// Most entries in a peer frame.
    pub(crate) const MAX_FRAME_ENTRIES: u32 = 16_384;
    /// Bytes of appends in flight to one peer.
    pub const MAX_INFLIGHT: usize = 4 << 20;
    /// Appends in flight to one peer.
    pub(crate) const MAX_INFLIGHT_APPENDS: usize = 64;
    /// Bytes of proposals appended and not yet committed; more are refused as overload.
    pub(crate) const MAX_UNCOMMITTED: usize = 64 << 20;
    /// The least value that this budget may be set to.
    pub(crate) const MIN_UNCOMMITTED: usize = 256 << 10;
    /// Largest chunk of a snapshot in a peer frame, bytes.
    pub const MAX_SNAPSHOT_CHUNK: usize = 256 << 10;
    /// Open client sessions; more are refused. Like the next four limits, it is a rule of the replicated state
    /// and must be equal on all nodes.
    pub const MAX_SESSIONS: usize = 100_000;
    /// How far a command's sequence number may be above the lowest one that the client still waits for.
    pub(crate) const SESSION_WINDOW: u64 = 256;
    /// The same from feature level 5 on.
    pub(crate) const WIDE_SESSION_WINDOW: u64 = 16_384;
    /// Bytes of responses kept for one session. From feature level 5 on, they grow with the numbers above its floor.
    pub(crate) const SESSION_ANSWER_BYTES: usize = 16 << 10;
    /// No session gets that further room while all sessions together have this many bytes.
    pub(crate) const SESSION_TABLE_BYTES: u64 = 32 << 20;
    /// A session expires after this idle time, in microseconds of log time with a leader.
    // Unit tests wait it out, heartbeat by heartbeat.
    pub const SESSION_IDLE_US: u64 = if cfg!(test) { 1 } else { 10 } * 60 * 1_000_000;
    /// Members compare state digests at every multiple of this index.
    pub(crate) const DIGEST_EVERY: u64 = 65_536;
    /// Bytes of changes kept for watchers that resume.
    pub(crate) const WATCH_HISTORY: usize = 64 << 20;
    /// Bytes of changes queued for one watcher, which is ended beyond it.
    pub(crate) const WATCH_BEHIND: usize = 4 << 20;
    /// Prefixes per watcher.
    pub(crate) const WATCH_PREFIXES: usize = 64;
    /// Longest prefix, bytes; also the longest key of the router's state.
    pub(crate) const WATCH_PREFIX_BYTES: usize = 4096;
    /// Proposals waiting to be appended; more are refused as overload.
    pub(crate) const MAX_SUBMITTED: usize = 65_536;
    /// Threads for the connections to peers.
    pub(crate) const MAX_NETWORK_THREADS: usize = 32;

    // Each limit fits into the next, so that every command that is accepted can also be replicated.
    const _: () = assert!(MAX_COMMAND < MAX_ENTRY);
    const _: () = assert!(crate::entry::frame_len(MAX_ENTRY) < MAX_FRAME_BODY);
    const _: () = assert!(MAX_FRAME_BODY < MAX_INFLIGHT);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_valid_and_contradictions_are_named() {
        let ok = RaftConfig::default();
        assert_eq!(ok.validate(), Ok(()));
        let key = |config: RaftConfig| config.validate().expect_err("must be refused").key;
        assert_eq!(key(RaftConfig { node_id: 0, ..ok.clone() }), "node_id");
        assert_eq!(key(RaftConfig { heartbeat_interval_ms: 0, ..ok.clone() }), "heartbeat_interval_ms");
        assert_eq!(key(RaftConfig { heartbeat_interval_ms: 60, ..ok.clone() }), "election_timeout_min_ms");
        assert_eq!(key(RaftConfig { heartbeat_interval_ms: u64::MAX, ..ok.clone() }), "election_timeout_min_ms");
        assert_eq!(key(RaftConfig { election_timeout_max_ms: 150, ..ok }), "election_timeout_max_ms");
    }

    #[test]
    fn budgets_that_are_too_small_are_named() {
        let ok = Budgets::default();
        assert_eq!(ok.validate(), Ok(()));
        // Half of the budget decides, so two commands of the largest size must fit.
        assert!(2 * crate::entry::frame_len(limits::MAX_ENTRY) <= 8 << 20);
        for (key, wrong) in [
            ("queued", Budgets { queued: 0, ..ok }),
            ("uncommitted_bytes", Budgets { uncommitted_bytes: 255 << 10, ..ok }),
            ("watch_behind_bytes", Budgets { watch_behind_bytes: 0, ..ok }),
            ("watch_history_bytes", Budgets { watch_behind_bytes: 65 << 20, ..ok }),
        ] {
            assert_eq!(wrong.validate().expect_err("refused").key, key);
        }
    }
}
