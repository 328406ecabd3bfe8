//! Proposes the commands of an input to the leader, pipelined and in order.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use conveyor_raft::node::Proposal;
use conveyor_raft::router::Outcome;
use conveyor_raft::{Certainty, ProposeError, ProposeOptions, RaftNode, RouterCommand};
use hdrhistogram::Histogram;
use indicatif::ProgressBar;
use tokio::sync::mpsc;

use crate::failure::Failure;
use crate::input::{Item, Place, Problems};
use crate::output::{self, note};

use super::TIMEOUT;
use super::cluster::DevCluster;

/// Commands in flight. More would only add latency.
const WINDOW: usize = 1024;
const RETRY_MS: u64 = 10;
const REDRAW: Duration = Duration::from_millis(100);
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
    position: u64,
    command: RouterCommand,
}

struct Pending {
    command: Command,
    since: Instant,
    proposal: Proposal,
}

type Input = mpsc::Receiver<Item>;

pub(super) struct Feeder<'a> {
    cluster: &'a DevCluster,
    /// The leader and its term. A node that lost and regained leadership counts as another leader: commands that it
    /// refused in between must not be overtaken.
    leader: Option<(&'a RaftNode, u64)>,
    under_way: VecDeque<Pending>,
    /// Read from the input and in no log, in order.
    waiting: VecDeque<Command>,
    /// How many of `waiting`, the first, were refused while others were in flight.
    refused: usize,
    /// Whether the input has ended.
    ended: bool,
    tally: Tally,
    bar: ProgressBar,
    drawn: Instant,
    /// When a command last had an outcome, or the first one was read.
    progress: Instant,
}

impl<'a> Feeder<'a> {
    /// Creates a feed. `size` is the length of the input in bytes, if known. With `list_all` it keeps every invalid
    /// and rejected line.
    pub(super) fn new(cluster: &'a DevCluster, size: Option<u64>, list_all: bool) -> Self {
        let mut tally = Tally::default();
        (tally.invalid.keep_all, tally.rejected.keep_all) = (list_all, list_all);
        Self {
            cluster,
            leader: None,
            under_way: VecDeque::with_capacity(WINDOW),
            waiting: VecDeque::new(),
            refused: 0,
            ended: false,
            tally,
            bar: output::progress_bar(size, "{bar:40} {percent:>3} %  {msg}  {eta} left"),
            drawn: Instant::now(),
            progress: Instant::now(),
        }
    }

    pub(super) async fn run(mut self, mut input: Input) -> Result<Tally, Failure> {
        self.tally.latency_us = Some(Histogram::new_with_max(MAX_LATENCY_US, 3)?);
        let started = Instant::now();
        loop {
            self.fill(&mut input).await?;
            match self.under_way.pop_front() {
                Some(pending) => self.settle(pending).await,
                None if self.ended && self.waiting.is_empty() => break,
                None => {}
            }
            if self.under_way.is_empty() {
                // All earlier commands have outcomes, so the refused ones are next.
                self.refused = 0;
            }
        }
        self.tally.elapsed = started.elapsed();
        self.bar.finish_and_clear();
        Ok(self.tally)
    }

    /// Submits until the window is full, the input pauses or ends, or the leader refuses.
    async fn fill(&mut self, input: &mut Input) -> Result<(), Failure> {
        while self.under_way.len() < WINDOW && self.refused == 0 {
            let Some(command) = self.next_command(input).await else {
                return Ok(());
            };
            let Some(leader) = self.find_leader().await? else {
                self.waiting.push_front(command);
                return Ok(());
            };
            let since = Instant::now();
            match leader.submit(command.command.clone(), ProposeOptions::default()) {
                Ok(proposal) => self.under_way.push_back(Pending {
                    command,
                    since,
                    proposal,
                }),
                Err(ProposeError::Invalid(error)) => {
                    self.bad_line(command.place, &error.to_string());
                }
                Err(error) => {
                    self.waiting.push_front(command);
                    return self.hold(&error).await;
                }
            }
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
            // The check of the client edge, which these commands do not pass.
            let checked = item
                .value
                .and_then(|line| match line.command.validate_names() {
                    Ok(()) => Ok(line),
                    Err(error) => Err(error.to_string()),
                });
            match checked {
                Ok(line) => self.waiting.push_back(Command {
                    place: item.place,
                    position: item.position,
                    command: line.command,
                }),
                Err(why) => self.bad_line(item.place, &why),
            }
        }
    }

    /// The leader. `None`: commands in flight to the previous leader must have outcomes first.
    async fn find_leader(&mut self) -> Result<Option<&'a RaftNode>, Failure> {
        if let Some((leader, term)) = self.leader
            && leader.current_term() == term
        {
            return Ok(Some(leader));
        }
        self.leader = None;
        if !self.under_way.is_empty() {
            return Ok(None);
        }
        let leader = self.cluster.wait_for_leader(TIMEOUT).await?;
        self.leader = Some((leader, leader.current_term()));
        Ok(Some(leader))
    }

    /// Waits after a refused submission.
    async fn hold(&mut self, error: &ProposeError) -> Result<(), Failure> {
        let pause = match error {
            ProposeError::Overloaded { retry_after_ms, .. } => *retry_after_ms,
            _ => {
                self.leader = None;
                RETRY_MS
            }
        };
        if !self.under_way.is_empty() {
            return Ok(());
        }
        if self.progress.elapsed() > TIMEOUT {
            return Err(Failure::new(format!(
                "no command was accepted for {} s: {error}",
                TIMEOUT.as_secs()
            )));
        }
        tokio::time::sleep(Duration::from_millis(pause)).await;
        Ok(())
    }

    async fn settle(&mut self, pending: Pending) {
        let Pending {
            command,
            since,
            proposal,
        } = pending;
        let outcome = proposal.await;
        self.progress = Instant::now();
        match outcome {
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
            Err(error) if error.certainty() == Certainty::Unknown => {
                // It may still be applied, so it is not sent again.
                self.tally.unknown += 1;
                self.leader = None;
            }
            Err(_) => {
                self.leader = None;
                self.waiting.insert(self.refused, command);
                self.refused += 1;
                return;
            }
        }
        self.draw(command.position);
    }

    fn bad_line(&mut self, place: Place, why: &str) {
        if let Some(problem) = self.tally.invalid.add(place, why) {
            self.bar.suspend(|| note!("{problem}"));
        }
    }

    fn draw(&mut self, position: u64) {
        if self.drawn.elapsed() < REDRAW {
            return;
        }
        self.drawn = Instant::now();
        self.bar.set_position(position);
        self.bar
            .set_message(format!("{} commands", output::count(self.tally.commands())));
    }
}
