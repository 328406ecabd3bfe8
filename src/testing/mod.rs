//! Tools for the tests of your own state machine and of the service around it (feature `testing`).
//!
//! [`TestCluster`] runs real nodes in the test's process, and stops, restarts and partitions them.
//! [`check_state_machine`] and [`check_store`] test a state machine alone against the rules of its trait. With the
//! feature `server`, `server::TestServer` runs your whole `ServerBuilder`.

mod cluster;
mod conformance;
#[doc(hidden)]
pub mod example;
mod hosts;
mod rules;
mod store_conformance;
mod watched;

pub use cluster::TestCluster;
pub use conformance::check_state_machine;
#[cfg(feature = "server")]
pub(crate) use hosts::{POLL, TIMEOUT};
pub use rules::{Rule, Violation};
pub use store_conformance::check_store;
