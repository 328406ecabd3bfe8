//! What releases promised: the data of each opens, and its commands are answered alike. The program and the protocol
//! keep what they had in the last one. Each release has a directory with its data, and `promised` has the rest. `make`
//! fills both.
#![cfg(feature = "cli")]

mod apply;
#[path = "../common/mod.rs"]
mod common;
#[allow(dead_code, reason = "an example, of which only the state machine is used")]
#[path = "../../examples/config_store/main.rs"]
mod config_store;
mod data;
// The example that wrote the first store, which all recorded stores must still suit.
#[allow(warnings, reason = "kept as it was")]
#[rustfmt::skip]
#[path = "v0_1_1/disk.rs"]
mod disk;
#[allow(dead_code, reason = "made for other tests too")]
#[path = "../serve/support/metrics.rs"]
mod figures;
mod program;
mod proto;
mod service;
mod store;
mod told;
#[allow(dead_code, reason = "a program of its own, run by `make`")]
mod write;
#[allow(dead_code, reason = "a program of its own, run by `make`")]
mod write_large;
#[allow(dead_code, reason = "a program of its own, run by `make`")]
mod write_serde;
#[allow(dead_code, reason = "a program of its own, run by `make`")]
mod write_store;
