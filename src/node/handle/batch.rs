//! [`RaftNode::propose_batch`]: many commands, each exactly once and in order.
//!
//! A batch keeps a window of commands in flight, and sends further ones whenever half of it is free. Once a command
//! gets no response, those in flight become a [`Round`], which repeats them.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;

use super::once::first_of;
use super::pipeline::Line;
use super::session::{start_timeout, until};
use super::{DEFAULT_DEADLINE, RaftNode};
use crate::config::limits::MAX_FORWARD_BYTES;
use crate::error::ProposeError;
use crate::node::proposal::UNANSWERED;
use crate::node::proposal::command_run::{CommandRun, RunAnswer, RunBuilder, RunOutcomes, into_typed, typed};
use crate::node::proposal::proposer::Proposer;
use crate::node::proposal::short_bytes::Draft;
use crate::session::batch::BatchError;
use crate::session::pool::PooledSession;
use crate::session::round_size::{FIRST_WINDOW, LONGEST_ROUND, Load, fill_window, next_window};
use crate::session::{Batch, Cure, Failure, Round, Step, Timeout};
use crate::state_machine::{CommandError, StateMachine};

/// What a batch sends first. The bytes hold a whole window of commands of 1 KiB.
const FIRST_LOAD: Load = Load { commands: FIRST_WINDOW, bytes: 320 << 10 };

/// The commands that a batch has encoded since it took its session. Their tickets count from 0.
#[derive(Default)]
struct Flight {
    /// The [kind](StateMachine::command_kind) of each.
    kinds: Vec<usize>,
    /// How many have their responses in the batch.
    passed: usize,
    /// The runs of the others.
    runs: VecDeque<CommandRun>,
    /// The bytes of the earlier runs.
    passed_bytes: usize,
}

/// Commands that are sent once and in order. Each attempt has a line of its own, since a failure breaks it.
struct Attempt<R> {
    line: Line,
    answers: mpsc::UnboundedReceiver<RunAnswer>,
    /// The commands that were sent and have no answer.
    missing: usize,
    /// The replies from the first open command on. Answers may come in any order.
    replies: Vec<Result<R, ProposeError>>,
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
        mut commands: Vec<S::Command>,
        batch: &mut Batch<S::Response>,
    ) -> Result<(), ProposeError> {
        let _share = self.context().batch_window.enter();
        let mut window = FIRST_LOAD;
        while let Some(next) = batch.next_command() {
            if batch.session().is_none() {
                let session = self.pooled_session(batch.timeout()).await?;
                *batch.session() = Some(session);
            }

            let mut flight = Flight::default();
            let mut attempt = Attempt::new(self);
            let known = self.term_and_leader();
            let sending = self.send_first(&mut commands[next..], batch, &mut window, &mut flight, &mut attempt);
            let sent = self.unless_leader_is_replaced(known, sending).await;
            if flight.open() == 0 {
                sent?;
            } else {
                window = FIRST_LOAD;
            }

            let mut round = batch.begin_round(flight.open());
            round.record_first(flight.passed > 0, self.replies(attempt, &flight, flight.passed));
            self.repeat_round(&flight, &mut round).await;
            batch.end_round(round, Some).map_err(|failed| match failed.last.cure {
                // Its certainty is `Unknown` too, and it says that resuming is useless.
                Cure::NewSession => failed.last.error,
                _ => failed.into_error(),
            })?;
        }
        Ok(())
    }

    /// Makes the first attempt at some of the `commands`, and passes their responses to the batch. It adds no commands
    /// behind one without a response, nor after a while, so that other calls get the session too.
    ///
    /// The commands are borrowed mutably, since they need not be `Sync`.
    async fn send_first(
        &self,
        commands: &mut [S::Command],
        batch: &mut Batch<S::Response>,
        window: &mut Load,
        flight: &mut Flight,
        attempt: &mut Attempt<S::Response>,
    ) -> Result<(), ProposeError> {
        let began = Instant::now();
        let mut now = began;
        loop {
            let goes_on = flight.kinds.len() < commands.len() && now - began < LONGEST_ROUND;
            if goes_on && attempt.replies.is_empty() && attempt.answers.is_empty() {
                let session = batch.session().as_mut().expect("it has one");
                let earlier = flight.runs.len();
                self.encode_more(&commands[flight.kinds.len()..], session, *window, flight)?;
                for run in flight.runs.range(earlier..) {
                    attempt.send(run.clone(), flight, batch.timeout()).await;
                }
            }
            let Some(answer) = attempt.next_answer().await else {
                return Ok(());
            };

            now = Instant::now();
            self.count_answer::<S>(&answer, &flight.kinds[answer.first..]);
            match answer.outcomes {
                RunOutcomes::Applied(_, responses) if answer.first == flight.passed && attempt.replies.is_empty() => {
                    let responses = into_typed::<S::Response>(responses);
                    attempt.missing -= responses.len();
                    flight.pass(responses.len());
                    batch.advance(responses, now);
                    *window = self.next_window(*window, flight, now - began, batch.timeout());
                }
                outcomes => attempt.put(answer.first - flight.passed, outcomes),
            }
        }
    }

    /// Fills the window from `commands`, if at least half of it is free.
    fn encode_more(
        &self,
        commands: &[S::Command],
        session: &mut PooledSession,
        window: Load,
        flight: &mut Flight,
    ) -> Result<(), CommandError> {
        let open = Load { commands: flight.open(), bytes: flight.runs.iter().map(|run| run.payload.len()).sum() };
        if !open.and(open.commands, open.bytes).fits(window) {
            return Ok(());
        }

        let first = first_of(session).after(open.commands as u64);
        let mut runs = RunBuilder::new(commands.len().min(window.commands - open.commands));
        let mut draft = Draft::reused();
        let lens = (0..).zip(commands).map(|(nth, command)| {
            // The previous command has fitted, since a further one is asked for.
            if nth > 0 {
                runs.push(&mut draft);
            }
            self.encode_into::<S>(Some(first.after(nth)), command, None, &mut draft).map(|()| draft.len())
        });
        let count = fill_window(lens, [open, window])?;
        if runs.count() < count {
            runs.push(&mut draft);
        }

        let ticket = flight.kinds.len();
        flight.kinds.extend(commands[..count].iter().map(S::command_kind));
        flight.runs.extend(runs.finish().into_iter().map(|run| CommandRun { first: ticket + run.first, ..run }));
        session.use_numbers(flight.open());
        Ok(())
    }

    /// A window grows only while its commands are quick, since those that outlast their timeout have to be sent twice.
    fn next_window(&self, last: Load, flight: &Flight, took: Duration, timeout: Timeout) -> Load {
        if took >= timeout.length / 16 {
            return FIRST_LOAD;
        }
        let commands = next_window(flight.passed, took, self.context().batch_window.allowed());
        Load { commands, bytes: (4 * flight.passed_bytes).clamp(last.bytes, MAX_FORWARD_BYTES) }
    }

    /// Sends the open commands of a flight again until their round has ended.
    async fn repeat_round(&self, flight: &Flight, round: &mut Round<S::Response, ProposeError>) {
        loop {
            let now = Instant::now();
            round.note_applied(self.applied_index(), now);
            let open = match round.next(now) {
                Step::Send(open) => flight.passed + open.start..flight.passed + open.end,
                Step::Wait(pause) if pause < round.timeout().left(now) => {
                    tokio::time::sleep(pause).await;
                    continue;
                }
                Step::Wait(_) | Step::Done => return,
            };

            let mut attempt = Attempt::new(self);
            let known = self.term_and_leader();
            let timeout = round.timeout();
            let sending = async {
                for run in flight.runs.iter().filter_map(|run| run.within(&open)) {
                    attempt.send(run, flight, timeout).await;
                }
                while let Some(answer) = attempt.next_answer().await {
                    self.take_answer(answer, flight, open.start, &mut attempt);
                }
                Ok(())
            };
            let _ = self.unless_leader_is_replaced(known, sending).await;
            round.record(self.replies(attempt, flight, open.start));
        }
    }

    /// Ends an attempt, and returns its replies from ticket `first` on. The commands that a former leader has not
    /// answered keep their unknown outcome.
    fn replies(
        &self,
        mut attempt: Attempt<S::Response>,
        flight: &Flight,
        first: usize,
    ) -> impl Iterator<Item = Result<S::Response, Failure<ProposeError>>> {
        while let Ok(answer) = attempt.answers.try_recv() {
            self.take_answer(answer, flight, first, &mut attempt);
        }
        let judge = move |error| match error {
            // The commands before it have taken its time, or the leader has changed under them.
            ProposeError::Deadline | ProposeError::Overtaking => Failure::at_node(error, true),
            error => self.judge(error, true),
        };
        attempt.replies.into_iter().map(move |reply| reply.map_err(judge))
    }

    fn take_answer(&self, answer: RunAnswer, flight: &Flight, first: usize, attempt: &mut Attempt<S::Response>) {
        self.count_answer::<S>(&answer, &flight.kinds[answer.first..]);
        attempt.put(answer.first - first, answer.outcomes);
    }
}

