//! The client edge and the Rust client, against nodes in the same process.
#![cfg(feature = "grpc")]

#[cfg(feature = "cli")]
mod automatic_backups;
mod backup;
mod backup_limits;
mod client;
mod client_calls;
mod client_connections;
mod client_hedges;
#[cfg(feature = "testing")]
mod client_histories;
mod client_load;
mod client_members;
mod client_retries;
mod client_silence;
mod client_watches;
mod cluster;
#[path = "../common/mod.rs"]
mod common;
#[cfg(feature = "conveyor")]
mod conveyor;
#[cfg(feature = "conveyor")]
mod conveyor_answers;
#[cfg(feature = "cli")]
mod conveyor_failover;
#[cfg(feature = "conveyor")]
mod conveyor_operator;
#[cfg(feature = "conveyor")]
mod conveyor_tables;
#[cfg(feature = "conveyor")]
mod conveyor_trouble;
#[cfg(feature = "conveyor")]
mod conveyor_views;
#[cfg(feature = "conveyor")]
mod conveyor_waits;
#[cfg(feature = "conveyor")]
mod conveyor_watches;
mod foundings;
#[path = "../common/heap.rs"]
mod heap;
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
#[cfg(feature = "cli")]
mod machine;
#[cfg(feature = "testing")]
mod machine_commands;
#[cfg(feature = "testing")]
mod machine_streams;
mod machine_watches;
mod names;
mod ordinary_clients;
#[cfg(feature = "testing")]
mod overload;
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
mod slow_readers;
mod snapshots;
mod stale;
mod stream;
mod support;
mod upload_checks;
mod uploads;

// `linear` compiles the simulator's judges of histories, which name this module by its path in the crate.
#[cfg(feature = "testing")]
use conveyor_raft::types;
