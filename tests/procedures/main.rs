//! The procedures of the manual on clusters of processes, mostly under load: `cargo test --test procedures`.

mod automatic_backups;
mod backup;
mod backup_names;
mod backup_resources;
mod batches;
mod certs;
#[path = "../common/mod.rs"]
mod common;
#[cfg(feature = "testing")]
mod copies;
#[path = "../grpc/support/dynamic.rs"]
#[allow(dead_code, reason = "the program `grpc` uses the rest")]
mod dynamic;
mod exit_codes;
#[cfg(feature = "testing")]
mod large_commands;
mod large_state;
mod lost_directories;
mod lost_quorum;
mod members;
mod one_address;
mod pods;
mod probes;
mod repair;
mod restore;
mod rolling_restart;
#[path = "../grpc/support/scripted.rs"]
#[allow(dead_code, reason = "the program `grpc` uses the rest")]
mod scripted;
mod split;
mod status;
mod steering;
#[path = "../serve/support/mod.rs"]
mod support;
mod watches;
