//! A waker that keeps a connection's task from waking itself.
//!
//! The HTTP/2 library wakes the connection whenever a call sends something. A direct call runs in the connection's task
//! just before the connection is polled, so that wake-up would only cost a second, empty turn.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Wake, Waker};

/// The waker with which a connection is polled.
pub(super) struct ConnectionWaker {
    relay: Arc<Relay>,
    waker: Waker,
}

struct Relay {
    task: Waker,
    is_muted: AtomicBool,
}

impl Wake for Relay {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        // Both sides write the flag, so the poll after `muted` sees whatever a dropped wake-up announced.
        if !self.is_muted.fetch_or(false, Ordering::AcqRel) {
            self.task.wake_by_ref();
        }
    }
}

impl ConnectionWaker {
    /// Wakes `task`, which must be the task that polls the connection for its whole life.
    pub(crate) fn new(task: &Waker) -> Self {
        let relay = Arc::new(Relay { task: task.clone(), is_muted: AtomicBool::new(false) });
        let waker = Waker::from(Arc::clone(&relay));
        Self { relay, waker }
    }

    /// Runs `calls` without waking the connection, and returns the context with which it must be polled next.
    pub(super) fn muted(&self, calls: impl FnOnce()) -> Context<'_> {
        self.relay.is_muted.swap(true, Ordering::AcqRel);
        calls();
        self.relay.is_muted.swap(false, Ordering::AcqRel);
        Context::from_waker(&self.waker)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use super::*;

    #[derive(Default)]
    struct Count(AtomicUsize);

    impl Wake for Count {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn only_wake_ups_from_the_calls_are_dropped() {
        let task = Arc::new(Count::default());
        let waker = ConnectionWaker::new(&Arc::clone(&task).into());
        let registered = waker.muted(|| ()).waker().clone();
        let _ = waker.muted(|| registered.wake_by_ref());
        assert_eq!(task.0.load(Ordering::Relaxed), 0);
        registered.wake();
        assert_eq!(task.0.load(Ordering::Relaxed), 1);
    }
}
