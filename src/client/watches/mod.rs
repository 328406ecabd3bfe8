//! Watches that continue across nodes, and the memory that they may take.

pub(super) mod read_ahead;
pub(super) mod room;
pub(super) mod watcher;
