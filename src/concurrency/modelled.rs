//! loom's primitives, replacements for those that it lacks, and the runner of models.
//!
//! A model runs once for each interleaving of its threads, and each value that the memory model allows a load to
//! return. Nothing times out, so a lost wake-up is a deadlock, which loom reports.

use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

pub(crate) use std::sync::{PoisonError, TryLockError};

pub(crate) use loom::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering, fence};
pub(crate) use loom::sync::{Condvar, Mutex, MutexGuard};

/// Runs a model with at most 2 preemptions per execution, or `LOOM_MAX_PREEMPTIONS`.
pub(crate) fn check(model: impl Fn() + Send + Sync + 'static) {
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound = builder.preemption_bound.or(Some(2));
    builder.check(model);
}

/// Runs a future on the calling thread, which parks while it is pending.
pub(crate) fn block_on<F: Future>(future: F) -> F::Output {
    let mut future = pin!(future);
    let waker = Waker::from(Arc::new(thread::current()));
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => thread::park(),
        }
    }
}

pub(crate) mod thread {
    pub(crate) use loom::thread::{Builder, JoinHandle, spawn};

    use super::{Arc, Wake};

    loom::thread_local! {
        static CURRENT: Thread = Thread(Arc::default());
    }

    /// loom's own `unpark` is lost on a thread that waits for a lock.
    #[derive(Clone)]
    pub(crate) struct Thread(Arc<loom::sync::Notify>);

    impl Thread {
        pub(crate) fn unpark(&self) {
            self.0.notify();
        }
    }

    impl Wake for Thread {
        fn wake(self: Arc<Self>) {
            self.unpark();
        }
    }

    pub(crate) fn current() -> Thread {
        CURRENT.with(Thread::clone)
    }

    pub(crate) fn park() {
        current().0.wait();
    }
}

/// tokio's `Notify`, which loom treats as one step. The counter establishes its order between threads.
#[derive(Debug)]
pub(crate) struct Notify {
    inner: tokio::sync::Notify,
    order: AtomicUsize,
}

impl Default for Notify {
    fn default() -> Self {
        Self::new()
    }
}

impl Notify {
    pub(crate) fn new() -> Self {
        Self { inner: tokio::sync::Notify::new(), order: AtomicUsize::new(0) }
    }

    fn meet(&self) {
        self.order.fetch_add(1, Ordering::AcqRel);
    }

    pub(crate) fn notify_one(&self) {
        self.meet();
        self.inner.notify_one();
    }

    pub(crate) fn notify_waiters(&self) {
        self.meet();
        self.inner.notify_waiters();
    }

    pub(crate) fn notified(&self) -> Notified<'_> {
        self.meet();
        Notified { notify: self, inner: Box::pin(self.inner.notified()) }
    }
}

pub(crate) struct Notified<'a> {
    notify: &'a Notify,
    inner: Pin<Box<tokio::sync::futures::Notified<'a>>>,
}

impl Notified<'_> {
    pub(crate) fn enable(mut self: Pin<&mut Self>) -> bool {
        self.notify.meet();
        self.inner.as_mut().enable()
    }
}

impl Future for Notified<'_> {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        self.notify.meet();
        self.inner.as_mut().poll(context)
    }
}
