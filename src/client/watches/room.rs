//! The connections for watches, on which no watch waits for another.
//!
//! HTTP/2 lets the calls of a connection hold each other up in two ways. Unread data counts against the window of the
//! connection, so that window has room for the full windows of all its watches. And a call beyond the node's limit
//! waits until another one ends, which a watch never does, so further watches get another connection.
//!
//! A watch's window is both what it receives in a round trip, and the memory that it takes while its caller pauses. So
//! only a few watchers get a wide one, besides those that receive much from a distant node. All calls of a connection
//! have the same window, so the others have their own links.

use std::sync::Arc;
use std::time::Duration;

use crate::client::connections::link::Link;
use crate::client::connections::nodes::Nodes;

/// The most watches on one connection, which is a node's default limit of calls.
const WATCHES_PER_LINK: u32 = 1024;
/// The places of a client for watchers with the wide window. Half of them are kept for watchers that receive much.
pub(in crate::client) const WIDE_WATCHERS: usize = 40;
/// Carries 20 MiB a second at a round trip of 50 ms.
pub(in crate::client) const WIDE_WINDOW: u32 = 1 << 20;
/// The default of HTTP/2.
pub(in crate::client) const NARROW_WINDOW: u32 = 65_535;
/// Beyond this round trip, the narrow window carries less than 12 MiB a second.
pub(super) const LONG_ROUND_TRIP: Duration = Duration::from_millis(5);

/// A link to `endpoint`, and room on it for one watch.
pub(super) async fn link_with_room(nodes: &Arc<Nodes>, endpoint: &str) -> Result<(Link, Arc<()>), String> {
    loop {
        let link = nodes.link(endpoint).await?;
        if let Some(room) = link.watch_room(WATCHES_PER_LINK) {
            return Ok((link, room));
        }
        // The watches on the full link keep it open, and the last one closes it.
        nodes.retire(endpoint, &link);
    }
}
