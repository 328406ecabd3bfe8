//! The intake of single commands from the client edge: it gathers those of many callers, and refuses what is too much.
//!
//! A round of replication costs far more than a command in it. Thousands of callers that each make a few calls a second
//! would get nearly a round each, so their commands wait for each other. Few callers would lose throughput by that,
//! and never wait.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;

use crate::concurrency::lock;
use crate::error::ProposeError;
use crate::node::proposal::pending::PendingProposal;
use crate::node::proposal::proposer::Proposer;
use crate::node::untyped::response::AnyResponse;
use crate::node::{AnyNode, DEFAULT_DEADLINE, ProposeOptions};
use crate::state_machine::CommandError;
use crate::types::{Limit, LogIndex};

/// The longest time that a command waits for others.
const LONGEST_WAIT: Duration = Duration::from_millis(8);
/// A connection counts as active for about this long after a call.
const ACTIVE_TIME: Duration = Duration::from_millis(100);
/// Commands stop waiting once there is one for this many active connections. Callers that each wait for their answer
/// reach that share long before they all wait.
const CALLERS_PER_COMMAND: usize = 8;
/// With fewer active connections than this, no command waits.
const MIN_CALLERS: usize = 32;
/// Calls that can be refused are admitted while no more are in progress than were answered in this time.
pub(crate) const BACKLOG_TIME: Duration = Duration::from_millis(500);
/// The lowest limit on concurrent calls. It covers a burst or an election.
const MIN_BACKLOG: usize = 4096;

/// The [kind](crate::StateMachine::command_kind) of a command, and its payload.
pub(crate) type Encoded = (usize, Result<Bytes, CommandError>);

/// Sorts deadlines into five classes, which do not take each other's room at the edge. The default is in class 1. A
/// command of a higher class has a *long* deadline, and may wait at the leader while others pass it.
pub(crate) fn deadline_class(options: ProposeOptions) -> usize {
    let deadline = options.deadline.unwrap_or(DEFAULT_DEADLINE);
    [1, 6, 12, 24].partition_point(|seconds| deadline > Duration::from_secs(*seconds))
}

/// Counts events in the current period and the one before.
#[derive(Debug)]
pub(crate) struct Recent {
    period: Duration,
    end: Instant,
    counts: [usize; 2],
}

impl Recent {
    pub(crate) fn new(period: Duration) -> Self {
        Self { period, end: Instant::now(), counts: [0; 2] }
    }

    /// Counts further events, and returns the higher of the two counts.
    pub(crate) fn add(&mut self, now: Instant, events: usize) -> usize {
        if now >= self.end {
            let follows = now < self.end + self.period;
            self.counts = [0, if follows { self.counts[0] } else { 0 }];
            self.end = now + self.period;
        }
        self.counts[0] += events;
        self.counts[0].max(self.counts[1])
    }

    fn count(&mut self, now: Instant) -> usize {
        self.add(now, 0)
    }
}

/// The connections that have made a call lately.
#[derive(Debug)]
pub(crate) struct Callers(Mutex<Recent>);

/// The end of the last period in which a connection was counted.
#[derive(Debug, Default)]
pub(crate) struct Counted(Option<Instant>);

impl Default for Callers {
    fn default() -> Self {
        Self(Mutex::new(Recent::new(ACTIVE_TIME)))
    }
}

impl Callers {
    fn active(&self, now: Instant) -> usize {
        lock(&self.0).count(now)
    }

    /// Notes a call of a connection.
    pub(crate) fn count(&self, counted: &mut Counted) {
        let now = Instant::now();
        if counted.0.is_none_or(|end| now >= end) {
            let mut recent = lock(&self.0);
            recent.add(now, 1);
            counted.0 = Some(recent.end);
        }
    }
}

/// How the intake treats a command.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Handling {
    /// Overload refuses it. Commands that keep leases alive are never refused here.
    pub(crate) may_refuse: bool,
    /// A follower answers only once it has applied the command itself.
    pub(crate) awaits_local_apply: bool,
    pub(crate) proposer: Proposer,
}

