//! A node of a cluster. [`RaftNode`] is its handle.
//!
//! This module also has the options and the results of its methods.

// A proposal goes from the handle through the `inbox` to the `driver`, which connects the protocol core, the log and
// the network. Committed entries go to the `applier`, which answers the `pending` proposals. The driver runs in the
// `event_loop`, the rest in `threads`.

pub(crate) mod addresses;
mod advice;
pub(crate) mod apply;
pub(crate) mod batch_window;
pub(crate) mod clock;
pub(crate) mod context;
pub(crate) mod driver;
mod event_loop;
mod events;
mod facts;
pub(crate) mod footprint;
pub(crate) mod handle;
mod health;
#[cfg(feature = "grpc")]
pub(crate) mod history;
pub(crate) mod inbox;
pub(crate) mod metrics;
pub(crate) mod options;
pub(crate) mod panics;
pub(crate) mod proposal;
pub mod recover;
mod snapshots;
pub(crate) mod start;
mod status;
#[cfg(test)]
mod tests;
pub(crate) mod untyped;
pub(crate) mod versions;
mod watch;

use crate::concurrency as sync;

pub use crate::core::{Change, Configuration, MemberInfo, Promotion, RaftRole};
pub use crate::session::batch::BatchError;
pub use apply::applied::Applied;
pub use apply::replica_state::FrozenState;
pub use events::{EventsError, NodeEvent, NodeEvents};
pub use handle::leadership::Leadership;
pub use handle::members::ChangeOptions;
pub use handle::pipeline::{Outcomes, Pipeline, PipelineTicket};
pub use handle::reads::{ReadConsistency, ReadOptions};
pub use handle::session::{Session, SessionError};
pub use handle::{DEFAULT_DEADLINE, Proposal, ProposeOptions, RaftNode};
pub use proposal::envelope::{InSession, decode_command};
pub use start::builder::NodeBuilder;
pub use status::{NodeStatus, NodeView, PeerStatus, SnapshotCounters, Stale};
pub use watch::{
    ChangedEntry, NodeWatch, StateRecords, StateWatch, WatchEnded, WatchError, WatchEvent, WatchFrom, WatchOptions,
};

#[cfg(feature = "server")]
pub(crate) use handle::Untyped;
#[cfg(feature = "grpc")]
pub(crate) use handle::{AnyNode, within};
#[cfg(feature = "grpc")]
pub(crate) use watch::STALL;

/// The state machine of a [`RaftNode`] and its kin where a type names none, as Conveyor's programs expect. This is the
/// one name that a module takes from a higher layer.
#[cfg(feature = "router")]
pub(crate) type DefaultStateMachine = crate::router::RouterStateMachine;
#[cfg(not(feature = "router"))]
pub(crate) type DefaultStateMachine = crate::state_machine::InMemory<NoState>;

/// Without the feature `router`, a node's type has to name its state machine. No node can run this one.
#[cfg(not(feature = "router"))]
#[doc(hidden)]
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub enum NoState {}

#[cfg(not(feature = "router"))]
impl crate::state_machine::SerdeStateMachine for NoState {
    type Command = ();
    type Response = ();

    fn apply(&mut self, _: &crate::state_machine::ApplyContext, (): ()) {}
}
