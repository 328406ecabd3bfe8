//! Proposes the commands of an input to the leader, pipelined and in order.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use indicatif::ProgressBar;
use tokio::sync::mpsc;

use super::TIMEOUT;
use super::cluster::DevCluster;
use crate::commands::input::{Item, Place, Problems};
use crate::commands::output::note;
use crate::error::{Certainty, ProposeError};
use crate::node::{Outcomes, Pipeline, PipelineTicket, ProposeOptions, RaftNode};
use crate::router::{Outcome, RouterCommand, RouterResponse};
use crate::server::failure::Failure;

/// Commands in flight. More would only add latency.
const WINDOW: usize = 1024;
const RETRY_MS: u64 = 10;
/// Latencies are recorded in microseconds with three digits, up to a minute.
const MAX_LATENCY_US: u64 = 60_000_000;

/// Counts of outcomes.
#[derive(Default)]
pub(super) struct Tally {
    pub(super) applied: u64,
    pub(super) unchanged: u64,
    pub(super) rejected: Problems,
    pub(super) unknown: u64,
    pub(super) invalid: Problems,
    pub(super) last_index: u64,
    /// Time from the first proposal to the last outcome.
    pub(super) elapsed: Duration,
    pub(super) latency_us: Option<Histogram<u64>>,
}

impl Tally {
    pub(super) fn commands(&self) -> u64 {
        self.applied + self.unchanged + self.rejected.count + self.unknown
    }
}

/// A command from the input.
struct Command {
    place: Place,
    command: RouterCommand,
}

type Answer = Result<RouterResponse, ProposeError>;

struct Pending {
    command: Command,
    since: Instant,
    /// A refusal may arrive before the answers to earlier commands.
    answer: Option<Answer>,
}

/// The way into one leader's log. After a command that the leader refuses, for example because it is too slow, the
/// pipeline lets no later one in.
struct Route<'a> {
    leader: &'a RaftNode,
    /// A node that lost and regained leadership counts as another leader.
    term: u64,
    pipeline: Pipeline,
    outcomes: Outcomes,
}

type Input = mpsc::Receiver<Item<crate::router::json::Line>>;

pub(super) struct Feeder<'a> {
    cluster: &'a DevCluster,
    route: Option<Route<'a>>,
    /// The first error on this route. Nothing more is submitted until all commands in flight have outcomes.
    broken: Option<ProposeError>,
    under_way: VecDeque<Pending>,
    /// The ticket of the first of `under_way`.
    first_ticket: u64,
    /// Read from the input and in no log, in order.
    waiting: VecDeque<Command>,
    /// How many of `waiting`, the first, were refused while others were in flight.
    refused: usize,
    /// Whether the input has ended.
    ended: bool,
    tally: Tally,
    bar: ProgressBar,
    /// When a command last entered the log, or the first one was read.
    progress: Instant,
}

impl<'a> Feeder<'a> {
    /// With `list_all` it keeps every invalid and rejected line.
    pub(super) fn new(cluster: &'a DevCluster, bar: ProgressBar, list_all: bool) -> Self {
        let mut tally = Tally::default();
        tally.invalid.keep_all = list_all;
        tally.rejected.keep_all = list_all;
        Self {
            cluster,
            route: None,
            broken: None,
            first_ticket: 0,
            under_way: VecDeque::with_capacity(WINDOW),
            waiting: VecDeque::new(),
            refused: 0,
            ended: false,
            tally,
            bar,
            progress: Instant::now(),
        }
    }

    pub(super) async fn run(mut self, mut input: Input) -> Result<Tally, Failure> {
        self.tally.latency_us = Some(Histogram::new_with_max(MAX_LATENCY_US, 3)?);
        let started = Instant::now();

        loop {
            self.fill(&mut input).await?;
            if !self.under_way.is_empty() {
                self.receive().await;
            } else if self.ended && self.waiting.is_empty() {
                break;
            }

            if self.under_way.is_empty()
                && let Some(error) = self.broken.take()
            {
                // All earlier commands have outcomes, so the refused ones are next.
                self.route = None;
                self.refused = 0;
                self.pause(&error).await?;
            }
        }

        self.tally.elapsed = started.elapsed();
        self.bar.finish_and_clear();
        Ok(self.tally)
    }

    /// Submits until the window is full, the input pauses or ends, or the leader refuses.
    async fn fill(&mut self, input: &mut Input) -> Result<(), Failure> {
        while self.under_way.len() < WINDOW && self.broken.is_none() {
            let Some(command) = self.next_command(input).await else {
                return Ok(());
            };
            let at =
                PipelineTicket { ticket: self.first_ticket + self.under_way.len() as u64, ..PipelineTicket::default() };
            let Some(pipeline) = self.find_leader().await? else {
                self.waiting.push_front(command);
                return Ok(());
            };
            let since = Instant::now();
            pipeline.submit(at, &command.command, ProposeOptions::default());
            self.under_way.push_back(Pending { command, since, answer: None });
        }
        Ok(())
    }