/// Proposes the commands of one edge's unary calls, in the order of their arrival.
pub(crate) struct Intake {
    node: AnyNode,
    pub(crate) callers: Arc<Callers>,
    gathered: Mutex<Gathered>,
    /// Each call that could have been refused holds a clone for its [`deadline_class`] while it is in progress.
    in_progress: [Arc<()>; 5],
    /// The calls that could have been refused and have got their outcome.
    answered: Mutex<Recent>,
}

#[derive(Default)]
struct Gathered {
    proposals: Vec<PendingProposal>,
    /// Whether a task waits to queue them.
    has_timer: bool,
}

/// Queues what was gathered when it is dropped, also if the runtime ends first.
struct Timer(Arc<Intake>);

impl Drop for Timer {
    fn drop(&mut self) {
        let mut gathered = lock(&self.0.gathered);
        gathered.has_timer = false;
        self.0.node.queue_all(&mut gathered.proposals);
    }
}

impl Intake {
    pub(crate) fn new(node: AnyNode) -> Arc<Self> {
        Arc::new(Self {
            node,
            callers: Arc::default(),
            gathered: Mutex::default(),
            in_progress: Default::default(),
            answered: Mutex::new(Recent::new(BACKLOG_TIME)),
        })
    }

    /// Proposes an encoded command of this [kind](crate::StateMachine::command_kind),
    /// and returns its index and response.
    pub(crate) async fn propose(
        self: &Arc<Self>,
        (kind, payload): Encoded,
        options: ProposeOptions,
        handling: Handling,
    ) -> Result<(LogIndex, AnyResponse), ProposeError> {
        let timer = self.node.context().time_proposal(kind);
        let now = Instant::now();
        let admitted = handling.may_refuse.then(|| self.admit(now, options));
        let refusal = matches!(admitted, Some(None)).then_some(Limit::Calls.reached());

        let queue = |mut proposal: PendingProposal| {
            proposal.awaits_local_apply = handling.awaits_local_apply;
            proposal.proposer = handling.proposer;
            refusal.map_or(Ok(()), Err)?;
            self.gather(now, proposal);
            Ok(())
        };
        let outcome = self.node.propose_payload(timer, payload, options, queue).await;

        if admitted.flatten().is_some() {
            lock(&self.answered).add(Instant::now(), 1);
        }
        outcome
    }

    fn admit(&self, now: Instant, options: ProposeOptions) -> Option<Arc<()>> {
        let class = &self.in_progress[deadline_class(options)];
        let limit = lock(&self.answered).count(now).max(MIN_BACKLOG);
        (Arc::strong_count(class) <= limit).then(|| Arc::clone(class))
    }

    fn gather(self: &Arc<Self>, now: Instant, proposal: PendingProposal) {
        let active = self.callers.active(now);
        let mut gathered = lock(&self.gathered);
        gathered.proposals.push(proposal);
        if active < MIN_CALLERS || gathered.proposals.len() >= active / CALLERS_PER_COMMAND {
            self.node.queue_all(&mut gathered.proposals);
        } else if !std::mem::replace(&mut gathered.has_timer, true) {
            drop(gathered);
            let timer = Timer(Arc::clone(self));
            tokio::spawn(async move {
                tokio::time::sleep(LONGEST_WAIT).await;
                drop(timer);
            });
        }
    }
}

