//! The order in which an overloaded edge takes up work.
//!
//! There are three queues, which are served in rotation, so that none can starve another:
//!
//! * Urgent calls are served in the order of their arrival.
//! * Other calls and the items of streams are served by start-time fair queueing: the flow that has lately begun the
//!   fewest calls is next. A quiet client therefore passes all that flood the node.
//! * TLS handshakes are served newest first. The oldest client is the most likely to give up before its handshake ends.

use std::collections::{BTreeMap, VecDeque};

use tokio::sync::oneshot;

use super::delay::Reading;

/// The virtual time that one call takes.
pub(super) const CALL: u64 = 1 << 16;
/// How far a flow that has rested may be behind those that have not. So many of its calls pass them all.
const CREDIT: u64 = 4 * CALL;

/// The turns of one rotation, of which all but two are urgent ones. Such a turn seldom has more than one call, and a fair
/// one has many.
const ROTATION: u8 = 18;

/// The queue in which a flow waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Class {
    Urgent,
    Fair,
    Handshake,
}

/// A flow that waits. Dropping this gives it its turn.
#[derive(Debug)]
pub(super) struct Waiter {
    pub(super) since: Reading,
    pub(super) turn: oneshot::Sender<()>,
}

#[derive(Debug, Default)]
pub(super) struct Turns {
    urgent: VecDeque<Waiter>,
    /// By virtual start time, and then by arrival.
    fair: BTreeMap<(u64, u64), Waiter>,
    handshakes: VecDeque<Waiter>,
    /// The lowest start time that a flow can get. It is `CREDIT` behind the flows that never rest.
    earliest: u64,
    arrivals: u64,
    rotation: u8,
}

impl Turns {
    /// Queues a flow whose last turn has ended at the virtual time `finish`. Returns the start time of this turn.
    pub(super) fn push(&mut self, class: Class, finish: u64, waiter: Waiter) -> u64 {
        let start = finish.max(self.earliest);
        match class {
            Class::Urgent => self.urgent.push_back(waiter),
            Class::Fair => {
                self.arrivals += 1;
                self.fair.insert((start, self.arrivals), waiter);
            }
            Class::Handshake => self.handshakes.push_back(waiter),
        }
        start
    }

    /// The next flow that still waits.
    pub(super) fn pop(&mut self) -> Option<Waiter> {
        while !(self.urgent.is_empty() && self.fair.is_empty() && self.handshakes.is_empty()) {
            self.rotation = (self.rotation + 1) % ROTATION;
            let next = match self.rotation {
                1 => self.pop_fair(),
                2 => self.handshakes.pop_back(),
                _ => self.urgent.pop_front(),
            };
            if let Some(waiter) = next.filter(|waiter| !waiter.turn.is_closed()) {
                return Some(waiter);
            }
        }
        None
    }

    fn pop_fair(&mut self) -> Option<Waiter> {
        let ((start, _), waiter) = self.fair.pop_first()?;
        // Time also passes while only new flows are served, since they would otherwise starve the others.
        let passed = CALL.div_ceil(self.fair.len() as u64 + 1);
        self.earliest = (self.earliest + passed).max(start.saturating_sub(CREDIT));
        Some(waiter)
    }

    /// Since when the oldest handshake waits. It forgets older ones whose clients have left.
    pub(super) fn oldest_handshake(&mut self) -> Option<Reading> {
        while self.handshakes.front()?.turn.is_closed() {
            self.handshakes.pop_front();
        }
        self.handshakes.front().map(|waiter| waiter.since)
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
        starts: Vec<u64>,
        waiting: Vec<Option<oneshot::Receiver<()>>>,
    }

    impl Flows {
        fn add(&mut self, class: Class) -> usize {
            self.starts.push(0);
            self.waiting.push(None);
            self.wait(self.starts.len() - 1, class, 0);
            self.starts.len() - 1
        }

        fn wait(&mut self, flow: usize, class: Class, calls: u64) {
            let (turn, waiting) = oneshot::channel();
            let since = Meter::new(1).read();
            let finish = self.starts[flow] + calls * CALL;
            self.starts[flow] = self.turns.push(class, finish, Waiter { since, turn });
            self.waiting[flow] = Some(waiting);
        }

        fn next(&mut self) -> Option<usize> {
            self.turns.pop()?.turn.send(()).expect("it waits");
            let has_turn = |waiting: &mut Option<oneshot::Receiver<()>>| {
                waiting.take_if(|turn| turn.try_recv().is_ok()).is_some()
            };
            self.waiting.iter_mut().position(has_turn)
        }

        /// Serves the next flow, which begins so many calls and waits again.
        fn flood(&mut self, calls: impl Fn(usize) -> u64) -> usize {
            let flow = self.next().expect("a flow waits");
            self.wait(flow, Class::Fair, calls(flow));
            flow
        }
    }

    fn flooding(count: usize) -> Flows {
        let mut flows = Flows::default();
        (0..count).for_each(|_| _ = flows.add(Class::Fair));
        (0..2 * count).for_each(|_| _ = flows.flood(|_| 8));
        flows
    }

    #[test]
    fn flows_get_equal_numbers_of_calls() {
        let mut flows = flooding(2);
        let calls = |flow| [16, 2][flow];
        let mut begun = [0_u64; 2];
        for _ in 0..900 {
            let flow = flows.flood(calls);
            begun[flow] += calls(flow);
        }
        assert!(begun[0].abs_diff(begun[1]) <= 16, "{begun:?}");
    }

    #[test]
    fn a_quiet_flow_passes_a_crowd_at_any_time() {
        let mut flows = flooding(100);
        let quiet = flows.add(Class::Fair);
        for _ in 0..20 {
            assert_eq!(flows.next(), Some(quiet));
            (0..70).for_each(|_| _ = flows.flood(|_| 8));
            flows.wait(quiet, Class::Fair, 1);
        }
    }

    #[test]
    fn new_flows_do_not_starve_an_old_one() {
        let mut flows = flooding(1);
        let is_served = (0..100).any(|_| {
            flows.add(Class::Fair);
            flows.next() == Some(0)
        });
        assert!(is_served);
    }

    #[test]
    fn the_queues_rotate_and_the_newest_handshake_that_still_waits_is_first() {
        let mut flows = Flows::default();
        for (class, count) in [(Class::Fair, 3), (Class::Handshake, 3), (Class::Urgent, 17)] {
            (0..count).for_each(|_| _ = flows.add(class));
        }
        flows.waiting[4] = None;
        let order: Vec<_> = std::iter::from_fn(|| flows.next()).collect();
        let expected = [0, 5].into_iter().chain(6..22).chain([1, 22, 2, 3]);
        assert_eq!(order, Vec::from_iter(expected));
    }
}