    /// The next command. `None`: the input has ended, or pauses while commands are in flight.
    async fn next_command(&mut self, input: &mut Input) -> Option<Command> {
        loop {
            if let Some(command) = self.waiting.pop_front() {
                return Some(command);
            }

            let item = match input.try_recv() {
                Ok(item) => Some(item),
                Err(_) if !self.under_way.is_empty() => None,
                Err(_) => {
                    let item = input.recv().await;
                    self.progress = Instant::now();
                    self.ended = item.is_none();
                    item
                }
            }?;

            // The first check is that of the client edge, which these commands do not pass. The node repeats the
            // second, but its refusal would break the pipeline.
            let checked = item.value.and_then(|line| {
                let valid = line.command.validate_names().and_then(|()| line.command.validate());
                valid.map(|()| line).map_err(|error| error.to_string())
            });
            match checked {
                Ok(line) => self.waiting.push_back(Command { place: item.place, command: line.command }),
                Err(why) => self.bad_line(item.place, &why),
            }
        }
    }

    /// The pipeline into the leader. `None`: commands in flight to the previous leader must have outcomes first.
    async fn find_leader(&mut self) -> Result<Option<&Pipeline>, Failure> {
        let is_current = |route: &Route<'_>| route.leader.current_term() == route.term;
        if !self.route.as_ref().is_some_and(is_current) {
            if !self.under_way.is_empty() {
                return Ok(None);
            }
            let leader = self.cluster.wait_for_leader(TIMEOUT).await?;
            let (pipeline, outcomes) = leader.pipeline();
            self.route = Some(Route { leader, term: leader.current_term(), pipeline, outcomes });
        }
        Ok(self.route.as_ref().map(|route| &route.pipeline))
    }

    /// Waits before the commands that were refused are submitted again.
    async fn pause(&self, error: &ProposeError) -> Result<(), Failure> {
        if self.progress.elapsed() > TIMEOUT {
            return Err(Failure::new(format!("no command was accepted for {} s: {error}", TIMEOUT.as_secs())));
        }
        let pause = match error {
            ProposeError::Overloaded { retry_after_ms, .. } => *retry_after_ms,
            ProposeError::Invalid(_) => return Ok(()),
            _ => RETRY_MS,
        };
        tokio::time::sleep(Duration::from_millis(pause)).await;
        Ok(())
    }

    /// Waits for answers, and counts them in the order of the input.
    async fn receive(&mut self) {
        let route = self.route.as_mut().expect("commands in flight have a route");
        let mut answers = Vec::new();
        route.outcomes.receive(&mut answers, WINDOW).await;
        for (ticket, answer) in answers {
            self.under_way[(ticket - self.first_ticket) as usize].answer = Some(answer);
        }
        while let Some(answer) = self.under_way.front_mut().and_then(|pending| pending.answer.take())
            && let Some(Pending { command, since, .. }) = self.under_way.pop_front()
        {
            self.first_ticket += 1;
            self.settle(command, since, answer);
        }
    }

    fn settle(&mut self, command: Command, since: Instant, answer: Answer) {
        if let Err(error) = &answer {
            self.broken.get_or_insert_with(|| error.clone());
        }

        match answer {
            Ok(response) => {
                self.tally.last_index = self.tally.last_index.max(response.index);
                match response.outcome {
                    Outcome::Applied(_) => self.tally.applied += 1,
                    Outcome::Unchanged(_) => self.tally.unchanged += 1,
                    Outcome::Rejected(why) => {
                        let why = format!("{}: {why}", why.reason());
                        self.tally.rejected.add(command.place, why);
                    }
                }
                if let Some(latency) = &mut self.tally.latency_us {
                    latency.saturating_record(since.elapsed().as_micros() as u64);
                }
            }
            Err(ProposeError::Invalid(error)) => self.bad_line(command.place, &error.to_string()),
            // The command may still be applied, so it is not sent again.
            Err(error) if error.certainty() == Certainty::Unknown => self.tally.unknown += 1,
            Err(_) => {
                self.waiting.insert(self.refused, command);
                self.refused += 1;
                return;
            }
        }

        self.progress = Instant::now();
    }

    fn bad_line(&mut self, place: Place, why: &str) {
        if let Some(problem) = self.tally.invalid.add(place, why) {
            self.bar.suspend(|| note!("{problem}"));
        }
    }
}
