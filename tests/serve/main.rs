//! Clusters of real `conveyor-raft` processes.
#![cfg(feature = "cli")]

mod audit;
mod automatic_backups;
mod backup;
mod backup_names;
mod backup_resources;
mod callers;
mod certs;
mod client;
mod cluster;
#[path = "../common/mod.rs"]
mod common;
mod embedded;
mod ipv6;
mod large_state;
mod lost_quorum;
mod members;
mod metrics;
mod one_address;
mod pods;
mod python;
mod refusals;
mod repair;
mod rolling_restart;
mod server;
mod shell;
mod shortages;
mod shutdown;
mod silent_source;
mod split;
mod status;
mod steering;
mod support;
mod tasks;
mod volumes;
mod watches;
