//! Waiting for a leader, and for this node's own leadership, and confirming the latter.

use tokio::sync::watch;

use super::RaftNode;
use super::reads::{ReadConsistency, ReadOptions};
use crate::error::{LeadershipError, WaitError};
use crate::types::{NodeId, Term};

/// A term in which this node leads and has applied all entries of earlier leaders. See
/// [`RaftNode::wait_until_leading`].
#[derive(Clone, Debug)]
pub struct Leadership {
    term: Term,
    leading: watch::Receiver<Option<Term>>,
}

impl Leadership {
    /// The term. It rises with each leader, so other systems can use it as a fencing token. It also rises with
    /// a restore or a recovery.
    pub fn term(&self) -> Term {
        self.term
    }

    /// Waits until this node steps down, fails or stops. A node that is paused or cut off notices that late, when
    /// another one may lead already. It is cancel safe.
    pub async fn ended(&self) {
        let mut leading = self.leading.clone();
        // An error says that the node is gone.
        let _ = leading.wait_for(|term| *term != Some(self.term)).await;
    }
}

/// # Leadership
impl<S> RaftNode<S> {
    /// Waits until this node knows a leader, which may be itself, and returns its ID. There is no deadline: without
    /// a quorum it keeps waiting. It is cancel safe.
    ///
    /// ```
    /// # #[cfg(feature = "testing")] conveyor_raft::testing::example::on_node(async |node| {
    /// let leader = node.wait_for_leader().await?;
    /// assert_eq!(node.leader_id(), Some(leader));
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// If the node stops first.
    pub async fn wait_for_leader(&self) -> Result<NodeId, WaitError> {
        let mut status = self.watch_status();
        let view = status.wait_for(|view| view.leader.is_some()).await?;
        view.leader.ok_or(WaitError::Stopped)
    }

    /// Waits until this node leads and has applied the first entry of its term, so that its state has everything
    /// that earlier leaders committed. [`is_leader`](Self::is_leader) is true before that. It is cancel safe.
    ///
    /// ```no_run
    /// # async fn schedule(_: &conveyor_raft::RaftNode, _term: u64) {}
    /// # async fn run(node: conveyor_raft::RaftNode) {
    /// while let Ok(leadership) = node.wait_until_leading().await {
    ///     tokio::select! {
    ///         () = leadership.ended() => {}
    ///         () = schedule(&node, leadership.term()) => leadership.ended().await,
    ///     }
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    /// If the node stops first.
    pub async fn wait_until_leading(&self) -> Result<Leadership, WaitError> {
        let mut leading = self.context().leading.subscribe();
        let mut stopped = self.context().stopped.subscribe();
        let term = tokio::select! {
            term = leading.wait_for(Option::is_some) => term.ok().and_then(|term| *term),
            _ = stopped.wait_for(|stopped| *stopped) => None,
        };
        let term = term.ok_or(WaitError::Stopped)?;
        Ok(Leadership { term, leading })
    }

    /// The term, if this node leads and has applied the entries of earlier leaders. It does not wait, and asks no other
    /// node. So a leader that is paused or cut off may still return its term after another one was elected.
    pub fn leading_term(&self) -> Option<Term> {
        *self.context().leading.borrow()
    }

    /// Has a quorum confirm that this node leads, and returns its term. The local state then has every command that was
    /// acknowledged before the call. It never succeeds at a follower or from a lease. It waits 5 s at most, and is
    /// cancel safe.
    ///
    /// The node may be replaced at any moment afterwards, so fence what you do next with the term.
    ///
    /// ```
    /// # #[cfg(feature = "testing")] conveyor_raft::testing::example::on_node(async |node| {
    /// let leadership = node.wait_until_leading().await?;
    /// assert_eq!(node.confirm_leadership().await?, leadership.term());
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// If [`leading_term`](Self::leading_term) is `None` or changes during the call, or if a linearizable read fails.
    pub async fn confirm_leadership(&self) -> Result<Term, LeadershipError> {
        let not_leading = || LeadershipError::NotLeading(self.leader());
        let term = self.leading_term().ok_or_else(not_leading)?;
        let read = ReadOptions { consistency: ReadConsistency::Linearizable, deadline: None };
        self.reach(read).await?;
        // A leader that is deposed meanwhile has its successor answer the read.
        if self.leading_term() != Some(term) {
            return Err(not_leading());
        }
        Ok(term)
    }
}
