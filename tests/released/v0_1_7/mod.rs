//! Programs that were written for this release compile.
#![allow(warnings, reason = "kept as they were")]

#[rustfmt::skip]
#[path = "examples/config_store/main.rs"]
pub(crate) mod config_store;
#[rustfmt::skip]
#[path = "examples/disk.rs"]
mod disk;
