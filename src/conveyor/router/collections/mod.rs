//! The collections that the state is built of.

mod grow_only_map;
mod hash_index;
mod ordered_map;

pub use grow_only_map::GrowOnlyMap;
pub(super) use hash_index::HashIndex;
pub use ordered_map::OrderedMap;
