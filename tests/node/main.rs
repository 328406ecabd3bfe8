//! Nodes embedded in this process, with their log and their transport.

#[path = "../common/mod.rs"]
mod common;
mod dependencies;
mod disk;
mod driver;
#[cfg(feature = "grpc")]
mod forward;
mod full_disk;
mod leadership;
mod lifecycle;
mod metrics;
#[cfg(feature = "grpc")]
mod probes;
mod reads;
mod repair;
mod sessions;
mod snapshots;
mod threads;
#[cfg(feature = "grpc")]
mod traces;
mod turns;
