//! Sessions: commands that are applied exactly once.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::AbortHandle;
use tokio::time::Instant;
use tonic::{Code, Response};

use super::Client;
use super::error::ClientError;
use super::hedge::OpenAttempts;
use super::leader::{Connection, is_final};
use super::numbers::{BATCH, Reservation, SequenceNumbers};
use super::position::{Position, session_request};
use super::propose::decided;
use super::retry::{Attempt, Attempted, answer_by, considering, pause, retry};
use super::session_calls::OnOverload;
use crate::config::limits;
use crate::error::unknown_text;
use crate::grpc::detail;
use crate::node::handle::session_pool::SessionId;
use crate::proto::propose_outcome::Outcome;
use crate::proto::router_client::RouterClient;
use crate::proto::{
    self, CloseSessionRequest, CloseSessionResponse, KeepAliveRequest, KeepAliveResponse,
    ProposeBatchRequest, ProposeResponse, SessionRefused,
};
use crate::router::RouterCommand;

/// Idle sessions are kept alive at least this often, with a margin before they expire.
const MAX_IDLE: Duration = Duration::from_micros(limits::SESSION_IDLE_US * 4 / 5);
/// Bounds the rate of checks whether a session is idle.
const MIN_PAUSE: Duration = Duration::from_millis(1);

/// A session: each of its commands is applied exactly once, however often it is sent, despite lost responses, leader
/// changes and restarts. It can be shared by any number of tasks; at most 100 ([`BATCH`]) commands are in flight, and
/// further ones wait. Their responses share 16 KiB in the cluster, so prefer [`Client::propose_once`] if they are large.
///
/// It is kept alive until it is dropped, also without commands
/// ([`ClientOptions::keep_sessions`](super::ClientOptions::keep_sessions)). A session expires after ten minutes
/// without a command or keep-alive, not counting time without a leader. It also ends with its cluster: one that is
/// restored or founded anew at the same endpoints refuses it as expired.
#[derive(Debug)]
pub struct Session {
    pub(super) client: Client,
    id: SessionId,
    numbers: Arc<SequenceNumbers>,
    _keeper: Option<KeepAliveTask>,
}

/// The task that keeps a session alive, aborted when this is dropped.
#[derive(Debug)]
struct KeepAliveTask(AbortHandle);

impl Drop for KeepAliveTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Client {
    /// Opens a session, with the router or with [your own state machine](Session::propose_to).
    ///
    /// # Errors
    /// As [`propose`](Self::propose). An unused session may be left behind; it expires. With your own state machine,
    /// [`ClientError::Refused`] if every endpoint runs a release before 0.1.4.
    pub async fn open_session(&self) -> Result<Session, ClientError> {
        let id = self.open_session_id(self.until(), OnOverload::Wait).await?;
        let numbers: Arc<SequenceNumbers> = Arc::default();
        let open = SequenceNumbers::open;
        (self.inner.in_use).declare("numbers of sessions' commands", &numbers, open);
        let keep_alive = self.inner.keep_sessions.map(|every| {
            let task = self.clone().keep_alive(id, every, Arc::clone(&numbers));
            KeepAliveTask(tokio::spawn(task).abort_handle())
        });
        Ok(Session {
            client: self.clone(),
            id,
            numbers,
            _keeper: keep_alive,
        })
    }

    /// Sends a keep-alive when the session had no command for `every`, until the session is over.
    async fn keep_alive(self, id: SessionId, every: Duration, numbers: Arc<SequenceNumbers>) {
        let (session, mut next) = (id.index, numbers.next());
        loop {
            tokio::time::sleep(idle_check(every)).await;
            let before = std::mem::replace(&mut next, numbers.next());
            if next != before {
                continue;
            }
            let keep = |forward| KeepAliveRequest { session, forward };
            let kept = self
                .session_call::<_, KeepAliveResponse>(
                    "KeepAlive",
                    keep,
                    id.founding,
                    self.until(),
                    OnOverload::Wait,
                )
                .await;
            // The next command gets the refusal. Other errors are retried at the next check.
            if matches!(kept, Err(ClientError::Refused(it)) if it.code() != Code::Unimplemented) {
                return;
            }
        }
    }
}

/// The interval of checks that keep a session from being idle for longer than `every`: a command right after a check
/// hides the idle time until the check after the next one.
fn idle_check(every: Duration) -> Duration {
    (every.min(MAX_IDLE) / 2).max(MIN_PAUSE)
}

impl Session {
    /// Id of the session, which is unique in the cluster.
    pub fn id(&self) -> u64 {
        self.id.index
    }

    /// Replicates a command of the router exactly once and returns its response.
    ///
    /// # Errors
    /// See [`ClientError`]. After `Unknown` the command is not sent again: it was applied once, or never will be. Use
    /// [`number`](Self::number) to continue until the outcome is known.
    pub async fn propose(&self, command: RouterCommand) -> Result<ProposeResponse, ClientError> {
        self.number(command).await?.send().await
    }

