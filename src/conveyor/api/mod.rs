//! The service `conveyor.raft.v1.Router`: the router's commands, reads and watches for any client.

pub(super) mod audit;
pub(super) mod long_lists;
mod pagination;
pub(super) mod propose;
mod propose_codec;
mod propose_stream;
mod reads;
pub(super) mod server;
pub(super) mod service;
