//! The client edge and the Rust client, against nodes in the same process.
#![cfg(feature = "grpc")]

#[cfg(feature = "cli")]
mod automatic_backups;
mod backup;
mod backup_limits;
mod client;
mod cluster;
#[path = "../common/mod.rs"]
mod common;
mod conveyor;
mod foundings;
#[cfg(feature = "testing")]
mod http2;
mod lifetime;
mod limits;
#[cfg(feature = "testing")]
#[path = "../long/torture/linear.rs"]
#[allow(unused_imports, reason = "the long tier uses all of it")]
mod linear;
#[cfg(all(feature = "server", feature = "testing"))]
mod long_refusals;
mod lost_quorum;
mod machine;
mod names;
mod ordinary_clients;
mod permissions;
#[cfg(feature = "conveyor")]
mod pods;
#[cfg(feature = "testing")]
mod propose_once;
mod reads;
mod reflection;
mod refusals;
mod reload;
mod restarts;
mod restore;
mod roles;
mod router;
mod sessions;
mod snapshots;
mod stale;
mod stream;
mod support;
mod upload_checks;
mod uploads;

// `linear` compiles the simulator's judges of histories, which name this module by its path in the crate.
#[cfg(feature = "testing")]
use conveyor_raft::types;
