//! Stops Tokio's clock for a part of a test.

use std::time::Duration;

/// Runs `work` while Tokio's clock stands still, so that no timer of this runtime fires, however slow the machine is.
pub(crate) async fn with_stopped_clock<T>(work: impl Future<Output = T>) -> T {
    const TIMEOUT: Duration = Duration::from_secs(120);
    let (_working, done) = std::sync::mpsc::channel::<()>();
    // A paused clock jumps to the next timer whenever the runtime is idle, unless a blocking task is running.
    let timeout = tokio::task::spawn_blocking(move || done.recv_timeout(TIMEOUT));
    tokio::time::pause();
    let result = tokio::select! {
        result = work => result,
        _ = timeout => panic!("not within {TIMEOUT:?} while the clock stands still"),
    };
    tokio::time::resume();
    result
}
