//! Whether a node can keep its state current.

use super::RaftNode;
use crate::node::status::Stale;

/// # Staleness
impl<S> RaftNode<S> {
    /// Why this node cannot keep its state current at the moment, if that is so. An ordinary election does not count.
    pub fn stale(&self) -> Option<Stale> {
        let stopped = self.context().stopped.borrow().then_some(Stale::Stopped);
        stopped.or(*self.context().stale.borrow())
    }

    #[cfg(feature = "grpc")]
    pub(crate) fn standing(&self) -> crate::node::status::Standing {
        self.context().published().standing
    }

    /// Completes once this node is [`stale`](Self::stale). It does not keep the node alive.
    ///
    /// A [`StateWatch`](crate::node::StateWatch) stays open on such a node and continues when the node does. A server
    /// that passes changes on to its clients should end their streams instead, so that they ask another node.
    pub fn until_stale(&self) -> impl Future<Output = Stale> + Send + use<S> {
        let mut stale = self.context().stale.subscribe();
        let mut stopped = self.context().stopped.subscribe();
        async move {
            let why = tokio::select! {
                why = stale.wait_for(Option::is_some) => why.ok().and_then(|why| *why),
                _ = stopped.wait_for(|stopped| *stopped) => None,
            };
            why.unwrap_or(Stale::Stopped)
        }
    }
}
