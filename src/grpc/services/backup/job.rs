//! The work of a call, on a blocking thread.

use std::time::{Duration, Instant};

use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout_at;
use tonic::{Code, Status};

use crate::backup::{BackupError, Job};

use super::errors::{ErrorBuilder, Reason, explain, internal};

/// Runs `work` on a blocking thread.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, BackupError> + Send + 'static,
) -> Result<T, Status> {
    let span = tracing::Span::current();
    let done = tokio::task::spawn_blocking(move || span.in_scope(work)).await;
    done.map_err(|panic| internal(&panic))?.map_err(|error| explain(&error))
}

/// A job with its permit and the deadline of its caller.
pub(super) struct JobCall {
    /// Released when the work has ended, which may be after its caller has gone.
    pub(super) permit: OwnedSemaphorePermit,
    pub(super) job: Job,
    pub(super) until: Option<Instant>,
}

impl JobCall {
    /// Runs `work` on a blocking thread. It is cancelled at the deadline, or when this future is dropped; the
    /// result is returned once the work has ended.
    pub(super) async fn run<T: Send + 'static>(
        self,
        work: impl FnOnce(&Job) -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        let Self { permit, job, until } = self;
        let waits = job.cancel_on_drop();
        let span = tracing::Span::current();
        let mut work = tokio::task::spawn_blocking(move || {
            let done = span.in_scope(|| work(&job));
            drop(permit);
            done
        });

        let in_time = match until {
            Some(until) => timeout_at(until.into(), &mut work).await.ok(),
            None => Some((&mut work).await),
        };
        if let Some(done) = in_time {
            return done.map_err(|panic| internal(&panic))?;
        }

        drop(waits);
        match work.await.map_err(|panic| internal(&panic))? {
            Err(cancelled) if cancelled.code() == Code::Cancelled => Err(too_late()),
            // The work may still have finished after the deadline.
            done => done,
        }
    }
}

fn too_late() -> Status {
    let failed = ErrorBuilder::new(Code::DeadlineExceeded, Reason::Late).for_now();
    failed.status("the deadline passed before the backup was done, and nothing is left of it; use a longer timeout")
}

/// The client neither read nor sent anything for this time.
pub(super) fn silent(idle_timeout: Duration, what: &str) -> Status {
    let failed = ErrorBuilder::new(Code::DeadlineExceeded, Reason::Silent).for_now();
    failed.status(format!("{what} for {} s; resume at the last offset", idle_timeout.as_secs_f32()))
}
