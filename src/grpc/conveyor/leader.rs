//! Runs the [planner](super::planner) while this node leads, and proposes its commands.

use std::time::{Duration, Instant};

use crate::error::ProposeError;
use crate::node::{NodeView, Proposal, ProposeOptions, RaftNode, RaftRole};
use crate::router::RouterCommand;
use crate::types::Micros;

use super::planner::Planner;
use super::watched::Watched;

/// Time between searches for lost sidecars.
const TICK: Duration = Duration::from_millis(250);
/// Time until a refused command is tried again.
const RETRY: Duration = Duration::from_millis(100);

/// What the leader does.
#[derive(Clone, Copy, Debug)]
pub(super) struct Options {
    pub(super) assign_partitions: bool,
    /// A sidecar without a heartbeat for so long is lost.
    pub(super) lost_after: Duration,
}

/// Assigns whenever this node leads, until it stops.
pub(super) async fn run(node: RaftNode, options: Options) {
    let mut status = node.watch_status();
    while let Ok(view) = status.wait_for(|view| view.role == RaftRole::Leader).await {
        let is_over = |now: &NodeView| now.role != RaftRole::Leader || now.term != view.term;
        tokio::select! {
            _ = lead(node.clone(), options) => {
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

async fn lead(node: RaftNode, options: Options) -> Option<()> {
    // Everything that earlier leaders decided is applied then.
    node.read(Default::default()).await.ok()?;
    let mut prefixes = vec!["/sidecars/".to_owned(), "/pipelines/".to_owned()];
    if options.assign_partitions {
        prefixes.push("/groups/".to_owned());
    }
    let mut watched = Watched::new(node.clone(), prefixes).ok()?;
    // After the watch, and dropped before it: a caller's watch is never taken for this one.
    let _own = node.own_watch();
    let lost_us = options
        .lost_after
        .as_micros()
        .try_into()
        .unwrap_or(Micros::MAX);
    let mut planner = Planner::new(&*node.state().await, lost_us);
    let mut tick = tokio::time::interval(TICK);
    // The newest entry that was seen, and when.
    let mut seen = (0, Instant::now());
    loop {
        let changed = tokio::select! {
            changed = watched.next() => Some(changed?),
            _ = tick.tick() => None,
        };
        let state = node.state().await;
        if seen.0 != state.index() {
            seen = (state.index(), Instant::now());
        }
        match changed {
            Some(keys) => planner.note(&state, &keys),
            None => planner.check_heartbeats(&state),
        }
        let mut commands = planner.plan(&state);
        // Log time stands still without entries: one more tells whether the next sidecar is lost.
        let idle = state.active_us()..state.active_us() + seen.1.elapsed().as_micros() as Micros;
        if planner.next_loss().is_some_and(|at| idle.contains(&at)) {
            commands.push(RouterCommand::Noop);
        }
        drop(state);
        propose(&node, commands, &mut planner).await;
    }
}

/// Proposes commands in order, and waits for all.
async fn propose(node: &RaftNode, commands: Vec<RouterCommand>, planner: &mut Planner) {
    let mut waiting = Vec::new();
    for command in commands {
        waiting.push((submit(node, &command).await, command));
    }
    for (submitted, command) in waiting {
        match async { submitted?.await }.await {
            Ok(_) => {}
            Err(ProposeError::Invalid(error)) => {
                tracing::warn!(%error, command = command.name(), "an assignment is invalid");
            }
            Err(error) => {
                tracing::debug!(%error, ?command, "not assigned");
                planner.failed(command);
            }
        }
    }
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
