//! Streams of proposals that keep their order: after one that did not enter the log, none does.
//!
//! A stream belongs to the node where its proposals are made. Forwarded proposals carry the stream's number and
//! their position there. The leader takes positions only in sequence, so that a proposal that was lost on the
//! way, or refused, stops all behind it, whichever connection they arrive on.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, OnceLock, atomic};

use super::sync::{AtomicU64, Ordering};
use crate::network::InLine;
use crate::node::proposal::proposer::Label;
use crate::types::NodeId;

/// Streams of other nodes that are remembered before idle ones are forgotten. What still arrives in a forgotten
/// one is refused.
pub(crate) const REMEMBERED: usize = 1024;

/// Keeps the proposals of one stream in order on their way into the log.
#[derive(Debug)]
pub(crate) struct OrderedStream {
    next: AtomicU64,
    /// How many have their answer, of those that were certainly appended.
    answered: AtomicU64,
    /// The first position that did not enter the log.
    broken_at: AtomicU64,
    route: Route,
}

/// Where the stream's proposals go; used by the driver only.
#[derive(Debug, Default)]
struct Route {
    /// The stream's number at the leader; 0 while its proposals enter the log of this node.
    number: AtomicU64,
    leader: AtomicU64,
    /// The position that counts as the first there.
    first: AtomicU64,
}

impl Default for OrderedStream {
    fn default() -> Self {
        Self {
            next: AtomicU64::new(0),
            answered: AtomicU64::new(0),
            broken_at: AtomicU64::new(u64::MAX),
            route: Route::default(),
        }
    }
}

impl OrderedStream {
    fn next(&self) -> u64 {
        self.next.fetch_add(1, Ordering::Relaxed)
    }

    /// Nothing that joins the stream from here on enters the log.
    pub(crate) fn abort(&self) {
        self.break_at(self.next());
    }

    /// Whether nothing that joins the stream now can enter the log.
    #[cfg(feature = "grpc")]
    pub(crate) fn is_broken(&self) -> bool {
        self.broken_at.load(Ordering::Acquire) != u64::MAX
    }

    fn break_at(&self, position: u64) {
        self.broken_at.fetch_min(position, Ordering::AcqRel);
    }
}

/// The positions of a proposal's commands in a stream.
#[derive(Debug)]
pub(crate) struct StreamPosition {
    stream: Arc<OrderedStream>,
    /// That of the first command.
    position: u64,
    count: u64,
}

impl StreamPosition {
    /// The next position of a stream.
    pub(crate) fn next_of(stream: &Arc<OrderedStream>) -> Self {
        Self::next_run_of(stream, 1)
    }

    /// The next `count` positions of a stream.
    pub(crate) fn next_run_of(stream: &Arc<OrderedStream>, count: usize) -> Self {
        let count = count as u64;
        Self { stream: Arc::clone(stream), position: stream.next.fetch_add(count, Ordering::Relaxed), count }
    }

    /// Takes the position behind its last one, if that is the stream's next.
    pub(crate) fn extend(&mut self) -> bool {
        let end = self.position + self.count;
        let is_next = self.stream.next.compare_exchange(end, end + 1, Ordering::Relaxed, Ordering::Relaxed).is_ok();
        self.count += u64::from(is_next);
        is_next
    }

    /// Removes the first `front` positions, and returns them.
    pub(crate) fn split_to(&mut self, front: usize) -> Self {
        let first = Self { stream: Arc::clone(&self.stream), position: self.position, count: front as u64 };
        self.position += first.count;
        self.count -= first.count;
        first
    }

    /// Whether one before it did not enter the log.
    pub(crate) fn is_overtaking(&self) -> bool {
        self.position > self.stream.broken_at.load(Ordering::Acquire)
    }

    /// The proposal at this position has its answer: `appended` if it certainly entered the log. Else nothing behind it
    /// may.
    pub(crate) fn settle(&self, appended: bool) {
        self.settle_first(if appended { self.count } else { 0 });
    }

