//! A short wait for a future on the caller's thread, which may be a worker of a runtime.

use std::pin::pin;
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

struct WakeThread(mpsc::Sender<()>);

impl Wake for WakeThread {
    fn wake(self: Arc<Self>) {
        // An error means that the wait is over.
        let _ = self.0.send(());
    }
}

/// Blocks until another thread completes `future`. Returns nothing after `timeout`.
pub(super) fn block_within<T>(timeout: Duration, future: impl Future<Output = T>) -> Option<T> {
    let until = Instant::now() + timeout;
    let (wake, woken) = mpsc::channel();
    let waker = Waker::from(Arc::new(WakeThread(wake)));
    // Once the calling task has used up its budget, tokio's channels would stay pending until that task yields.
    let mut future = pin!(tokio::task::coop::unconstrained(future));
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return Some(output);
        }
        let left = until.checked_duration_since(Instant::now())?;
        woken.recv_timeout(left).ok()?;
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn a_task_without_budget_gets_the_answer_of_another_thread() {
        while tokio::task::coop::has_budget_remaining() {
            tokio::task::coop::consume_budget().await;
        }
        let (reply, answer) = oneshot::channel();
        std::thread::spawn(move || reply.send(7));
        assert_eq!(block_within(Duration::from_secs(30), answer), Some(Ok(7)));
    }
}
