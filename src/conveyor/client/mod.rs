//! The calls of the Rust client for Conveyor's router. This is a part of the module `client`.

mod pages;
mod records;
mod state;
mod watch;

pub use pages::{Pages, ReadCall};
pub use state::StateAt;
pub use watch::{WatchNews, Watcher};
