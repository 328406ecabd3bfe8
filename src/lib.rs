//! Raft consensus for your own state machine, with the log, the transport and snapshots included.
//!
//! You write a state machine and start a [`RaftNode`] on each machine. The leader appends your commands to a
//! memory-mapped write-ahead log and replicates them over mutually authenticated QUIC. Every node applies them in the
//! same order. A command is acknowledged only once it is durable on a majority of the nodes.
//!
//! # A replicated counter
//!
//! ```
//! use std::error::Error;
//!
//! use conveyor_raft::{ApplyContext, InMemory, SerdeStateMachine};
//! use conveyor_raft::{Cluster, Credentials, RaftConfig, RaftNode, Secret};
//!
//! #[derive(Clone, serde::Serialize, serde::Deserialize)]
//! struct Stock(u64);
//!
//! impl SerdeStateMachine for Stock {
//!     type Command = u64; // Takes this many items.
//!     type Response = Option<u64>; // What is left, or `None` if there are too few.
//!
//!     fn apply(&mut self, _: &ApplyContext, count: u64) -> Option<u64> {
//!         self.0 = self.0.checked_sub(count)?;
//!         Some(self.0)
//!     }
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn Error>> {
//! #   let temporary = tempfile::tempdir()?;
//! #   let data_dir = temporary.path();
//!     // The nodes of a cluster share one secret, from which each derives its certificate.
//!     let credentials = Credentials::from_secret(&Secret::generate()?, "shop", 1)?;
//!     let cluster = Cluster::single(data_dir, credentials);
//!     let builder = RaftNode::builder(RaftConfig::default());
//!     let node = builder.start(InMemory::new(Stock(10)), cluster).await?;
//!
//!     // The call waits for a leader, works at any node, and applies the command exactly once.
//!     assert_eq!(node.propose_once(7).await?, Some(3));
//!     assert_eq!(node.propose_once(7).await?, None);
//!     assert_eq!(node.state().await.0, 3);
//!
//!     node.shutdown().await;
//!     Ok(())
//! }
//! ```
//!
//! # Where to go next
//!
//! The manual is in the folder `docs` of the crate's source. Begin with `docs/guide/embedding.md`, or with
//! `docs/guide/from-openraft.md` if you know another Raft library.
//!
//! | To | See |
//! |---|---|
//! | run a service in production, with settings, probes and backups | the module [`server`] |
//! | run several nodes without it | [`Cluster::new`], [`Credentials::from_secret`] |
//! | write, at any node and exactly once | [`RaftNode::propose_once`] |
//! | keep many commands in flight, in their order | [`RaftNode::propose_batch`], [`RaftNode::pipeline`] |
//! | read | [`RaftNode::read`] is linearizable on any node; [`RaftNode::state`] is local |
//! | follow changes of the state | [`RaftNode::watch`] |
//! | do work on the leader only | [`RaftNode::wait_until_leading`], [`RaftNode::confirm_leadership`] |
//! | add and remove nodes | [`Cluster::joining`], [`RaftNode::set_voters`], [`RaftNode::remove_member`] |
//! | tune snapshots, the log and memory | [`NodeBuilder`] |
//! | choose your own encodings and views | [`StateMachine`] |
//! | keep the state in a store on disk | [`DiskStateMachine`] |
//! | test your state machine and your service | the module [`testing`] |
//! | serve clients over gRPC | the modules `grpc` and [`client`] |
//! | back up and restore the state | the module `backup` |
//!
//! Conveyor's control plane is one application of the crate. Its state machine is in [`router`], and its gRPC services
//! are in the module `conveyor`. You need neither for a state machine of your own. The router's types are at the root
//! because Conveyor imports them there, as it does [`RaftCore`], [`LogStorage`] and the types of the transport.
//!
//! # Limits
//!
//! One cluster has one log: the crate does not shard. It does not tolerate Byzantine faults, so every holder of a peer
//! certificate is trusted to follow the protocol.
//!
//! Public items that this documentation hides serve the crate's own tests and programs, and may change in any release.
//!
//! # Features
//!
//! | Feature | Default | Adds |
//! |---|---|---|
//! | `testing` | yes | a cluster in one process, and conformance tests for state machines |
//! | `grpc` | yes | the gRPC services for clients; includes `client` and `backup` |
//! | `cli` | yes | the `conveyor-raft` program |
//! | `router` | yes | Conveyor's state machine, with its calls in `client` and its service in `grpc` |
//! | `client` | through `grpc` | the Rust client, without the servers |
//! | `backup` | through `grpc` | backup files |
//! | `conveyor` | through `cli` | the gRPC services that Conveyor's own programs call |
//! | `server` | through `cli` | a node with the settings and probes of the program, and `serve`; includes `grpc` |
//! | `commands` | through `cli` | `dev` and all other commands for your own program; includes `server` |
//! | `sim` | no | the deterministic simulator; includes `router` |
//!
//! With `default-features = false`, the crate builds nothing of Conveyor, and depends on neither tonic nor clap.
//!
// Without its feature, a module's link leads to the table above.
#![cfg_attr(not(feature = "server"), doc = "[`server`]: #features")]
#![cfg_attr(not(feature = "testing"), doc = "[`testing`]: #features")]
#![cfg_attr(not(feature = "router"), doc = "[`router`]: #features")]
#![cfg_attr(not(feature = "client"), doc = "[`client`]: #features")]
// On docs.rs, which has a nightly compiler, each item shows the feature that it needs.
#![cfg_attr(docsrs, feature(doc_cfg))]
// A few small functions in every layer serve only the router. The builds that have it find the code that nothing uses.
#![cfg_attr(not(feature = "router"), allow(dead_code))]
#![deny(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::too_many_lines, clippy::unwrap_used, clippy::print_stdout))]

#[cfg(not(unix))]
compile_error!("conveyor-raft needs Linux, or for development another Unix system");

#[cfg(feature = "backup")]
pub mod backup;
#[cfg(feature = "commands")]
mod commands;
mod concurrency;
pub mod config;
#[cfg(all(feature = "grpc", feature = "router"))]
pub mod conveyor;
#[doc(hidden)]
pub mod core;
#[doc(hidden)]
pub mod entry;
pub mod error;
#[doc(hidden)]
pub mod in_use;
mod labels;
#[doc(hidden)]
pub mod network;
pub mod node;
mod os;
mod pki;
pub mod proto;
pub mod quic;
// The router's files lie with the rest of Conveyor's control plane.
#[cfg(feature = "router")]
#[path = "conveyor/router/mod.rs"]
pub mod router;
#[cfg(feature = "server")]
pub mod server;
mod session;
#[cfg(any(test, feature = "sim"))]
pub mod sim;
pub mod snapshot;
pub mod state_machine;
#[cfg(test)]
mod test_recorder;
#[cfg(test)]
mod test_subscriber;
#[cfg(feature = "testing")]
pub mod testing;
#[cfg(feature = "client")]
mod text;
pub mod types;
pub mod wal;
#[doc(hidden)]
pub mod wire;

#[cfg(feature = "client")]
pub mod client;
#[cfg(feature = "client")]
pub mod grpc;

#[doc(inline)]
pub use config::{Budgets, Cluster, ConfigError, RaftConfig};
pub use core::{RaftCore, RaftRole};
#[doc(inline)]
pub use error::{
    Certainty, ChangeError, LeaderHint, LeadershipError, MembersError, ProposeError, ReadError, SessionRefusal,
    SnapshotError, StartError, TransferError, UpgradeError, WaitError,
};
pub use labels::label_cluster;
pub use network::RaftNetwork;
pub use node::metrics::buckets::histogram_buckets;
#[doc(inline)]
pub use node::{
    BatchError, Change, ChangeOptions, EventsError, InSession, Leadership, NodeBuilder, NodeEvent, NodeEvents,
    NodeStatus, NodeView, NodeWatch, ProposeOptions, RaftNode, ReadConsistency, ReadOptions, Session, SessionError,
    StateWatch, WatchFrom, WatchOptions,
};
#[doc(inline)]
pub use quic::{CongestionControl, Credentials, PeerCompression, Secret};
pub use quic::{RaftTransport, RaftTransportService};
#[cfg(feature = "router")]
pub use router::{RouterCommand, RouterState, RouterStateMachine};
#[doc(inline)]
pub use state_machine::{
    ApplyContext, CommandError, DiskStateMachine, Frozen, InMemory, OnDisk, RestoreError, SerdeStateMachine,
    StateMachine,
};
#[doc(inline)]
pub use types::{AdviceKind, Limit, LogId, LogIndex, NodeId, Term};
pub use wal::LogStorage;

#[cfg(feature = "grpc")]
pub use grpc::BackupServiceImpl;
// For the `main` of `conveyor-raft`. This is no part of the API.
#[cfg(feature = "cli")]
#[doc(hidden)]
pub use commands::run_program;
