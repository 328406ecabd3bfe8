//! Client sessions through the handle: commands that take effect once, however often they are sent.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::oneshot;

use super::{DEFAULT_DEADLINE, FOREVER, ProposeOptions, RaftNode};
use crate::error::{Certainty, ProposeError};
use crate::node::DefaultStateMachine;
use crate::node::context::NodeContext;
use crate::node::proposal::UNANSWERED;
use crate::node::proposal::envelope::InSession;
use crate::node::proposal::pending::{PendingProposal, Reply};
use crate::node::proposal::system_entry::SystemEntry;
use crate::session::{Failure, Round, Step, Timeout};
use crate::state_machine::{ResponseKind, StateMachine};
use crate::types::{EntryKind, LogIndex, NodeId, Term};

/// Pause between two attempts at opening a session.
const PAUSE: Duration = Duration::from_millis(10);
/// How long a former leader's answer is awaited once another leader is known. One that has handed over still answers,
/// and the cluster may not have stored that response.
const FORMER_LEADER_GRACE: Duration = Duration::from_millis(500);

/// A session works at any node: a forwarded command whose answer is lost is safe to send again.
const FORWARD: ProposeOptions = ProposeOptions { deadline: None, forward: true };

/// # Sessions
impl<S> RaftNode<S> {
    /// Opens a session and returns its ID, which is never used again. It expires after ten idle minutes, not counting
    /// time without a leader.
    ///
    /// # Errors
    /// As [`propose`](Self::propose). After `Unknown` there may be an unused session; it expires.
    pub async fn open_session(&self, options: ProposeOptions) -> Result<LogIndex, ProposeError> {
        self.submit_system(SystemEntry::OpenSession, options).await
    }

    /// Opens a session that a full table may give up, if the cluster's feature level allows that.
    pub(crate) fn open_for_pool(
        &self,
        options: ProposeOptions,
    ) -> impl Future<Output = Result<LogIndex, ProposeError>> + Send + use<S> {
        self.submit_system(SystemEntry::open_for_pool(self.committed_level()), options)
    }

    /// Closes a session and forgets its responses.
    ///
    /// # Errors
    /// As [`propose`](Self::propose), and if there is no such session.
    pub async fn close_session(&self, session: LogIndex, options: ProposeOptions) -> Result<(), ProposeError> {
        let entry = SystemEntry::CloseSession(session);
        self.submit_system(entry, options).await.map(drop)
    }

    /// Keeps an idle session open, as a command would.
    ///
    /// # Errors
    /// As [`propose`](Self::propose), and if there is no such session. Safe to call again.
    pub async fn keep_session(&self, session: LogIndex, options: ProposeOptions) -> Result<(), ProposeError> {
        let entry = SystemEntry::KeepAlive(session);
        self.submit_system(entry, options).await.map(drop)
    }

    /// Queues an entry at once. The future returns its index, and does not keep the node open.
    fn submit_system(
        &self,
        entry: SystemEntry,
        options: ProposeOptions,
    ) -> impl Future<Output = Result<LogIndex, ProposeError>> + Send + use<S> {
        let metrics = Arc::clone(&self.context().proposal_metrics);
        let timer = metrics.start_system(&entry);

        let (reply, answer) = oneshot::channel();
        let payload = entry.encode();
        let reply = Reply::System(reply);
        let deadline = self.deadline(options);
        let mut proposal = PendingProposal::new(EntryKind::System, payload, reply, deadline);
        proposal.forward = options.forward;
        proposal.trace = timer.trace();
        let queued = self.queue(proposal);

        async move {
            let result = match queued {
                Ok(()) => answer.await.unwrap_or(Err(UNANSWERED)),
                Err(error) => Err(error),
            };
            metrics.finish_as(&timer, &result, |_| ResponseKind::Applied);
            result
        }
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
    ) -> Result<S::Response, ProposeError>
    where
        S: StateMachine,
    {
        let timer = self.context().time_proposal(S::command_kind(&command));
        let payload = self.encode(Some(at), &command);
        drop(command);
        self.propose_encoded(timer, payload, options).await
    }

