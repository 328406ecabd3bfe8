//! Decides which large requests keep their room in the budget. It goes by the order of events, and reads no clock.
//!
//! A request is refused at once if the *complete* ones leave it no room. Otherwise it may begin to arrive.
//! Whenever a body makes progress while the sizes of all requests exceed the budget, other unfinished bodies give
//! way, in this order:
//!
//! 1. Those that were *overtaken*: they made no progress while another request arrived from its start to its end.
//! 2. Those that began later. So the first callers of a crowd finish, however often the others try again.
//! 3. Earlier ones, from the latest on, but only for a complete request, or to bound the bytes that have arrived.
//!
//! A stalled body makes no progress, and so displaces no other. The bytes that have arrived exceed the budget by at
//! most one request.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::Notify;

/// The number of an event. An unfinished body is known by that of its start.
pub(super) type Tick = u64;

/// The request has no room, or has lost it.
#[derive(Debug, PartialEq)]
pub(crate) struct NoRoom;

struct Unfinished {
    size: usize,
    arrived: usize,
    last_progress: Tick,
    displaced: Arc<Notify>,
}

#[derive(Default)]
pub(super) struct Ledger {
    limit: usize,
    now: Tick,
    /// The latest start of a request that became complete.
    overtaken_before: Tick,
    unfinished: BTreeMap<Tick, Unfinished>,
    /// The sum of their sizes.
    announced: usize,
    /// The bytes of the requests that have arrived, and have no response yet.
    pub(super) complete: usize,
    /// The bytes that streams have reserved. They never give way to a request.
    pub(super) streamed: usize,
}

impl Ledger {
    pub(super) fn new(limit: usize) -> Self {
        Self { limit, ..Self::default() }
    }

    pub(super) fn total(&self) -> usize {
        self.complete + self.streamed + self.announced
    }

    /// Whether `size` more bytes fit beside those that cannot give way. One request always fits.
    pub(super) fn has_room(&self, size: usize) -> bool {
        self.complete == 0 || self.complete + self.streamed + size <= self.limit
    }

    /// Whether a body has room without displacing any other.
    pub(super) fn fits(&self, id: Tick) -> bool {
        self.total() <= self.limit && self.unfinished.contains_key(&id)
    }

    /// Adds a body, which has no size until it advances. `displaced` is notified if it has to give way.
    pub(super) fn begin(&mut self, displaced: Arc<Notify>) -> Tick {
        self.now += 1;
        let body = Unfinished { size: 0, arrived: 0, last_progress: self.now, displaced };
        self.unfinished.insert(self.now, body);
        self.now
    }

    /// Notes that `arrived` of a body's `size` bytes are in memory. After an error the body counts no longer.
    pub(super) fn advance(&mut self, id: Tick, arrived: usize, size: usize) -> Result<(), NoRoom> {
        if !self.has_room(size) {
            self.remove(id)?;
        }
        let body = self.unfinished.get_mut(&id).ok_or(NoRoom)?;
        self.now += 1;
        self.announced = self.announced - body.size + size;
        body.size = size;
        body.arrived = arrived;
        body.last_progress = self.now;
        self.make_room(id);
        Ok(())
    }

    /// Counts a body as complete, and returns its size.
    pub(super) fn finish(&mut self, id: Tick) -> Result<usize, NoRoom> {
        let size = self.remove(id)?;
        if !self.has_room(size) {
            return Err(NoRoom);
        }
        self.complete += size;
        self.overtaken_before = self.overtaken_before.max(id);
        self.make_room(id);
        Ok(size)
    }

    /// Returns the size of the body, unless it has given way before.
    pub(super) fn remove(&mut self, id: Tick) -> Result<usize, NoRoom> {
        let body = self.unfinished.remove(&id).ok_or(NoRoom)?;
        self.announced -= body.size;
        Ok(body.size)
    }

    fn make_room(&mut self, id: Tick) {
        while self.total() > self.limit
            && let Some(other) = self.next_to_give_way(id)
            && let Some(body) = self.unfinished.remove(&other)
        {
            self.announced -= body.size;
            body.displaced.notify_one();
        }
    }

