//! Client sessions through the handle: commands that take effect once, however often they are sent.

use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::oneshot;

use super::{DEFAULT_DEADLINE, FOREVER, ProposeOptions, RaftNode};
use crate::error::{Certainty, ProposeError, SessionRefusal};
use crate::node::proposal::envelope::InSession;
use crate::node::proposal::pending::{PendingProposal, Reply, UNANSWERED};
use crate::node::proposal::system_entry::SystemEntry;
use crate::released::DefaultStateMachine;
use crate::state_machine::StateMachine;
use crate::types::{EntryKind, LogIndex};

/// Pause between two attempts at one command.
const PAUSE: Duration = Duration::from_millis(10);

/// A session works at any node: a forwarded command whose answer is lost is safe to send again.
const FORWARD: ProposeOptions = ProposeOptions {
    deadline: None,
    forward: true,
};

/// # Sessions
impl<S: StateMachine> RaftNode<S> {
    /// Opens a session and returns its ID, which is never used again. It expires after ten idle minutes, not counting
    /// time without a leader.
    ///
    /// # Errors
    /// As [`propose`](Self::propose). After `Unknown` there may be an unused session; it expires.
    pub async fn open_session(&self, options: ProposeOptions) -> Result<LogIndex, ProposeError> {
        self.propose_system(SystemEntry::OpenSession, options).await
    }

    /// Closes a session and forgets its responses.
    ///
    /// # Errors
    /// As [`propose`](Self::propose), and if there is no such session.
    pub async fn close_session(
        &self,
        session: LogIndex,
        options: ProposeOptions,
    ) -> Result<(), ProposeError> {
        let entry = SystemEntry::CloseSession(session);
        let closed = self.propose_system(entry, options);
        closed.await.map(drop)
    }

    /// Keeps an idle session open, as a command would.
    ///
    /// # Errors
    /// As [`propose`](Self::propose), and if there is no such session. Safe to call again.
    pub async fn keep_session(
        &self,
        session: LogIndex,
        options: ProposeOptions,
    ) -> Result<(), ProposeError> {
        let entry = SystemEntry::KeepAlive(session);
        let kept = self.propose_system(entry, options);
        kept.await.map(drop)
    }

    async fn propose_system(
        &self,
        entry: SystemEntry,
        options: ProposeOptions,
    ) -> Result<LogIndex, ProposeError> {
        let shared = self.shared();
        let timer = shared.proposal_metrics.start_system(&entry);
        let (reply, answer) = oneshot::channel();
        let (payload, reply) = (entry.encode(), Reply::System(reply));
        let deadline = self.deadline(options);
        let mut proposal = PendingProposal::new(EntryKind::System, payload, reply, deadline);
        proposal.forward = options.forward;
        proposal.trace = timer.trace();
        let result = match self.queue(proposal) {
            Ok(()) => answer.await.unwrap_or(Err(UNANSWERED)),
            Err(error) => Err(error),
        };
        shared.proposal_metrics.finish(&timer, &result);
        result
    }

    /// Proposes a command of a session, once. If its outcome is unknown, propose it again, here or at another node,
    /// with the same numbers and the same command: it is applied once, and each attempt gets the same response.
    ///
    /// The client numbers its commands from 1 and gives each its own number. It must keep `floor` at or below the
    /// number of any command that it may send again, and must not share the session with another client.
    ///
    /// ```
    /// # #[cfg(feature = "testing")] conveyor_raft::testing::example::on_node(async |node| {
    /// use conveyor_raft::{InSession, ProposeOptions};
    ///
    /// let options = ProposeOptions::default();
    /// let at = InSession { session: node.open_session(options).await?, seq: 1, floor: 1 };
    /// let first = node.propose_in(at, ("colour".into(), "red".into()), options).await?;
    /// let again = node.propose_in(at, ("colour".into(), "red".into()), options).await?;
    /// assert_eq!((first, again), (None, None)); // A second application would have returned "red".
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// As [`propose`](Self::propose), and [`ProposeError::Session`] if the session does not take it.
    pub async fn propose_in(
        &self,
        at: InSession,
        command: S::Command,
        options: ProposeOptions,
    ) -> Result<S::Response, ProposeError> {
        let timer = self.shared().time_proposal(S::command_kind(&command));
        let payload = self.encode(Some(at), &command);
        drop(command);
        self.propose_encoded(timer, payload, options).await
    }

