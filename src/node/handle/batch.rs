//! [`RaftNode::propose_batch`]: many commands, each exactly once and in order. It sends [rounds](super::rounds).

use std::time::Duration;

use bytes::Bytes;

use super::pipeline::PipelineTicket;
use super::rounds::{BatchError, next_round, record_round};
use super::session::{Attempts, PAUSE};
use super::{DEFAULT_DEADLINE, RaftNode};
use crate::config::limits::MAX_FORWARD_BYTES;
use crate::error::{Certainty, ProposeError, SessionRefusal};
use crate::node::proposal::UNANSWERED;
use crate::node::proposal::envelope::InSession;
use crate::state_machine::{CommandError, StateMachine};

/// The [kind](StateMachine::command_kind) and the payload of a command.
type Encoded = (usize, Bytes);

/// # Batches
impl<S: StateMachine> RaftNode<S> {
    /// Applies the commands in order, each exactly once, and returns their responses in that order. The call works at
    /// any node and repeats commands through elections, as [`propose_once`](Self::propose_once) does. A batch may have
    /// any length. Up to 256 of its commands are in flight, and it fails once none has been applied for 5 s.
    ///
    /// An outcome is `None` if the command was applied, but its response was lost and the cluster had not stored it.
    /// The commands in flight share 16 KiB for that. A follower also gives `None` for a command that it has not
    /// applied in time itself.
    ///
    /// A batch is not atomic: other commands may come between its own, and it may stop halfway. If you drop the
    /// future, the commands up to some point are applied once, and the others never.
    ///
    /// ```
    /// # #[cfg(feature = "testing")] conveyor_raft::testing::example::on_cluster(3, async |cluster| {
    /// # let node = cluster.node(cluster.leader().await.id() % 3 + 1);
    /// let colours = ["red", "green"].map(|colour| ("colour".into(), colour.into()));
    /// let previous = node.propose_batch(colours.into()).await?;
    /// assert_eq!(previous, [Some(None), Some(Some("red".into()))]);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The batch stops at the first command that is refused or whose outcome stays unknown, and [`BatchError`] says
    /// how far it got. A rejection by the state machine is a response, and stops nothing.
    pub async fn propose_batch(
        &self,
        commands: Vec<S::Command>,
    ) -> Result<Vec<Option<S::Response>>, BatchError<S::Response>> {
        self.propose_batch_within(commands, DEFAULT_DEADLINE).await
    }

    /// As [`propose_batch`](Self::propose_batch), but it fails once no command has been applied for `timeout`.
    ///
    /// # Errors
    /// As `propose_batch`.
    pub async fn propose_batch_within(
        &self,
        commands: Vec<S::Command>,
        timeout: Duration,
    ) -> Result<Vec<Option<S::Response>>, BatchError<S::Response>> {
        let mut outcomes = Vec::with_capacity(commands.len());
        match self.propose_rounds(commands, timeout, &mut outcomes).await {
            Ok(()) => Ok(outcomes),
            Err(error) => Err(BatchError { outcomes, ..error }),
        }
    }

