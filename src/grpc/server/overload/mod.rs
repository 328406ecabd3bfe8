//! What the edge does while it has more work than processor time.
//!
//! The edge is overloaded from the moment at which it is [late](self::delay) until its connections have their whole
//! limit of calls again. Meanwhile it still reads every connection, so PINGs, cancellations and the renewals of leases
//! are not held up. Two things change:
//!
//! * New work waits for a [turn](self::turns), which is given only once the work in progress has had its processor time.
//!   The runtime's queue stays short, and what was begun ends in time.
//! * A connection may keep only a *share* of calls waiting, and [is told so](self::stream_limit). The others wait at
//!   the client, where they cost the node nothing.

pub(crate) mod command_window;
pub(super) mod delay;
pub(super) mod stream_limit;
pub(crate) mod turns;
pub(super) mod waiting_calls;

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicUsize};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use metrics::{Gauge, describe_gauge, gauge};
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};
use tokio::task::yield_now;
use tokio::time::{Instant, timeout, timeout_at};
use tracing::Instrument;

use self::delay::{LATE, Meter};
use self::turns::{CALL, CREDIT, Class, Turns, Waiter};
use crate::concurrency::lock;
use crate::labels::NodeLabels;

const DELAY: &str = "conveyor_raft_grpc_delay_seconds";
const OVERLOADED: &str = "conveyor_raft_grpc_overloaded";

/// The share with which an overload begins.
const FIRST_SHARE: u32 = 256;
/// With fewer calls to a read or write of a socket, the system calls lower the throughput.
const FLOOD_SHARE: u32 = 8;
/// The share while more than [`CROWD`] flows wait. A client's own heartbeat may have to wait until its share is answered,
/// which must not take a small node as long as a lease lasts.
const CROWD_SHARE: u32 = 4;
const CROWD: usize = 1024;
/// The calls that a flow may begin in one turn.
const CALLS_PER_TURN: usize = 16;
/// The usual work of a turn in a flood.
const USUAL_TURN: u64 = FLOOD_SHARE as u64 * CALL;
/// The usual turns whose work is given out at a time, for each worker. Between two such batches the runtime polls its
/// sockets.
const LEAST_BATCH: usize = 8;
/// The same while the host's tasks take most of the time between two batches.
const LARGEST_BATCH: usize = 256;
/// The longest pause between two batches while a long task of the host has one of several workers.
const LONGEST_YIELD: Duration = Duration::from_millis(20);
/// How often the metric of the delay is updated outside an overload.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// A shorter overload is only a burst, and is not logged.
const LOGGED_AFTER: Duration = Duration::from_secs(5);

/// The load of one edge, which all its listeners share.
#[derive(Debug)]
pub(crate) struct Overload {
    pub(super) meter: Arc<Meter>,
    /// The calls that wait for a turn on all connections.
    pub(super) waiting_calls: AtomicUsize,
    share: AtomicU32,
    /// The overload ends when the share exceeds this.
    highest_share: u32,
    waiters: Mutex<Waiters>,
    turn_wanted: Notify,
    delay: Gauge,
    overloaded: Gauge,
}

#[derive(Debug, Default)]
struct Waiters {
    turns: Turns,
    /// Dropping a sender tells a connection that the overload is over.
    for_the_end: Vec<oneshot::Sender<()>>,
}

impl Overload {
    /// `max_streams` is the usual limit of a connection. The edge's tasks must run on the current runtime.
    pub(crate) fn new(node: NodeLabels, max_streams: u32) -> Arc<Self> {
        describe_gauge!(DELAY, "longest recent wait of a call for other calls");
        describe_gauge!(OVERLOADED, "1 while calls take turns and wait at clients");
        let workers = Handle::current().metrics().num_workers();
        Arc::new(Self {
            meter: Arc::new(Meter::new(workers as u32)),
            waiting_calls: AtomicUsize::new(0),
            share: AtomicU32::new(FIRST_SHARE),
            highest_share: max_streams.clamp(FIRST_SHARE, u32::MAX / 2),
            waiters: Mutex::default(),
            turn_wanted: Notify::new(),
            delay: gauge!(DELAY, &node.with(&[])),
            overloaded: gauge!(OVERLOADED, &node.with(&[])),
        })
    }

    pub(super) fn is_on(&self) -> bool {
        self.meter.is_late()
    }

