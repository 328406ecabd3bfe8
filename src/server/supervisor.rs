//! The task that owns a node, its edge and the host's tasks: it reloads, restarts and closes them.

use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};

use super::certificates::Certificates;
use super::config::Config;
use super::failure::Failure;
use super::host::Host;
use super::reload::Seen;
use super::start::{CLOSE_TIMEOUT, release, start};
use super::tasks::{Tasks, log_late_failure};
use super::{metrics, reload};
use crate::grpc::Edge;
use crate::node::handle::store::ReleaseStore;
use crate::node::start::lines::log_start;
use crate::node::{AnyNode, NodeStatus};

/// How often the status of the node is checked for a failure.
const STATUS_INTERVAL: Duration = Duration::from_millis(200);
/// How often a leaving leader checks whether any peer is left.
const PEERS_INTERVAL: Duration = Duration::from_millis(20);
const CLOSE_TIMED_OUT: &str = "the node did not close within 5 s, since its disk or its state machine hangs; \
                               acknowledged commands are in the log";

/// What the handle sees.
pub(super) enum Phase {
    /// The log is being opened and applied, which may take long.
    Starting,
    /// The node is open, but is about to serve or to close.
    Changing,
    Running(AnyNode),
    Ended(Result<Closed, Failure>),
}

/// What is left of a server that has not failed.
#[derive(Clone, Default)]
pub(super) struct Closed {
    /// A node that the host has shut down keeps its store for readers, until the handle stops the server.
    pub(super) store: Option<ReleaseStore>,
    /// Tasks were cancelled while the server was ending.
    pub(super) cancelled: Option<Failure>,
}

/// Why the node is closed.
enum End {
    Stopped,
    TaskFailed(Failure),
    /// The host has shut the node itself down.
    ShutDown,
    /// A backup was restored: the node restarts as the first member of a new cluster.
    Restored,
    /// The cluster skips the entry at which the state machine had stopped: the node restarts without it.
    Skipped,
}

impl End {
    fn starts_again(&self) -> bool {
        matches!(self, Self::Restored | Self::Skipped)
    }
}

pub(super) struct Supervisor {
    pub(super) host: Arc<Host>,
    pub(super) config: Config,
    pub(super) certificates: Certificates,
    /// Whether the next node may start with a stopped replay.
    pub(super) stays_up: bool,
    pub(super) phase: watch::Sender<Phase>,
    /// Changes when the handle stops the server, and closes when it is dropped.
    pub(super) stop: watch::Receiver<()>,
    pub(super) reloads: mpsc::Receiver<reload::Request>,
}

impl Supervisor {
    /// Runs one node after the other, until the server is stopped or fails.
    pub(super) async fn run(mut self) -> Result<Closed, Failure> {
        let listener = metrics::listen(&self.config).await?;
        let mut closed = Closed::default();
        loop {
            self.phase.send_replace(Phase::Starting);
            // Read before use: a change in between is then noticed by the reload.
            let seen = Seen::now(&self.certificates);
            let opened = || drop(self.phase.send_replace(Phase::Changing));
            // A stop waits for the start, whose thread would otherwise keep the directory locked.
            let (node, edge) = start(&self.host, &self.config, self.stays_up, opened).await?;
            // The flag is for one start.
            self.config.wal.distrust_page_cache = false;
            // An operator who has skipped one entry may have to skip another.
            self.stays_up = true;
            self.phase.send_replace(Phase::Running(node.clone()));

            let (end, cancelled) = self.serve(&node, edge, seen, listener.as_ref()).await?;
            // A stop may also be requested while the tasks of a replaced node end.
            if !end.starts_again() || self.stop.has_changed().unwrap_or(true) {
                closed.cancelled = closed.cancelled.or(cancelled);
            }

            match end {
                End::Stopped => return Ok(closed),
                End::TaskFailed(failure) => return Err(failure),
                End::ShutDown => {
                    let store = node.store_release(true);
                    return Ok(Closed { store, ..closed });
                }
                End::Restored => {}
                End::Skipped => {
                    tracing::info!("restarting without the entry that the cluster skips")
                }
            }
            log_start(node.id(), self.host.version.as_deref(), &self.config.node.data_dir);
        }
    }

