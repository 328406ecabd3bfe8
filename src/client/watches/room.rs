//! The room for watches on a connection, which is such that no watch waits for another.
//!
//! HTTP/2 lets the calls of a connection hold each other up in two ways. Unread data counts against the window of the
//! connection, so that window has room for the full windows of all its watches. And a call beyond the node's limit waits
//! until another one ends, which a watch never does, so further watches get another connection.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::grpc::Windows;

/// The most watches on one connection. By default a node allows so many calls.
const WATCHES_PER_LINK: u32 = 1024;
/// The bytes that are received for a watcher that does not read.
const WATCH_WINDOW: u32 = 1 << 20;

pub(in crate::client) const WINDOWS: Windows = Windows {
    call: WATCH_WINDOW,
    // The HTTP/2 library announces free room only in large steps, so the sum of the calls' windows would not do. This is
    // the largest window that HTTP/2 allows.
    connection: 2 * WATCHES_PER_LINK * WATCH_WINDOW - 1,
};

/// A permit for each watch that a link has room for.
#[derive(Debug)]
pub(in crate::client) struct WatchRoom(Arc<Semaphore>);

impl Default for WatchRoom {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(WATCHES_PER_LINK as usize)))
    }
}

impl WatchRoom {
    /// Room for one watch, unless the link is full. `max_calls` is the node's limit, if it has named one.
    pub(in crate::client) fn take(&self, max_calls: Option<u32>) -> Option<OwnedSemaphorePermit> {
        let room = Arc::clone(&self.0).try_acquire_owned().ok()?;
        let watches = WATCHES_PER_LINK as usize - self.0.available_permits();
        let fits = max_calls.is_none_or(|max_calls| watches <= max_calls as usize);
        fits.then_some(room)
    }
}
