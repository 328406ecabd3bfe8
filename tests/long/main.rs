//! Tests that only the long tier runs: `cargo test-long`, or these alone with `cargo test --test long`.

mod backups;
#[path = "../common/mod.rs"]
mod common;
mod company;
mod config_store;
mod copy_on_write;
mod direct_writes;
mod hosts;
mod pages;
mod proxies;
mod resources;
mod sessions;
mod stalled_streams;
mod state_limits;
#[path = "../serve/support/mod.rs"]
mod support;
#[cfg(feature = "testing")]
mod timers;
mod torture;
mod upgrades;

// `torture` compiles the simulator's judges of histories, which name this module by its path in the crate.
use conveyor_raft::types;
