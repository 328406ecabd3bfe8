//! [`RaftNode::propose_once`]: exactly once, without a session of the caller's.

use std::time::{Duration, Instant};

use super::session::{start_timeout, until};
use super::{DEFAULT_DEADLINE, RaftNode};
use crate::error::{Certainty, ProposeError, WaitError};
use crate::node::proposal::envelope::{InSession, reseal};
use crate::session::pool::{PooledSession, Turn};
use crate::session::{Cure, Round, Timeout};
use crate::state_machine::StateMachine;

/// # Exactly once
impl<S: StateMachine> RaftNode<S> {
    /// Applies a command exactly once, and returns its response when this node has applied it. The call works at any
    /// node and from any number of tasks. It repeats the command through elections and lost answers, for 5 s at most.
    ///
    /// A deposed leader forwards the command to its successor. For what only a leader may decide, use
    /// [`propose`](Self::propose), or put the term into the command and compare it with
    /// [`ApplyContext::term`](crate::ApplyContext::term).
    ///
    /// The node keeps a session for each call in progress, and beyond 1,024 further calls wait. If you drop the future,
    /// the command is applied once or not at all.
    ///
    /// ```
    /// # #[cfg(feature = "testing")] conveyor_raft::testing::example::on_cluster(3, async |cluster| {
    /// # let node = cluster.node(cluster.leader().await.id() % 3 + 1);
    /// let previous = node.propose_once(("colour".into(), "red".into())).await?;
    /// assert_eq!(previous, None);
    /// assert_eq!(node.state().await["colour"], "red");
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The error's [`certainty`](ProposeError::certainty) covers all attempts. It is `Unknown` only if no attempt could
    /// tell the outcome before the deadline or this node's shutdown; another call would then be another command. It is
    /// `Applied` if this node was too late to apply the command, or if the response was lost and the cluster had not
    /// stored it: it stores up to 16 KiB of what [`StateMachine::encode_response`] returns.
    pub async fn propose_once(&self, command: S::Command) -> Result<S::Response, ProposeError> {
        self.propose_once_within(command, DEFAULT_DEADLINE).await
    }

    /// As [`propose_once`](Self::propose_once), with a deadline of your choice for all attempts together.
    ///
    /// ```
    /// # #[cfg(feature = "testing")] conveyor_raft::testing::example::on_node(async |node| {
    /// let minute = std::time::Duration::from_secs(60);
    /// node.propose_once_within(("colour".into(), "red".into()), minute).await?;
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// As `propose_once`.
    pub async fn propose_once_within(
        &self,
        command: S::Command,
        deadline: Duration,
    ) -> Result<S::Response, ProposeError> {
        let timeout = start_timeout(deadline);
        let mut session = self.pooled_session(timeout).await?;

        let kind = S::command_kind(&command);
        let mut payload = self.encode(Some(first_of(&session)), &command)?;
        // The command's memory is freed fastest now, by the thread that has allocated it.
        drop(command);

        loop {
            let mut round = Round::single(timeout);
            if let Some(response) = self.repeat_command(kind, &payload, &mut round, true).await {
                session.renew();
                return Ok(response);
            }

            session.end_round(&round);
            if !round.needs_new_session() {
                return Err(round.failure(0).into_error());
            }
            drop(session);
            session = Box::pin(self.pooled_session(timeout)).await?;
            payload = reseal(first_of(&session), &payload)?;
        }
    }

    /// Takes a session, and waits until this node has applied its opening. The rare steps are boxed, since they would
    /// make the future of every call large.
    pub(super) async fn pooled_session(&self, timeout: Timeout) -> Result<PooledSession, ProposeError> {
        let left = || timeout.left(Instant::now());
        let turn = self.inner.sessions.turn(left).await.ok_or(ProposeError::Deadline)?;
        let session = match turn.try_take() {
            Ok(idle) => idle,
            Err(turn) => Box::pin(self.open_pooled_session(turn, timeout)).await?,
        };

        // A follower that has just started may not know yet which commands the cluster's version allows.
        let opened_at = session.id().index;
        if self.applied_index() < opened_at {
            Box::pin(self.wait_applied(opened_at, left())).await.map_err(|error| match error {
                WaitError::Deadline { .. } => ProposeError::Deadline,
                WaitError::Stopped => ProposeError::ShuttingDown,
            })?;
        }
        Ok(session)
    }

    async fn open_pooled_session(&self, turn: Turn, timeout: Timeout) -> Result<PooledSession, ProposeError> {
        // The command has not been sent, whatever became of an entry that opens a session.
        let mut refusal = ProposeError::Deadline;
        let open = || {
            let known = self.term_and_leader();
            let opened = self.open_for_pool(until(timeout, Instant::now(), true));
            self.unless_leader_is_replaced(known, opened)
        };
        let pause_after = |error: &ProposeError| {
            if error.certainty() == Certainty::NotApplied {
                refusal = error.clone();
            }
            match self.judge(error.clone(), true).cure {
                Cure::Repeat(pause) => Some(pause),
                Cure::NewSession | Cure::None => None,
            }
        };

        let opening = turn.open(open, pause_after);
        tokio::time::timeout(timeout.left(Instant::now()), opening).await.unwrap_or(Err(refusal))
    }
}

/// The session fields of a pooled session's first open command.
pub(super) fn first_of(session: &PooledSession) -> InSession {
    InSession { session: session.id().index, seq: session.first(), floor: session.first() }
}
