//! The replicated state: applying committed entries to it, reading it, and its snapshots.

pub(crate) mod applied;
pub(super) mod applied_index;
pub(crate) mod applier;
pub(crate) mod apply_time;
pub(super) mod copy_policy;
pub(super) mod digests;
pub(crate) mod full_disk;
mod hidden_copies;
pub(crate) mod memory;
mod memory_views;
mod read_back;
pub(super) mod rebuild;
pub(crate) mod replica_error;
pub(crate) mod replica_state;
pub(crate) mod sessions;
pub(crate) mod skips;
pub(crate) mod snapshotter;
pub(crate) mod state_view;
pub(super) mod store;
mod store_records;
pub(super) mod store_views;
pub(crate) mod within_memory;

use crate::concurrency as sync;
