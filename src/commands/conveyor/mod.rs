//! Conveyor's part of the commands: what it adds to those of any host, and the `conveyor-raft` program.

pub(super) mod extension;
#[cfg(feature = "cli")]
mod fleet;
#[cfg(feature = "cli")]
mod import;
#[cfg(feature = "cli")]
mod manifest;
#[cfg(feature = "cli")]
pub(super) mod program;
#[cfg(feature = "cli")]
mod state;

#[cfg(feature = "cli")]
pub use program::run_program;