#[cfg(feature = "testing")]
#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::task::{Context, Waker};

    use super::*;
    use crate::node::proposal::envelope::encode;
    use crate::router::{RouterCommand, RouterStateMachine};
    use crate::testing::TestCluster;

    type Shared = Arc<Intake>;
    type Call<'a> = Pin<Box<dyn Future<Output = Result<(LogIndex, AnyResponse), ProposeError>> + 'a>>;

    fn within(deadline: Duration) -> ProposeOptions {
        ProposeOptions { deadline: Some(deadline), forward: true }
    }

    fn call(intake: &Shared, may_refuse: bool, deadline: Duration) -> Call<'_> {
        let encoded = (0, encode::<RouterStateMachine>(None, &RouterCommand::Noop));
        let handling = Handling { may_refuse, awaits_local_apply: false, proposer: Proposer::Call };
        Box::pin(intake.propose(encoded, within(deadline), handling))
    }

    /// Begins a call while `active` connections are active. Returns it with the number of commands that wait then.
    fn begin(intake: &Shared, active: usize) -> (Call<'_>, usize) {
        let mut callers = lock(&intake.callers.0);
        (callers.counts, callers.end) = ([active, 0], Instant::now() + 1000 * ACTIVE_TIME);
        drop(callers);
        let mut call = call(intake, true, 10 * DEFAULT_DEADLINE);
        // A command that is queued at once may be applied already.
        if let std::task::Poll::Ready(done) = call.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            call = Box::pin(std::future::ready(done));
        }
        (call, lock(&intake.gathered).proposals.len())
    }

    #[tokio::test]
    async fn commands_wait_for_each_other_in_order_only_if_callers_are_many() {
        let cluster = TestCluster::start(1, |_| RouterStateMachine::new()).await;
        let intake = Intake::new(cluster.leader().await.untyped());
        let (calls, waiting): (Vec<_>, Vec<_>) =
            [1, 31, 32, 32, 32, 32, 1000, 1000].map(|active| begin(&intake, active)).into_iter().unzip();
        assert_eq!(waiting, [0, 0, 1, 2, 3, 0, 1, 2]);
        let mut last = 0;
        // Only the timer ends the wait of the last two.
        for call in calls {
            let (index, _) = call.await.expect("applied");
            assert!(index > std::mem::replace(&mut last, index));
        }
    }

    #[test]
    fn a_connection_counts_once_and_only_while_it_calls() {
        let (callers, mut counted) = (Callers::default(), Counted::default());
        (0..100).for_each(|_| callers.count(&mut counted));
        assert!(callers.active(Instant::now()) <= 1);
        let end = lock(&callers.0).end;
        let mut recent = lock(&callers.0);
        recent.add(end, 9);
        assert_eq!([1, 2].map(|periods| recent.count(end + periods * ACTIVE_TIME)), [9, 0]);
    }

    #[tokio::test]
    async fn only_a_full_backlog_refuses_a_command_and_never_a_heartbeat() {
        let cluster = TestCluster::start(1, |_| RouterStateMachine::new()).await;
        let intake = Intake::new(cluster.leader().await.untyped());
        let is_refused = async |may_refuse, deadline| {
            let outcome = call(&intake, may_refuse, deadline).await;
            matches!(outcome, Err(ProposeError::Overloaded { limit: Limit::Calls, .. }))
        };

        let admit = || intake.admit(Instant::now(), within(DEFAULT_DEADLINE));
        let mut backlog: Vec<_> = std::iter::from_fn(admit).take(MIN_BACKLOG / 2).collect();
        assert!(!is_refused(true, DEFAULT_DEADLINE / 10).await);
        assert!(!is_refused(true, DEFAULT_DEADLINE).await);

        backlog.extend(std::iter::from_fn(admit));
        assert_eq!(backlog.len(), MIN_BACKLOG);
        assert!(is_refused(true, DEFAULT_DEADLINE).await);
        assert!(!is_refused(false, DEFAULT_DEADLINE).await);

        backlog.pop();
        assert!(!is_refused(true, DEFAULT_DEADLINE).await);
    }

    #[tokio::test]
    async fn calls_with_long_and_with_usual_deadlines_do_not_take_each_others_room() {
        let cluster = TestCluster::start(1, |_| RouterStateMachine::new()).await;
        let intake = Intake::new(cluster.leader().await.untyped());
        let fill = |seconds| {
            let admit = || intake.admit(Instant::now(), within(Duration::from_secs(seconds)));
            std::iter::from_fn(admit).collect::<Vec<_>>()
        };
        let backlogs = [30, 1, 5, 60].map(fill);
        let admitted = backlogs.each_ref().map(Vec::len);
        assert_eq!(admitted, [MIN_BACKLOG, MIN_BACKLOG, MIN_BACKLOG, 0]);
    }
}
