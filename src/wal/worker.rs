//! A thread that runs tasks in order.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::sync::{Condvar, Mutex, MutexGuard, PoisonError, thread};

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // The guarded values are consistent after every statement, so a panic leaves them usable.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[derive(Debug)]
struct Queue<T> {
    tasks: VecDeque<(Instant, T)>,
    stop: bool,
}

/// A queue of tasks and the thread that runs them.
#[derive(Debug)]
pub(crate) struct Worker<T> {
    shared: Arc<(Mutex<Queue<T>>, Condvar)>,
    thread: Option<thread::JoinHandle<()>>,
}

impl<T: Send + 'static> Worker<T> {
    /// Starts the thread. With `finish`, tasks submitted before [`stop`](Self::stop) still run.
    pub(crate) fn spawn(name: &str, finish: bool, run: impl Fn(T) + Send + 'static) -> io::Result<Self> {
        let queue = Queue { tasks: VecDeque::new(), stop: false };
        let shared = Arc::new((Mutex::new(queue), Condvar::new()));
        let theirs = Arc::clone(&shared);
        let span = tracing::Span::current();
        let thread = thread::Builder::new().name(name.to_owned()).spawn(move || {
            let _cluster = span.entered();
            while let Some(task) = next_task(&theirs, finish) {
                run(task);
            }
        })?;
        Ok(Self { shared, thread: Some(thread) })
    }

    pub(crate) fn submit(&self, delay: Duration, task: T) {
        let (queue, wake) = &*self.shared;
        lock(queue).tasks.push_back((Instant::now() + delay, task));
        wake.notify_one();
    }

    /// Stops the thread and waits for its end.
    pub(crate) fn stop(&mut self) {
        let (queue, wake) = &*self.shared;
        lock(queue).stop = true;
        wake.notify_one();
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("a thread of the log panicked");
        }
    }
}

fn next_task<T>((queue, wake): &(Mutex<Queue<T>>, Condvar), finish: bool) -> Option<T> {
    let mut held = lock(queue);
    loop {
        let due = held.tasks.front().map(|task| task.0);
        if held.stop && (!finish || due.is_none()) {
            return None;
        }
        let now = Instant::now();
        held = match due {
            Some(due) if due <= now || held.stop => return held.tasks.pop_front().map(|(_, task)| task),
            Some(due) => wake.wait_timeout(held, due - now).unwrap_or_else(PoisonError::into_inner).0,
            None => wake.wait(held).unwrap_or_else(PoisonError::into_inner),
        };
    }
}
