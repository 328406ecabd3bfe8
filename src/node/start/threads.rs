//! The threads beside the event loop: the applier's and those for snapshots.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::trimming;
use crate::node::apply::applier::{ApplyJob, NewApplier};
use crate::node::apply::snapshotter::{SnapshotEvent, SnapshotJob, Snapshotter};
use crate::node::context::NodeContext;
use crate::node::driver::SnapshotSink;
use crate::node::inbox::Request;
use crate::node::panics::panic_text;
use crate::os::heap;
use crate::snapshot::{Pace, SnapshotFolder};
use crate::wal::Files;

/// Decoding a deep state takes far more stack than writing it, and reading it back must not end the process.
const SNAPSHOT_STACK: usize = 32 << 20;

/// Fails the replica after a panic that nothing else has caught, as in the `drop` of a response or a view. A thread
/// that ended instead would leave a node that looks healthy and cannot be shut down.
fn or_fail<T>(context: &NodeContext, work: impl FnOnce() -> T) -> Option<T> {
    let fail = |panic| {
        let why = format!("the state machine or its snapshot failed: {}", panic_text(&panic));
        context.inbox.request(Request::Fail(why));
    };
    catch_unwind(AssertUnwindSafe(work)).map_err(fail).ok()
}

/// Runs the applier until [`ApplyJob::Stop`], then publishes that the node has stopped.
pub(crate) fn start_applier(
    context: Arc<NodeContext>,
    new_applier: NewApplier,
    jobs: mpsc::Receiver<ApplyJob>,
) -> std::io::Result<()> {
    let name = format!("raft-{}-apply", context.me.node);
    let mut applier = new_applier(Arc::clone(&context));
    // Admission applies from the first command on.
    context.apply_time.add(Default::default());

    std::thread::Builder::new().name(name).spawn(move || {
        let _cluster = context.labels().span().entered();
        for job in jobs {
            if matches!(job, ApplyJob::Stop) {
                break;
            }
            if let Some(Err(reason)) = or_fail(&context, || applier.run(job)) {
                context.inbox.request(Request::Fail(reason.to_string()));
            }
        }

        // The applier may hold parts of the log.
        or_fail(&context, || applier.close());
        // The context holds the last view, which may keep a store open. A caller that drops its handles after a
        // shutdown must be able to open that store again at once.
        let stopped = context.stopped.clone();
        drop(context);
        stopped.send_replace(true);
    })?;
    Ok(())
}

/// The threads that read and write snapshots. They end when the driver, which sends them jobs, is dropped.
pub(crate) struct Snapshotters {
    pub(crate) threads: Vec<JoinHandle<()>>,
    /// Set to cancel a snapshot that is being written.
    pub(crate) stop: Arc<AtomicBool>,
}

/// Starts two threads, so that a peer that waits for a chunk does not wait until a whole state is written.
/// `snapshot_bytes` is the size of the snapshot that the node has started from.
pub(super) fn start_snapshotters<F: Files>(
    folder: &SnapshotFolder<F>,
    snapshot_bytes: u64,
    context: &Arc<NodeContext>,
) -> std::io::Result<(SnapshotSink, Snapshotters)> {
    let stop = Arc::new(AtomicBool::new(false));
    let state_bytes = Arc::new(AtomicU64::new(snapshot_bytes));
    let mut threads = Vec::new();
    let mut start = |what: &str, pace: Box<Pace>, trims: bool| {
        let (jobs, queue) = mpsc::channel();
        let context = Arc::clone(context);
        let state_bytes = Arc::clone(&state_bytes);
        let mut snapshotter = Snapshotter::new(folder.clone(), pace).reading_back(!context.options.skips_read_back);
        if context.machine.on_disk {
            let context = Arc::clone(&context);
            snapshotter = snapshotter.for_store(Box::new(move || context.import_needs_room()));
        }

        let name = format!("raft-{}-{what}", context.me.node);
        let run = move || {
            let _cluster = context.labels().span().entered();
            while let Some(job) = next_job(&queue, trims.then_some(&*state_bytes)) {
                snapshotter.push(job);
                while !snapshotter.is_idle() {
                    if let Some(Some(event)) = or_fail(&context, || snapshotter.step()) {
                        // A store on disk is not on the heap.
                        if let Some(bytes) = new_size(&event).filter(|_| !context.machine.on_disk) {
                            state_bytes.store(bytes, Ordering::Relaxed);
                        }
                        context.inbox.enqueue(|queues| queues.snapshots.push(event));
                    }
                }
            }
        };

        let thread = std::thread::Builder::new().stack_size(SNAPSHOT_STACK);
        threads.push(thread.name(name).spawn(run)?);
        Ok::<_, std::io::Error>(jobs)
    };

    let writing_pace = pace(context.options.snapshots.write_bytes_per_second, &stop);
    let writing = start("snapshot", writing_pace, heap::CAN_TRIM)?;
    let transfer = start("transfer", pace(u64::MAX, &stop), false)?;

    let sink = Box::new(move |job: SnapshotJob| {
        let to = if job.is_transfer() { &transfer } else { &writing };
        drop(to.send(job));
    });
    Ok((sink, Snapshotters { threads, stop }))
}

/// The size of the snapshot that an event reports as written or received.
fn new_size(event: &SnapshotEvent) -> Option<u64> {
    match event {
        SnapshotEvent::Written(Ok(stored)) | SnapshotEvent::Received { stored, .. } => Some(stored.sum.len),
        _ => None,
    }
}

/// Waits for a job, until the driver is gone. The thread that is given `state_bytes` returns freed memory meanwhile.
fn next_job(queue: &mpsc::Receiver<SnapshotJob>, state_bytes: Option<&AtomicU64>) -> Option<SnapshotJob> {
    let Some(state_bytes) = state_bytes else {
        return queue.recv().ok();
    };
    loop {
        trimming::trim_if_due(state_bytes.load(Ordering::Relaxed));
        match queue.recv_timeout(trimming::INTERVAL) {
            Err(RecvTimeoutError::Timeout) => {}
            received => return received.ok(),
        }
    }
}

/// Limits the rate of a writer, so that the log can use the disk, and cancels it on shutdown.
fn pace(bytes_per_second: u64, stop: &Arc<AtomicBool>) -> Box<Pace> {
    let stop = Arc::clone(stop);
    let mut next = Instant::now();
    Box::new(move |bytes| {
        if stop.load(Ordering::Relaxed) {
            return Err(std::io::Error::other("the node stops"));
        }
        let now = Instant::now();
        std::thread::sleep(next.saturating_duration_since(now));
        let nanos = bytes as u64 * 1_000_000_000 / bytes_per_second.max(1);
        next = next.max(now) + Duration::from_nanos(nanos);
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_writer_keeps_its_rate_after_a_pause_and_ends_at_a_stop() {
        let stop = Arc::default();
        let mut pace = pace(1_000_000, &stop);
        std::thread::sleep(Duration::from_millis(30));
        let begun = Instant::now();
        (0..4).for_each(|_| pace(10_000).expect("it goes on"));
        assert!(begun.elapsed() >= Duration::from_millis(30));
        stop.store(true, Ordering::Relaxed);
        pace(1).expect_err("the node stops");
    }
}
