//! Programs that were written for this release compile.
#![allow(warnings, reason = "kept as they were")]

#[rustfmt::skip]
#[path = "examples/router.rs"]
mod router;
#[rustfmt::skip]
#[path = "examples/service.rs"]
mod service;
#[rustfmt::skip]
#[path = "examples/sqlite/main.rs"]
mod sqlite;
