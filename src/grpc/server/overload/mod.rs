//! What the edge does while it has more work than processor time.
//!
//! The edge is overloaded from the moment at which it is [late](self::delay) until it is so no longer, and its
//! connections have their whole limit of calls. Meanwhile it still reads every connection, so PINGs, cancellations and
//! the renewals of leases are not held up. Two things change:
//!
//! * New work waits for a [turn](self::turns), which is given only once the work in progress has had its processor
//!   time. The runtime's queue stays short, and what was begun ends in time.
//! * Once calls are in danger, those that may wait get one *budget*. Each busy connection has an equal *share* of it,
//!   and [is told so](stream_limit). Its other calls wait at the client, where they cost the node nothing.

pub(crate) mod command_window;
pub(super) mod delay;
pub(crate) mod names;
pub(super) mod stream_limit;
pub(super) mod tally;
pub(crate) mod turns;
pub(super) mod waiting_calls;

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use metrics::{Gauge, describe_gauge, gauge};
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};
use tokio::task::yield_now;
use tokio::time::{Instant, timeout, timeout_at};
use tracing::Instrument;

use self::delay::{MAX_DELAY, Meter};
use self::names::{Name, Names};
use self::tally::Tally;
use self::turns::{CALL_WORK, Class, QUIET_CREDIT, Turns, Waiter};
use crate::concurrency::lock;
use crate::labels::NodeLabels;

const DELAY: &str = "conveyor_raft_grpc_delay_seconds";
const OVERLOADED: &str = "conveyor_raft_grpc_overloaded";

/// The waiting calls that make a crowd. A few hundred callers that wait for their answers slow down with the node,
/// while a flood soon reaches this number.
const CROWD_CALLS: usize = 3000;
/// The wait that puts a call in danger without a crowd. It must end within the default deadline of 5 s.
const DANGEROUS_DELAY: Duration = Duration::from_secs(2);
/// With fewer calls to a read or write of a socket, the system calls lower the throughput.
const LEAST_SHARE: usize = 4;
/// The calls that a flow may begin in one turn. They share the system calls for their answers.
const CALLS_PER_TURN: usize = 16;
/// The usual work of a turn in a flood.
const USUAL_TURN: u64 = CALLS_PER_TURN as u64 / 2 * CALL_WORK;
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
    pub(super) names: Names,
    /// The calls that wait for a turn on all connections.
    waiting_calls: Tally,
    /// The connections that have not begun HTTP/2.
    pub(super) handshakes: Tally,
    /// The work that was begun in turns since the budget was last set.
    begun: AtomicU64,
    /// The share changes only under the lock of `waiters`, and is `usual_limit` outside an overload.
    share: AtomicUsize,
    usual_limit: usize,
    waiters: Mutex<Waiters>,
    turn_wanted: Notify,
    delay: Gauge,
    overloaded: Gauge,
}

#[derive(Debug, Default)]
struct Waiters {
    turns: Turns,
    /// The calls that may wait on all connections. There is none while calls are in no danger.
    budget: Option<usize>,
}