    /// Replicates up to [`BATCH`] commands in order, each exactly once, and returns their results in the same order.
    /// Faster than single calls; unlike concurrent calls, no command overtakes another, even during leader changes.
    ///
    /// # Errors
    /// If there are too many commands, or as [`number`](Self::number), before anything was sent.
    pub async fn propose_batch(
        &self,
        commands: Vec<RouterCommand>,
    ) -> Result<Vec<Result<ProposeResponse, ClientError>>, ClientError> {
        let until = self.client.until();
        let count = commands.len();
        if count > BATCH {
            return Err(ClientError::Invalid {
                field: "commands".to_owned(),
                why: format!("are {count}, but a batch has at most {BATCH}"),
            });
        }
        let reserved = self.reserve(count as u64, until).await?;
        let mut batch = Batch {
            commands: commands.into_iter().map(Into::into).collect(),
            results: (0..count).map(|_| None).collect(),
            unknown: vec![None; count],
        };
        while let Some(open) = batch.first_open() {
            if let Err(error) = self.try_batch(&mut batch, open, &reserved, until).await {
                batch.give_up(&error);
            }
        }
        Ok(batch.results.into_iter().flatten().collect())
    }

    /// Sends all commands from the first one without a result. Commands that were applied before return the same
    /// response again.
    async fn try_batch(
        &self,
        batch: &mut Batch,
        open: usize,
        reserved: &Reservation,
        until: Instant,
    ) -> Result<(), ClientError> {
        let (commands, first) = (&batch.commands[open..], reserved.first + open as u64);
        let (mut unknown, open_attempts) = (None, OpenAttempts::default());
        let attempt = || self.batch_attempt(commands, first, &open_attempts, until);
        let answered = retry(until, true, &mut unknown, attempt).await;
        if unknown.is_some() {
            batch.unknown[open..].fill(unknown);
        }
        let ((connection, outcomes), leader) = (answered?, &self.client.inner.leader);
        match batch.settle(open, outcomes) {
            None => leader.served(),
            Some(outcome) => {
                leader.after_refusal::<()>(&connection, &outcome).await;
                pause(until).await;
            }
        }
        Ok(())
    }

    /// Sends commands once, numbered from `first`. Returns their outcomes, unless the node has taken none of them.
    async fn batch_attempt(
        &self,
        commands: &[proto::RouterCommand],
        first: u64,
        open_attempts: &OpenAttempts,
        until: Instant,
    ) -> Attempted<(Arc<Connection>, Vec<proto::ProposeOutcome>)> {
        let leader = &self.client.inner.leader;
        let connection = leader.connection(until).await?;
        let message = ProposeBatchRequest {
            commands: commands.to_vec(),
            session: Some(self.position(first).fields()),
            forward: self.client.inner.forward,
        };
        let (client, to) = (self.client.clone(), Arc::clone(&connection));
        let request = session_request(message, self.id.founding, until);
        let attempt = async move {
            let (leader, mut router) = (&client.inner.leader, RouterClient::new(to.channel()));
            let call = router.propose_batch(request);
            let outcomes = match answer_by(until, call).await {
                Ok(answer) => answer.into_inner().outcomes,
                Err(status) if is_final(&status) => {
                    return Err(ClientError::Refused(Box::new(status)));
                }
                Err(status) => return leader.after_failure(&to, status).await,
            };
            if let Some(refusal) = refusal_of_all(&outcomes)
                && let Some(again) = leader.after_refusal(&to, refusal).await
            {
                return Ok(again);
            }
            Ok(Attempt::Answered((to, outcomes)))
        };
        leader
            .attempt_repeatable(&connection, open_attempts, Box::pin(attempt))
            .await
    }

    /// Closes the session, and discards what the cluster remembers of it.
    ///
    /// # Errors
    /// As [`Client::open_session`]; the session then expires.
    pub async fn close(self) -> Result<(), ClientError> {
        let (session, founding) = (self.id.index, self.id.founding);
        let close = |forward| CloseSessionRequest { session, forward };
        let (client, until) = (&self.client, self.client.until());
        match client
            .session_call("CloseSession", close, founding, until, OnOverload::Wait)
            .await
        {
            // Closed by an earlier attempt, or expired.
            Err(ClientError::Refused(status)) if detail::<SessionRefused>(&status).is_some() => {
                Ok(())
            }
            closed => closed.map(|_: Response<CloseSessionResponse>| ()),
        }
    }

    pub(super) async fn reserve(
        &self,
        count: u64,
        until: Instant,
    ) -> Result<Reservation, ClientError> {
        let reserved = tokio::time::timeout_at(until, self.numbers.take(count)).await;
        reserved.map_err(|_| ClientError::Deadline {
            why: "too many commands of the session are in flight".to_owned(),
        })
    }

    pub(super) fn position(&self, seq: u64) -> Position<'_> {
        Position {
            session: self.id,
            seq,
            numbers: Some(&self.numbers),
        }
    }
}

