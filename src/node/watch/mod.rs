//! Watches: of a node's [status], and of the records in parts of the state.
//!
//! The state machine reports which records it changes ([`Changes`](crate::state_machine::Changes)). The applier passes
//! that to the [feed] once readers can see the state. The feed keeps a limited history, and the position of each
//! watcher in it, so that a change is stored once and a slow watcher delays no other.

mod blocking;
mod feed;
#[cfg(test)]
mod interleavings;
mod segment;
mod status;
#[cfg(test)]
mod tests;
mod topics;
mod watcher;

use crate::concurrency as sync;

pub(crate) use feed::Feed;
pub use status::NodeWatch;
#[cfg(feature = "grpc")]
pub(crate) use watcher::STALL;
pub use watcher::{
    ChangedEntry, StateRecords, StateWatch, WatchEnded, WatchError, WatchEvent, WatchFrom, WatchOptions,
};