    /// The body that loses its room next, after the request `to` has made progress or become complete. The module's
    /// documentation gives the order.
    fn next_to_give_way(&self, to: Tick) -> Option<Tick> {
        let others_latest_first = || self.unfinished.iter().rev().filter(|(id, _)| **id != to);
        let overtaken = others_latest_first().find(|(_, body)| body.last_progress < self.overtaken_before);
        if let Some((&id, _)) = overtaken {
            return Some(id);
        }
        let (&latest, _) = others_latest_first().next()?;
        if latest > to {
            return Some(latest);
        }
        // Only earlier bodies are left. A complete request, which is no longer in the map, always displaces them.
        match self.unfinished.get(&to) {
            Some(body) if self.may_overdraw(body) => None,
            _ => Some(latest),
        }
    }

    /// Whether `body` may go on arriving beside the earlier ones, although their sizes exceed the budget. It may while
    /// the bytes that have arrived exceed the room for unfinished bodies by at most its size.
    fn may_overdraw(&self, body: &Unfinished) -> bool {
        let arrived: usize = self.unfinished.values().map(|unfinished| unfinished.arrived).sum();
        // One request always fits.
        let room = self.limit.saturating_sub(self.complete + self.streamed).max(body.size);
        arrived <= room + body.size
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: usize = 10;

    fn begin(ledger: &mut Ledger, arrived: usize) -> Result<Tick, NoRoom> {
        let id = ledger.begin(Arc::default());
        ledger.advance(id, arrived, SIZE).map(|()| id)
    }

    fn send(ledger: &mut Ledger) -> Result<usize, NoRoom> {
        begin(ledger, SIZE).and_then(|id| ledger.finish(id))
    }

    #[test]
    fn the_excess_is_refused_but_one_request_always_fits() {
        for (limit, fitting) in [(0, 1), (29, 2), (30, 3)] {
            let mut ledger = Ledger::new(limit);
            let admitted = (0..5).filter(|_| send(&mut ledger).is_ok()).count();
            assert_eq!((admitted, ledger.total()), (fitting, fitting * SIZE));
        }
    }

    #[test]
    fn a_slow_body_gives_way_only_when_the_budget_is_full() {
        for (others, outcome) in [(2, Ok(SIZE)), (3, Err(NoRoom))] {
            let mut ledger = Ledger::new(3 * SIZE);
            let slow = begin(&mut ledger, 1).expect("room");
            for _ in 0..others {
                send(&mut ledger).expect("room");
            }
            ledger.complete = 0;
            assert_eq!(ledger.finish(slow), outcome);
        }
    }

    #[test]
    fn stalled_bodies_take_bounded_memory() {
        let mut ledger = Ledger::new(5 * SIZE);
        for _ in 0..100 {
            begin(&mut ledger, SIZE - 1).expect("room");
        }
        assert_eq!(ledger.unfinished.len(), 6);
    }

    /// The callers share a link in turns, and each begins again as soon as it is refused.
    #[test]
    fn a_crowd_uses_the_whole_budget_also_after_stalled_bodies_have_filled_it() {
        for (places, stalled) in [(1, 0), (1, 1), (5, 0), (5, 5)] {
            let mut ledger = Ledger::new(places * SIZE);
            for _ in 0..stalled {
                begin(&mut ledger, SIZE - 1).expect("room");
            }

            let mut callers = vec![None; 40];
            for _ in 0..(40 / places + 2) * SIZE {
                callers.retain_mut(|caller| {
                    let (id, sent) = caller.unwrap_or_else(|| (ledger.begin(Arc::default()), 1));
                    *caller = ledger.advance(id, sent, SIZE).ok().map(|()| (id, sent + 1));
                    let is_served = sent == SIZE && ledger.finish(id).is_ok();
                    ledger.complete = 0;
                    !is_served
                });
            }

            assert_eq!(callers.len(), 0, "{places} places, {stalled} stalled");
        }
    }
}
