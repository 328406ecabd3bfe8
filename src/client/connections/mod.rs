//! The nodes that a client knows, its connections to them, and which of them leads.

pub(super) mod call_limit;
pub(super) mod follow;
pub(super) mod leader;
pub(super) mod link;
pub(super) mod members;
pub(super) mod nodes;
pub(super) mod ping_limit;
