//! Keeps a connection in the transport's tables for as long as a task serves it.

use std::sync::Arc;

use super::link::Link;
use super::state::Shared;
use crate::concurrency::lock;

/// Keeps a link registered; dropping it removes the link.
pub(super) struct Registered<'a> {
    shared: &'a Shared,
    link: &'a Arc<Link>,
}

impl<'a> Registered<'a> {
    pub(super) fn new(shared: &'a Shared, link: &'a Arc<Link>) -> Self {
        lock(&shared.links).push(Arc::clone(link));
        // The peer may have become a future voter during the handshake.
        link.close_if_unfit_for_voter();
        // A reload verifies registered links only, so a link that registers later is verified here. quinn
        // verifies an accepted connection by the credentials from when its first packet arrived.
        if !link.dialled || link.generation != shared.generation() || shared.is_revoked(&link.connection) {
            let _ = shared.reverify(link);
        }
        if shared.strict_expiry {
            // This certificate may be the next to expire.
            shared.reloaded.notify_one();
        }
        Self { shared, link }
    }
}

impl Drop for Registered<'_> {
    fn drop(&mut self) {
        let others = |other: &Arc<Link>| !Arc::ptr_eq(other, self.link);
        lock(&self.shared.accepted).retain(|_, other| others(other));
        let stats = self.link.stats();
        // The export of metrics runs on another thread, and must find the link's counts in exactly one place.
        let mut ended = lock(&self.shared.ended);
        ended.entry(self.link.id()).or_default().add(&stats);
        lock(&self.shared.links).retain(others);
    }
}
