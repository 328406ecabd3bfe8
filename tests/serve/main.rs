//! Clusters of real `conveyor-raft` processes.
#![cfg(feature = "cli")]

mod audit;
mod batch_secrets;
#[cfg(feature = "testing")]
mod bound_sessions;
mod callers;
mod client;
mod cluster;
#[path = "../common/mod.rs"]
mod common;
mod dev;
mod embedded;
#[cfg(feature = "testing")]
#[path = "../common/heap.rs"]
mod heap;
mod ipv6;
#[cfg(feature = "testing")]
mod ledger;
#[cfg(feature = "testing")]
mod lossy_commands;
mod metrics;
#[cfg(feature = "testing")]
mod outbox;
mod python;
mod recover;
mod refusals;
mod refused_lines;
#[cfg(feature = "testing")]
mod request_memory;
#[cfg(feature = "testing")]
mod rules;
mod server;
mod shell;
mod shortages;
mod shutdown;
mod silent_source;
mod start_lines;
#[cfg(feature = "testing")]
mod stopped_replay;
mod support;
mod tasks;
#[cfg(feature = "testing")]
mod test_server;
#[cfg(feature = "testing")]
mod typed_client;
#[cfg(feature = "testing")]
mod unknown_fields;
mod upgrade_check;
mod volumes;
