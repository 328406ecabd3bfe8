//! [`RaftNode::propose_batch`]: many commands, each exactly once and in order.

use std::ops::Range;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;

use super::once::first_of;
use super::session::{start_timeout, until};
use super::{DEFAULT_DEADLINE, RaftNode};
use crate::config::limits::MAX_FORWARD_BYTES;
use crate::error::ProposeError;
use crate::node::proposal::UNANSWERED;
use crate::node::proposal::command_run::{CommandRun, RunAnswer, RunBuilder, RunOutcomes};
use crate::node::proposal::envelope::InSession;
use crate::session::batch::BatchError;
use crate::session::round_size::{FIRST_WINDOW, next_round, next_window};
use crate::session::{Batch, Cure, Failure, Round, Step, Timeout};
use crate::state_machine::{CommandError, StateMachine};

/// The bytes of a batch's first round, which hold a whole window of commands of 1 KiB.
const FIRST_ROUND_BYTES: usize = 320 << 10;

/// The commands of a round.
struct Encoded {
    /// The [kind](StateMachine::command_kind) of each.
    kinds: Vec<usize>,
    runs: Vec<CommandRun>,
}

/// The replies to an attempt, from its first command on. Mostly all are responses, which take less room by themselves.
struct Replies<R> {
    responses: Vec<R>,
    rest: Vec<Result<R, ProposeError>>,
}

/// # Batches
impl<S: StateMachine> RaftNode<S> {
    /// Applies the commands in order, each exactly once, and returns their responses in that order. The call works at
    /// any node and repeats commands through elections, as [`propose_once`](Self::propose_once) does. A batch may have
    /// any length, and fails once none of its commands has been applied for 5 s. At first 256 of them are in flight,
    /// and up to 16,384 while they are applied quickly.
    ///
    /// An outcome is `None` if the command was applied, but its response was lost and the cluster had not stored it.
    /// The commands in flight share 16 KiB for that, or 64 bytes for each if that is more. A follower also gives `None`
    /// for a command that it has not applied in time itself.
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
        let shared = &self.context().batch_window;
        let _share = shared.enter();
        let mut limits = (FIRST_WINDOW, FIRST_ROUND_BYTES);
        while let Some(next) = batch.next_command() {
            let timeout = batch.timeout();
            let session = match batch.session() {
                Some(session) => session,
                none => none.insert(self.pooled_session(timeout).await?),
            };
            let encoded = self.encode_round(first_of(session), &commands[next..], limits)?;

            let began = Instant::now();
            let mut round = batch.begin_round(encoded.kinds.len());
            self.repeat_round(&encoded, &mut round).await;
            // Rounds grow only while they are quick, since one that outlasts its timeout has to be sent twice.
            let took = began.elapsed();
            let is_quick = took < timeout.length / 16;
            let wider = (next_window(round.applied(), took, shared.allowed()), MAX_FORWARD_BYTES.min(4 * limits.1));
            limits = if is_quick { wider } else { (FIRST_WINDOW, FIRST_ROUND_BYTES) };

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
        limits: (usize, usize),
    ) -> Result<Encoded, CommandError> {
        let mut runs = RunBuilder::new(commands.len().min(limits.0));
        let mut kinds = Vec::with_capacity(commands.len().min(limits.0));
        let encoded =
            (0..).zip(commands).map(|(nth, command)| self.encode_as::<S>(Some(first.after(nth)), command, None));
        let count = next_round(encoded, |payload| payload.len(), limits, |payload| runs.push(payload))?;
        kinds.extend(commands[..count].iter().map(S::command_kind));
        Ok(Encoded { kinds, runs: runs.finish() })
    }

