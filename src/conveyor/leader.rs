//! Runs the [scheduler](super::scheduler) while this node leads, and proposes its commands.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::error::ProposeError;
use crate::node::{NodeView, Proposal, ProposeOptions, RaftNode, RaftRole};
use crate::router::{OrderedMap, Outcome, RouterCommand, RouterState};
use crate::types::Micros;

use super::report::Report;
use super::scheduler::{Plan, Scheduler, TICK};
use super::watched::Watched;

/// Time until a refused command is tried again.
const RETRY: Duration = Duration::from_millis(100);
/// The number of tables that the scheduler's commands in flight may derive. The commands of clients wait behind them.
const TABLES_IN_FLIGHT: usize = 256;
/// The scheduler lets the other tasks of its thread run after considering pipelines for this long.
const TIME_SLICE: Duration = Duration::from_millis(2);
/// What placement and the calls of services wait for in a cluster at feature level 1.
pub(super) const LEVEL_2: &str =
    "feature level 2, which the cluster reaches once all members are upgraded and connected";

/// What the leader does.
#[derive(Clone, Copy, Debug)]
pub(super) struct Options {
    pub(super) assign_partitions: bool,
    /// A sidecar without a heartbeat for this long is lost.
    pub(super) lost_after: Duration,
}

impl Options {
    pub(super) fn lost_us(self) -> Micros {
        self.lost_after.as_micros().try_into().unwrap_or(Micros::MAX)
    }
}

/// Assigns whenever this node leads, until it stops.
pub(super) async fn run(node: RaftNode, options: Options) {
    // The series exist on every node, so that an alert sees 0 where another node leads.
    drop(Report::new(node.labels()));
    let mut status = node.watch_status();
    while let Ok(view) = status.wait_for(|view| view.role == RaftRole::Leader).await {
        let is_over = |now: &NodeView| now.role != RaftRole::Leader || now.term != view.term;
        tokio::select! {
            _ = lead(&node, options) => {
                // The last status of a node that stopped as the leader remains.
                if node.status().stopping {
                    return;
                }
                tokio::time::sleep(RETRY).await;
            }
            _ = status.wait_for(is_over) => {}
        }
    }
}

async fn lead(node: &RaftNode, options: Options) -> Option<()> {
    // Everything that earlier leaders decided is applied then.
    node.read(Default::default()).await.ok()?;
    if node.committed_level() < 2 {
        await_level2(node).await?;
    }

    let mut input = Input::new(node, &["/sidecars/", "/services/", "/pipelines/", "/groups/"])?;
    let mut scheduler = Scheduler::new(&*node.state().await, options.lost_us(), options.assign_partitions);
    let mut report = Report::new(node.labels());

    loop {
        let (state, changed) = input.next().await?;
        match changed {
            Some(keys) => scheduler.note(&state, &keys),
            None => {
                scheduler.tick(&state);
                report.lost_sidecars(scheduler.lost());
            }
        }

        let mut plan = Plan::default();
        let mut since = Instant::now();
        while scheduler.consider(&state, &mut plan) {
            if since.elapsed() >= TIME_SLICE {
                tokio::task::yield_now().await;
                since = Instant::now();
            }
        }

        let mut plan = scheduler.plan(&state, plan);
        plan.commands.extend(input.noop(&state, scheduler.next_loss()));
        let batches = batches(&state, std::mem::take(&mut plan.commands));
        drop(state);
        let mut failed = Vec::new();
        for batch in batches {
            failed.extend(propose(node, batch).await);
        }

        if !failed.is_empty() || !plan.pipelines.is_empty() {
            let state = node.state().await;
            failed.into_iter().for_each(|command| scheduler.failed(&state, command));
            report.update(&state, &plan, options.lost_us());
        }
    }
}

/// Returns once feature level 2 is committed. Until then a member could not apply the scheduler's commands.
async fn await_level2(node: &RaftNode) -> Option<()> {
    // A cluster whose members are all upgraded rises just after the election.
    let mut warn_at = Instant::now() + Duration::from_secs(1);
    while node.committed_level() < 2 {
        if node.status().stopping {
            return None;
        }
        if Instant::now() >= warn_at {
            tracing::warn!(
                node = node.id(),
                "new placement, heartbeats of services and calls of groups wait for {LEVEL_2}"
            );
            warn_at = Instant::now() + Duration::from_secs(60);
        }
        tokio::time::sleep(RETRY).await;
    }
    Some(())
}

