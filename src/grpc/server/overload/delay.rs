//! Measures how long the tasks of the edge wait for each other.
//!
//! The clock of this measurement is the time that the edge's own tasks have run, divided by the number of workers. It
//! stands still while the host's tasks run or the process is suspended, since slowing clients down would not help then.
//!
//! The tasks that feed watches and the workers of queries are not measured, for the same reason. A watch's work follows
//! the changes of the state, which may come through any node. Queries run on threads of their own, and hold up no task.

use std::pin::Pin;
use std::sync::atomic::Ordering::{AcqRel, Relaxed};
use std::sync::atomic::{AtomicBool, AtomicIsize, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use tokio::sync::Notify;

/// The wait beyond which the edge is late. A new client waits about five times, and a probe may have only a second.
pub(super) const MAX_DELAY: Duration = Duration::from_millis(250);
/// The most that one poll counts. A process that is suspended during a poll is not late because of that.
const LONGEST_POLL: Duration = Duration::from_millis(100);

/// The value of [`Relay::woken_at`] while the task runs or waits for an event.
const NOT_WOKEN: u64 = u64::MAX;
/// The same once the task has ended.
const ENDED: u64 = u64::MAX - 1;

/// A reading of the clock of a [`Meter`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Reading(u64);

/// The delay of one edge.
#[derive(Debug)]
pub(crate) struct Meter {
    pub(super) workers: u32,
    /// The clock, in nanoseconds.
    worked: AtomicU64,
    /// The real time up to which the clock has used up its allowance, in nanoseconds since `created`.
    used_until: AtomicU64,
    created: Instant,
    /// The tasks that were woken and have not run since. It is briefly too low while a task is being woken.
    runnable: AtomicIsize,
    /// The longest wait since [`take_longest`](Self::take_longest), in nanoseconds.
    longest: AtomicU64,
    is_late: AtomicBool,
    pub(super) became_late: Notify,
}

impl Meter {
    pub(super) fn new(workers: u32) -> Self {
        Self {
            workers: workers.max(1),
            worked: AtomicU64::new(0),
            used_until: AtomicU64::new(0),
            created: Instant::now(),
            runnable: AtomicIsize::new(0),
            longest: AtomicU64::new(0),
            is_late: AtomicBool::new(false),
            became_late: Notify::new(),
        }
    }

    pub(super) fn read(&self) -> Reading {
        Reading(self.worked.load(Relaxed))
    }

    pub(super) fn since(&self, earlier: Reading) -> Duration {
        Duration::from_nanos(self.read().0.saturating_sub(earlier.0))
    }

    /// Advances the clock by one poll. With `block_in_place`, more polls overlap than there are workers. So a token
    /// bucket of one longest poll keeps the clock from outrunning real time.
    fn add_poll(&self, began: Instant, ended: Instant) {
        let work = ((ended - began).min(LONGEST_POLL) / self.workers).as_nanos() as u64;
        let now = (ended - self.created).as_nanos() as u64;
        let earliest = now.saturating_sub(LONGEST_POLL.as_nanos() as u64);
        let mut counted = 0;
        let _ = self.used_until.try_update(Relaxed, Relaxed, |used| {
            counted = work.min(now.saturating_sub(used));
            Some(used.max(earliest) + counted)
        });
        self.worked.fetch_add(counted, Relaxed);
    }

    /// Notes that something has waited from `began` until now.
    pub(super) fn note_wait(&self, began: Reading) {
        let waited = self.since(began);
        let nanos = waited.as_nanos() as u64;
        // Most waits change nothing, and a write would move the cache line between the workers.
        if nanos > self.longest.load(Relaxed) {
            self.longest.fetch_max(nanos, Relaxed);
        }
        if waited > MAX_DELAY && !self.is_late() {
            self.is_late.store(true, Relaxed);
            self.became_late.notify_one();
        }
    }

    pub(super) fn take_longest(&self) -> Duration {
        Duration::from_nanos(self.longest.swap(0, Relaxed))
    }

    /// Whether a wait has been too long since the last [`reset`](Self::reset).
    pub(super) fn is_late(&self) -> bool {
        self.is_late.load(Relaxed)
    }

    pub(super) fn reset(&self) {
        self.is_late.store(false, Relaxed);
    }

    pub(super) fn runnable_tasks(&self) -> usize {
        self.runnable.load(Relaxed).max(0) as usize
    }

    /// Wraps the whole future of a task that is about to be spawned.
    pub(crate) fn measure<F: Future>(self: &Arc<Self>, task: F) -> Measured<F> {
        let relay =
            Arc::new(Relay { meter: Arc::clone(self), task: OnceLock::new(), woken_at: AtomicU64::new(NOT_WOKEN) });
        relay.wake_by_ref();
        Measured { future: Box::pin(task), waker: Arc::clone(&relay).into(), relay }
    }
}

/// A task whose polls advance the clock, and whose waits in the runtime's queue are noted.
pub(crate) struct Measured<F> {
    future: Pin<Box<F>>,
    relay: Arc<Relay>,
    waker: Waker,
}

struct Relay {
    meter: Arc<Meter>,
    /// Set at the first poll.
    task: OnceLock<Waker>,
    /// The clock at the first wake-up since the last poll, [`NOT_WOKEN`] or [`ENDED`].
    woken_at: AtomicU64,
}

impl Relay {
    /// Returns when the task was woken, if it was.
    fn leave_queue(&self, next: u64) -> Option<Reading> {
        let woken_at = self.woken_at.swap(next, AcqRel);
        (woken_at < ENDED).then(|| {
            self.meter.runnable.fetch_sub(1, Relaxed);
            Reading(woken_at)
        })
    }
}

impl Wake for Relay {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let now = self.meter.read().0;
        let first = self.woken_at.compare_exchange(NOT_WOKEN, now, AcqRel, Relaxed);
        if first.is_ok() {
            self.meter.runnable.fetch_add(1, Relaxed);
        }
        if let Some(task) = self.task.get() {
            task.wake_by_ref();
        }
    }
}