    async fn propose_rounds(
        &self,
        commands: Vec<S::Command>,
        timeout: Duration,
        outcomes: &mut Vec<Option<S::Response>>,
    ) -> Result<(), BatchError<S::Response>> {
        let mut attempts = Attempts::new(timeout, true);
        while outcomes.len() < commands.len() {
            let session = self.pooled_session(&attempts).await.map_err(BatchError::unsent)?;
            let round = self.encode_round(session.at(), &commands[outcomes.len()..]).map_err(BatchError::unsent)?;
            let results = self.repeat_round(&round, &mut attempts, timeout).await;

            match record_round(outcomes, results.into_iter(), ProposeError::certainty_of_attempt) {
                Ok(()) => session.renew(),
                // The rest was certainly not applied, so it can go on in another session.
                Err(BatchError {
                    unknown: 0,
                    cause: ProposeError::Session(SessionRefusal::Expired | SessionRefusal::Stale { .. }),
                    ..
                }) => session.discard(),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn encode_round(&self, first: InSession, commands: &[S::Command]) -> Result<Vec<Encoded>, CommandError> {
        let encoded = (0..).zip(commands).map(|(nth, command)| {
            self.encode(Some(first.after(nth)), command).map(|payload| (S::command_kind(command), payload))
        });
        next_round(encoded, |(_, payload): &Encoded| payload.len(), MAX_FORWARD_BYTES)
    }

    /// Sends a round until all its commands are applied, or the first open one has failed for good. Returns for each
    /// command what all attempts together have shown.
    async fn repeat_round(
        &self,
        round: &[Encoded],
        attempts: &mut Attempts,
        timeout: Duration,
    ) -> Vec<Result<S::Response, ProposeError>> {
        let mut results: Vec<_> = round.iter().map(|_| Err(ProposeError::Deadline)).collect();
        let mut open = 0;
        let mut backlog_end = 0;
        loop {
            let mut failure = None;
            let applied_before = self.applied_index();
            let replies = self.attempt_round(&round[open..], attempts).await;
            for (result, reply) in results[open..].iter_mut().zip(replies) {
                if failure.is_none() && Known::of(result).max(Known::of(&reply)) < Known::Applied {
                    failure = reply.as_ref().err().cloned();
                }
                if Known::of(&reply) >= Known::of(result) {
                    *result = reply;
                }
            }

            let applied = results[open..].iter().take_while(|result| Known::of(result) >= Known::Applied).count();
            // A repeat is answered only behind the earlier attempt's commands, so their application is progress too.
            let clears_backlog = applied_before < backlog_end.min(self.applied_index());
            if applied > 0 || clears_backlog {
                *attempts = Attempts::new(timeout, true);
            }
            if applied > 0 {
                open += applied;
                backlog_end = self.context().commit_index();
            }

            let pause = failure.and_then(|error| match error {
                // The commands before it have taken its time, or the leader has changed under them.
                ProposeError::Deadline | ProposeError::Overtaking => Some(PAUSE),
                error => self.pause_after(&error, true),
            });
            match pause.filter(|pause| *pause < attempts.left()) {
                Some(pause) => tokio::time::sleep(pause).await,
                None => return results,
            }
        }
    }

    /// Sends commands once. Each attempt has a pipeline of its own, since a failure breaks it.
    async fn attempt_round(&self, commands: &[Encoded], attempts: &Attempts) -> Vec<Result<S::Response, ProposeError>> {
        let known = self.term_and_leader();
        let (pipeline, mut outcomes) = self.pipeline();
        let mut received = Vec::with_capacity(commands.len());
        let attempt = async {
            let mut at = PipelineTicket::default();
            for (kind, payload) in commands {
                pipeline.untyped.submit(at, *kind, Ok(payload.clone()), attempts.options(), true).await;
                at.ticket += 1;
            }
            while received.len() < commands.len() {
                outcomes.receive(&mut received, commands.len()).await;
            }
            Ok(())
        };
        // The commands that a former leader has not answered keep their unknown outcome.
        let _ = self.unless_leader_is_replaced(known, attempt).await;

        let mut replies: Vec<_> = commands.iter().map(|_| Err(UNANSWERED)).collect();
        for (ticket, reply) in received {
            replies[ticket as usize] = reply;
        }
        replies
    }
}

/// What an attempt shows of its command. A later attempt that shows less changes nothing.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Known {
    Refused,
    MaybeApplied,
    Applied,
    Response,
}

impl Known {
    fn of<R>(result: &Result<R, ProposeError>) -> Self {
        match result.as_ref().map_err(ProposeError::certainty_of_attempt) {
            Err(Certainty::NotApplied) => Self::Refused,
            Err(Certainty::Unknown) => Self::MaybeApplied,
            Err(Certainty::Applied) => Self::Applied,
            Ok(_) => Self::Response,
        }
    }
}
