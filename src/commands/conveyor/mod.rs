//! The commands for Conveyor's router.

pub(super) mod dev;
pub(super) mod fleet;
pub(super) mod import;
mod manifest;
pub(super) mod state;
