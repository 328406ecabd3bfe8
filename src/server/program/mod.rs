//! The commands of hosts, and their input and output. Only this part of the library prints.
//!
//! It is public because the `conveyor-raft` program has the same commands. It is no part of the API, and may change in
//! any release.

pub mod backup;
pub mod config_check;
mod first_member;
pub mod output;
pub mod process;
pub mod recover;
mod runtime;
pub mod serve;
mod yaml;

pub use super::certificates::edge_hosts;
pub use super::config::{SECRET_VARIABLE, ServeArgs};
pub use super::host::Host;
