//! Bounds the commands that all streams and batches of an edge have in flight.
//!
//! Such commands cost the edge little, so they would fill the leader's queue, and a heartbeat would wait behind them
//! all. Together they get as many places as the cluster has lately answered in a short time, and more while the disk is
//! slow. While those are taken, each sender gets an equal part. No sender has to wake another: one without room asks
//! again after [`BACKLOG_TIME`], unless an outcome comes first.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use super::tally::Tally;
use crate::concurrency::lock;
use crate::grpc::MAX_STREAM_ITEMS;
use crate::grpc::intake::{BACKLOG_TIME, Recent};

/// The window of an idle edge. A leader with a tenth of a core must take this many from every node at once, and still
/// answer its peers within an election timeout.
const LEAST_WINDOW: usize = 2048;

/// The window of an edge, as one stream or batch sees it.
#[derive(Debug)]
pub(crate) struct CommandWindow {
    in_flight: Tally,
    /// The senders that have commands in flight. The own part is 1 or 0.
    senders: Tally,
    answered: Arc<Mutex<Recent>>,
    commands_per_sync: Arc<AtomicU64>,
}

impl CommandWindow {
    pub(crate) fn new(commands_per_sync: Arc<AtomicU64>) -> Self {
        Self {
            in_flight: Tally::default(),
            senders: Tally::default(),
            answered: Arc::new(Mutex::new(Recent::new(BACKLOG_TIME))),
            commands_per_sync,
        }
    }

    /// Adds a sender.
    pub(crate) fn join(&self) -> Self {
        Self {
            in_flight: self.in_flight.part(0),
            senders: self.senders.part(0),
            answered: Arc::clone(&self.answered),
            commands_per_sync: Arc::clone(&self.commands_per_sync),
        }
    }

    /// Notes how many commands it has in flight, and returns how many more it may start. That is 0 only if it has some.
    pub(crate) fn note(&mut self, in_flight: usize) -> usize {
        self.room_at(in_flight, Instant::now())
    }

    /// Takes places for up to `wanted` more commands, and returns their number. Starting them may take a while.
    pub(crate) fn reserve(&mut self, in_flight: usize, wanted: usize) -> usize {
        let more = self.note(in_flight).min(wanted);
        self.hold(in_flight + more);
        more
    }

    /// Sets the number of its places. Those that it gives up do not count as answered.
    pub(crate) fn hold(&mut self, places: usize) {
        self.in_flight.set(places);
        self.senders.set(places.min(1));
    }

    fn room_at(&mut self, in_flight: usize, now: Instant) -> usize {
        let ended = self.in_flight.own().saturating_sub(in_flight);
        let answered = lock(&self.answered).add(now, ended);
        self.hold(in_flight);
        let senders = self.senders.total() + usize::from(in_flight == 0);
        // A single sender has only its own limit.
        if senders == 1 {
            return MAX_STREAM_ITEMS;
        }
        let syncing = self.commands_per_sync.load(Relaxed) as usize;
        let size = answered.max(LEAST_WINDOW).max(syncing);
        let free = size.saturating_sub(self.in_flight.total());
        let part = (size / senders).max(1);
        free.max(part.saturating_sub(in_flight))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn senders_get_equal_parts_only_while_the_window_is_full() {
        let window = CommandWindow::new(Arc::default());
        let now = Instant::now();
        let mut first = window.join();
        assert_eq!(first.room_at(LEAST_WINDOW, now), MAX_STREAM_ITEMS);
        let mut second = window.join();
        assert_eq!(second.room_at(100, now), LEAST_WINDOW / 2 - 100);
        assert_eq!(first.room_at(LEAST_WINDOW, now), 0);
        assert_eq!(window.join().room_at(0, now), LEAST_WINDOW / 3);
        let mut crowd: Vec<_> = (0..3000).map(|_| window.join()).collect();
        crowd.iter_mut().for_each(|sender| _ = sender.room_at(1, now));
        assert_eq!(window.join().room_at(0, now), 1);
        crowd.truncate(1000);
        drop(first);
        assert_eq!(second.room_at(100, now), LEAST_WINDOW - 1100);
    }

    #[test]
    fn a_sender_that_leaves_does_not_enlarge_the_window() {
        let window = CommandWindow::new(Arc::default());
        let [mut leaving, mut staying] = [(); 2].map(|()| window.join());
        leaving.note(2 * LEAST_WINDOW);
        leaving.hold(0);
        staying.note(LEAST_WINDOW);
        assert_eq!(window.join().note(0), LEAST_WINDOW / 2);
    }

    #[test]
    fn a_burst_is_not_held_back_while_syncs_are_slow() {
        let commands_per_sync = Arc::<AtomicU64>::default();
        let window = CommandWindow::new(Arc::clone(&commands_per_sync));
        for (commands, of_last_sender) in [(64_000, 4000), (1280, LEAST_WINDOW / 16)] {
            commands_per_sync.store(commands, Relaxed);
            let mut senders = [(); 16].map(|()| window.join());
            let started = senders.each_mut().map(|sender| sender.reserve(0, 4000));
            assert_eq!(started[15], of_last_sender);
        }
    }

    #[test]
    fn the_window_follows_the_rate_of_answers() {
        let window = CommandWindow::new(Arc::default());
        let now = Instant::now();
        let mut other = window.join();
        other.room_at(MAX_STREAM_ITEMS, now);
        let mut fast = window.join();
        for _ in 0..10 {
            fast.room_at(MAX_STREAM_ITEMS, now);
            fast.room_at(0, now);
        }
        assert_eq!(fast.room_at(8 * MAX_STREAM_ITEMS, now), MAX_STREAM_ITEMS);
        assert_eq!(fast.room_at(8 * MAX_STREAM_ITEMS, now + 3 * BACKLOG_TIME), 0);
    }
}
