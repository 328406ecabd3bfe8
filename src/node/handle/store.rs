//! Releasing the store of a node that was shut down.

use std::sync::Arc;

use super::RaftNode;

/// Drops the last view of a store, which a closed node keeps for its readers and which may hold the store's lock. It
/// may block, and does not keep the node in memory.
pub(crate) type ReleaseStore = Arc<dyn Fn() + Send + Sync>;

impl<S> RaftNode<S> {
    /// Returns nothing for a state in memory. Call the result only after [`shutdown`](Self::shutdown). If the
    /// node `stays_readable`, later reads open the store again.
    pub(crate) fn store_release(&self, stays_readable: bool) -> Option<ReleaseStore> {
        if !self.context().machine.on_disk {
            return None;
        }
        let context = Arc::downgrade(&self.context_handle());
        Some(Arc::new(move || {
            if let Some(context) = context.upgrade() {
                context.view.release_store(stays_readable);
            }
        }))
    }
}