impl Overload {
    /// `max_streams` is the usual limit of a connection. The edge's tasks must run on the current runtime.
    pub(crate) fn new(node: NodeLabels, max_streams: u32) -> Arc<Self> {
        describe_gauge!(DELAY, "longest recent wait of a call for other calls");
        describe_gauge!(OVERLOADED, "1 while calls take turns");
        let workers = Handle::current().metrics().num_workers();
        Arc::new(Self {
            meter: Arc::new(Meter::new(workers as u32)),
            names: Names::default(),
            waiting_calls: Tally::default(),
            handshakes: Tally::default(),
            begun: AtomicU64::new(0),
            share: AtomicUsize::new(max_streams as usize),
            usual_limit: max_streams as usize,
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
    fn share(&self) -> usize {
        self.share.load(Relaxed)
    }

    /// Gives out the turns and sets the share. It never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            self.overloaded.set(0);
            while !self.is_on() {
                let _ = timeout(REPORT_INTERVAL, self.meter.became_late.notified()).await;
                self.report_delay();
            }
            self.overloaded.set(1);
            self.regulate().await;
            let mut waiters = lock(&self.waiters);
            // Under the lock, so that no flow begins to wait for a turn that never comes.
            self.meter.reset();
            self.share.store(self.usual_limit, Relaxed);
            waiters.budget = None;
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
        let mut next_step = began + MAX_DELAY;
        let mut last_step = self.meter.read();
        let mut is_logged = false;
        let mut batch = LEAST_BATCH;

        loop {
            let now = Instant::now();
            if now >= next_step {
                next_step = now + MAX_DELAY;
                if !self.set_budget(self.meter.since(last_step)) {
                    return;
                }
                last_step = self.meter.read();
                if !is_logged && now >= began + LOGGED_AFTER {
                    is_logged = true;
                    tracing::warn!(
                        "the client edge is overloaded, so calls take turns and may wait at their clients: give the \
                         node more processor time, or send it fewer calls"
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

    /// Sets the budget by what the edge has begun while it `worked`, and returns whether the overload goes on. The
    /// share doubles if twice the waiting calls would fit, since only a higher limit shows how many more the
    /// clients hold back.
    fn set_budget(&self, worked: Duration) -> bool {
        let begun = (self.begun.swap(0, Relaxed) / CALL_WORK) as f64;
        let calls_in = |time: Duration| (begun * time.div_duration_f64(worked)) as usize;
        let budget = CROWD_CALLS.clamp(calls_in(2 * MAX_DELAY), calls_in(DANGEROUS_DELAY));
        let delay = self.report_delay();
        let mut waiters = lock(&self.waiters);
        let waiting = self.waiting_calls.total();
        let is_filled = self.is_limiting() && waiting > budget / 2;
        let is_dangerous = delay > DANGEROUS_DELAY && (self.is_limiting() || waiting > budget);
        waiters.budget = (is_filled || is_dangerous).then_some(budget);
        if waiters.budget.is_none() {
            let doubled = self.share().saturating_mul(2);
            self.share.store(doubled.min(self.usual_limit), Relaxed);
        }
        delay > MAX_DELAY || self.is_limiting()
    }

    fn is_limiting(&self) -> bool {
        self.share() < self.usual_limit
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
}

/// A source of work that takes turns with others: a connection's calls, a stream's items or a handshake.
#[derive(Debug)]
pub(crate) struct Flow {
    pub(super) overload: Arc<Overload>,
    class: Class,
    /// That of its caller.
    pub(super) name: Option<Arc<Name>>,
    /// The virtual time at which the work of its last turn ends. While it waits, this is the start time of its next
    /// turn. It never falls.
    finish: u64,
    /// The work that was charged since its last turn came. `finish` includes it.
    begun: u64,
    /// What its work is divided by in virtual time. It is at least 1.
    weight: u64,
    /// Whether a large backlog raises that weight. It does not for streams and for calls that can wait,
    /// such as imports.
    is_weighted: bool,
    /// Whether it was queued as [busy](Waiter::is_busy). It has a meaning only while `turn` is set.
    is_busy: bool,
    /// Set while it waits. A flow has at most one place in the queue, and dropping this gives that place up.
    turn: Option<oneshot::Receiver<()>>,
}

impl Flow {
    pub(crate) fn new(overload: &Arc<Overload>, class: Class) -> Self {
        Self {
            overload: Arc::clone(overload),
            class,
            name: None,
            finish: 0,
            begun: 0,
            weight: 1,
            is_weighted: false,
            is_busy: false,
            turn: None,
        }
    }

    /// Waits for a turn for a `backlog` of calls, and returns how many may begin. Without an overload
    /// there is no limit.
    pub(super) fn poll_turn(&mut self, context: &mut Context<'_>, backlog: usize) -> Poll<Option<usize>> {
        let wanted = CALL_WORK * backlog.min(CALLS_PER_TURN) as u64;
        let backlog = backlog.min(self.overload.share());

        loop {
            if let Some(turn) = &mut self.turn {
                if Pin::new(turn).poll(context).is_ready() {
                    self.turn = None;
                    self.begun = 0;
                    self.weight = if self.is_weighted { lock(&self.overload.waiters).turns.weight(backlog) } else { 1 };
                    // A flow has only one turn in a batch, so its weight also makes that turn longer. Quiet clients
                    // wait for it, so it holds at most the usual work of a batch.
                    let turns = (self.weight as usize).min(LEAST_BATCH / 2);
                    return Poll::Ready(Some(turns * CALLS_PER_TURN));
                }
                // A flow whose backlog has grown gives up the place that it got as a quiet one.
                if self.is_busy || wanted <= QUIET_CREDIT {
                    return Poll::Pending;
                }
            }

            self.turn = self.queue(wanted, backlog);
            if self.turn.is_none() {
                return Poll::Ready(None);
            }
        }
    }

    /// Waits until the work of one call may begin.
    pub(crate) async fn take_turn(&mut self) {
        poll_fn(|context| self.poll_turn(context, 1)).await;
        self.charge(CALL_WORK);
    }

    fn queue(&mut self, wanted: u64, backlog: usize) -> Option<oneshot::Receiver<()>> {
        if !self.overload.is_on() {
            return None;
        }
        let mut waiters = lock(&self.overload.waiters);
        // The overload ends under this lock.
        if !self.overload.is_on() {
            return None;
        }

        let (turn, waiting) = oneshot::channel();
        self.is_busy = wanted > QUIET_CREDIT;
        let waiter = Waiter {
            since: self.overload.meter.read(),
            // More calls may arrive until the turn comes.
            work: wanted.max(self.begun),
            backlog,
            is_busy: self.is_busy,
            turn,
        };
        // A quiet flow passes the busy ones of its own name too.
        let name = self.name.as_ref().filter(|_| self.is_busy);
        let earliest = name.map_or(0, |name| name.earliest_turn());
        let work = waiter.work;
        self.finish = waiters.turns.push(self.class, self.finish.max(earliest), waiter);
        if let Some(name) = name {
            name.note_turn(self.finish + work);
        }

        // The share falls at once. While a new flood is being read, the regulator may not run for seconds.
        if !self.overload.is_limiting() && self.overload.waiting_calls.total() >= CROWD_CALLS {
            waiters.budget.get_or_insert(CROWD_CALLS);
        }
        if let Some(budget) = waiters.budget {
            let share = (budget / waiters.turns.flows().max(1)).max(LEAST_SHARE);
            self.overload.share.fetch_min(share, Relaxed);
        }

        drop(waiters);
        self.overload.turn_wanted.notify_one();
        Some(waiting)
    }

    /// Counts the work that was begun in a turn.
    pub(super) fn charge(&mut self, work: u64) {
        if self.overload.is_on() {
            self.finish += work / self.weight;
            self.begun += work;
            self.overload.begun.fetch_add(work, Relaxed);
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
        self.meter.add_work(2 * MAX_DELAY);
        self.meter.note_wait(began);
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use tokio::time::sleep;

    use super::*;

    fn waiting_flows(overload: &Arc<Overload>, count: usize) -> Vec<Flow> {
        let mut context = Context::from_waker(Waker::noop());
        let waiting = |_| {
            let mut flow = Flow::new(overload, Class::Fair);
            assert!(flow.poll_turn(&mut context, 64).is_pending());
            flow
        };
        let _calls = overload.waiting_calls.part(64 * count);
        (0..count).map(waiting).collect()
    }

    #[tokio::test]
    async fn the_budget_is_divided_before_the_regulator_runs() {
        for (flows, share) in [(6, 1024), (50, 60), (300, 10), (3000, 4)] {
            let overload = Overload::for_tests();
            overload.make_late();
            let _flows = waiting_flows(&overload, flows);
            assert_eq!(overload.share(), share);
        }
    }

    #[tokio::test]
    async fn the_budget_follows_the_rate_and_is_lifted_for_a_harmless_backlog() {
        for (rate, waiting, budget) in [
            (100, 500, Some(200)),
            (1000, 500, None),
            (2000, 2500, Some(3000)),
            (30_000, 5000, None),
            (30_000, 9000, Some(15_000)),
        ] {
            let overload = Overload::for_tests();
            overload.make_late();
            overload.share.store(100, Relaxed);
            let _waiting = overload.waiting_calls.part(waiting);
            Flow::new(&overload, Class::Fair).charge(rate * CALL_WORK);
            overload.set_budget(Duration::from_secs(1));
            assert_eq!(lock(&overload.waiters).budget, budget, "{rate} {waiting}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_share_doubles_after_a_flood_until_the_overload_ends() {
        let overload = Overload::for_tests();
        tokio::spawn(Arc::clone(&overload).run());
        for _ in 0..2 {
            overload.make_late();
            let mut flows = waiting_flows(&overload, 300);
            let mut turn = async || poll_fn(|context| flows[0].poll_turn(context, 1)).await;
            assert_eq!(turn().await, Some(CALLS_PER_TURN));
            sleep(MAX_DELAY / 2).await;
            for share in [10, 20, 40, 80, 160, 320, 640] {
                assert!(overload.is_on());
                assert_eq!(overload.share(), share);
                sleep(MAX_DELAY).await;
            }
            assert_eq!(turn().await, None);
        }
    }

    #[tokio::test]
    async fn without_a_crowd_only_a_dangerous_wait_lowers_the_limits() {
        for (waited, has_budget) in [(DANGEROUS_DELAY, false), (2 * DANGEROUS_DELAY, true)] {
            let overload = Overload::for_tests();
            let _waiting = overload.waiting_calls.part(1000);
            let began = overload.meter.read();
            overload.meter.add_work(waited);
            overload.meter.note_wait(began);
            assert!(overload.is_on() && overload.set_budget(MAX_DELAY));
            assert_eq!(lock(&overload.waiters).budget.is_some(), has_budget);
        }
    }

    #[tokio::test]
    async fn a_gateway_gets_many_turns_but_at_most_half_of_the_work() {
        let [others, gateway] = begun_beside_a_backlog(true).await;
        assert!((others / 3..others).contains(&gateway), "{gateway} beside {others}");
    }

    #[tokio::test]
    async fn an_import_gets_an_equal_part() {
        let [others, import] = begun_beside_a_backlog(false).await;
        assert!((others / 50..others / 30).contains(&import), "{import} beside {others}");
    }

    /// The calls that 40 flows with a small backlog begin, and those of one with a large backlog.
    async fn begun_beside_a_backlog(is_weighted: bool) -> [usize; 2] {
        let overload = Overload::for_tests();
        overload.make_late();
        let mut context = Context::from_waker(Waker::noop());
        let backlogs = [5; 40].into_iter().chain([300]);
        let new_flow = |backlog: usize| (Flow::new(&overload, Class::Fair), backlog);
        let mut flows = Vec::from_iter(backlogs.map(new_flow));
        flows[40].0.is_weighted = is_weighted;

        let mut begun = [0; 2];
        for _ in 0..300 {
            // Tokio lets a task take only 128 turns from its channels before it yields.
            yield_now().await;
            for (flow, backlog) in &mut flows {
                while let Poll::Ready(Some(most)) = flow.poll_turn(&mut context, *backlog) {
                    let calls = most.min(*backlog);
                    flow.charge(CALL_WORK * calls as u64);
                    begun[usize::from(*backlog > 5)] += calls;
                }
            }
            overload.give_turns(LEAST_BATCH);
        }
        begun
    }

    #[tokio::test]
    async fn a_name_gets_no_more_turns_for_fifty_flows_than_another_for_four() {
        let overload = Overload::for_tests();
        overload.make_late();
        let mut context = Context::from_waker(Waker::noop());
        let new_flow = |nth: usize| {
            let name = overload.names.writer(if nth < 50 { "many" } else { "few" });
            Flow { name: Some(name), ..Flow::new(&overload, Class::Fair) }
        };
        let mut flows = Vec::from_iter((0..54).map(new_flow));

        let mut turns = [0_usize; 2];
        for _ in 0..200 {
            // Tokio lets a task take only 128 turns from its channels before it yields.
            yield_now().await;
            for (nth, flow) in flows.iter_mut().enumerate() {
                while let Poll::Ready(Some(calls)) = flow.poll_turn(&mut context, 64) {
                    flow.charge(CALL_WORK * calls as u64);
                    turns[usize::from(nth >= 50)] += 1;
                }
            }
            overload.give_turns(LEAST_BATCH);
        }
        assert!(turns[0] > 100 && turns[0].abs_diff(turns[1]) <= turns[0] / 10, "{turns:?}");
    }

    #[tokio::test]
    async fn single_calls_get_many_turns_at_a_time_although_the_runtime_is_busy() {
        let overload = Overload::for_tests();
        overload.make_late();
        let _runnable: Vec<_> = (0..100).map(|_| overload.meter.measure(async {})).collect();
        let mut flows: Vec<_> = (0..50).map(|_| Flow::new(&overload, Class::Urgent)).collect();
        let mut context = Context::from_waker(Waker::noop());
        let mut count_turns =
            || flows.iter_mut().map(|flow| flow.poll_turn(&mut context, 1)).filter(Poll::is_ready).count();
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