impl<S> RaftNode<S> {
    /// Counts the outcomes of commands with these kinds for the metrics. `T` is the node's state machine.
    pub(crate) fn count_answer<T: StateMachine>(&self, answer: &RunAnswer, kinds: &[usize]) {
        let metrics = &self.context().proposal_metrics;
        let kinds = kinds.iter().copied();
        match &answer.outcomes {
            RunOutcomes::Applied(_, responses) => {
                let responses = typed::<T::Response>(&**responses).iter().map(Ok);
                metrics.finish_run_as(&answer.timer, kinds.zip(responses), T::response_kind);
            }
            RunOutcomes::Each(outcomes) => {
                let results = outcomes.iter().map(|outcome| outcome.as_ref().map(|(_, response)| response));
                metrics.finish_run(&answer.timer, kinds.zip(results));
            }
        }
    }
}

impl Flight {
    fn open(&self) -> usize {
        self.kinds.len() - self.passed
    }

    /// The next `count` commands have their responses.
    fn pass(&mut self, count: usize) {
        self.passed += count;
        while let Some(run) = self.runs.pop_front_if(|run| run.first + run.count <= self.passed) {
            self.passed_bytes += run.payload.len();
        }
    }
}

impl<R: 'static> Attempt<R> {
    fn new<S>(node: &RaftNode<S>) -> Self {
        let (sink, answers) = mpsc::unbounded_channel();
        let line = Line::new(node.untyped(), Proposer::new_pipeline(), sink);
        Self { line, answers, missing: 0, replies: Vec::new() }
    }

    async fn send(&mut self, run: CommandRun, flight: &Flight, timeout: Timeout) {
        self.missing += run.count;
        let kind = flight.kinds[run.first];
        self.line.submit_run(run, kind, until(timeout, Instant::now(), true)).await;
    }

    async fn next_answer(&mut self) -> Option<RunAnswer> {
        if self.missing > 0 { self.answers.recv().await } else { None }
    }

    /// Takes the outcomes from the `nth` open command on.
    fn put(&mut self, nth: usize, outcomes: RunOutcomes) {
        let replies = outcomes.into_each();
        let end = nth + replies.len();
        self.missing -= replies.len();
        self.replies.resize_with(self.replies.len().max(end), || Err(UNANSWERED));
        self.replies.splice(nth..end, replies);
    }
}
