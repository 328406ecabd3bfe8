//! The order in which an overloaded edge takes up work.
//!
//! Each [`Class`] has a queue and a part of the work, so that none can starve another:
//!
//! * Calls and the items of streams are served by start-time fair queueing: the flow that has lately begun the fewest
//!   calls is next. A quiet client therefore passes all that flood the node. A flow with many callers, such as a
//!   gateway, has a higher [weight](FairQueue::weight). The busy flows of one [name](super::names) count as one.
//! * Urgent calls have such a queue of their own, and get a larger part.
//! * TLS handshakes are served newest first. The oldest client is the most likely to give up before its handshake ends.

use std::collections::{BTreeMap, VecDeque};

use tokio::sync::oneshot;

use super::delay::Reading;

/// The work of one call. Virtual time is measured in work, finely enough to divide a call among all flows.
pub(crate) const CALL_WORK: u64 = 1 << 16;
/// A handshake counts as a usual turn of calls, so that the two alternate.
const HANDSHAKE_WORK: u64 = 8 * CALL_WORK;
/// The weight of urgent calls against another class. It is high, since a lease ends while its renewal waits.
const URGENT_PARTS: u64 = 8;
/// How far a flow that has rested may be behind those that have not. A few of its calls thus pass them all.
pub(super) const QUIET_CREDIT: u64 = 4 * CALL_WORK;

/// The queue in which a flow waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Class {
    Urgent,
    Fair,
    Handshake,
}

/// A flow that waits. Dropping this gives it its turn.
#[derive(Debug)]
pub(super) struct Waiter {
    pub(super) since: Reading,
    /// The work that the flow is expected to begin in its turn.
    pub(super) work: u64,
    /// The flow's waiting calls, up to its share.
    pub(super) backlog: usize,
    /// The flow wants to begin more than [`QUIET_CREDIT`], and so is not quiet. When an overload begins, nothing
    /// else shows that.
    pub(super) is_busy: bool,
    pub(super) turn: oneshot::Sender<()>,
}

#[derive(Debug, Default)]
pub(super) struct Turns {
    urgent: FairQueue,
    fair: FairQueue,
    handshakes: VecDeque<Waiter>,
    /// The weighted work that each class has begun. The class with the least is next.
    served: [u64; 3],
}

impl Turns {
    /// Queues a flow whose last turn has ended at the virtual time `finish`. Returns the start time of this turn.
    pub(super) fn push(&mut self, class: Class, finish: u64, waiter: Waiter) -> u64 {
        match class {
            Class::Urgent => self.urgent.push(finish, waiter),
            Class::Fair => self.fair.push(finish, waiter),
            Class::Handshake => {
                let work = HANDSHAKE_WORK;
                self.handshakes.push_back(Waiter { work, ..waiter });
                finish
            }
        }
    }

    /// The next flow that still waits.
    pub(super) fn pop(&mut self) -> Option<Waiter> {
        let mut classes = [Class::Urgent, Class::Fair, Class::Handshake];
        classes.sort_by_key(|class| self.served[*class as usize]);
        classes.into_iter().find_map(|class| self.pop_from(class))
    }

    fn pop_from(&mut self, class: Class) -> Option<Waiter> {
        let (waiter, weight) = match class {
            Class::Urgent => (self.urgent.pop()?, 1),
            Class::Fair => (self.fair.pop()?, URGENT_PARTS),
            Class::Handshake => (self.pop_handshake()?, URGENT_PARTS),
        };
        // A class that has had no work saves up no turns.
        let now = self.served[class as usize];
        self.served = self.served.map(|served| served.max(now));
        self.served[class as usize] += weight * waiter.work;
        Some(waiter)
    }

    fn pop_handshake(&mut self) -> Option<Waiter> {
        std::iter::from_fn(|| self.handshakes.pop_back()).find(|waiter| !waiter.turn.is_closed())
    }

    /// About how many flows wait with calls.
    pub(super) fn flows(&self) -> usize {
        self.urgent.waiters.len() + self.fair.waiters.len()
    }

    /// The weight of a flow that has its turn.
    pub(super) fn weight(&self, backlog: usize) -> u64 {
        self.fair.weight(backlog)
    }

    /// Since when the oldest handshake waits. It forgets older ones whose clients have left.
    pub(super) fn oldest_handshake(&mut self) -> Option<Reading> {
        while self.handshakes.front()?.turn.is_closed() {
            self.handshakes.pop_front();
        }
        self.handshakes.front().map(|waiter| waiter.since)
    }
}

#[derive(Debug, Default)]
struct FairQueue {
    /// By virtual start time, and then by arrival.
    waiters: BTreeMap<(u64, u64), Waiter>,
    /// The lowest start time that a flow can get. It is `QUIET_CREDIT` behind the flows that never rest.
    earliest: u64,
    arrivals: u64,
    /// The sum of the backlogs of `waiters`.
    backlog: usize,
}

impl FairQueue {
    /// How many times the average backlog that of a further flow is, and at least 1. The weights of all flows therefore
    /// add up to at most twice their number, and no flow loses more than half of an equal part.
    fn weight(&self, backlog: usize) -> u64 {
        (backlog * (self.waiters.len() + 1) / (self.backlog + backlog).max(1)).max(1) as u64
    }