impl<F: Future> Future for Measured<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.get_mut();
        let meter = &this.relay.meter;
        this.relay.task.get_or_init(|| context.waker().clone());
        if let Some(woken_at) = this.relay.leave_queue(NOT_WOKEN) {
            meter.note_wait(woken_at);
        }
        let began = Instant::now();
        let mut context = Context::from_waker(&this.waker);
        let polled = this.future.as_mut().poll(&mut context);
        meter.add_poll(began, Instant::now());
        // A task that was woken during a long `block_in_place` enters the runtime's queue only now.
        if this.relay.woken_at.load(Relaxed) < ENDED {
            this.relay.woken_at.store(meter.read().0, Relaxed);
        }
        polled
    }
}

impl<F> Drop for Measured<F> {
    fn drop(&mut self) {
        self.relay.leave_queue(ENDED);
    }
}

#[cfg(test)]
impl Meter {
    pub(super) fn add_work(&self, work: Duration) {
        self.worked.fetch_add(work.as_nanos() as u64, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    fn poll_once<F: Future>(task: &mut Measured<F>) {
        let _ = Pin::new(task).poll(&mut Context::from_waker(Waker::noop()));
    }

    #[test]
    fn only_a_queue_of_the_edges_own_work_makes_it_late() {
        for (workers, polls, took, is_late) in [
            (1, 3, LONGEST_POLL, true),
            (1, 2, LONGEST_POLL, false),
            (2, 3, LONGEST_POLL, false),
            // The process was suspended.
            (1, 1, 100 * MAX_DELAY, false),
            // Only the host has run.
            (1, 0, LONGEST_POLL, false),
        ] {
            let meter = Arc::new(Meter::new(workers));
            let mut task = meter.measure(async {});
            let start_of = |poll: u32| meter.created + poll * took;
            (0..polls).for_each(|poll| meter.add_poll(start_of(poll), start_of(poll + 1)));
            poll_once(&mut task);
            assert_eq!(meter.is_late(), is_late, "{workers} {polls} {took:?}");
        }
    }

    #[test]
    fn a_task_that_is_woken_while_it_blocks_has_not_waited_for_others() {
        let meter = Arc::new(Meter::new(1));
        let mut task = meter.measure(std::future::poll_fn(|context| {
            context.waker().wake_by_ref();
            meter.add_work(2 * MAX_DELAY);
            Poll::<()>::Pending
        }));
        poll_once(&mut task);
        poll_once(&mut task);
        assert!(!meter.is_late());
    }

    #[test]
    fn polls_that_overlap_count_in_full_up_to_real_time() {
        for (overlapping, counted) in [(1, 500), (2, 1000), (200, 1000)] {
            let meter = Meter::new(2);
            let before = meter.read();
            // The idle time before them gives no allowance.
            for round in 100..110 {
                let began = meter.created + round * LONGEST_POLL;
                (0..overlapping).for_each(|_| meter.add_poll(began, began + LONGEST_POLL));
            }
            assert_eq!(meter.since(before).as_millis(), counted, "{overlapping}");
        }
    }

    #[test]
    fn a_task_waits_only_from_its_wake_up_and_counts_once() {
        let meter = Arc::new(Meter::new(1));
        let (event, waiting) = oneshot::channel::<()>();
        let mut task = meter.measure(waiting);
        assert_eq!(meter.runnable_tasks(), 1);
        poll_once(&mut task);
        assert_eq!(meter.runnable_tasks(), 0);

        (0..10).for_each(|_| meter.add_work(LONGEST_POLL));
        drop(event);
        meter.add_work(LONGEST_POLL);
        let waker = task.waker.clone();
        waker.wake_by_ref();
        assert_eq!(meter.runnable_tasks(), 1);
        poll_once(&mut task);
        assert_eq!(meter.take_longest(), LONGEST_POLL);

        waker.wake_by_ref();
        drop(task);
        waker.wake();
        assert_eq!(meter.runnable.load(Relaxed), 0);
    }
}
