//! Raft consensus for your own state machine, with the log, the transport and snapshots included.
//!
//! You implement [`StateMachine`] and start a [`RaftNode`] on each machine. The leader appends your commands to a
//! memory-mapped write-ahead log and replicates them over mutually authenticated QUIC. Every node applies them in the
//! same order. A command is acknowledged only once it is durable on a majority of the nodes.
//!
//! # A replicated map
//!
//! ```
//! use std::{collections::BTreeMap, error::Error, io, sync::Arc};
//!
//! use conveyor_raft::{
//!     ApplyContext, Cluster, CommandError, Credentials, Frozen, RaftConfig, RaftNode, RestoreError,
//!     Secret, StateMachine,
//! };
//!
//! #[derive(Clone, Default)]
//! struct Map(Arc<BTreeMap<String, String>>);
//!
//! impl StateMachine for Map {
//!     type Command = (String, String); // A key and its new value.
//!     type Response = Option<String>; // The previous value.
//!     type View = BTreeMap<String, String>;
//!
//!     fn encode(command: &Self::Command, out: &mut Vec<u8>) -> Result<(), CommandError> {
//!         serde_json::to_writer(out, command).map_err(invalid)
//!     }
//!     fn decode(payload: &[u8]) -> Result<Self::Command, CommandError> {
//!         serde_json::from_slice(payload).map_err(invalid)
//!     }
//!     fn apply(&mut self, _: &ApplyContext, (key, value): Self::Command) -> Option<String> {
//!         Arc::make_mut(&mut self.0).insert(key, value)
//!     }
//!     fn view(&self) -> Arc<Self::View> {
//!         self.0.clone()
//!     }
//!     fn freeze(&self) -> Box<dyn Frozen> {
//!         Box::new(self.clone())
//!     }
//!     fn restore(&mut self, reader: &mut dyn io::Read) -> Result<(), RestoreError> {
//!         self.0 = Arc::new(serde_json::from_reader(reader).map_err(io::Error::from)?);
//!         Ok(())
//!     }
//!     fn digest(&self) -> u128 {
//!         0 // Return a hash of the state, and the nodes detect a replica that has diverged.
//!     }
//! }
//!
//! impl Frozen for Map {
//!     fn write(self: Box<Self>, out: &mut dyn io::Write) -> io::Result<()> {
//!         Ok(serde_json::to_writer(out, &*self.0)?)
//!     }
//! }
//!
//! fn invalid(error: serde_json::Error) -> CommandError {
//!     CommandError { field: "command".into(), why: error.to_string() }
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn Error>> {
//! #   let temporary = tempfile::tempdir()?;
//! #   let data_dir = temporary.path();
//!     // The nodes of a cluster share one secret, from which each derives its certificate.
//!     let credentials = Credentials::from_secret(&Secret::generate()?, "shop", 1)?;
//!     let cluster = Cluster::single(data_dir, credentials);
//!     let node = RaftNode::new(RaftConfig::default(), Map::default(), cluster).await?;
//!     node.wait_until_leading().await?;
//!
//!     let previous = node.propose(("colour".into(), "red".into())).await?;
//!     assert_eq!(previous, None);
//!     assert_eq!(node.state().await["colour"], "red");
//!
//!     node.shutdown().await;
//!     Ok(())
//! }
//! ```
//!
//! The examples on the methods of [`RaftNode`] use this map.
//!
//! # Where to go next
//!
//! | To | See |
//! |---|---|
//! | run several nodes | [`Cluster::new`], [`Credentials::from_secret`] |
//! | write | [`RaftNode::propose`]; [`RaftNode::submit`] and [`RaftNode::pipeline`] keep many commands in flight |
//! | apply a command exactly once, although it is retried | [`RaftNode::session`] |
//! | read | [`RaftNode::read`] is linearizable on any node; [`RaftNode::state`] is local |
//! | follow changes of the state | [`RaftNode::watch`] |
//! | do work on the leader only | [`RaftNode::wait_until_leading`] |
//! | add and remove nodes | [`Cluster::joining`], [`RaftNode::change_members`] |
//! | tune snapshots, the log and memory | [`NodeBuilder`] |
//! | keep the state in a store on disk | [`DiskStateMachine`] |
//! | test your state machine and your service | the module `testing` |
//! | serve clients over gRPC | the modules `grpc` and `client` |
//! | back up and restore the state | the module `backup` |
//!
//! Conveyor's control plane is one application of the crate. Its state machine is in [`router`], and its gRPC services
//! are in the module `conveyor`. You need neither for a state machine of your own.
//!
//! # Limits
//!
//! One cluster has one log: the crate does not shard. It does not tolerate Byzantine faults, so every holder of a peer
//! certificate is trusted to follow the protocol.
//!
//! # Features
//!
//! | Feature | Default | Adds |
//! |---|---|---|
//! | `testing` | yes | a cluster in one process, and conformance tests for state machines |
//! | `grpc` | yes | the gRPC services for clients; includes `client` and `backup` |
//! | `cli` | yes | the `conveyor-raft` program |
//! | `client` | through `grpc` | the Rust client, without the servers |
//! | `backup` | through `grpc` | backup files |
//! | `conveyor` | through `cli` | the gRPC services that Conveyor's own programs call |
//! | `sim` | no | the deterministic simulator |
//!
//! With `default-features = false`, the crate depends on neither tonic nor clap.
#![deny(unsafe_code)]

#[cfg(not(unix))]
compile_error!("conveyor-raft needs Linux, or for development another Unix system");

#[cfg(feature = "backup")]
pub mod backup;
mod concurrency;
pub mod config;
#[cfg(feature = "grpc")]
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
    Certainty, ChangeError, LeaderHint, ProposeError, ReadError, SessionRefusal, StartError,
    TransferError, WaitError,
};
pub use labels::label_cluster;
pub use network::RaftNetwork;
#[doc(inline)]
pub use node::{
    Change, ChangeOptions, EventsError, InSession, Leadership, NodeBuilder, NodeEvent, NodeEvents,
    NodeStatus, NodeView, NodeWatch, ProposeOptions, RaftNode, ReadConsistency, ReadOptions,
    Session, SessionError, StateWatch, WatchFrom, WatchOptions,
};
#[doc(inline)]
pub use quic::{Credentials, Secret};
pub use quic::{RaftTransport, RaftTransportService};
#[doc(hidden)]
pub use released::error::*;
pub use router::{RouterCommand, RouterState, RouterStateMachine};
#[doc(inline)]
pub use state_machine::{
    ApplyContext, CommandError, DiskStateMachine, Frozen, OnDisk, RestoreError, StateMachine,
};
#[doc(inline)]
pub use types::{LogId, LogIndex, NodeId, Term};
pub use wal::LogStorage;

#[cfg(feature = "grpc")]
pub use grpc::BackupServiceImpl;