/// The changes and ticks that the leader acts on.
struct Input<'a> {
    node: &'a RaftNode,
    /// Made after the watch, and dropped before it: a caller's watch is never taken for this one.
    _own: Arc<()>,
    watched: Watched,
    tick: tokio::time::Interval,
    /// The newest entry that was seen, and when.
    seen: (u64, Instant),
}

impl<'a> Input<'a> {
    fn new(node: &'a RaftNode, prefixes: &[&str]) -> Option<Self> {
        let prefixes = prefixes.iter().map(|prefix| (*prefix).to_owned()).collect();
        let watched = Watched::new(node.clone(), prefixes).ok()?;
        let mut tick = tokio::time::interval(TICK);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        Some(Self { node, _own: node.own_watch(), watched, tick, seen: (0, Instant::now()) })
    }

    /// The state, with the keys that have changed, or without at a tick. `None` once the node has stopped.
    async fn next(&mut self) -> Option<(Arc<RouterState>, Option<Vec<String>>)> {
        let changed = tokio::select! {
            changed = self.watched.next() => Some(changed?),
            _ = self.tick.tick() => None,
        };
        let state = self.node.state().await;
        if self.seen.0 != state.index() {
            self.seen = (state.index(), Instant::now());
        }
        Some((state, changed))
    }

    /// Log time stands still without entries: one more tells whether the next sidecar is overdue or lost.
    fn noop(&self, state: &RouterState, next_loss: Option<Micros>) -> Option<RouterCommand> {
        let idle = state.active_us()..state.active_us() + self.seen.1.elapsed().as_micros() as Micros;
        next_loss.filter(|at| idle.contains(at)).map(|_| RouterCommand::Noop)
    }
}

/// Cuts commands into batches that are quick to apply. A placement is small, but derives a table for each of its
/// sidecars.
pub(super) fn batches(state: &RouterState, commands: Vec<RouterCommand>) -> Vec<Vec<RouterCommand>> {
    let mut batches = Vec::<Vec<_>>::new();
    let mut room = 0;
    let mut joining = HashMap::<String, usize>::new();
    for command in commands {
        let tables = match &command {
            RouterCommand::PlacePipeline { placement, .. } => {
                let members = placement.sources.iter().map(|source| {
                    let present = state.coordination.pools.get(&source.pool_id).map_or(0, OrderedMap::len);
                    present + joining.get(source.pool_id.as_str()).unwrap_or(&0)
                });
                placement.runners.len() + members.sum::<usize>()
            }
            RouterCommand::UpdatePool { pool_id, joined, left } => {
                *joining.entry(pool_id.clone()).or_default() += joined.len();
                (joined.len() + left.len()) * state.coordination.indexes.pool_users.of(pool_id).count()
            }
            _ => 0,
        };

        match batches.last_mut().filter(|_| tables <= room) {
            Some(batch) => batch.push(command),
            None => {
                batches.push(vec![command]);
                room = TABLES_IN_FLIGHT;
            }
        }
        room = room.saturating_sub(tables);
    }
    batches
}

/// Proposes commands in order, and waits for all. Returns those that are worth another attempt.
async fn propose(node: &RaftNode, commands: Vec<RouterCommand>) -> Vec<RouterCommand> {
    let mut waiting = Vec::new();
    let mut failed = Vec::new();
    for command in commands {
        waiting.push((submit(node, &command).await, command));
    }

    for (submitted, command) in waiting {
        let why = match async { submitted?.await }.await.map(|response| response.outcome) {
            Ok(Outcome::Rejected(rejection)) => rejection.to_string(),
            Ok(_) => continue,
            Err(ProposeError::Invalid(error)) => {
                tracing::warn!(%error, command = command.name(), "an assignment is invalid");
                continue;
            }
            Err(error) => error.to_string(),
        };
        tracing::debug!(why, ?command, "not assigned");
        failed.push(command);
    }
    failed
}

/// Submits a command, and waits while the queue is full.
async fn submit(node: &RaftNode, command: &RouterCommand) -> Result<Proposal, ProposeError> {
    loop {
        match node.submit(command.clone(), ProposeOptions::default()) {
            Err(ProposeError::Overloaded { .. }) => tokio::time::sleep(RETRY).await,
            submitted => return submitted,
        }
    }
}