    /// Opens a session for one command at a time, through the leader if this node follows. It waits up to 5 s for a
    /// leader.
    ///
    /// The session repeats a command until its outcome is known, and the cluster applies it only once.
    ///
    /// ```
    /// # #[cfg(feature = "testing")] conveyor_raft::testing::example::on_node(async |node| {
    /// let mut session = node.session().await?;
    /// let previous = session.propose(("colour".into(), "red".into())).await?;
    /// assert_eq!(previous, None);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// As [`open_session`](Self::open_session).
    pub async fn session(&self) -> Result<Session<S>, ProposeError> {
        let end = Instant::now() + DEFAULT_DEADLINE;
        loop {
            let deadline = Some(end.saturating_duration_since(Instant::now()));
            let options = ProposeOptions {
                deadline,
                ..FORWARD
            };
            match self.open_session(options).await {
                // A session whose ID was lost on the way expires unused.
                Err(ProposeError::NotLeader(_) | ProposeError::Unknown { .. })
                    if Instant::now() + PAUSE < end =>
                {
                    tokio::time::sleep(PAUSE).await;
                }
                opened => return opened.map(|id| self.resume_session(id, 1)),
            }
        }
    }

    /// Resumes a session that was opened at any node: the next command gets number `next`. To send a command again
    /// whose outcome is unknown, pass its number ([`SessionError::seq`]).
    pub fn resume_session(&self, session: LogIndex, next: u64) -> Session<S> {
        Session {
            node: self.clone(),
            id: session,
            next,
        }
    }
}

/// A session that sends one command at a time, each until its outcome is known.
///
/// It works at any node. If that node does not reach the leader, resume the session at another:
///
/// ```no_run
/// # use conveyor_raft::{ProposeError, RaftNode, RouterCommand, RouterStateMachine, SessionError};
/// # async fn once(nodes: &[RaftNode], command: RouterCommand) -> Result<(), SessionError> {
/// # let mut session = nodes[0].session().await.expect("it leads");
/// let mut result = session.propose(command.clone()).await;
/// while let Err(SessionError { seq, cause: ProposeError::NotLeader(hint), .. }) = &result {
///     let leader = nodes.iter().find(|node| Some(node.id()) == hint.node);
///     session = leader.unwrap_or(&nodes[0]).resume_session(session.id(), *seq);
///     result = session.propose(command.clone()).await;
/// }
/// # result.map(drop)
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Session<S: StateMachine = DefaultStateMachine> {
    node: RaftNode<S>,
    id: LogIndex,
    next: u64,
}

impl<S: StateMachine> Session<S> {
    /// Returns the session's ID, with which any node can [resume](RaftNode::resume_session) it.
    pub fn id(&self) -> LogIndex {
        self.id
    }

    /// The number of the next command.
    pub fn next(&self) -> u64 {
        self.next
    }

    /// Proposes a command, repeatedly until its outcome is known, 5 s at most. A follower forwards it.
    ///
    /// # Errors
    /// See [`SessionError`]. A command whose outcome is unknown, and that is not sent again, cannot take effect after
    /// a later command of the session has.
    pub async fn propose(&mut self, command: S::Command) -> Result<S::Response, SessionError> {
        self.propose_with(command, FORWARD).await
    }

