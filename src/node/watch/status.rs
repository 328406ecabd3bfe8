//! Watching the status of a node.

use std::sync::atomic::{Ordering, fence};

use tokio::sync::watch;

use crate::error::WaitError;
use crate::node::context::NodeContext;
use crate::node::handle::RaftNode;
use crate::node::status::NodeView;

/// Reports changes of a node's [`NodeView`]. The newest one is always available; those in between may be skipped.
/// See [`RaftNode::watch_status`].
#[derive(Clone, Debug)]
pub struct NodeWatch {
    views: watch::Receiver<NodeView>,
    stopped: watch::Receiver<bool>,
}

impl NodeWatch {
    /// The newest view. Marks it as seen.
    pub fn current(&mut self) -> NodeView {
        self.views.borrow_and_update().clone()
    }

    /// Waits for a view that was not seen yet.
    ///
    /// It is cancel safe: if the future is dropped, as in `tokio::select!`, no view is marked as seen.
    ///
    /// # Errors
    /// Once the node has stopped and its last view was seen.
    pub async fn changed(&mut self) -> Result<NodeView, WaitError> {
        tokio::select! {
            biased;
            changed = self.views.changed() => changed.map_err(|_| WaitError::Stopped)?,
            _ = self.stopped.wait_for(|stopped| *stopped) => return Err(WaitError::Stopped),
        }
        Ok(self.current())
    }

    /// Waits for a view that matches `wanted`.
    ///
    /// It is cancel safe, since each call begins with the newest view. The views that it has examined count as seen.
    ///
    /// # Errors
    /// If the node stops first.
    pub async fn wait_for(&mut self, wanted: impl Fn(&NodeView) -> bool) -> Result<NodeView, WaitError> {
        let mut view = self.current();
        while !wanted(&view) {
            view = self.changed().await?;
        }
        Ok(view)
    }
}

/// # Watching the status
impl<S> RaftNode<S> {
    /// Watches leader, term, commit index, applied index and membership.
    ///
    /// ```
    /// # #[cfg(feature = "testing")] conveyor_raft::testing::example::on_node(async |node| {
    /// let mut status = node.watch_status();
    /// let before = status.current().applied;
    /// node.propose(("colour".into(), "red".into())).await?;
    /// status.wait_for(|view| view.applied > before).await?;
    /// # Ok(()) });
    /// ```
    pub fn watch_status(&self) -> NodeWatch {
        self.context().watch_status()
    }
}

impl NodeContext {
    pub(crate) fn watch_status(&self) -> NodeWatch {
        let watch = NodeWatch { views: self.views.subscribe(), stopped: self.stopped.subscribe() };
        self.refresh_views();
        watch
    }

    /// Publishes a new view to the watchers if anything has changed.
    ///
    /// The driver, the applier and new watchers call this at the same time. The view is made under the watch's lock
    /// from what was written before, so that an older one never replaces a newer one.
    pub(crate) fn refresh_views(&self) {
        // Either this sees a new watcher, or the watcher sees what was written before.
        fence(Ordering::SeqCst);
        if self.views.receiver_count() == 0 {
            return;
        }
        self.views.send_if_modified(|view| {
            let now = self.view();
            let differs = *view != now;
            if differs {
                *view = now;
            }
            differs
        });
    }

    fn view(&self) -> NodeView {
        // The applied index first, so that it is never above the commit index.
        let applied = self.applied_index();
        let commit = self.commit_index();
        let published = self.published();
        NodeView {
            role: published.role,
            leader: published.leader,
            term: published.term,
            commit,
            applied,
            configured: published.configured,
            membership: published.configuration.clone(),
        }
    }
}