    /// Starts a task whose work counts as the edge's.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        tokio::spawn(self.meter.measure(task.in_current_span()));
    }

    /// The calls that a connection may keep waiting during an overload.
    pub(super) fn share(&self) -> u32 {
        self.share.load(Relaxed)
    }

    /// Completes when the present overload is over.
    pub(super) fn end(&self) -> oneshot::Receiver<()> {
        let (sender, end) = oneshot::channel();
        let mut waiters = lock(&self.waiters);
        if self.is_on() {
            let senders = &mut waiters.for_the_end;
            if senders.len() == senders.capacity() {
                senders.retain(|sender| !sender.is_closed());
                senders.reserve(senders.len());
            }
            senders.push(sender);
        }
        end
    }

    /// Gives out the turns and sets the share. It never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            self.overloaded.set(0);
            self.announce_end().await;
            while !self.is_on() {
                let _ = timeout(REPORT_INTERVAL, self.meter.became_late.notified()).await;
                self.report_delay();
            }
            self.overloaded.set(1);
            self.regulate().await;
            let mut waiters = lock(&self.waiters);
            // Under the lock, so that no flow begins to wait for a turn that never comes.
            self.meter.reset();
            self.share.store(FIRST_SHARE, Relaxed);
            while waiters.turns.pop().is_some() {}
        }
    }

    fn report_delay(&self) -> Duration {
        let delay = self.meter.take_longest();
        self.delay.set(delay.as_secs_f64());
        delay
    }

    /// Runs for one overload.
    async fn regulate(&self) {
        let began = Instant::now();
        let mut next_step = began + LATE;
        let mut is_logged = false;
        let mut batch = LEAST_BATCH;
        loop {
            let now = Instant::now();
            if now >= next_step {
                next_step = now + LATE;
                let delay = self.report_delay();
                let flows = lock(&self.waiters).turns.fair_flows();
                let share = next_share(self.share(), delay, flows);
                if share > self.highest_share {
                    return;
                }
                self.share.store(share, Relaxed);
                if !is_logged && now >= began + LOGGED_AFTER {
                    is_logged = true;
                    tracing::warn!(
                        "the client edge is overloaded, so calls take turns and wait at their clients: give the node \
                         more processor time, or send it fewer calls"
                    );
                }
            }
            let reading = self.meter.read();
            if !self.give_turns(batch) {
                batch = LEAST_BATCH;
                let _ = timeout_at(next_step, self.turn_wanted.notified()).await;
                continue;
            }
            // Tokio resumes this task only after it has run other tasks and polled its sockets and timers. No other
            // worker can take it over until then, unless a timer wakes it.
            let _ = timeout(LONGEST_YIELD, yield_now()).await;
            batch = if self.meter.since(reading) < now.elapsed() / 2 {
                (batch * 2).min(LARGEST_BATCH)
            } else {
                (batch / 2).max(LEAST_BATCH)
            };
        }
    }

    /// Returns whether any flow was waiting.
    fn give_turns(&self, batch: usize) -> bool {
        let wanted = batch * self.meter.workers as usize;
        // Work that needs no turn, such as reading a new flood, must not hold up all calls.
        let count = wanted.saturating_sub(self.meter.runnable_tasks()).max(2);
        // Heartbeats need a turn each, so the same number of turns would give them too little.
        let mut work = count as u64 * USUAL_TURN;
        let mut waiters = lock(&self.waiters);
        if let Some(since) = waiters.turns.oldest_handshake() {
            self.meter.note_wait(since);
        }
        let mut next = Vec::new();
        while work > 0
            && let Some(waiter) = waiters.turns.pop()
        {
            work = work.saturating_sub(waiter.work);
            next.push(waiter);
        }
        drop(waiters);
        for waiter in &next {
            self.meter.note_wait(waiter.since);
        }
        !next.is_empty()
    }

    /// Wakes the connections whose limit was lowered, a few at a time. All at once would make the edge late again.
    async fn announce_end(&self) {
        while !self.is_on() {
            let next = {
                let senders = &mut lock(&self.waiters).for_the_end;
                senders.split_off(senders.len().saturating_sub(LEAST_BATCH))
            };
            if next.is_empty() {
                return;
            }
            drop(next);
            yield_now().await;
        }
    }
}

/// The share falls fast, since a backlog grows until it is low enough. Doubling it must not make the edge late.
fn next_share(share: u32, delay: Duration, waiting_flows: usize) -> u32 {
    let least = if waiting_flows > CROWD {
        CROWD_SHARE
    } else {
        FLOOD_SHARE
    };
    if delay > LATE {
        (share / 4).max(least)
    } else if delay < LATE / 2 {
        share * 2
    } else {
        share
    }
}

/// A source of work that takes turns with others: a connection's calls, a stream's items or a handshake.
#[derive(Debug)]
pub(crate) struct Flow {
    pub(super) overload: Arc<Overload>,
    class: Class,
    /// The virtual time at which the work of its last turn ends.
    finish: u64,
    /// The work of that turn.
    begun: u64,
    /// Whether it was queued as [busy](Waiter::is_busy).
    is_busy: bool,
    turn: Option<oneshot::Receiver<()>>,
}

impl Flow {
    pub(crate) fn new(overload: &Arc<Overload>, class: Class) -> Self {
        Self {
            overload: Arc::clone(overload),
            class,
            finish: 0,
            begun: 0,
            is_busy: false,
            turn: None,
        }
    }

    /// Waits for a turn for a `backlog` of calls, and returns how many may begin. Without an overload, all may begin at
    /// once.
    pub(super) fn poll_turn(&mut self, context: &mut Context<'_>, backlog: usize) -> Poll<usize> {
        let wanted = CALL * backlog.min(CALLS_PER_TURN) as u64;
        loop {
            if let Some(turn) = &mut self.turn {
                if Pin::new(turn).poll(context).is_ready() {
                    self.turn = None;
                    self.begun = 0;
                    return Poll::Ready(CALLS_PER_TURN);
                }
                // A flow whose backlog has grown gives up the place that it got as a quiet one.
                if self.is_busy || wanted <= CREDIT {
                    return Poll::Pending;
                }
            }
            self.turn = self.queue(wanted);
            if self.turn.is_none() {
                return Poll::Ready(usize::MAX);
            }
        }
    }

