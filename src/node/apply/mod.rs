//! The replicated state: applying committed entries to it, reading it, and its snapshots.

pub(super) mod applied_index;
pub(crate) mod applier;
pub(super) mod apply_time;
pub(super) mod digests;
pub(crate) mod memory;
mod read_back;
mod recovery_point;
pub(super) mod replica_error;
pub(crate) mod replica_state;
pub(crate) mod sessions;
pub(crate) mod snapshotter;
pub(crate) mod state_view;
pub(super) mod store;
mod store_records;
pub(super) mod store_views;

use crate::concurrency as sync;
