//! The calls of the Rust client for Conveyor's router. This is a part of the module `client`.

mod pages;
mod propose;
mod records;
mod sessions;
mod state;
mod stream;
mod watch;

pub use pages::{Pages, ReadCall};
pub use sessions::Numbered;
pub use state::StateAt;
pub use watch::{WatchNews, Watcher};