    /// Sends a round until it has ended.
    async fn repeat_round(&self, encoded: &Encoded, round: &mut Round<S::Response, ProposeError>) {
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
                    let Replies { responses, rest } = self.attempt_round(encoded, open, round.timeout()).await;
                    round.record_after(responses, rest.into_iter().map(|reply| reply.map_err(judge)));
                }
                Step::Wait(pause) if pause < round.timeout().left(now) => tokio::time::sleep(pause).await,
                Step::Wait(_) | Step::Done => return,
            }
        }
    }

    /// Sends the `open` commands once. Each attempt has a pipeline of its own, since a failure breaks it.
    async fn attempt_round(&self, encoded: &Encoded, open: Range<usize>, timeout: Timeout) -> Replies<S::Response> {
        let known = self.term_and_leader();
        let (pipeline, _) = self.pipeline();
        let (sink, mut answers) = mpsc::unbounded_channel();
        let mut replies = Replies { responses: Vec::new(), rest: Vec::new() };
        let attempt = async {
            for run in encoded.runs.iter().filter_map(|run| run.within(&open)) {
                let kind = encoded.kinds[run.first];
                pipeline.untyped.submit_run(run, kind, &sink, until(timeout, Instant::now(), true), true).await;
            }

            let mut missing = open.len();
            while missing > 0
                && let Some(answer) = answers.recv().await
            {
                missing -= self.take_answer(answer, encoded, &open, &mut replies);
            }
            Ok(())
        };
        // The commands that a former leader has not answered keep their unknown outcome.
        let _ = self.unless_leader_is_replaced(known, attempt).await;

        while let Ok(answer) = answers.try_recv() {
            self.take_answer(answer, encoded, &open, &mut replies);
        }
        replies.rest.resize_with(open.len() - replies.responses.len(), || Err(UNANSWERED));
        replies
    }

    /// Counts the outcomes of an answer, and puts them in their places. Returns their number.
    fn take_answer(
        &self,
        answer: RunAnswer,
        encoded: &Encoded,
        open: &Range<usize>,
        replies: &mut Replies<S::Response>,
    ) -> usize {
        self.count_answer::<S>(&answer, &encoded.kinds[answer.first..]);
        let nth = answer.first - open.start;
        match answer.outcomes {
            RunOutcomes::Applied(_, responses) => replies.put_responses(nth, responses.into_typed()),
            RunOutcomes::Each(outcomes) => {
                let typed = outcomes.into_iter().map(|outcome| outcome.map(|(_, response)| response.into_typed()));
                replies.put(nth, typed)
            }
        }
    }
}

impl<S> RaftNode<S> {
    /// Counts the outcomes of commands with these kinds for the metrics. `T` is the node's state machine.
    pub(crate) fn count_answer<T: StateMachine>(&self, answer: &RunAnswer, kinds: &[usize]) {
        let metrics = &self.context().proposal_metrics;
        let kinds = kinds.iter().copied();
        match &answer.outcomes {
            RunOutcomes::Applied(_, responses) => {
                let responses = responses.typed::<Vec<T::Response>>().iter().map(Ok);
                metrics.finish_run_as(&answer.timer, kinds.zip(responses), T::response_kind);
            }
            RunOutcomes::Each(outcomes) => {
                let results = outcomes.iter().map(|outcome| outcome.as_ref().map(|(_, response)| response));
                metrics.finish_run(&answer.timer, kinds.zip(results));
            }
        }
    }
}

impl<R> Replies<R> {
    /// As [`put`](Self::put), for commands that all have a response.
    fn put_responses(&mut self, nth: usize, mut responses: Vec<R>) -> usize {
        let count = responses.len();
        if nth != self.responses.len() || !self.rest.is_empty() {
            return self.put(nth, responses.into_iter().map(Ok));
        }
        if nth == 0 {
            self.responses = responses
        } else {
            self.responses.append(&mut responses)
        }
        count
    }

    /// Takes the replies from the `nth` command on, and returns their number.
    fn put(&mut self, nth: usize, replies: impl ExactSizeIterator<Item = Result<R, ProposeError>>) -> usize {
        let count = replies.len();
        for (nth, reply) in (nth..).zip(replies) {
            match (nth - self.responses.len(), reply) {
                (0, Ok(response)) if self.rest.is_empty() => self.responses.push(response),
                (place, reply) => {
                    self.rest.resize_with(self.rest.len().max(place + 1), || Err(UNANSWERED));
                    self.rest[place] = reply;
                }
            }
        }
        count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_find_their_places_in_any_order() {
        let mut replies = Replies { responses: Vec::new(), rest: Vec::new() };
        assert_eq!(replies.put_responses(0, vec![0, 1]), 2);
        assert_eq!(replies.put(2, [Ok(2)].into_iter()), 1);
        assert_eq!(replies.put(6, [Err(ProposeError::Overtaking)].into_iter()), 1);
        assert_eq!(replies.put_responses(3, vec![3, 4]), 2);

        assert_eq!(replies.responses, [0, 1, 2]);
        assert_eq!(replies.rest, [Ok(3), Ok(4), Err(UNANSWERED), Err(ProposeError::Overtaking)]);
    }
}
