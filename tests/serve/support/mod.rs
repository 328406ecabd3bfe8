//! Callers, watchers, networks and faults for clusters of processes.
#![allow(dead_code, reason = "each test program uses a part of it")]

pub(crate) mod client;
pub(crate) mod frozen_thread;
pub(crate) mod history;
pub(crate) mod metrics;
pub(crate) mod network;
pub(crate) mod unreadable_entry;
pub(crate) mod volumes;
pub(crate) mod watchers;
