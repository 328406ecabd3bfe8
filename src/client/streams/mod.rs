//! Streams that carry many commands or queries in one call.

pub(super) mod call_stream;
pub(super) mod codec;
pub(super) mod items;
pub(super) mod machine;
pub(super) mod runs;
