//! Programs that were written for this release compile.
#![allow(warnings, reason = "kept as they were")]

#[rustfmt::skip]
#[path = "examples/kv.rs"]
mod kv;
#[rustfmt::skip]
#[path = "examples/router.rs"]
mod router;
#[rustfmt::skip]
#[path = "examples/upgrade/main.rs"]
mod upgrade;