    /// Opens a session for one command at a time, through the leader if this node follows. It waits up to 5 s for a
    /// leader.
    ///
    /// The session repeats a command until its outcome is known, and the cluster applies it only once.
    /// [`propose_once`](Self::propose_once) does the same without a session of your own, but cannot be resumed.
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
    pub async fn session(&self) -> Result<Session<S>, ProposeError>
    where
        S: StateMachine,
    {
        let end = Instant::now() + DEFAULT_DEADLINE;
        loop {
            let deadline = Some(end.saturating_duration_since(Instant::now()));
            let options = ProposeOptions { deadline, ..FORWARD };
            match self.open_session(options).await {
                // A session whose ID was lost on the way expires unused.
                Err(ProposeError::NotLeader(_) | ProposeError::Unknown { .. }) if Instant::now() + PAUSE < end => {
                    tokio::time::sleep(PAUSE).await;
                }
                opened => return opened.map(|id| self.new_session(id)),
            }
        }
    }

    /// The handle of a session that has just been opened.
    pub(crate) fn new_session(&self, id: LogIndex) -> Session<S>
    where
        S: StateMachine,
    {
        Session { node: self.clone(), id, next: 1, is_resumed: false }
    }

    /// Resumes a session that was opened at any node: the next command gets number `next`. To send a command again
    /// whose outcome is unknown, pass its number ([`SessionError::seq`]).
    ///
    /// An earlier handle may have sent any of the numbers that follow, so no error of this one has the certainty
    /// `NotApplied`. Once its cause is [`Expired`](crate::SessionRefusal::Expired) or
    /// [`Stale`](crate::SessionRefusal::Stale), no further attempt can settle the outcome.
    pub fn resume_session(&self, session: LogIndex, next: u64) -> Session<S>
    where
        S: StateMachine,
    {
        Session { node: self.clone(), id: session, next, is_resumed: true }
    }

    /// Sends an encoded command of a session until it has its response, or its round has ended.
    pub(super) async fn repeat_command(
        &self,
        kind: usize,
        payload: &Bytes,
        round: &mut Round<!, ProposeError>,
        forward: bool,
    ) -> Option<S::Response>
    where
        S: StateMachine,
    {
        loop {
            let now = Instant::now();
            match round.next(now) {
                Step::Send(_) => {
                    let known = self.term_and_leader();
                    let timer = self.context().time_proposal(kind);
                    let options = until(round.timeout(), now, forward);
                    let attempt = self.propose_encoded(timer, Ok(payload.clone()), options);
                    match self.unless_leader_is_replaced(known, attempt).await {
                        Ok(response) => return Some(response),
                        Err(error) => round.record([Err(self.judge(error, forward))]),
                    }
                }
                Step::Wait(pause) if pause < round.timeout().left(now) => rare_sleep(pause).await,
                Step::Wait(_) | Step::Done => return None,
            }
        }
    }

    /// Gives up a forwarded attempt soon after the leader that was `known` before it is replaced. The connection to a
    /// dead leader may take longer to fail than the caller waits.
    pub(super) fn unless_leader_is_replaced<T, F>(
        &self,
        known: (Term, Option<NodeId>),
        attempt: F,
    ) -> impl Future<Output = Result<T, ProposeError>> + use<S, T, F>
    where
        F: Future<Output = Result<T, ProposeError>>,
    {
        let follower = (known.1 != Some(self.id())).then(|| self.context_handle());
        async move {
            let Some(context) = follower else {
                return attempt.await;
            };

            let replaced = async {
                other_leader(&context, known).await;
                rare_sleep(FORMER_LEADER_GRACE).await;
            };
            tokio::select! {
                biased;
                outcome = attempt => outcome,
                () = replaced => Err(UNANSWERED),
            }
        }
    }

