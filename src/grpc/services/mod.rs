//! The gRPC services that a node has whatever its state machine is, and what they share with Conveyor's.

mod backlog;
pub(crate) mod backup;
mod catching_up;
pub(super) mod cluster;
pub(crate) mod consistency;
pub(crate) mod handlers;
pub(super) mod health;
mod inbox;
pub(crate) mod machine;
pub(crate) mod machine_streams;
pub(crate) mod membership;
mod queries;
mod query_stream;
mod run_stream;
#[cfg_attr(not(feature = "server"), allow(dead_code, reason = "only a server has rules"))]
pub(crate) mod session_ids;
pub(crate) mod sessions;
mod stream_items;
pub(crate) mod watch;
mod watch_rule;