    /// As [`settle`](Self::settle), if only the first `appended` commands certainly entered the log.
    pub(crate) fn settle_first(&self, appended: u64) {
        self.stream.answered.fetch_add(appended, Ordering::Release);
        if appended < self.count {
            self.stream.break_at(self.position + appended);
        }
    }

    /// Whether all before it have their answer. Then they are in a log, unless the stream is broken, which has to
    /// be checked afterwards.
    fn is_first(&self) -> bool {
        self.stream.answered.load(Ordering::Acquire) == self.position
    }

    /// Whether its proposal may enter the log of this node now. Breaks the stream here if earlier ones are still on
    /// their way to another leader.
    pub(crate) fn may_append(&self) -> bool {
        let number = &self.stream.route.number;
        if number.load(Ordering::Relaxed) != 0 {
            if !self.is_first() {
                self.settle(false);
                return false;
            }
            number.store(0, Ordering::Relaxed);
        }
        !self.is_overtaking()
    }

    /// The proposal's position at `leader`. None, and the stream is broken here, if earlier proposals are on their way
    /// elsewhere, or were refused. A stream keeps its `label` while it has proposals on their way.
    pub(crate) fn forward_to(&self, leader: NodeId, label: Option<Label>) -> Option<InLine> {
        let route = &self.stream.route;
        let number = route.number.load(Ordering::Relaxed);
        let sequence_number = if self.is_first() {
            let unique = new_number();
            let number = label.map_or(unique, |label| label.sequence(unique));
            route.number.store(number, Ordering::Relaxed);
            route.leader.store(leader, Ordering::Relaxed);
            route.first.store(self.position, Ordering::Relaxed);
            Some(0)
        } else if number == 0 || route.leader.load(Ordering::Relaxed) != leader {
            None
        } else {
            // Threads that submit at the same time may reach the driver in another order.
            self.position.checked_sub(route.first.load(Ordering::Relaxed))
        };

        let Some(sequence_number) = sequence_number else {
            self.settle(false);
            return None;
        };
        (!self.is_overtaking()).then(|| InLine { number: route.number.load(Ordering::Relaxed), place: sequence_number })
    }
}

/// Another one for each stream, also after a restart. It is never 0, and its highest bit is left for a [`Label`].
pub(crate) fn new_number() -> u64 {
    static FIRST: OnceLock<u64> = OnceLock::new();
    static COUNT: atomic::AtomicU64 = atomic::AtomicU64::new(1);
    let first = FIRST.get_or_init(|| RandomState::new().hash_one(0_u8) >> 2);
    first + COUNT.fetch_add(1, Ordering::Relaxed)
}

/// The streams of other nodes whose proposals are forwarded to this one.
#[derive(Debug, Default)]
pub(crate) struct PeerStreams(HashMap<(NodeId, u64), Arc<OrderedStream>>);

impl PeerStreams {
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Streams with a proposal that waits here.
    pub(crate) fn held(&self) -> usize {
        self.0.values().filter(|stream| Arc::strong_count(stream) > 1).count()
    }

    /// The positions of `count` commands that `from` forwarded; none if they are not the next of their stream.
    pub(crate) fn enter(&mut self, from: NodeId, at: InLine, count: usize) -> Option<StreamPosition> {
        if at.place == 0 && self.0.len() >= REMEMBERED {
            self.0.retain(|_, stream| Arc::strong_count(stream) > 1);
        }
        let key = (from, at.number);
        let stream = match at.place {
            0 if self.0.contains_key(&key) => return None,
            0 => self.0.entry(key).or_default(),
            _ => self.0.get(&key)?,
        };
        if stream.next.load(Ordering::Relaxed) != at.place {
            return None;
        }
        let count = count as u64;
        stream.next.store(at.place + count, Ordering::Relaxed);
        Some(StreamPosition { stream: Arc::clone(stream), position: at.place, count })
    }
}
