//! Programs that were written for this release compile.
#![allow(warnings, reason = "kept as they were")]

#[rustfmt::skip]
#[path = "examples/disk.rs"]
pub(crate) mod disk;
#[rustfmt::skip]
#[path = "examples/embedded.rs"]
mod embedded;
#[rustfmt::skip]
#[path = "examples/embedding.rs"]
mod embedding;
#[rustfmt::skip]
#[path = "examples/readme.rs"]
mod readme;
#[rustfmt::skip]
mod traits;
