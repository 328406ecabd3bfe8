//! Programs that were written for this release compile.
#![allow(warnings, reason = "kept as they were")]

#[rustfmt::skip]
#[path = "examples/readme.rs"]
mod readme;
#[rustfmt::skip]
#[path = "examples/router.rs"]
mod router;
