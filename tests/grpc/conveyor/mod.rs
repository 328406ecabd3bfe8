//! The services that Conveyor's programs call.

#[cfg(feature = "conveyor")]
pub(super) mod answers;
#[cfg(feature = "cli")]
pub(super) mod failover;
#[cfg(feature = "conveyor")]
pub(super) mod operator;
#[cfg(feature = "conveyor")]
pub(super) mod services;
#[cfg(feature = "conveyor")]
pub(super) mod stale_followers;
#[cfg(feature = "conveyor")]
pub(super) mod tables;
#[cfg(feature = "conveyor")]
pub(super) mod views;
#[cfg(feature = "conveyor")]
pub(super) mod waits;
#[cfg(feature = "conveyor")]
pub(super) mod watches;
