//! A node of a cluster. [`RaftNode`] is its handle.
//!
//! This module also has the options and the results of its methods.

// A proposal goes from the handle through the `inbox` to the `driver`, which connects the protocol core, the log and
// the network. Committed entries go to the `applier`, which answers the `pending` proposals. The driver runs in the
// `event_loop`, the rest in `threads`.

mod applied_index;
pub(crate) mod applier;
mod apply_time;
pub(crate) mod builder;
pub(crate) mod clock;
pub(crate) mod context;
mod digests;
pub(crate) mod driver;
pub(crate) mod envelope;
mod event_loop;
mod events;
mod feature_level;
mod forwarded;
mod forwarded_change;
mod founding;
mod handle;
#[cfg(feature = "testing")]
mod in_memory;
pub(crate) mod inbox;
#[cfg(feature = "grpc")]
pub(crate) mod intake;
mod leadership;
mod members;
mod metrics;
#[cfg(any(test, feature = "sim"))]
pub(crate) mod one_thread;
mod ordering;
pub(crate) mod panics;
mod peer_status;
pub(crate) mod pending;
pub(crate) mod pipeline;
mod reads;
pub mod recover;
mod recovery_point;
mod replica_error;
pub(crate) mod replica_state;
pub(crate) mod restore;
mod restore_error;
mod session;
pub(crate) mod sessions;
pub(crate) mod snapshotter;
mod stale;
mod state_view;
mod status;
mod status_proto;
mod store;
mod store_records;
mod store_views;
pub(crate) mod system_entry;
#[cfg(test)]
mod tests;
mod threads;
pub(crate) mod trace;
mod watch;

use crate::concurrency as sync;

pub use crate::core::{Change, Configuration, MemberInfo, Promotion, RaftRole};
pub use builder::NodeBuilder;
pub use envelope::{InSession, decode_command};
pub use events::{EventsError, NodeEvent, NodeEvents};
pub use handle::{DEFAULT_DEADLINE, Proposal, ProposeOptions, RaftNode};
pub use leadership::Leadership;
pub use members::ChangeOptions;
pub use pipeline::{Outcomes, Pipeline, PipelineTicket};
pub use reads::{ReadConsistency, ReadOptions};
pub use replica_state::FrozenState;
pub use session::{Session, SessionError};
pub use state_view::Applied;
pub use status::{NodeStatus, NodeView, PeerStatus, SnapshotCounters, Stale};
pub use watch::{
    ChangedEntry, NodeWatch, StateRecords, StateWatch, WatchEnded, WatchError, WatchEvent,
    WatchFrom, WatchOptions,
};

#[doc(hidden)]
pub use crate::released::node::*;
#[cfg(feature = "grpc")]
pub(crate) use handle::within;
#[cfg(feature = "conveyor")]
pub(crate) use watch::OwnWatch;
