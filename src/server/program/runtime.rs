//! The runtime of a command, on a machine that may allow fewer threads than it has cores.

use std::io::ErrorKind;
use std::num::NonZero;
use std::sync::RwLock;
use std::thread;

use tokio::runtime::{Builder, Handle, Runtime};

use crate::server::failure::Failure;

/// The workers take one in this many of the threads that can be started. The node needs threads of its own, and so do
/// blocking work, the host, and a health check in the same container.
const SHARE: usize = 3;
const NO_THREADS: &str = "cannot start the runtime, because no more threads can be started: raise the limit of \
                          processes (the container's pids, `TasksMax` or `ulimit -u`) or of memory";

/// The number of workers that Tokio starts by default.
pub(super) fn full_size() -> usize {
    let set = std::env::var("TOKIO_WORKER_THREADS").ok().and_then(|text| text.parse().ok());
    set.or_else(|| thread::available_parallelism().ok()).map_or(1, NonZero::get)
}

/// Starts a runtime with `wanted` workers, or with fewer if threads are scarce.
pub(super) fn start(wanted: usize) -> Result<Runtime, Failure> {
    let workers = free_threads(wanted.saturating_mul(SHARE)) / SHARE;
    if workers == 0 {
        return Err(Failure::new(NO_THREADS));
    }

    // Another process may take the threads first.
    let built = Builder::new_multi_thread().worker_threads(workers).enable_all().build();
    built.map_err(|error| match error.kind() {
        ErrorKind::WouldBlock => Failure::new(NO_THREADS),
        _ => Failure::new(format!("cannot start the runtime: {error}")),
    })
}

/// How many threads can be started, up to `most`. Only trying tells, since there are several kinds of limits, and
/// other processes count against them.
fn free_threads(most: usize) -> usize {
    let gate = RwLock::new(());
    thread::scope(|scope| {
        let closed = gate.write();
        let start = |_| {
            let wait = || drop(gate.read());
            thread::Builder::new().spawn_scoped(scope, wait).ok()
        };
        let started: Vec<_> = (0..most).map_while(start).collect();
        drop(closed);
        // The end of the scope would wait only for their functions, and not until the threads are gone.
        started.into_iter().filter_map(|thread| thread.join().ok()).count()
    })
}

pub(super) fn warn_of_missing_workers() {
    let workers = Handle::current().metrics().num_workers();
    let wanted = full_size();
    if workers < wanted {
        tracing::warn!(
            workers,
            wanted,
            "the runtime has fewer workers than usual, because this process can start only few threads"
        );
    }
}