    fn push(&mut self, finish: u64, waiter: Waiter) -> u64 {
        let forfeited = if waiter.is_busy { QUIET_CREDIT } else { 0 };
        let start = finish.max(self.earliest + forfeited / self.weight(waiter.backlog));
        self.arrivals += 1;
        self.backlog += waiter.backlog;
        self.waiters.insert((start, self.arrivals), waiter);
        start
    }

    fn pop(&mut self) -> Option<Waiter> {
        let ((start, _), waiter) = std::iter::from_fn(|| self.waiters.pop_first())
            .inspect(|(_, waiter)| self.backlog -= waiter.backlog)
            .find(|(_, waiter)| !waiter.turn.is_closed())?;
        // Time also passes while only new flows are served, since they would otherwise starve the others. A round takes
        // less than a call, so that flows with one call in each round fall behind the quiet ones.
        let passed = (CALL_WORK / 2).div_ceil(self.waiters.len() as u64 + 1);
        self.earliest = (self.earliest + passed).max(start.saturating_sub(QUIET_CREDIT));
        Some(waiter)
    }
}

#[cfg(test)]
mod tests {
    use super::super::delay::Meter;
    use super::*;

    /// Flows that are known by their position.
    #[derive(Default)]
    struct Flows {
        turns: Turns,
        classes: Vec<Class>,
        starts: Vec<u64>,
        waiting: Vec<Option<oneshot::Receiver<()>>>,
    }

    impl Flows {
        fn add(&mut self, class: Class, calls: u64) -> usize {
            let flow = self.starts.len();
            self.classes.push(class);
            self.starts.push(0);
            self.waiting.push(None);
            self.wait(flow, 0, calls);
            flow
        }

        fn wait(&mut self, flow: usize, begun: u64, wanted: u64) {
            let (turn, waiting) = oneshot::channel();
            let waiter = Waiter {
                since: Meter::new(1).read(),
                work: wanted * CALL_WORK,
                backlog: wanted as usize,
                is_busy: wanted * CALL_WORK > QUIET_CREDIT,
                turn,
            };
            let finish = self.starts[flow] + begun * CALL_WORK;
            self.starts[flow] = self.turns.push(self.classes[flow], finish, waiter);
            self.waiting[flow] = Some(waiting);
        }

        fn next(&mut self) -> Option<usize> {
            self.turns.pop()?.turn.send(()).expect("it waits");
            let has_turn =
                |waiting: &mut Option<oneshot::Receiver<()>>| waiting.take_if(|turn| turn.try_recv().is_ok()).is_some();
            self.waiting.iter_mut().position(has_turn)
        }

        /// Serves the next flow, which begins its `calls` and waits again.
        fn flood(&mut self, calls: impl Fn(usize) -> u64) -> usize {
            let flow = self.next().expect("a flow waits");
            self.wait(flow, calls(flow), calls(flow));
            flow
        }
    }

    /// Flows of one class that have begun `calls` in each of their `rounds`.
    fn flooding(class: Class, count: usize, calls: u64, rounds: usize) -> Flows {
        let mut flows = Flows::default();
        (0..count).for_each(|_| _ = flows.add(class, calls));
        (0..rounds * count).for_each(|_| _ = flows.flood(|_| calls));
        flows
    }

    #[test]
    fn flows_get_equal_numbers_of_calls() {
        let mut flows = flooding(Class::Fair, 2, 8, 2);
        let calls = |flow| [16, 6][flow];
        let mut begun = [0_u64; 2];
        for _ in 0..900 {
            let flow = flows.flood(calls);
            begun[flow] += calls(flow);
        }
        assert!(begun[0].abs_diff(begun[1]) <= 16, "{begun:?}");
    }

    #[test]
    fn a_quiet_flow_passes_a_crowd_from_its_first_round_on() {
        for class in [Class::Fair, Class::Urgent] {
            let mut flows = flooding(class, 100, 8, 0);
            let quiet = flows.add(class, 1);
            for _ in 0..20 {
                assert_eq!(flows.next(), Some(quiet));
                (0..150).for_each(|_| _ = flows.flood(|_| 8));
                flows.wait(quiet, 1, 1);
            }
        }
    }

    #[test]
    fn a_quiet_flow_passes_a_crowd_of_single_calls() {
        let mut flows = flooding(Class::Fair, 100, 1, 3);
        let quiet = flows.add(Class::Fair, 1);
        assert_eq!(flows.next(), Some(quiet));
    }

    #[test]
    fn new_flows_do_not_starve_an_old_one() {
        let mut flows = flooding(Class::Fair, 1, 8, 2);
        let is_served = (0..100).any(|_| {
            flows.add(Class::Fair, 1);
            flows.next() == Some(0)
        });
        assert!(is_served);
    }

    #[test]
    fn a_flood_of_urgent_calls_leaves_a_ninth_to_the_others() {
        let mut flows = flooding(Class::Urgent, 20, 16, 2);
        let other = flows.add(Class::Fair, 1);
        let calls = |flow| if flow == other { 1 } else { 16 };
        let others = (0..900).filter(|_| flows.flood(calls) == other).count();
        assert!(others.abs_diff(600) <= 8, "{others} beside 4,800");
    }

    #[test]
    fn handshakes_alternate_with_calls_and_the_newest_that_still_waits_is_first() {
        let mut flows = flooding(Class::Fair, 3, 8, 0);
        (0..3).for_each(|_| _ = flows.add(Class::Handshake, 1));
        flows.waiting[4] = None;
        let order: Vec<_> = std::iter::from_fn(|| flows.next()).collect();
        assert_eq!(order, [0, 5, 1, 3, 2]);
    }
}
