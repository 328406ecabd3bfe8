//! Runs a node as `conveyor-raft serve` does, for Conveyor's router or for your own state machine.
//!
//! Your program, the *host*, gets the same settings file and variables (`docs/operations/configuration.md`),
//! identity in Kubernetes, TLS, reload of certificates, probes, metrics, automatic backups and graceful
//! stop. This is a whole service:
//!
//! ```no_run
//! use conveyor_raft::{ApplyContext, InMemory, SerdeStateMachine, server::ServerBuilder};
//!
//! #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
//! struct Total(u64);
//!
//! impl SerdeStateMachine for Total {
//!     type Command = u64;
//!     type Response = ();
//!
//!     fn apply(&mut self, _: &ApplyContext, amount: u64) {
//!         self.0 = self.0.saturating_add(amount);
//!     }
//! }
//!
//! fn main() -> std::process::ExitCode {
//!     ServerBuilder::new(InMemory::<Total>::default)
//!         .queries(|total, _| Ok(total.0.to_string().into_bytes()))
//!         .run()
//! }
//! ```
//!
//! [`ServerBuilder::run`] takes over the process, and gives it the commands `serve`, `config check`, `backup verify`,
//! `backup restore` and `recover`. With the feature `commands`, `ServerBuilder::all_commands` adds `dev` and those that
//! call and operate a cluster. [`ServerBuilder::start`] only starts a [`Server`] on your runtime.
//! [`ServerBuilder::task`] adds work of your own, such as an HTTP API.

mod builder;
mod certificates;
mod command_line;
mod company;
mod config;
#[cfg(feature = "conveyor")]
#[path = "../conveyor/server/mod.rs"]
mod conveyor;
mod edge_options;
pub(crate) mod failure;
mod handle;
mod host;
mod logging;
mod machines;
mod metrics;
mod preflight;
pub(crate) mod program;
mod queries;
mod reload;
mod start;
mod supervisor;
mod tasks;
#[cfg(feature = "testing")]
mod test_server;
#[cfg(all(test, feature = "conveyor", feature = "testing"))]
mod tests;
pub(crate) mod units;

pub use builder::ServerBuilder;
pub use handle::{Server, ServerError};
pub use tasks::{StopSignal, TaskError};
#[cfg(feature = "testing")]
pub use test_server::TestServer;