    /// Waits until the work of one call may begin.
    pub(crate) async fn take_turn(&mut self) {
        poll_fn(|context| self.poll_turn(context, 1)).await;
        self.charge(CALL);
    }

    fn queue(&mut self, wanted: u64) -> Option<oneshot::Receiver<()>> {
        if !self.overload.is_on() {
            return None;
        }
        let mut waiters = lock(&self.overload.waiters);
        // The overload ends under this lock.
        if !self.overload.is_on() {
            return None;
        }
        let (turn, waiting) = oneshot::channel();
        self.is_busy = wanted > CREDIT;
        let waiter = Waiter {
            since: self.overload.meter.read(),
            // More calls may arrive until the turn comes.
            work: wanted.max(self.begun),
            is_busy: self.is_busy,
            turn,
        };
        self.finish = waiters.turns.push(self.class, self.finish, waiter);
        drop(waiters);
        self.overload.turn_wanted.notify_one();
        Some(waiting)
    }

    /// Counts the work that was begun in a turn.
    pub(super) fn charge(&mut self, work: u64) {
        if self.overload.is_on() {
            self.finish += work;
            self.begun += work;
        }
    }
}

#[cfg(test)]
impl Overload {
    pub(crate) fn for_tests() -> Arc<Self> {
        Self::new(NodeLabels::new(crate::types::ClusterId::NONE, 1), 1024)
    }

    /// Acts as if a task had just waited for too long.
    pub(crate) fn make_late(&self) {
        let began = self.meter.read();
        while self.meter.since(began) <= LATE {
            self.meter.add_work(LATE);
        }
        self.meter.note_wait(began);
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_share_falls_while_the_edge_is_late_and_the_overload_ends_when_it_is_not() {
        let overload = Overload::for_tests();
        tokio::spawn(Arc::clone(&overload).run());
        let mut flow = Flow::new(&overload, Class::Fair);
        let mut turn = async || poll_fn(|context| flow.poll_turn(context, 1)).await;
        assert_eq!(turn().await, usize::MAX);
        overload.make_late();
        assert_eq!(turn().await, CALLS_PER_TURN);
        let mut end = overload.end();
        sleep(LATE / 2).await;
        let mut shares = Vec::new();
        for step in 0..12 {
            assert!(overload.is_on(), "{step}");
            assert_eq!(end.try_recv(), Err(oneshot::error::TryRecvError::Empty));
            shares.push(overload.share());
            if step < 4 {
                overload.make_late();
            }
            sleep(LATE).await;
        }
        assert_eq!(shares, [256, 64, 16, 8, 8, 16, 32, 64, 128, 256, 512, 1024]);
        assert_eq!(end.try_recv(), Err(oneshot::error::TryRecvError::Closed));
        assert_eq!(turn().await, usize::MAX);
    }

    #[test]
    fn thousands_of_waiting_connections_get_a_smaller_share() {
        let shares = [300, 3000].map(|flows| next_share(8, 2 * LATE, flows));
        assert_eq!(shares, [8, 4]);
        assert_eq!(next_share(4, 2 * LATE, 300), 8);
    }

    #[tokio::test]
    async fn single_calls_get_many_turns_at_a_time_although_the_runtime_is_busy() {
        let overload = Overload::for_tests();
        overload.make_late();
        let _runnable: Vec<_> = (0..100).map(|_| overload.meter.measure(async {})).collect();
        let mut flows: Vec<_> = (0..50)
            .map(|_| Flow::new(&overload, Class::Urgent))
            .collect();
        let mut context = Context::from_waker(Waker::noop());
        let mut count_turns = || {
            let polled = flows.iter_mut().map(|flow| flow.poll_turn(&mut context, 1));
            polled.filter(Poll::is_ready).count()
        };
        assert_eq!(count_turns(), 0);
        assert!(overload.give_turns(LEAST_BATCH));
        assert_eq!(count_turns(), 16);
    }

    #[tokio::test]
    async fn a_flow_whose_backlog_grows_lets_a_later_quiet_one_pass() {
        let overload = Overload::for_tests();
        overload.make_late();
        let mut context = Context::from_waker(Waker::noop());
        let [mut flooding, mut quiet] = [(); 2].map(|()| Flow::new(&overload, Class::Fair));
        for backlog in 1..=8 {
            assert!(flooding.poll_turn(&mut context, backlog).is_pending());
        }
        assert!(quiet.poll_turn(&mut context, 1).is_pending());
        drop(lock(&overload.waiters).turns.pop());
        assert!(flooding.poll_turn(&mut context, 8).is_pending());
        assert!(quiet.poll_turn(&mut context, 1).is_ready());
        drop(lock(&overload.waiters).turns.pop());
        assert!(flooding.poll_turn(&mut context, 8).is_ready());
    }
}
