//! Raft consensus for Conveyor's control plane, and for any state machine: a segmented,
//! memory-mapped write-ahead log, replicated over mutually authenticated QUIC.
//!
//! A [`RaftNode`] is one member of a cluster. It takes commands on the leader, keeps them in a
//! replicated log, applies them in the same order on every node, and answers when the leader has
//! applied them. What is acknowledged is durable on a majority.
//!
//! ```
//! use conveyor_raft::{Cluster, RaftConfig, RaftNode, RouterCommand, RouterStateMachine};
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let dir = tempfile::tempdir()?;
//! # let certificates = conveyor_raft::quic::certs::generate("demo", &[1], &["localhost".into()])?;
//! // A cluster of one; `Cluster::new` names the other members and the listener.
//! let peers = Cluster::single(dir.path(), certificates.credentials(1)?);
//!
//! let config = RaftConfig {
//!     node_id: 1,
//!     election_timeout_min_ms: 150,
//!     election_timeout_max_ms: 300,
//!     heartbeat_interval_ms: 50,
//! };
//! let state_machine = RouterStateMachine::new();
//! let node = RaftNode::new(config, state_machine, peers).await?;
//! node.wait_for_leader().await?;
//! // Resolves once applied on the leader.
//! node.propose(RouterCommand::register_service("mask-0", "transform", "10.0.1.5:8081")).await?;
//! let state = node.state().await; // any node
//! assert!(state.services.contains_key("mask-0"));
//! # node.shutdown().await;
//! # Ok(())
//! # }
//! ```
//!
//! # What is where
//! * [`node`]: the handle; the driver behind it is the only place where the parts meet.
//! * [`core`]: the protocol as a pure state machine, without clock, file or socket.
//! * [`wal`]: the log. [`entry`] has the frame that is the same on disk and on the wire.
//! * [`network`]: the seam to the peers; [`quic`] is the transport behind it.
//! * [`state_machine`]: the traits to implement for your own state; [`router`]: Conveyor's, an application of it.
//! * [`snapshot`]: when a replica's snapshots are taken; `backup` (feature `backup`): files that hold a
//!   state; `grpc` (feature `grpc`): the client edge; `client` (feature `client`): its Rust client.
//!
//! # What it is not
//! It is no database and no message broker: the state is in memory, or in a store of yours. It does not
//! shard: one cluster is one log. It does not tolerate nodes that lie (Byzantine faults): whoever
//! holds a peer certificate is trusted to follow the protocol.
//!
//! # Features
//! `grpc`, `cli` and `testing` are on by default. With `default-features = false`, neither tonic nor clap is in
//! the tree. `client` is the Rust client alone. For the tests of your state machine, `testing` adds a cluster in one
//! process and a conformance test, and `sim` adds the simulator.
#![deny(unsafe_code)]

#[cfg(not(unix))]
compile_error!("conveyor-raft needs Linux, or for development another Unix system");

#[cfg(feature = "backup")]
pub mod backup;
mod concurrency;
pub mod config;
#[cfg(feature = "grpc")]
pub mod conveyor;
pub mod core;
pub mod entry;
pub mod error;
#[doc(hidden)]
pub mod in_use;
mod labels;
pub mod network;
pub mod node;
mod os;
pub mod proto;
pub mod quic;
mod released;
// Its files lie with the rest of Conveyor's control plane, and the released path leads to them.
#[path = "conveyor/router/mod.rs"]
pub mod router;
#[cfg(any(test, feature = "sim"))]
pub mod sim;
pub mod snapshot;
pub mod state_machine;
#[cfg(feature = "testing")]
pub mod testing;
pub mod types;
pub mod wal;
pub mod wire;

#[cfg(feature = "client")]
pub mod client;
#[cfg(feature = "client")]
pub mod grpc;

pub use config::{Budgets, Cluster, ConfigError, RaftConfig};
pub use core::{RaftCore, RaftRole};
pub use error::{
    Certainty, ChangeError, LeaderHint, ProposeError, ReadError, SessionRefusal, StartError,
    TransferError, WaitError,
};
pub use labels::label_cluster;
pub use network::RaftNetwork;
pub use node::{
    Change, ChangeOptions, EventsError, InSession, Leadership, NodeEvent, NodeEvents, NodeStatus,
    NodeView, NodeWatch, ProposeOptions, RaftNode, ReadConsistency, ReadOptions, Session,
    SessionError, StateWatch, WatchFrom, WatchOptions,
};
pub use quic::{Credentials, RaftTransport, RaftTransportService, Secret};
#[doc(hidden)]
pub use released::error::*;
pub use router::{RouterCommand, RouterState, RouterStateMachine};
pub use state_machine::{DiskStateMachine, OnDisk, StateMachine};
pub use types::{LogId, LogIndex, NodeId, Term};
pub use wal::LogStorage;

#[cfg(feature = "grpc")]
pub use grpc::BackupServiceImpl;
