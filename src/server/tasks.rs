//! The tasks of a host, which live and end with a node.

use std::error::Error;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio::task::{JoinError, JoinSet};
use tokio::time::timeout;
use tracing::Instrument;

use super::failure::Failure;

/// How long tasks may take once they are told to stop, unless the host sets another time.
pub(super) const DEFAULT_STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a cancelled task may take to release what it holds. One that blocks its thread never does.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(1);

/// The error of a [task](super::ServerBuilder::task). `?` converts any error to it.
pub type TaskError = Box<dyn Error + Send + Sync>;

pub(super) type TaskFuture = BoxFuture<'static, Result<(), TaskError>>;

/// Tells a [task](super::ServerBuilder::task) that its node is about to close, because the server stops or replaces it.
/// Clones get the same signal.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct StopSignal(watch::Receiver<bool>);

impl StopSignal {
    /// Waits until the task is told to stop. The future borrows nothing, so it can be given to an HTTP server's
    /// graceful shutdown.
    ///
    /// ```no_run
    /// # async fn example(stop: conveyor_raft::server::StopSignal, flush: impl AsyncFn()) {
    /// stop.requested().await;
    /// flush().await;
    /// # }
    /// ```
    pub fn requested(&self) -> impl Future<Output = ()> + Send + Sync + use<> {
        let mut told = self.0.clone();
        // An error means that the server is gone.
        async move { drop(told.wait_for(|told| *told).await) }
    }

    /// Runs `work` until the task is told to stop. Returns `None` then, also if `work` is ready.
    ///
    /// It drops `work` at the stop, so it is cancel safe only if `work` is.
    ///
    /// ```no_run
    /// # async fn example(stop: conveyor_raft::server::StopSignal, listener: tokio::net::TcpListener) {
    /// while let Some(Ok((_, from))) = stop.until_requested(listener.accept()).await {
    ///     println!("a connection from {from}");
    /// }
    /// # }
    /// ```
    pub async fn until_requested<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.requested() => None,
            done = work => Some(done),
        }
    }
}

/// The running tasks of one node. Dropping this cancels them.
#[derive(Default)]
pub(super) struct Tasks {
    running: JoinSet<Result<(), TaskError>>,
    told: watch::Sender<bool>,
}

impl Tasks {
    pub(super) fn signal(&self) -> StopSignal {
        StopSignal(self.told.subscribe())
    }

    pub(super) fn spawn(&mut self, task: TaskFuture) {
        self.running.spawn(task.in_current_span());
    }

    /// Waits until a task returns an error or panics.
    pub(super) async fn failed(&mut self) -> Failure {
        while let Some(ended) = self.running.join_next().await {
            if let Some(failure) = failure_of(ended) {
                return failure;
            }
        }
        std::future::pending().await
    }

    /// Tells the tasks to stop, and waits until they have ended or were cancelled. The error reports the latter.
    pub(super) async fn finish(mut self, within: Duration) -> Result<(), Failure> {
        self.told.send_replace(true);
        let finished = async {
            while let Some(ended) = self.running.join_next().await {
                failure_of(ended).inspect(log_late_failure);
            }
        };
        if timeout(within, finished).await.is_ok() {
            return Ok(());
        }

        let tasks = self.running.len();
        tracing::error!(tasks, "tasks of the host are cancelled, since they did not end within {within:?}");
        // The tasks of the next node may need their ports.
        let _ = timeout(CANCEL_TIMEOUT, self.running.shutdown()).await;
        Err(Failure::new(format!(
            "{tasks} of the host's tasks did not end within {within:?}, and the work that was cancelled may be lost; \
             `ServerBuilder::task_stop_timeout` sets that time"
        )))
    }
}

/// Reports the failure of a task whose node closes anyway.
pub(super) fn log_late_failure(failure: &Failure) {
    tracing::error!("{failure}");
}

fn failure_of(ended: Result<Result<(), TaskError>, JoinError>) -> Option<Failure> {
    let why = match ended {
        Ok(result) => Failure::from(&*result.err()?),
        Err(panic) => Failure::from(panic),
    };
    Some(Failure::new(format!("a task of the host failed: {why}")))
}
