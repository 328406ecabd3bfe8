//! The commands of the `conveyor-raft` program, and of a host that has called `ServerBuilder::all_commands`.

mod backup;
mod balancer;
mod certs;
#[cfg_attr(not(feature = "cli"), allow(dead_code, reason = "Conveyor's commands use the rest"))]
mod client;
mod completions;
#[cfg(feature = "conveyor")]
mod conveyor;
mod dev;
mod health;
mod help;
mod host;
mod identity;
#[cfg_attr(not(feature = "cli"), allow(dead_code, reason = "Conveyor's commands use the rest"))]
mod input;
mod invocation;
mod leadership;
mod members;
mod msgpack;
#[cfg_attr(not(feature = "cli"), allow(dead_code, reason = "Conveyor's commands use the rest"))]
mod output;
#[cfg_attr(not(feature = "conveyor"), allow(dead_code, reason = "only Conveyor's commands have times"))]
mod pace;
mod program;
mod propose;
mod query;
mod serde_command;
mod shared;
mod signals;
mod snapshot;
mod split;
mod status;
mod top;
mod upgrade;
mod wal;
mod watch;

#[cfg(feature = "cli")]
pub use conveyor::run_program;