    /// Returns when the node is closed, with the reason and whether tasks were cancelled. Probes are
    /// answered until then.
    async fn serve(
        &mut self,
        node: &AnyNode,
        edge: Edge,
        seen: Seen,
        listener: Option<&TcpListener>,
    ) -> Result<(End, Option<Failure>), Failure> {
        let probes = metrics::serve(listener, Arc::clone(&self.host), node.clone(), edge.probe());
        let mut tasks = Tasks::default();
        for task in &self.host.tasks {
            tasks.spawn(task(node.clone(), tasks.signal()));
        }

        let life = async {
            let ended = tokio::select! {
                biased;
                _ = self.stop.changed() => Ok(End::Stopped),
                ended = ended(node) => ended,
                _ = edge.restored() => Ok(End::Restored),
                failure = tasks.failed() => end_after_task(node.status(), failure),
                never = reload::run(&self.certificates, seen, &mut self.reloads, node, &edge) => match never {},
            };

            match ended {
                Ok(End::Stopped | End::TaskFailed(_) | End::ShutDown) => leave(node).await,
                _ => drop(self.phase.send_replace(Phase::Changing)),
            }
            // Calls may hand work to the tasks until they end, and both need the node.
            edge.shutdown().await;
            let cancelled = tasks.finish(self.host.task_stop_timeout).await.err();

            let closed = tokio::time::timeout(CLOSE_TIMEOUT, node.shutdown()).await;
            if closed.is_ok() && !matches!(ended, Ok(End::ShutDown)) {
                // A reader of a replaced node must not take the store before the next node does.
                let stays_readable = !ended.as_ref().is_ok_and(End::starts_again);
                release(node.store_release(stays_readable)).await;
            }

            let ended = ended?;
            closed.map_err(|_| Failure::new(CLOSE_TIMED_OUT))?;
            Ok((ended, cancelled))
        };

        tokio::select! {
            ended = life => ended,
            never = probes => match never {},
        }
    }
}

/// Transfers leadership, so that clients find a leader when this node is gone.
async fn leave(node: &AnyNode) {
    // If all nodes stop together, the successor ends before it is elected.
    let alone = async {
        while !node.transport_stats().is_empty() {
            tokio::time::sleep(PEERS_INTERVAL).await;
        }
    };
    let left = tokio::select! {
        biased;
        left = node.leave() => left,
        () = alone => return tracing::info!("no peer is connected to take over leadership"),
    };

    match left {
        Ok(Some(to)) => tracing::info!(to, "another leads"),
        Ok(None) => {}
        Err(error) => tracing::info!(%error, "no other node took over leadership"),
    }
}

/// Waits until the node ends by itself.
async fn ended(node: &AnyNode) -> Result<End, Failure> {
    loop {
        if let Some(ended) = end_of(node.status()) {
            return ended;
        }
        tokio::time::sleep(STATUS_INTERVAL).await;
    }
}

/// Why a node has ended by itself, if it has. A stopped state machine does not end it: the log continues, and the
/// cluster may need this node's vote to skip the entry.
fn end_of(status: NodeStatus) -> Option<Result<End, Failure>> {
    if status.to_restart {
        return Some(Ok(End::Skipped));
    }
    if let (Some(why), None) = (status.failure, status.stopped_at) {
        return Some(Err(Failure::new(format!("the replica has failed: {why}"))));
    }
    status.stopping.then_some(Ok(End::ShutDown))
}

/// A task may notice the end of its node before the server does, and its failure is then only the effect.
fn end_after_task(status: NodeStatus, failure: Failure) -> Result<End, Failure> {
    let Some(ended) = end_of(status) else {
        return Ok(End::TaskFailed(failure));
    };
    log_late_failure(&failure);
    ended
}
