//! Callers, watchers, networks and faults for clusters of processes.

pub(crate) mod client;
pub(crate) mod frozen_thread;
pub(crate) mod history;
pub(crate) mod metrics;
#[allow(dead_code, reason = "only the program `long` cuts the wires")]
pub(crate) mod network;
pub(crate) mod unreadable_entry;
pub(crate) mod volumes;
pub(crate) mod watchers;
