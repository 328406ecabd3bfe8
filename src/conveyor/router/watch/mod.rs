//! The router's state as watchers see it: keys, values, and scans of a prefix.

mod keys;
mod scan;
mod values;

pub use keys::StateKey;
pub(crate) use scan::scan;
pub(crate) use values::WatchedRecord;
