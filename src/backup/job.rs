//! Jobs on backups: limited to a rate, and cancelled with their caller.

use std::io::{self, Read};
use std::panic::RefUnwindSafe;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::concurrency::lock;

/// A cancelled job ends within this time.
const SLICE: Duration = Duration::from_millis(20);

/// The rate that all jobs of a node share, so that disk and network stay free for the log.
struct Gate {
    bytes_per_second: u64,
    next: Mutex<Instant>,
}

/// Bytes after which a job looks at its [`Space`] again.
const CHECK_BYTES: u64 = 1 << 20;

/// The disk space that a job takes.
struct Space {
    /// Tells from the written bytes whether the job may continue.
    allows: Box<dyn Fn(u64) -> bool + Send + Sync + RefUnwindSafe>,
    written: AtomicU64,
    /// Bytes written or read. Reading fills the disk too, if the state is checked in a temporary store.
    passed: AtomicU64,
    refused: AtomicBool,
}

impl Space {
    fn note(&self, written: usize, read: usize) {
        let bytes = (written + read) as u64;
        let written = self.written.fetch_add(written as u64, Ordering::Relaxed) + written as u64;
        let before = self.passed.fetch_add(bytes, Ordering::Relaxed);
        if before % CHECK_BYTES + bytes >= CHECK_BYTES && !(self.allows)(written) {
            self.refused.store(true, Ordering::Relaxed);
        }
    }
}

/// A job on a backup.
#[derive(Clone)]
pub(crate) struct Job {
    gate: Arc<Gate>,
    cancelled: Arc<AtomicBool>,
    space: Option<Arc<Space>>,
}

impl Job {
    /// A job with a rate of its own, bytes a second.
    pub(crate) fn at_rate(bytes_per_second: u64) -> Self {
        Self {
            gate: Arc::new(Gate { bytes_per_second: bytes_per_second.max(1), next: Mutex::new(Instant::now()) }),
            space: None,
            cancelled: Arc::default(),
        }
    }

    /// Another job that shares this one's rate.
    pub(crate) fn another(&self) -> Self {
        Self { gate: Arc::clone(&self.gate), space: None, cancelled: Arc::default() }
    }

    /// This job, which counts the bytes that it writes, and fails with `StorageFull` once `allows` refuses them.
    #[cfg(feature = "grpc")]
    pub(crate) fn within(&self, allows: impl Fn(u64) -> bool + Send + Sync + RefUnwindSafe + 'static) -> Self {
        let space = Space {
            allows: Box::new(allows),
            written: AtomicU64::new(0),
            passed: AtomicU64::new(0),
            refused: AtomicBool::new(false),
        };
        Self { space: Some(Arc::new(space)), ..self.clone() }
    }

    /// The bytes that a job [`within`](Self::within) a limit has tried to write.
    #[cfg(feature = "grpc")]
    pub(crate) fn written(&self) -> u64 {
        self.space.as_ref().map_or(0, |space| space.written.load(Ordering::Relaxed))
    }

    /// Counts `bytes` that were written, without waiting for the rate limit.
    pub(crate) fn note_written(&self, bytes: usize) {
        if let Some(space) = &self.space {
            space.note(bytes, 0);
        }
    }

    /// This job, for steps that take no disk space.
    pub(super) fn without_files(&self) -> Self {
        Self { space: None, ..self.clone() }
    }

    /// Cancels the job when the result is dropped.
    pub(crate) fn cancel_on_drop(&self) -> CancelOnDrop {
        CancelOnDrop(Arc::clone(&self.cancelled))
    }

    /// Checks that the job was not cancelled, by its caller or for lack of disk space.
    ///
    /// # Errors
    /// If it was.
    pub(crate) fn go_on(&self) -> io::Result<()> {
        if self.cancelled.load(Ordering::Relaxed) {
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the operation was cancelled"));
        }
        match &self.space {
            Some(space) if space.refused.load(Ordering::Relaxed) => Err(io::ErrorKind::StorageFull.into()),
            _ => Ok(()),
        }
    }

    /// `input`, which fails once the job is cancelled. Its rate is not limited: only writing and sending is.
    pub(super) fn watched<R>(&self, input: R) -> Watched<'_, R> {
        Watched { input, job: self }
    }

    /// Waits until the rate allows this many more bytes.
    ///
    /// # Errors
    /// If the job was cancelled.
    pub(crate) fn step(&self, bytes: usize) -> io::Result<()> {
        self.note_written(bytes);

        let until = {
            let mut next = lock(&self.gate.next);
            let begins = (*next).max(Instant::now());
            let nanos = u128::from(bytes as u64) * 1_000_000_000;
            let nanos = nanos / u128::from(self.gate.bytes_per_second);
            *next = begins + Duration::from_nanos(nanos.min(u128::from(u64::MAX)) as u64);
            begins
        };

        loop {
            self.go_on()?;
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(());
            }
            std::thread::sleep(left.min(SLICE));
        }
    }
}

/// A reader that belongs to a job. [`Job::watched`] creates it.
pub(super) struct Watched<'a, R> {
    input: R,
    job: &'a Job,
}

impl<R: Read> Read for Watched<'_, R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        self.job.go_on()?;
        let got = self.input.read(out)?;
        if let Some(space) = &self.job.space {
            space.note(0, got);
        }
        Ok(got)
    }
}

/// Cancels a job when it is dropped. [`Job::cancel_on_drop`] creates it.
#[derive(Debug)]
pub(crate) struct CancelOnDrop(Arc<AtomicBool>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_jobs_together_are_held_to_the_rate() {
        let one = Job::at_rate(1_000_000);
        let two = one.another();
        let began = Instant::now();
        for _ in 0..5 {
            one.step(20_000).expect("goes on");
            two.step(20_000).expect("goes on");
        }
        // The last of ten has to wait for nine.
        assert!(began.elapsed() >= Duration::from_millis(175));
    }

    #[test]
    fn a_cancelled_job_ends_however_long_it_would_have_to_wait() {
        let job = Job::at_rate(1);
        job.step(3600).expect("the first goes at once");
        drop(job.cancel_on_drop());
        let began = Instant::now();
        let ended = job.step(1).expect_err("cancelled");
        assert_eq!(ended.kind(), io::ErrorKind::ConnectionAborted);
        assert!(began.elapsed() < Duration::from_secs(5));
        // Another one shares the rate and not the end.
        assert!(!job.another().cancelled.load(Ordering::Relaxed));
    }
}
