//! Releasing the store of a node that was shut down.

use std::sync::Arc;

use super::RaftNode;
use crate::state_machine::StateMachine;

/// Drops the last view of a store, which a closed node keeps for its readers and which may hold the store's lock. It may
/// block, and does not keep the node in memory.
pub(crate) type ReleaseStore = Arc<dyn Fn() + Send + Sync>;

impl<S: StateMachine> RaftNode<S> {
    /// Returns nothing for a state in memory. Call the result only after [`shutdown`](Self::shutdown).
    pub(crate) fn store_release(&self) -> Option<ReleaseStore> {
        if !S::ON_DISK {
            return None;
        }
        let shared = Arc::downgrade(&self.shared_handle());
        Some(Arc::new(move || {
            let Some(shared) = shared.upgrade() else {
                return;
            };
            let mut current = shared.view.current();
            if let Some(store) = current.state.machine.disk_store() {
                store.drop_last_view();
            }
            // This also drops the view that was kept for an unfinished import.
            shared.view.update(&current);
            drop(current);
            shared.view.release();
        }))
    }
}
