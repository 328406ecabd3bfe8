//! Programs that were written for this release compile.
#![allow(warnings, reason = "kept as they were")]

#[rustfmt::skip]
#[path = "examples/embedded.rs"]
mod embedded;
#[rustfmt::skip]
#[path = "examples/kv.rs"]
mod kv;
#[rustfmt::skip]
mod traits;