/// Whether the command entered no log, and may be sent again.
fn is_transient(outcome: &Outcome) -> bool {
    matches!(
        outcome,
        Outcome::NotLeader(_)
            | Outcome::Overloaded(_)
            | Outcome::NotAppended(_)
            | Outcome::ReplicaFailed(_)
    )
}

/// The first outcome of a batch, if all of them are transient.
fn refusal_of_all(outcomes: &[proto::ProposeOutcome]) -> Option<&Outcome> {
    let all = (outcomes.iter()).all(|it| it.outcome.as_ref().is_some_and(is_transient));
    outcomes.first().filter(|_| all)?.outcome.as_ref()
}

/// A batch and the results so far.
struct Batch {
    commands: Vec<proto::RouterCommand>,
    results: Vec<Option<Result<ProposeResponse, ClientError>>>,
    unknown: Vec<Option<String>>,
}

impl Batch {
    fn first_open(&self) -> Option<usize> {
        self.results.iter().position(Option::is_none)
    }

    /// Stores the outcomes from command `open` on. Returns the first outcome that is not final.
    fn settle(&mut self, open: usize, outcomes: Vec<proto::ProposeOutcome>) -> Option<Outcome> {
        let mut again = None;
        let outcomes = outcomes.into_iter().map(|outcome| outcome.outcome);
        for (at, outcome) in (open..self.results.len()).zip(outcomes) {
            match outcome {
                Some(Outcome::Unknown(entry)) => {
                    self.unknown[at] = Some(unknown_text(entry.index, entry.term));
                    again.get_or_insert(Outcome::Unknown(entry));
                }
                Some(open) if is_transient(&open) => {
                    again.get_or_insert(open);
                }
                Some(outcome) if self.results[at].is_none() => {
                    let unknown = self.unknown[at].as_deref();
                    let result = decided(outcome).map_err(|error| considering(unknown, error));
                    self.results[at] = Some(result);
                }
                Some(_) => {}
                // A kind of outcome that this release does not know.
                None => {
                    self.unknown[at] = Some("the node returned no outcome".to_owned());
                    again.get_or_insert(Outcome::Unknown(proto::OutcomeUnknown::default()));
                }
            }
        }
        again
    }

    /// Ends all commands without a result.
    fn give_up(&mut self, error: &ClientError) {
        for (result, unknown) in self.results.iter_mut().zip(&self.unknown) {
            result.get_or_insert_with(|| Err(considering(unknown.as_deref(), error.clone())));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn numbers_wait_for_the_lowest_open_one() {
        let numbers = Arc::new(SequenceNumbers::default());
        let take = |count| tokio::time::timeout(Duration::from_secs(1), numbers.take(count));
        let mut reserved = Vec::new();
        for number in 1..=BATCH as u64 {
            let one = take(1).await.expect("room");
            assert_eq!((one.first, numbers.floor()), (number, 1));
            reserved.push(one);
        }
        // Releasing others does not raise the floor.
        reserved.truncate(1);
        assert!(take(1).await.is_err());
        drop(reserved);
        let next = take(BATCH as u64).await.expect("room");
        assert_eq!((next.first, numbers.floor()), (101, 101));
        assert!(take(1).await.is_err());
        drop(next);
        assert_eq!(numbers.floor(), 201);
    }

    #[test]
    fn an_idle_session_is_kept_alive_before_it_expires() {
        for minutes in 1..=60 {
            let every = Duration::from_secs(60 * minutes);
            let longest = 2 * idle_check(every);
            assert!(longest <= every && longest <= MAX_IDLE, "{minutes} min");
        }
        assert!(!idle_check(Duration::ZERO).is_zero());
    }

    #[test]
    fn a_batch_continues_from_its_first_open_command() {
        let outcome = |outcome| proto::ProposeOutcome {
            outcome: Some(outcome),
        };
        let response = |index| {
            outcome(Outcome::Response(ProposeResponse {
                index,
                ..ProposeResponse::default()
            }))
        };
        let unknown = || outcome(Outcome::Unknown(proto::OutcomeUnknown::default()));
        let lost = || outcome(Outcome::NotLeader(proto::NotLeader::default()));
        let mut batch = Batch {
            commands: vec![proto::RouterCommand::default(); 4],
            results: (0..4).map(|_| None).collect(),
            unknown: vec![None; 4],
        };
        let again = batch.settle(0, vec![response(5), unknown(), response(7), lost()]);
        assert!(matches!(again, Some(Outcome::Unknown(_))));
        assert_eq!(batch.first_open(), Some(1));
        let again = batch.settle(1, vec![response(6), response(9), lost()]);
        assert!(matches!(again, Some(Outcome::NotLeader(_))));
        assert_eq!(batch.first_open(), Some(3));
        let indexes = batch.results[..3].iter().flatten().flatten();
        assert_eq!(indexes.map(|it| it.index).collect::<Vec<_>>(), [5, 6, 7]);
        assert!(batch.unknown[1].is_some() && batch.unknown[3].is_none());
    }
}
