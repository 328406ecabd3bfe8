//! The services for any state machine.

#[cfg(feature = "testing")]
mod batches;
#[cfg(feature = "testing")]
mod budget;
#[cfg(feature = "testing")]
pub(super) mod commands;
#[cfg(feature = "testing")]
mod runs;
#[cfg(feature = "cli")]
pub(super) mod service;
#[cfg(feature = "testing")]
pub(super) mod streams;
pub(super) mod watches;
