//! Sessions: commands that are applied exactly once.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::AbortHandle;
use tokio::time::Instant;
use tonic::Code;

use super::Client;
use super::error::ClientError;
use super::leader::is_final;
use super::numbers::{BATCH, Reservation, SequenceNumbers};
use super::propose::{GRACE, attempt_timeout, decided, late, pause, refused, request};
use crate::config::limits;
use crate::proto::propose_outcome::Outcome;
use crate::proto::router_client::RouterClient;
use crate::proto::{
    self, Certainty, CloseSessionRequest, CloseSessionResponse, InSession, KeepAliveRequest,
    KeepAliveResponse, OpenSessionRequest, OpenSessionResponse, ProposeBatchRequest,
    ProposeResponse,
};
use crate::router::RouterCommand;

/// Idle sessions are kept alive at least this often, with a margin before they expire.
const MAX_IDLE: Duration = Duration::from_micros(limits::SESSION_IDLE_US * 4 / 5);
/// Bounds the rate of checks whether a session is idle.
const MIN_PAUSE: Duration = Duration::from_millis(1);

/// A session: each of its commands is applied exactly once, however often it is sent, despite lost responses, leader
/// changes and restarts. It can be shared by any number of tasks; at most 100 ([`BATCH`]) commands are in flight, and
/// further ones wait.
///
/// It is kept alive until it is dropped, also without commands
/// ([`ClientOptions::keep_sessions`](super::ClientOptions::keep_sessions)). A session expires after ten minutes
/// without a command or keep-alive, not counting time without a leader.
#[derive(Debug)]
pub struct Session {
    pub(super) client: Client,
    id: u64,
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
        let open = |forward| OpenSessionRequest { forward };
        let OpenSessionResponse { session: id } = self.session_call("OpenSession", open).await?;
        let numbers: Arc<SequenceNumbers> = Arc::default();
        let open = SequenceNumbers::open;
        (self.inner.in_use).declare("numbers of sessions' commands", &numbers, open);
        let keep_alive = self.inner.keep_sessions.map(|every| {
            let task = self.clone().keep(id, every, Arc::clone(&numbers));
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
    async fn keep(self, session: u64, every: Duration, numbers: Arc<SequenceNumbers>) {
        let mut next = numbers.next();
        loop {
            tokio::time::sleep(idle_check(every)).await;
            let before = std::mem::replace(&mut next, numbers.next());
            if next != before {
                continue;
            }
            let keep = |forward| KeepAliveRequest { session, forward };
            let kept = self
                .session_call::<_, KeepAliveResponse>("KeepAlive", keep)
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
        self.id
    }

    /// Replicates a command exactly once and returns its response.
    ///
    /// # Errors
    /// See [`ClientError`]. After `Unknown` the command is not sent again: it was applied once, or never will be. Use
    /// [`number`](Self::number) to continue until the outcome is known.
    pub async fn propose(&self, command: RouterCommand) -> Result<ProposeResponse, ClientError> {
        self.number(command).await?.send().await
    }

    /// Assigns a sequence number to a command, which can then be sent until its outcome is known.
    ///
    /// # Errors
    /// If too many commands of the session are in flight until the deadline.
    pub async fn number(&self, command: RouterCommand) -> Result<Numbered<'_>, ClientError> {
        let until = self.client.until();
        let reserved = self.reserve(1, until).await?;
        Ok(Numbered {
            session: self,
            command,
            reserved,
            unknown: None,
            maybe_applied: false,
        })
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
        let leader = &self.client.inner.leader;
        let connection = leader.connection(until).await?;
        let timeout = attempt_timeout(until);
        let message = ProposeBatchRequest {
            commands: batch.commands[open..].to_vec(),
            session: Some(self.at(reserved.first + open as u64)),
            forward: self.client.inner.forward,
        };
        let mut router = RouterClient::new(connection.channel());
        let call = router.propose_batch(request(message, timeout));
        let why = match tokio::time::timeout(timeout + GRACE, call).await {
            Ok(Ok(answer)) => {
                match batch.settle(open, answer.into_inner().outcomes) {
                    None => leader.served(),
                    Some(outcome) if leader.redirected(&connection, &outcome).await => {}
                    Some(_) => pause(until).await,
                }
                return Ok(());
            }
            Ok(Err(status)) if is_final(&status) => {
                return Err(ClientError::Refused(Box::new(status)));
            }
            Ok(Err(status)) => status.message().to_owned(),
            Err(_) => "the node does not answer".to_owned(),
        };
        leader.lost(&connection, &why).await;
        batch.unknown[open..].fill(Some(why));
        Ok(())
    }

    /// Closes the session, and discards what the cluster remembers of it.
    ///
    /// # Errors
    /// As [`Client::open_session`]; the session then expires.
    pub async fn close(self) -> Result<(), ClientError> {
        let session = self.id;
        let close = |forward| CloseSessionRequest { session, forward };
        match self.client.session_call("CloseSession", close).await {
            // Closed by an earlier attempt, or expired.
            Err(ClientError::Refused(status)) if refused(&status).is_some() => Ok(()),
            closed => closed.map(|CloseSessionResponse {}| ()),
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

    pub(super) fn at(&self, seq: u64) -> InSession {
        InSession {
            session: self.id,
            seq,
            floor: self.numbers.floor(),
        }
    }
}

/// A command with a sequence number. Once dropped, it is not sent again: if it has not been applied by then, it never
/// will be.
#[derive(Debug)]
pub struct Numbered<'a> {
    session: &'a Session,
    command: RouterCommand,
    reserved: Reservation,
    /// The error of an earlier attempt that may have been applied.
    unknown: Option<String>,
    /// An earlier call was cancelled, or did not end with the command certainly not applied.
    maybe_applied: bool,
}

impl Numbered<'_> {
    /// The sequence number in the session.
    pub fn seq(&self) -> u64 {
        self.reserved.first
    }

    /// Sends the command until its outcome is known or the deadline passes. Can be called again: the command is still
    /// applied only once, and returns the same response.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn send(&mut self) -> Result<ProposeResponse, ClientError> {
        let client = &self.session.client;
        let at = || Some(self.session.at(self.reserved.first));
        // Set before the first await, because a cancelled call may leave its command in flight.
        if std::mem::replace(&mut self.maybe_applied, true) && self.unknown.is_none() {
            self.unknown = Some("an earlier call may have applied the command".to_owned());
        }
        let result = client
            .settle(&self.command, at, client.until(), &mut self.unknown)
            .await;
        self.maybe_applied = !matches!(&result, Err(it) if it.certainty() == Certainty::NotApplied);
        result
    }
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
                    let (index, term) = (entry.index, entry.term);
                    let why = format!("appended at index {index} in term {term}");
                    self.unknown[at] = Some(why);
                    again.get_or_insert(Outcome::Unknown(entry));
                }
                Some(
                    open @ (Outcome::NotLeader(_)
                    | Outcome::Overloaded(_)
                    | Outcome::NotAppended(_)
                    | Outcome::ReplicaFailed(_)),
                ) => {
                    again.get_or_insert(open);
                }
                Some(outcome) if self.results[at].is_none() => {
                    self.results[at] = Some(decided(outcome, self.unknown[at].is_some()));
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
            result.get_or_insert_with(|| match (error, unknown) {
                (ClientError::Deadline { why }, _) => Err(late(why, unknown)),
                (_, Some(_)) => Err(late("", unknown)),
                (error, None) => Err(error.clone()),
            });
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