    /// Proposes a command with options. The deadline covers all attempts together.
    ///
    /// # Errors
    /// As `propose`.
    pub async fn propose_with(
        &mut self,
        command: S::Command,
        options: ProposeOptions,
    ) -> Result<S::Response, SessionError> {
        let seq = self.next;
        self.next += 1;
        // Earlier commands have their outcome, or were given up.
        let at = InSession {
            session: self.id,
            seq,
            floor: seq,
        };
        let mut unknown = false;
        let result = match self.node.encode(Some(at), &command) {
            Ok(payload) => {
                let kind = S::command_kind(&command);
                self.retry(kind, &payload, options, &mut unknown).await
            }
            Err(error) => Err(error.into()),
        };
        result.map_err(|cause| SessionError {
            seq,
            certainty: certainty(&cause, unknown),
            cause,
        })
    }

    async fn retry(
        &self,
        kind: usize,
        payload: &Bytes,
        options: ProposeOptions,
        unknown: &mut bool,
    ) -> Result<S::Response, ProposeError> {
        let timeout = options.deadline.unwrap_or(DEFAULT_DEADLINE);
        let end = Instant::now() + timeout.min(FOREVER);
        loop {
            let deadline = Some(end.saturating_duration_since(Instant::now()));
            let options = ProposeOptions {
                deadline,
                ..options
            };
            let timer = self.node.shared().time_proposal(kind);
            let payload = Ok(payload.clone());
            let error = match self.node.propose_encoded(timer, payload, options).await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            *unknown |= error.certainty() == Certainty::Unknown;
            let pause = self.pause_after(&error, options.forward);
            match pause.filter(|pause| Instant::now() + *pause < end) {
                Some(pause) => tokio::time::sleep(pause).await,
                None => return Err(error),
            }
        }
    }

    /// How long to wait before the next attempt at this node; `None` if it would be useless.
    fn pause_after(&self, error: &ProposeError, forward: bool) -> Option<Duration> {
        match error {
            ProposeError::Unknown { .. } => Some(PAUSE),
            ProposeError::Overloaded { retry_after_ms, .. } => {
                Some(Duration::from_millis(*retry_after_ms))
            }
            // This node may lead again, or reach the leader by then.
            ProposeError::NotLeader(hint) => {
                let elsewhere = hint.node.is_some_and(|node| node != self.node.id());
                (forward || !elsewhere).then_some(PAUSE)
            }
            _ => None,
        }
    }
}

/// The certainty of a command whose last attempt failed. `unknown`: whether an earlier attempt had an unknown outcome, of
/// which a refusal tells nothing.
fn certainty(last: &ProposeError, unknown: bool) -> Certainty {
    match last {
        ProposeError::Session(SessionRefusal::AnswerNotKept) => Certainty::Applied,
        _ if unknown => Certainty::Unknown,
        _ => last.certainty(),
    }
}

/// Why a session's command has no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("command {seq} of the session: {cause}")]
pub struct SessionError {
    /// The command's number, for sending it again.
    pub seq: u64,
    /// Whether it may have taken effect, by all attempts of this call.
    pub certainty: Certainty,
    /// Why the last attempt failed.
    #[source]
    pub cause: ProposeError,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(feature = "testing")]
    #[tokio::test]
    async fn opening_a_session_waits_for_a_leader() {
        let cluster = crate::testing::TestCluster::start(3, |_| DefaultStateMachine::new()).await;
        let follower = cluster.node(cluster.leader().await.id() % 3 + 1);
        cluster.isolate(follower.id());
        let mut opening = std::pin::pin!(follower.session());
        assert!(
            tokio::time::timeout(10 * PAUSE, &mut opening)
                .await
                .is_err()
        );
        cluster.heal();
        opening.await.expect("opened");
    }

    #[test]
    fn a_refusal_after_an_unknown_outcome_does_not_make_it_certain() {
        let unknown = ProposeError::Unknown { index: 5, term: 2 };
        let refused = ProposeError::Session(SessionRefusal::Expired);
        assert_eq!(certainty(&refused, false), Certainty::NotApplied);
        assert_eq!(certainty(&refused, true), Certainty::Unknown);
        assert_eq!(certainty(&unknown, true), Certainty::Unknown);
        let applied = ProposeError::Session(SessionRefusal::AnswerNotKept);
        assert_eq!(certainty(&applied, true), Certainty::Applied);
    }
}