    /// What an error of an attempt at this node shows.
    pub(super) fn judge(&self, error: ProposeError, forward: bool) -> Failure<ProposeError> {
        let may_pass = match &error {
            // This node may lead again, or reach the leader by then.
            ProposeError::NotLeader(hint) => forward || hint.node.is_none_or(|node| node == self.id()),
            // If this node runs, the refusal is that of a leader, which will be replaced.
            ProposeError::ShuttingDown | ProposeError::Failed(_) => forward && self.is_running(),
            _ => false,
        };
        Failure::at_node(error, may_pass)
    }

    fn is_running(&self) -> bool {
        let stopped = *self.context().stopped.borrow();
        let published = self.context().published();
        !stopped && !published.stopping && published.failure.is_none()
    }
}

/// A timer is large, so this one takes no room in the future of a call that never sleeps.
fn rare_sleep(duration: Duration) -> impl Future<Output = ()> {
    Box::pin(tokio::time::sleep(duration))
}

/// Waits until the node knows another leader or term than `known`.
pub(super) async fn other_leader(context: &NodeContext, known: (Term, Option<NodeId>)) {
    let is_unchanged = || {
        let published = context.published();
        published.leader.is_none() || (published.term, published.leader) == known
    };
    loop {
        let changed = context.leader_changed.notified();
        if !is_unchanged() {
            return;
        }
        changed.await;
    }
}

pub(super) fn start_timeout(length: Duration) -> Timeout {
    Timeout::new(Instant::now(), length.min(FOREVER))
}

/// The options of an attempt that has the rest of the timeout.
pub(super) fn until(timeout: Timeout, now: Instant, forward: bool) -> ProposeOptions {
    ProposeOptions { deadline: Some(timeout.left(now)), forward }
}

/// A session that sends one command at a time, each until its outcome is known.
///
/// A session works at any node. If that node does not reach the leader, resume the session at another:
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
///
/// It cannot be cloned, since two handles would give one number to different commands:
///
/// ```compile_fail,E0599
/// # fn twin(session: conveyor_raft::Session) -> conveyor_raft::Session {
/// session.clone()
/// # }
/// ```
#[derive(Debug)]
pub struct Session<S: StateMachine = DefaultStateMachine> {
    node: RaftNode<S>,
    id: LogIndex,
    next: u64,
    /// Another handle may have sent this one's commands before.
    is_resumed: bool,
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
        let at = InSession { session: self.id, seq, floor: seq };

        let timeout = start_timeout(options.deadline.unwrap_or(DEFAULT_DEADLINE));
        let mut round = Round::single(timeout).resumed(self.is_resumed.into());
        match self.node.encode(Some(at), &command) {
            Ok(payload) => {
                let kind = S::command_kind(&command);
                if let Some(response) = self.node.repeat_command(kind, &payload, &mut round, options.forward).await {
                    return Ok(response);
                }
            }
            Err(error) => round.refuse(error.into()),
        }

        let failed = round.failure(0);
        Err(SessionError { seq, certainty: failed.certainty(), cause: failed.last.error })
    }
}

/// Why a session's command has no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("command {seq} of the session: {cause}")]
#[non_exhaustive]
pub struct SessionError {
    /// The command's number, for sending it again.
    pub seq: u64,
    /// Whether it may have taken effect, by all attempts of this call, and of any handle before a resumed one.
    pub certainty: Certainty,
    /// Why the last attempt failed.
    #[source]
    pub cause: ProposeError,
}

#[cfg(feature = "testing")]
#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn opening_a_session_waits_for_a_leader() {
        let cluster = crate::testing::TestCluster::start(3, |_| DefaultStateMachine::new()).await;
        let follower = cluster.node(cluster.leader().await.id() % 3 + 1);
        cluster.isolate(follower.id());
        let mut opening = std::pin::pin!(follower.session());
        assert!(tokio::time::timeout(10 * PAUSE, &mut opening).await.is_err());
        cluster.heal();
        opening.await.expect("opened");
    }
}
