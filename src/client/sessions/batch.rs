//! Sends the commands of a session in order, several at a time.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::batch_calls::{Applied, BEHIND, Batched, Sending};
use super::encoded_round::EncodedRound;
use super::heard::{Heard, Replies};
use super::numbers::BATCH;
use super::position::Position;
use super::session::Session;
use crate::client::Client;
use crate::client::connections::leader::{Connection, Leader};
use crate::client::error::ClientError;
use crate::client::failures::{CommandReply, is_missing_route};
use crate::client::hedge::OpenAttempts;
use crate::client::machine_attempts::EncodedCommand;
use crate::client::retry::{Attempt, Attempted, lost, now, refused_for_now, retry};
use crate::grpc::details::is_final;
use crate::proto::cluster_client::ClusterClient;
use crate::proto::{MachineProposeResponse, StatusRequest};
use crate::session::{OnRefusal, Round};
use crate::types::LogIndex;

/// How long a batch whose time is over waits to hear whether the cluster still applies its commands. An overloaded
/// node needs seconds to tell, so the later tries are made too, as far as each is within the client's deadline.
const STATUS_TIMEOUTS: [Duration; 3] = [Duration::from_secs(1), Duration::from_secs(2), Duration::from_secs(4)];

impl Session {
    /// The commands must have the same encoding, which the call states once.
    #[cfg_attr(not(feature = "commands"), allow(dead_code, reason = "the commands use it"))]
    pub(crate) async fn propose_encoded_batch(
        &self,
        commands: Vec<EncodedCommand>,
        on_refusal: OnRefusal,
    ) -> Result<Vec<Result<MachineProposeResponse, ClientError>>, ClientError> {
        let results = self.propose_in_order(EncodedRound::of(&commands), on_refusal).await?;
        let owned = |Applied { index, response }| MachineProposeResponse { index, response: response.map(Vec::from) };
        Ok(results.into_iter().map(|result| result.map(owned)).collect())
    }

    pub(in crate::client) async fn propose_in_order<C: Batched>(
        &self,
        commands: C,
        on_refusal: OnRefusal,
    ) -> Result<Vec<Result<C::Response, ClientError>>, ClientError> {
        let count = commands.count();
        if count > BATCH {
            return Err(ClientError::Invalid {
                field: "commands".to_owned(),
                why: format!("are {count}, but a batch has at most {BATCH}"),
            });
        }

        let mut round = Round::new(count, on_refusal, self.client.timeout());
        let reserved = self.reserve(count as u64, self.client.until()).await?;
        self.client.repeat_round(commands, self.position(reserved.first), &mut round).await;
        Ok(round.into_results().map(|result| result.map_err(ClientError::of)).collect())
    }
}

impl Client {
    /// Sends a round, whose commands are numbered from `first`, until it has ended. Returns how many commands the
    /// node allows for the next one, or 0 if it has not said.
    pub(super) async fn repeat_round<C: Batched>(
        &self,
        commands: C,
        first: Position<'_>,
        round: &mut Round<C::Response, ClientError>,
    ) -> usize {
        let shared = Arc::new((commands, Heard::new()));
        let heard = &shared.1;
        let is_first = AtomicBool::new(true);
        loop {
            let open_attempts = OpenAttempts::default();
            let attempt = |open: Range<usize>, until| {
                heard.begin(open.start);
                let sending = Sending {
                    round: Arc::clone(&shared),
                    first: Position { seq: first.seq + open.start as u64, ..first }.fields(),
                    open,
                    founding: first.session.founding,
                    forward: self.inner.forward,
                    until,
                    is_first: is_first.swap(false, Ordering::Relaxed),
                };
                self.batch_attempt(sending, &open_attempts)
            };

            let replies = retry(round, true, attempt).await;
            if let Some(replies) = heard.complete(replies) {
                let highest = replies.iter().flatten().map(C::index).max();
                round.record(replies);
                if let Some(index) = highest {
                    self.inner.foundings.note(first.session.founding, index);
                    round.note_applied(index, now());
                }
            } else if !round.has_backlog()
                || !Box::pin(self.applied_index()).await.is_some_and(|index| round.note_applied(index, now()))
            {
                return heard.window.load(Ordering::Relaxed);
            }
        }
    }

    /// Returns the replies of one attempt, unless the node has taken none of its commands.
    async fn batch_attempt<C: Batched>(
        &self,
        sending: Sending<C>,
        open_attempts: &OpenAttempts,
    ) -> Attempted<Replies<C::Response>> {
        let connection = match self.inner.leader.connection(sending.until).await {
            // The time is over. An error would count as a refusal of these commands, and let later ones pass them.
            Err(ClientError::Deadline { why }) => return Ok(Attempt::elsewhere(why)),
            found => found?,
        };
        let client = self.clone();
        let to = Arc::clone(&connection);
        let attempt = async move {
            let leader = &client.inner.leader;
            match C::send(&to.link, &client.inner.in_use, sending).await {
                Ok(replies) => Ok(leader.after_replies(&to, replies).await),
                Err(status) if is_missing_route(&status) => leader.go_around(&to, &status).await,
                Err(status) if is_final(&status) => Err(ClientError::Refused(Box::new(status))),
                Err(status) => leader.after_failure(&to, status).await,
            }
        };

        self.inner.leader.attempt_repeatable(&connection, open_attempts, Box::pin(attempt)).await
    }

    /// The applied index of the node that gets the commands, if it answers.
    async fn applied_index(&self) -> Option<LogIndex> {
        let longest = self.inner.deadline.max(STATUS_TIMEOUTS[0]);
        for timeout in STATUS_TIMEOUTS.into_iter().filter(|timeout| *timeout <= longest) {
            let until = Instant::now() + timeout;
            let mut cluster = ClusterClient::new(self.inner.leader.connection(until).await.ok()?.channel());
            if let Ok(Ok(status)) = timeout_at(until, cluster.status(StatusRequest {})).await {
                return Some(status.get_ref().applied_index);
            }
        }
        None
    }
}

impl Leader {
    /// Evaluates the replies to a batch. The first one that is not final says where and when to go on.
    async fn after_replies<R>(&self, to: &Arc<Connection>, replies: Vec<CommandReply<R>>) -> Attempt<Replies<R>> {
        let first_open = replies.iter().find(|reply| !matches!(reply, CommandReply::Final(_)));
        if first_open.is_none() {
            self.served();
        }
        let (why, pause) = match first_open {
            Some(CommandReply::Transient(refusal)) => {
                self.after_refusal(to, refusal).await;
                (refusal.why.clone(), refusal.pause)
            }
            _ => (BEHIND.to_owned(), Duration::ZERO),
        };

        if !replies.is_empty() && replies.iter().all(|reply| matches!(reply, CommandReply::Transient(_))) {
            return Attempt::Again { why, pause };
        }
        let judge = |reply| match reply {
            CommandReply::Final(result) => result.map_err(ClientError::into_failure),
            CommandReply::Transient(_) => Err(refused_for_now(why.clone(), pause)),
            CommandReply::Unknown(why) => Err(lost(why)),
        };
        Attempt::Answered(replies.into_iter().map(judge).collect())
    }
}
