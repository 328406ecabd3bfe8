//! Commands that need no cluster or a single node, and the files for deployment.
#![cfg(feature = "cli")]

mod certs;
mod certs_init;
#[path = "../common/mod.rs"]
mod common;
mod deploy;
mod dev;
mod files;
mod help;
mod import;
mod node;
mod operator;
mod propose_stops;
mod wal;
