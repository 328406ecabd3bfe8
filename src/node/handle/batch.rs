//! [`RaftNode::propose_batch`]: many commands, each exactly once and in order.

use std::time::{Duration, Instant};

use bytes::Bytes;

use super::once::first_of;
use super::pipeline::PipelineTicket;
use super::session::{start_timeout, until};
use super::{DEFAULT_DEADLINE, RaftNode};
use crate::config::limits::MAX_FORWARD_BYTES;
use crate::error::ProposeError;
use crate::node::proposal::UNANSWERED;
use crate::node::proposal::envelope::InSession;
use crate::session::batch::{BatchError, next_round};
use crate::session::{Batch, Cure, Failure, Round, Step, Timeout};
use crate::state_machine::{CommandError, StateMachine};

/// The bytes of a batch's first round, which hold a whole window of commands of 1 KiB.
const FIRST_ROUND_BYTES: usize = 320 << 10;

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
    /// how far it got. [`resume_batch`](Self::resume_batch) goes on from there. A rejection by the state machine is a
    /// response, and stops nothing.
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
        let mut batch = Batch::new(commands.len(), start_timeout(timeout));
        let ended = self.propose_rounds(commands, &mut batch).await;
        batch.finish(ended)
    }

    /// Continues a batch that has stopped, with the same timeout. Pass all its commands again, and its error. No
    /// command is applied twice, and the result covers the whole batch, also the commands whose outcome was unknown.
    ///
    /// The call works at any node of the cluster. The error keeps the batch's session, which expires after ten idle
    /// minutes. If you drop the future, the batch cannot be resumed again.
    ///
    /// ```
    /// # #[cfg(feature = "testing")] conveyor_raft::testing::example::on_node(async |node| {
    /// let commands = vec![("colour".to_owned(), "red".to_owned()); 1000];
    /// let outcomes = match node.propose_batch(commands.clone()).await {
    ///     Err(stopped) => node.resume_batch(commands, stopped).await?,
    ///     Ok(outcomes) => outcomes,
    /// };
    /// assert_eq!(outcomes.len(), 1000);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// As `propose_batch`, and the new error can be resumed too. Once its cause is [`ProposeError::Session`], the
    /// session has ended, and the unknown outcomes stay unknown. The cause is `Invalid` if the number of commands
    /// differs, or if a clone of the error was resumed before.
    pub async fn resume_batch(
        &self,
        commands: Vec<S::Command>,
        stopped: BatchError<S::Response>,
    ) -> Result<Vec<Option<S::Response>>, BatchError<S::Response>> {
        let mut batch = Batch::resume(commands.len(), stopped, Instant::now())?;
        let ended = self.propose_rounds(commands, &mut batch).await;
        batch.finish(ended)
    }

    async fn propose_rounds(
        &self,
        commands: Vec<S::Command>,
        batch: &mut Batch<S::Response>,
    ) -> Result<(), ProposeError> {
        let mut max_bytes = FIRST_ROUND_BYTES;
        while let Some(next) = batch.next_command() {
            let timeout = batch.timeout();
            let session = match batch.session() {
                Some(session) => session,
                none => none.insert(self.pooled_session(timeout).await?),
            };
            let encoded = self.encode_round(first_of(session), &commands[next..], max_bytes)?;

            let began = Instant::now();
            let mut round = batch.begin_round(encoded.len());
            self.repeat_round(&encoded, &mut round).await;
            // Rounds grow only while they are quick, since one that outlasts its timeout has to be sent twice.
            let is_quick = began.elapsed() < timeout.length / 16;
            max_bytes = if is_quick { MAX_FORWARD_BYTES.min(4 * max_bytes) } else { FIRST_ROUND_BYTES };

            batch.end_round(round, Some).map_err(|failed| match failed.last.cure {
                // Its certainty is `Unknown` too, and it says that resuming is useless.
                Cure::NewSession => failed.last.error,
                _ => failed.into_error(),
            })?;
        }
        Ok(())
    }

    fn encode_round(
        &self,
        first: InSession,
        commands: &[S::Command],
        max_bytes: usize,
    ) -> Result<Vec<Encoded>, CommandError> {
        let encoded = (0..).zip(commands).map(|(nth, command)| {
            self.encode(Some(first.after(nth)), command).map(|payload| (S::command_kind(command), payload))
        });
        next_round(encoded, |(_, payload): &Encoded| payload.len(), max_bytes)
    }

    /// Sends a round until it has ended.
    async fn repeat_round(&self, commands: &[Encoded], round: &mut Round<S::Response, ProposeError>) {
        let judge = |error| match error {
            // The commands before it have taken its time, or the leader has changed under them.
            ProposeError::Deadline | ProposeError::Overtaking => Failure::at_node(error, true),
            error => self.judge(error, true),
        };

        loop {
            let now = Instant::now();
            round.note_applied(self.applied_index(), now);
            match round.next(now) {
                Step::Send(open) => {
                    let replies = self.attempt_round(&commands[open], round.timeout()).await;
                    round.record(replies.into_iter().map(|reply| reply.map_err(judge)));
                }
                Step::Wait(pause) if pause < round.timeout().left(now) => tokio::time::sleep(pause).await,
                Step::Wait(_) | Step::Done => return,
            }
        }
    }

    /// Sends commands once. Each attempt has a pipeline of its own, since a failure breaks it.
    async fn attempt_round(&self, commands: &[Encoded], timeout: Timeout) -> Vec<Result<S::Response, ProposeError>> {
        let known = self.term_and_leader();
        let (pipeline, mut outcomes) = self.pipeline();
        let mut received = Vec::with_capacity(commands.len());
        let attempt = async {
            let mut at = PipelineTicket::default();
            for (kind, payload) in commands {
                pipeline
                    .untyped
                    .submit(at, *kind, Ok(payload.clone()), until(timeout, Instant::now(), true), true)
                    .await;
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
